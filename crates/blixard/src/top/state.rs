//! State of the dashboard. Keys and updates change it. It does no I/O: it returns effects for the caller.

use blixard_api::{ClusterView, EventView, HistoryView, NodeTransfersView, VmView};
use blixard_client::internal::{Goal, WaitOutcome, evaluate};
use blixard_core::{Desired, Power, VmId, VmName};
use blixard_runtime::secret::without_tickets;

use super::feed::{Focus, Update};
use super::graphs::{Graphed, SPANS, Subject};
use super::keys::Key;
use super::listing::{Listing, RowId};
use crate::commands::vm::text;
use crate::failure::{next_step_of, text_of};
use crate::support::hosts;
use crate::support::output;

/// Number of events that are kept: as many as the cluster keeps.
const EVENTS_MAX: usize = 1000;
/// Longest filter, in bytes.
const FILTER_BYTES_MAX: usize = 200;

/// A table that the screen can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tab {
    Vms,
    Nodes,
    Transfers,
    Events,
}

/// The tabs in the order of their keys, with their titles.
pub(super) const TABS: [(Tab, &str); 4] = [
    (Tab::Vms, "VMs"),
    (Tab::Nodes, "hosts"),
    (Tab::Transfers, "transfers"),
    (Tab::Events, "events"),
];

/// Part of the screen that gets the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Mode {
    Table,
    Filter,
    Help,
    Details,
    /// The question before an action. It keeps the name, because the selection may move meanwhile.
    Confirm(Action, VmName),
    /// The wait for a console.
    Connecting(VmName),
}

/// Action on a vm that needs a confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Stop,
    Delete,
    Migrate,
}

impl Action {
    /// Returns the verb of `blixard vm`.
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Delete => "delete",
            Self::Migrate => "migrate",
        }
    }

    pub(super) fn command(self, name: &VmName) -> String {
        format!("blixard vm {} {name}", self.verb())
    }
}

/// Work that a key asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Quit,
    Repaint,
    Power(VmName, Power),
    OpenConsole(VmName),
    Delete(VmName),
    Migrate(VmName),
    /// Runs `blixard vm` with these words in place of the dashboard.
    Run(Vec<String>),
}

/// Progress of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Waiting,
    Done,
    Failed,
}

/// The equivalent command of an action, and its result so far.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) command: String,
    pub(super) text: String,
    pub(super) progress: Progress,
}

/// Everything that the screen shows.
#[derive(Debug)]
pub(super) struct Dashboard {
    pub(super) cluster: Option<ClusterView>,
    pub(super) vms: Vec<VmView>,
    /// The VMs as they were received, while `vms` shows them as unknown because no node answers.
    received_vms: Option<Vec<VmView>>,
    usage: text::Usage,
    transfers: Option<Result<Vec<NodeTransfersView>, String>>,
    events: Vec<EventView>,
    /// Reason why no events arrive.
    events_problem: Option<String>,
    /// Reason why no node answers.
    pub(super) disconnected: Option<String>,
    pub(super) tab: Tab,
    pub(super) mode: Mode,
    pub(super) message: Option<Message>,
    /// Rows of the table on the last frame: the distance of PageUp and PageDown.
    pub(super) page_rows: usize,
    /// First visible line of the help or the details.
    pub(super) text_scroll: usize,
    /// True if the last frame had room for graphs.
    pub(super) shows_graphs: bool,
    /// Index into [`SPANS`]. Beyond its end, graphs are hidden.
    span: usize,
    history: Option<(Graphed, Result<HistoryView, String>)>,
    listings: [Listing; TABS.len()],
    /// True if the rows of the current tab are older than the data or the user's choices.
    is_outdated: bool,
    /// Accepted starts and stops whose result is not known yet.
    awaited: Vec<(VmId, VmName, Desired)>,
}

/// Returns the command that starts or stops a vm.
pub(super) fn power_command(name: &VmName, power: Power) -> String {
    format!(
        "blixard vm {} {name}",
        if power == Power::On { "start" } else { "stop" }
    )
}

/// Returns the command that opens the console of a vm.
pub(super) fn console_command(name: &VmName) -> String {
    format!("blixard vm console {name}")
}

/// Makes a text from elsewhere safe to show.
fn safe(text: &str) -> String {
    output::clean(&without_tickets(text))
}

impl Dashboard {
    /// Creates a dashboard without data.
    pub(super) fn new() -> Self {
        let mut listings: [Listing; TABS.len()] = Default::default();
        listings[Tab::Events as usize].is_descending = true;
        Self {
            cluster: None,
            vms: Vec::new(),
            received_vms: None,
            usage: text::Usage::new(),
            transfers: None,
            events: Vec::new(),
            events_problem: None,
            disconnected: None,
            tab: Tab::Vms,
            mode: Mode::Table,
            message: None,
            page_rows: 1,
            text_scroll: 0,
            shows_graphs: false,
            span: 0,
            history: None,
            listings,
            is_outdated: true,
            awaited: Vec::new(),
        }
    }

    /// Returns the table of the current tab, with current rows.
    pub(super) fn listing(&mut self) -> &mut Listing {
        let listing = &mut self.listings[self.tab as usize];
        if std::mem::take(&mut self.is_outdated) {
            match self.tab {
                Tab::Vms => listing.show_vms(&self.vms, &self.usage),
                Tab::Nodes => listing.show_nodes(self.cluster.as_ref()),
                Tab::Transfers => match &self.transfers {
                    Some(Ok(views)) => listing.show_transfers(views),
                    _ => listing.show_transfers(&[]),
                },
                Tab::Events => listing.show_events(&self.events),
            }
        }
        listing
    }

    /// Returns the selected vm, if the current tab shows vms.
    pub(super) fn selected_vm(&mut self) -> Option<&VmView> {
        let RowId::Vm(id) = self.listing().selected_row()?.id else {
            return None;
        };
        self.vms.iter().find(|vm| vm.id == id)
    }

    /// Returns true until the first answer for the current tab has arrived.
    pub(super) fn is_loading(&self) -> bool {
        match self.tab {
            Tab::Vms | Tab::Nodes => self.cluster.is_none(),
            Tab::Transfers => self.transfers.is_none(),
            Tab::Events => self.events.is_empty(),
        }
    }

    /// Returns a notice if the screen may be out of date.
    pub(super) fn notice(&self) -> Option<String> {
        if let Some(why) = &self.disconnected {
            return Some(format!(
                "Not connected; retrying. This is the last known state. Cause: {why}"
            ));
        }
        if self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.leader.is_none())
        {
            let text = "No leader: guests with HA pause, no VM can be started or stopped, and this state may be out \
                        of date. Start the missing hosts.";
            return Some(text.to_owned());
        }
        match (self.tab, &self.transfers, &self.events_problem) {
            (Tab::Transfers, Some(Err(why)), _) => Some(format!(
                "Cannot list transfers; retrying. Cause: {}",
                safe(why)
            )),
            (Tab::Events, _, Some(why)) => {
                Some(format!("Cannot follow events; retrying. Cause: {why}"))
            }
            _ => None,
        }
    }

    /// Returns the data that the feed has to read for the current screen.
    pub(super) fn focus(&mut self) -> Focus {
        match self.graphed() {
            Some(graphed) if self.shows_graphs => Focus::History(graphed),
            _ if self.tab == Tab::Transfers => Focus::Transfers,
            _ => Focus::None,
        }
    }

    /// Returns the graphs of the selected row, if it has some and the user has not hidden them.
    pub(super) fn graphed(&mut self) -> Option<Graphed> {
        let span = *SPANS.get(self.span)?;
        let (subject, node, memory_mib) = if let RowId::Node(id) = self.listing().selected_row()?.id
        {
            let node = self
                .cluster
                .as_ref()?
                .nodes
                .iter()
                .find(|node| node.id == id)?;
            (Subject::Node(id), Some(id), node.capacity.memory_mib)
        } else {
            let vm = self.selected_vm()?;
            (Subject::Vm(vm.name.clone()), vm.node, vm.memory_mib)
        };
        Some(Graphed {
            subject,
            node,
            span,
            memory_mib,
        })
    }

    /// Returns the figures for these graphs, if they have arrived.
    pub(super) fn history(&self, graphed: &Graphed) -> Option<&Result<HistoryView, String>> {
        self.history
            .as_ref()
            .filter(|(read, _)| read == graphed)
            .map(|(_, history)| history)
    }

    /// Notes that time has passed.
    pub(super) fn age(&mut self) {
        self.is_outdated = true;
    }

    /// Takes new data.
    pub(super) fn update(&mut self, update: Update) {
        self.is_outdated = true;
        match update {
            Update::Cluster(cluster, vms) => {
                hosts::update(&cluster.nodes);
                self.cluster = Some(*cluster);
                self.disconnected = None;
                if let Some(vms) = vms.or(self.received_vms.take()) {
                    self.vms = vms;
                    self.check_awaited();
                }
            }
            Update::Disconnected(why) => {
                self.disconnected = Some(safe(&why));
                self.received_vms.get_or_insert_with(|| self.vms.clone());
                for vm in &mut self.vms {
                    vm.unknown_since.get_or_insert_with(output::now);
                }
            }
            Update::Events(Ok(events)) => {
                self.events_problem = None;
                self.events.extend(events);
                self.events
                    .drain(..self.events.len().saturating_sub(EVENTS_MAX));
            }
            Update::Events(Err(why)) => self.events_problem = Some(safe(&why)),
            Update::Usage(usage) => self.usage = text::by_vm(usage),
            Update::Transfers(transfers) => self.transfers = Some(transfers),
            Update::History(graphed, history) => {
                self.history = Some((graphed, history.map_err(|why| safe(&why))))
            }
        }
    }

    /// Shows the state of an action.
    pub(super) fn report(&mut self, command: String, progress: Progress, text: &str) {
        self.message = Some(Message {
            command,
            text: safe(text.trim_end()),
            progress,
        });
    }

    /// Shows the error of an action, with the next step.
    pub(super) fn report_error(&mut self, command: String, error: &anyhow::Error) {
        let next_step = match next_step_of(error) {
            Some(step) => format!("; next: {}", output::for_people(&step)),
            None => String::new(),
        };
        self.report(
            command,
            Progress::Failed,
            &format!("error: {}{next_step}", output::for_people(&text_of(error))),
        );
    }

    /// Waits for the result of a start or stop that the cluster has accepted with this view.
    pub(super) fn await_result(&mut self, accepted: &VmView) {
        self.awaited.retain(|(id, ..)| *id != accepted.id);
        self.awaited
            .push((accepted.id, accepted.name.clone(), accepted.desired));
        self.check_awaited();
    }

    fn check_awaited(&mut self) {
        for (id, name, desired) in std::mem::take(&mut self.awaited) {
            let view = self.vms.iter().find(|vm| vm.id == id);
            let (progress, text) = match view
                .map(|view| (evaluate(Goal::Settled(desired), view), view))
            {
                None => (
                    Progress::Failed,
                    format!("error: VM {name} was deleted meanwhile"),
                ),
                Some((WaitOutcome::Done, view)) => (Progress::Done, text::outcome(view)),
                Some((WaitOutcome::Failed(why), _)) => {
                    let next_step = format!("`blixard vm logs {name}` shows the guest's output");
                    (
                        Progress::Failed,
                        format!("error: VM {name}: {why}; next: {next_step}"),
                    )
                }
                Some((WaitOutcome::Wait, view)) => (
                    Progress::Waiting,
                    format!("accepted; VM {name} is {}", text::progress(view, None)),
                ),
            };
            // Only a failure replaces the message of a later action.
            let command = power_command(&name, desired.power);
            if progress == Progress::Failed
                || self
                    .message
                    .as_ref()
                    .is_some_and(|shown| shown.command == command)
            {
                self.report(command, progress, &text);
            }
            if progress == Progress::Waiting {
                self.awaited.push((id, name, desired));
            }
        }
    }

    /// Takes a key.
    pub(super) fn press(&mut self, key: Key) -> Option<Effect> {
        match (self.mode.clone(), key) {
            (_, Key::Ctrl('c')) => return Some(Effect::Quit),
            (_, Key::Ctrl('l')) => return Some(Effect::Repaint),
            (Mode::Filter, key) => self.edit_filter(key),
            (_, Key::Pasted(_)) => {}
            (Mode::Table, key) => return self.press_in_table(key),
            (Mode::Confirm(action, name), Key::Char('y' | 'Y')) => {
                return Some(self.confirm(action, name));
            }
            (Mode::Confirm(..), _) | (Mode::Connecting(_), Key::Escape | Key::Char('q')) => {
                self.mode = Mode::Table
            }
            (Mode::Connecting(_), _) => {}
            (Mode::Help | Mode::Details, key) => match self.distance(key) {
                Some(lines) => self.text_scroll = self.text_scroll.saturating_add_signed(lines),
                None => self.mode = Mode::Table,
            },
        }
        None
    }

    /// Returns the number of rows by which a key moves down.
    fn distance(&self, key: Key) -> Option<isize> {
        let page = isize::try_from(self.page_rows).unwrap_or(1);
        Some(match key {
            Key::Down | Key::Char('j') => 1,
            Key::Up | Key::Char('k') => -1,
            Key::PageDown | Key::Ctrl('f') => page,
            Key::PageUp | Key::Ctrl('b') => -page,
            Key::End | Key::Char('G') => isize::MAX,
            Key::Home | Key::Char('g') => isize::MIN,
            _ => return None,
        })
    }

    fn press_in_table(&mut self, key: Key) -> Option<Effect> {
        if let Some(rows) = self.distance(key) {
            self.listing().move_by(rows);
            return None;
        }
        match key {
            Key::Char('q') => return Some(Effect::Quit),
            Key::Char(digit @ '1'..='4') => self.show_tab(digit as usize - '1' as usize),
            Key::Tab | Key::Right => self.show_tab(self.tab as usize + 1),
            Key::BackTab | Key::Left => self.show_tab(self.tab as usize + TABS.len() - 1),
            Key::Char('?' | 'h') => {
                self.mode = Mode::Help;
                self.text_scroll = 0;
            }
            Key::Enter if self.listing().selected_row().is_some() => {
                self.mode = Mode::Details;
                self.text_scroll = 0;
            }
            Key::Char('/') => self.mode = Mode::Filter,
            Key::Escape if self.message.is_some() => self.message = None,
            Key::Escape => self.clear_filter(),
            Key::Char('r') => {
                self.rearrange(|listing| listing.is_descending = !listing.is_descending)
            }
            Key::Char(arrow @ ('<' | '>')) => self.rearrange(|listing| {
                let columns = listing.head.len();
                listing.sort_column =
                    (listing.sort_column + if arrow == '>' { 1 } else { columns - 1 }) % columns;
            }),
            Key::Char('t') => self.span = (self.span + 1) % (SPANS.len() + 1),
            Key::Char('s') => {
                let name = self.selected_vm()?.name.clone();
                self.report(
                    power_command(&name, Power::On),
                    Progress::Waiting,
                    "waiting for the cluster's answer",
                );
                return Some(Effect::Power(name, Power::On));
            }
            Key::Char('x') => {
                self.mode = Mode::Confirm(Action::Stop, self.selected_vm()?.name.clone())
            }
            Key::Char('d') => {
                self.mode = Mode::Confirm(Action::Delete, self.selected_vm()?.name.clone())
            }
            Key::Char('m') => {
                self.mode = Mode::Confirm(Action::Migrate, self.selected_vm()?.name.clone())
            }
            Key::Char('l') => return self.run(&["logs", "--follow", "--tail", "200"]),
            Key::Char('e') => return self.run(&["ssh"]),
            Key::Char('c') => {
                let name = self.selected_vm()?.name.clone();
                self.mode = Mode::Connecting(name.clone());
                return Some(Effect::OpenConsole(name));
            }
            _ => {}
        }
        None
    }

    fn show_tab(&mut self, index: usize) {
        self.tab = TABS[index % TABS.len()].0;
        self.is_outdated = true;
        if self.tab != Tab::Transfers {
            // Transfers are not read while they are hidden, so they would be out of date at the return.
            self.transfers = None;
        }
    }

    fn run(&mut self, words: &[&str]) -> Option<Effect> {
        let name = self.selected_vm()?.name.as_str();
        Some(Effect::Run(
            words
                .iter()
                .chain([&name])
                .map(|word| (*word).to_owned())
                .collect(),
        ))
    }

    fn confirm(&mut self, action: Action, name: VmName) -> Effect {
        self.mode = Mode::Table;
        self.report(
            action.command(&name),
            Progress::Waiting,
            "waiting for the cluster's answer",
        );
        match action {
            Action::Stop => Effect::Power(name, Power::Off),
            Action::Delete => Effect::Delete(name),
            Action::Migrate => Effect::Migrate(name),
        }
    }

    fn edit_filter(&mut self, key: Key) {
        match key {
            Key::Char(c) | Key::Pasted(c) if self.listing().filter.len() < FILTER_BYTES_MAX => {
                self.rearrange(|listing| listing.filter.push(c));
            }
            Key::Backspace => self.rearrange(|listing| {
                listing.filter.pop();
            }),
            Key::Ctrl('u') => self.clear_filter(),
            Key::Escape => {
                self.clear_filter();
                self.mode = Mode::Table;
            }
            Key::Enter => self.mode = Mode::Table,
            Key::Up => self.listing().move_by(-1),
            Key::Down => self.listing().move_by(1),
            _ => {}
        }
    }

    /// Removes the filter. The selection stays on its row.
    fn clear_filter(&mut self) {
        self.listing().filter.clear();
        self.is_outdated = true;
    }

    /// Changes order or filter, and selects the first row.
    fn rearrange(&mut self, change: impl FnOnce(&mut Listing)) {
        let listing = self.listing();
        change(listing);
        listing.forget_selection();
        self.is_outdated = true;
    }
}

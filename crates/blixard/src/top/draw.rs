//! Draws the dashboard into a frame.
//!
//! ```text
//! summary of the cluster
//! notice, while the data may be out of date
//! tabs, and the table, the details or the help
//! graphs of the selected row
//! question, or command and result of the last action
//! keys
//! ```

use anstyle::AnsiColor;
use blixard_api::ClusterView;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Widget};

use super::graphs;
use super::listing::{GAP, Listing};
use super::state::{Action, Dashboard, Mode, Progress, TABS, Tab, console_command};
use crate::commands::{status, vm};
use crate::support::hosts;
use crate::support::output::{self, STATE_COLUMN};

/// Smallest screen, in columns and rows.
const SIZE_MIN: (u16, u16) = (40, 12);
/// Least and most rows of the graphs. Between them, they take a third of the table's area.
const GRAPH_ROWS: (usize, usize) = (6, 14);
/// Rows that the table keeps. Graphs are left out if it would have fewer.
const TABLE_ROWS_MIN: usize = 6;
/// Most lines of a notice or a result.
const WRAPPED_LINES_MAX: usize = 4;
/// Mark of the selected row, for terminals without reversed text.
const SELECTED: &str = "> ";
/// Width of the names in the summary.
const SUMMARY_NAME_WIDTH: usize = 8;
/// Width of the names in the help and the details.
const NAME_WIDTH: usize = 18;

const HELP: &[(&str, &str)] = &[
    ("1 2 3 4, Tab, ← →", "show VMs, hosts, transfers or events"),
    ("↓ ↑, j k", "select a row"),
    (
        "PgDn PgUp, g G",
        "move by a page; go to the first or the last row",
    ),
    ("Enter", "show all details of the row"),
    ("/", "filter: show the rows that contain all words"),
    ("< >", "sort by the previous or the next column"),
    ("r", "reverse the order"),
    ("t", "show graphs of 1 hour, 6 hours or 2 days, or none"),
    ("s", "start the VM"),
    ("x", "stop the VM, after confirmation"),
    ("d, m", "delete or migrate the VM, after confirmation"),
    ("c, e", "open the VM's console, or a shell; Ctrl-] returns"),
    ("l", "follow the VM's log; Ctrl-] returns"),
    ("Esc", "remove the last result, then the filter"),
    ("Ctrl-L", "draw the screen again"),
    ("q, Ctrl-C", "quit"),
];

/// Returns the frame for a screen of this size.
pub(super) fn frame(dashboard: &mut Dashboard, area: Rect) -> Buffer {
    let mut frame = Buffer::empty(area);
    let width = usize::from(area.width);
    let mut rest = area;
    if area.width < SIZE_MIN.0 || area.height < SIZE_MIN.1 {
        let text = format!(
            "The terminal is too small: enlarge it to {}x{}, or quit with q.",
            SIZE_MIN.0, SIZE_MIN.1
        );
        put(
            wrap(&text, width).into_iter().map(Line::from),
            area,
            &mut frame,
        );
        return frame;
    }
    let mut top = summary(dashboard, width);
    if let Some(notice) = dashboard.notice() {
        top.extend(wrapped(
            &notice,
            width,
            Style::new().red().bold().reversed(),
        ));
    }
    let mut bottom = action(dashboard, width);
    bottom.push(keys(dashboard));
    let top_area = take_top(&mut rest, top.len());
    let bottom_area = take_bottom(&mut rest, bottom.len());
    put(top, top_area, &mut frame);
    put(bottom, bottom_area, &mut frame);
    tabs(dashboard).render(take_top(&mut rest, 1), &mut frame);
    let graph_rows = (usize::from(rest.height) / 3).clamp(GRAPH_ROWS.0, GRAPH_ROWS.1);
    let has_room = usize::from(rest.height) >= graph_rows + TABLE_ROWS_MIN;
    dashboard.shows_graphs = has_room && !matches!(dashboard.mode, Mode::Help | Mode::Details);
    if let Some(graphed) = dashboard.graphed().filter(|_| dashboard.shows_graphs) {
        graphs::draw(
            &graphed,
            dashboard.history(&graphed),
            take_bottom(&mut rest, graph_rows),
            &mut frame,
        );
    }
    dashboard.page_rows = usize::from(rest.height.saturating_sub(1)).max(1);
    match dashboard.mode {
        Mode::Help => {
            let pairs = HELP
                .iter()
                .map(|(keys, meaning)| ((*keys).to_owned(), (*meaning).to_owned()))
                .collect();
            pairs_text(pairs, &mut dashboard.text_scroll, rest, &mut frame);
        }
        Mode::Details => pairs_text(
            details(dashboard),
            &mut dashboard.text_scroll,
            rest,
            &mut frame,
        ),
        _ => table(dashboard, rest, &mut frame),
    }
    frame
}

/// Removes rows from the top of an area, and returns them.
fn take_top(area: &mut Rect, rows: usize) -> Rect {
    let top = Rect {
        height: area.height.min(u16::try_from(rows).unwrap_or(u16::MAX)),
        ..*area
    };
    area.y += top.height;
    area.height -= top.height;
    top
}

/// Removes rows from the bottom of an area, and returns them.
fn take_bottom(area: &mut Rect, rows: usize) -> Rect {
    let top = take_top(area, usize::from(area.height).saturating_sub(rows));
    std::mem::replace(area, top)
}

fn put<'a>(lines: impl IntoIterator<Item = Line<'a>>, area: Rect, frame: &mut Buffer) {
    for (line, row) in lines.into_iter().zip(area.rows()) {
        line.render(row, frame);
    }
}

/// Returns the number of bytes of a text that fit a width, and their width.
fn fitting(text: &str, width: usize) -> (usize, usize) {
    let mut used = 0;
    for (at, c) in text.char_indices() {
        let needed = Span::raw(&text[at..at + c.len_utf8()]).width();
        if used + needed > width {
            return (at, used);
        }
        used += needed;
    }
    (text.len(), used)
}

/// Pads or cuts a text to a width.
fn fit(text: &str, width: usize) -> String {
    let (mark, (end, used)) = match fitting(text, width) {
        (end, used) if end == text.len() => ("", (end, used)),
        _ => ("…", fitting(text, width.saturating_sub(1))),
    };
    format!("{}{mark:padded$}", &text[..end], padded = width - used)
}

/// Breaks a text into lines, at blanks if possible.
fn wrap(mut text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    while !text.is_empty() {
        // Two columns hold any character, so each line takes at least one.
        let (end, _) = fitting(text, width.max(2));
        let ends_word = end == text.len() || text[end..].starts_with(' ');
        let end = text[..end]
            .rfind(' ')
            .filter(|blank| *blank > 0 && !ends_word)
            .unwrap_or(end);
        let end = text.ceil_char_boundary(end.max(1));
        lines.push(text[..end].to_owned());
        text = text[end..].trim_start();
    }
    lines
}

fn wrapped(text: &str, width: usize, style: Style) -> impl Iterator<Item = Line<'static>> + use<> {
    wrap(text, width)
        .into_iter()
        .take(WRAPPED_LINES_MAX)
        .map(move |line| Line::styled(line, style))
}

/// Returns the style that other commands give to the word of a state.
fn state_style(word: &str) -> Style {
    match output::style_of_state(word).and_then(|style| style.get_fg_color()) {
        Some(anstyle::Color::Ansi(AnsiColor::Green)) => Style::new().green(),
        Some(anstyle::Color::Ansi(AnsiColor::Yellow)) => Style::new().yellow(),
        Some(anstyle::Color::Ansi(AnsiColor::Red)) => Style::new().red(),
        _ => Style::new(),
    }
}

/// Returns green while all voters answer, yellow while a majority does, and else red.
fn quorum_style(cluster: &ClusterView) -> Style {
    match cluster.voters_reachable {
        Some(reachable) if reachable >= cluster.voters => Style::new().green(),
        Some(reachable) if reachable > cluster.voters / 2 => Style::new().yellow(),
        _ => Style::new().red(),
    }
}

fn summary(dashboard: &Dashboard, width: usize) -> Vec<Line<'static>> {
    let Some(cluster) = &dashboard.cluster else {
        return vec![Line::from("blixard top".bold())];
    };
    let line = |name: &str, values: Vec<Span<'static>>| {
        Line::from_iter(
            [format!("{name:SUMMARY_NAME_WIDTH$}").bold()]
                .into_iter()
                .chain(values),
        )
    };
    let leader = cluster.leader.map_or_else(
        || "no leader".to_owned(),
        |leader| format!("leader {}", hosts::mention(leader)),
    );
    let identity = format!(
        "{}, {leader}, seen by {}",
        cluster.cluster_id.short(),
        hosts::mention(cluster.seen_by)
    );
    let (margin, style) = match dashboard.disconnected {
        Some(_) => ("unknown".to_owned(), Style::new().yellow()),
        None => (output::clean(&cluster.margin), quorum_style(cluster)),
    };
    let margin = ["quorum", ""]
        .into_iter()
        .zip(wrap(&margin, width - SUMMARY_NAME_WIDTH));
    let mut vms = vec![Span::from(dashboard.vms.len().to_string())];
    for (at, (phase, count)) in status::count(dashboard.vms.iter().map(vm::text::state))
        .into_iter()
        .enumerate()
    {
        vms.push(Span::from(if at == 0 { ": " } else { ", " }));
        vms.push(Span::styled(
            format!("{count} {}", output::clean(phase)),
            state_style(phase),
        ));
    }
    let mut lines = vec![line("cluster", vec![identity.into()])];
    lines.extend(margin.map(|(name, text)| line(name, vec![Span::styled(text, style)])));
    lines.extend([
        line("hosts", vec![status::nodes_text(cluster).into()]),
        line("VMs", vms),
        line("in use", vec![status::use_text(cluster).into()]),
    ]);
    lines
}

fn tabs(dashboard: &mut Dashboard) -> Block<'static> {
    let titles = TABS
        .iter()
        .enumerate()
        .map(|(at, (tab, title))| match *tab == dashboard.tab {
            true => format!("[{} {title}]", at + 1).cyan().bold(),
            false => format!(" {} {title} ", at + 1).into(),
        });
    let titles = Line::from_iter(titles);
    let listing = dashboard.listing();
    let shown = listing.rows.len();
    let hidden = if shown < listing.total {
        format!(" of {}", listing.total)
    } else {
        String::new()
    };
    let position = format!(" {}/{shown}{hidden} ", shown.min(listing.selected + 1));
    Block::new()
        .borders(Borders::TOP)
        .title(titles)
        .title(Line::from(position).right_aligned())
}

fn table(dashboard: &mut Dashboard, mut area: Rect, frame: &mut Buffer) {
    let is_loading = dashboard.is_loading();
    let title = TABS[dashboard.tab as usize].1;
    let listing = dashboard.listing();
    let columns = listing.columns(usize::from(area.width) - SELECTED.len());
    let mut head = listing.head.clone();
    head[listing.sort_column].push(if listing.is_descending { '↓' } else { '↑' });
    row(listing, &head, &columns, false)
        .bold()
        .render(take_top(&mut area, 1), frame);
    if listing.rows.is_empty() {
        let text = match listing.total {
            0 if is_loading => "waiting for the host's answer".to_owned(),
            0 => format!("no {title}"),
            _ => "no row matches the filter; Esc removes it".to_owned(),
        };
        return put([Line::from(format!("  {text}"))], area, frame);
    }
    let first = listing.scroll(usize::from(area.height));
    let rows = listing
        .rows
        .iter()
        .enumerate()
        .skip(first)
        .take(usize::from(area.height));
    put(
        rows.map(|(at, shown)| row(listing, &shown.cells, &columns, at == listing.selected)),
        area,
        frame,
    );
}

fn row(
    listing: &Listing,
    cells: &[String],
    columns: &[(usize, usize)],
    is_selected: bool,
) -> Line<'static> {
    let mut line = Line::from(if is_selected { SELECTED } else { "  " });
    for &(column, width) in columns {
        let is_coloured = listing.head[column] == STATE_COLUMN && !is_selected;
        let style = if is_coloured {
            state_style(&cells[column])
        } else {
            Style::new()
        };
        line.push_span(Span::styled(fit(&cells[column], width), style));
        line.push_span(" ".repeat(GAP));
    }
    if is_selected { line.reversed() } else { line }
}

/// Returns names and values of the selected row.
fn details(dashboard: &mut Dashboard) -> Vec<(String, String)> {
    if let Some(view) = dashboard.selected_vm() {
        let (rows, _) = vm::text::details(view).into_cells();
        return rows
            .into_iter()
            .filter_map(|row| <[String; 2]>::try_from(row).ok().map(Into::into))
            .collect();
    }
    let listing = dashboard.listing();
    let cells = listing
        .selected_row()
        .map(|row| row.cells.clone())
        .unwrap_or_default();
    listing
        .head
        .iter()
        .map(|name| name.to_lowercase())
        .zip(cells)
        .collect()
}

/// Draws names with wrapped values, from line `scroll` on. Limits `scroll` to the text.
fn pairs_text(
    pairs: Vec<(String, String)>,
    scroll: &mut usize,
    mut area: Rect,
    frame: &mut Buffer,
) {
    let mut lines = Vec::new();
    for (mut name, value) in pairs {
        for part in wrap(&value, usize::from(area.width) - NAME_WIDTH - 2 * GAP) {
            let name = format!("  {}  ", fit(&std::mem::take(&mut name), NAME_WIDTH));
            lines.push(Line::from(vec![name.bold(), part.into()]));
        }
    }
    *scroll = lines
        .len()
        .saturating_sub(usize::from(area.height))
        .min(*scroll);
    if lines.len() - *scroll > usize::from(area.height) {
        Line::from("  ↓ more".dim()).render(take_bottom(&mut area, 1), frame);
    }
    put(lines.into_iter().skip(*scroll), area, frame);
}

/// Returns the lines about the current or the last action.
fn action(dashboard: &Dashboard, width: usize) -> Vec<Line<'static>> {
    let (command, text, style) = match (&dashboard.mode, &dashboard.message) {
        (Mode::Confirm(action, name), _) => {
            let question = match action {
                Action::Stop => format!("Stop VM {name}? Its guest is asked to shut down. [y/N]"),
                Action::Delete => {
                    format!("Delete VM {name}? Its disk and snapshots go to the trash. [y/N]")
                }
                Action::Migrate => format!("Migrate VM {name} to the best other host? [y/N]"),
            };
            (
                action.command(name),
                question,
                Style::new().yellow().bold().reversed(),
            )
        }
        (Mode::Connecting(name), _) => (
            console_command(name),
            "connecting".to_owned(),
            Style::new().yellow(),
        ),
        (Mode::Table | Mode::Filter, Some(message)) => {
            let style = match message.progress {
                Progress::Waiting => Style::new().yellow(),
                Progress::Done => Style::new().green(),
                Progress::Failed => Style::new().red().bold(),
            };
            (message.command.clone(), message.text.clone(), style)
        }
        _ => return Vec::new(),
    };
    [Line::from(format!("$ {command}").bold())]
        .into_iter()
        .chain(wrapped(&text, width, style))
        .collect()
}

/// Returns the line with the filter and the most useful keys.
fn keys(dashboard: &mut Dashboard) -> Line<'static> {
    let filter = output::clean(&dashboard.listing().filter);
    let mut line = Line::default();
    match dashboard.mode {
        Mode::Filter => line.extend([format!("/{filter}").bold(), "_".reversed(), "  ".into()]),
        Mode::Table if !filter.is_empty() => line.push_span(format!("/{filter}  ").yellow().bold()),
        _ => {}
    }
    let keys: &[(&str, &str)] = match (&dashboard.mode, dashboard.tab) {
        (Mode::Filter, _) => &[("Enter", "keep"), ("Esc", "remove")],
        (Mode::Help | Mode::Details, _) => &[("Esc", "back"), ("↓ ↑", "scroll")],
        (Mode::Confirm(action, _), _) => &[("y", action.verb()), ("any other key", "cancel")],
        (Mode::Connecting(_), _) => &[("Esc", "cancel")],
        (Mode::Table, Tab::Vms) => &[
            ("?", "help"),
            ("q", "quit"),
            ("/", "filter"),
            ("<>", "sort"),
            ("s", "start"),
            ("x", "stop"),
            ("c", "console"),
            ("Enter", "details"),
        ],
        (Mode::Table, _) => &[
            ("?", "help"),
            ("q", "quit"),
            ("/", "filter"),
            ("<>", "sort"),
            ("Enter", "details"),
        ],
    };
    line.extend(
        keys.iter()
            .flat_map(|(key, meaning)| [key.cyan().bold(), format!(" {meaning}  ").into()]),
    );
    line
}

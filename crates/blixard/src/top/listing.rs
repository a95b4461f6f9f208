//! The table of a tab: its rows, their order, the filter and the selection.
//!
//! The cells are those that the other commands print, so their control characters are already escaped.

use blixard_api::{ClusterView, EventView, NodeTransfersView, NodeView, QueuedView, VmView};
use blixard_core::{ImageName, NodeId, VmId};
use ratatui::text::Span;

use crate::commands::{event, status, transfer, vm};
use crate::support::output::{self, Table};

/// Space between two columns.
pub(super) const GAP: usize = 2;
/// Width that the last column gets before other columns are dropped. It also gets all unused space.
const LAST_WIDTH_MIN: usize = 12;
/// Width to which other columns may be cut on a narrow screen. The details of a row show its whole cells.
const CUT_WIDTH_MIN: usize = 20;

/// Identity of a row. The selection stays on it while the rows around it change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RowId {
    Vm(VmId),
    Node(NodeId),
    /// A transfer to a node, or the note that the node does not answer.
    Transfer(NodeId, Option<ImageName>),
    Event(u64),
}

/// A row of a table.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) id: RowId,
    pub(super) cells: Vec<String>,
    /// Value of the sort column, if it is a quantity. Its text would sort `2 GiB` before `512 MiB`.
    quantity: Option<u64>,
    /// Text that the filter searches besides the cells.
    keywords: String,
}

/// A table with the user's choices for it.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) head: Vec<String>,
    /// The rows that match the filter, in order.
    pub(super) rows: Vec<Row>,
    /// Number of rows without the filter.
    pub(super) total: usize,
    /// Index of the selected row.
    pub(super) selected: usize,
    /// Index of the first row on the screen.
    first: usize,
    /// Words that a row must all contain, in any case.
    pub(super) filter: String,
    pub(super) sort_column: usize,
    pub(super) is_descending: bool,
    /// Width of the widest cell of each column, also among hidden rows: columns do not move while a filter is typed.
    widths: Vec<usize>,
    dropped_first: &'static [&'static str],
}

impl Listing {
    /// Shows vms. The filter also searches their labels and descriptions.
    pub(super) fn show_vms(&mut self, vms: &[VmView], usage: &vm::text::Usage) {
        self.show(vm::text::table(vms, usage), vms, |vm, column| {
            let used = usage.get(&vm.id);
            let quantity = match column {
                "VCPUS" => Some(u64::from(vm.vcpus)),
                "MEMORY" => Some(vm.memory_mib),
                "DISK" => Some(vm.disk_mib),
                "CPU-USE" => used.and_then(|usage| usage.cpu_permille),
                "MEM-USE" => used.and_then(|usage| usage.memory_bytes),
                "DISK-USE" => used.map(|usage| usage.disk_bytes),
                "AGE" => Some(u64::MAX - vm.created_at.0),
                _ => None,
            };
            let labels = output::list(
                vm.options
                    .labels
                    .iter()
                    .map(|(key, value)| format!("{key}={value}")),
            );
            (
                RowId::Vm(vm.id),
                quantity,
                format!("{labels} {}", vm.options.description),
            )
        });
    }

    /// Shows nodes. Resources sort by the amount in use.
    pub(super) fn show_nodes(&mut self, cluster: Option<&ClusterView>) {
        let nodes: Vec<&NodeView> = cluster.iter().flat_map(|cluster| &cluster.nodes).collect();
        self.show(status::table(&nodes), &nodes, |node, column| {
            let quantity = match column {
                "NODE" => Some(node.id.0),
                // Times below a second all show as `now`, and must not reorder the rows.
                "CONTACT" => node.last_contact_ms.map(|ms| ms / 1000),
                "VCPUS" => Some(node.used.vcpus),
                "MEMORY" => Some(node.used.memory_mib),
                "DISK" => Some(node.used.disk_mib),
                "VMS" => Some(node.vms as u64),
                _ => None,
            };
            (RowId::Node(node.id), quantity, String::new())
        });
    }

    /// Shows transfers, and the nodes that did not answer.
    pub(super) fn show_transfers(&mut self, views: &[NodeTransfersView]) {
        let mut items: Vec<(NodeId, Option<&QueuedView>)> = Vec::new();
        for view in views {
            items.extend(
                view.transfers
                    .iter()
                    .map(|queued| (view.node, Some(queued))),
            );
            items.extend(view.silent.iter().map(|_| (view.node, None)));
        }
        self.show(
            transfer::text::table(views),
            &items,
            |(node, queued), column| {
                let quantity = match (column, queued) {
                    ("DONE", Some(queued)) => Some(queued.bytes_done),
                    ("OF", Some(queued)) => Some(queued.bytes_total),
                    ("REUSED", Some(queued)) => Some(queued.bytes_reused),
                    ("RATE", Some(queued)) => Some(queued.bytes_per_s),
                    ("LEFT", Some(queued)) => queued.eta_ms,
                    ("FROM", Some(queued)) => Some(queued.sources as u64),
                    _ => None,
                };
                (
                    RowId::Transfer(*node, queued.map(|queued| queued.image.clone())),
                    quantity,
                    String::new(),
                )
            },
        );
    }

    /// Shows events. While the first row is selected, the selection stays there, so that new events are in view.
    pub(super) fn show_events(&mut self, events: &[EventView]) {
        if self.selected == 0 {
            self.forget_selection();
        }
        self.show(event::rows(events), events, |event, column| {
            (
                RowId::Event(event.number),
                (column == "TIME").then_some(event.number),
                String::new(),
            )
        });
    }

    /// Replaces the rows. The table has one for each item. `describe` gets an item and the name of the sort column, and
    /// returns the row's id, quantity and keywords.
    fn show<T>(
        &mut self,
        table: Table,
        items: &[T],
        describe: impl Fn(&T, &str) -> (RowId, Option<u64>, String),
    ) {
        let selected = self.selected_row().map(|row| row.id.clone());
        let sorted_by = self.head.get(self.sort_column).cloned();
        let (mut cells, dropped_first) = table.into_cells();
        let width = |cell: &String| {
            if cell.is_ascii() {
                cell.len()
            } else {
                Span::raw(cell).width()
            }
        };
        let widest = |column: usize| {
            cells
                .iter()
                .map(|row| width(&row[column]))
                .max()
                .unwrap_or(0)
        };
        self.widths = (0..cells[0].len()).map(widest).collect();
        self.head = cells.remove(0);
        self.dropped_first = dropped_first;
        self.total = items.len();
        // Columns come and go. The order stays with its column while that exists.
        let kept = sorted_by.and_then(|name| self.head.iter().position(|head| *head == name));
        self.sort_column = kept.unwrap_or(0);
        let column = self.sort_column;
        let filter = self.filter.to_lowercase();
        let rows = cells.into_iter().zip(items).map(|(cells, item)| {
            let (id, quantity, keywords) = describe(item, &self.head[column]);
            Row {
                id,
                cells,
                quantity,
                keywords,
            }
        });
        self.rows = rows.filter(|row| row.matches(&filter)).collect();
        self.rows.sort_by(|a, b| {
            let order = match (a.quantity, b.quantity) {
                (None, None) => natural(&a.cells[column]).cmp(&natural(&b.cells[column])),
                (a, b) => a.cmp(&b),
            };
            if self.is_descending {
                order.reverse()
            } else {
                order
            }
        });
        let found = self
            .rows
            .iter()
            .position(|row| Some(&row.id) == selected.as_ref());
        self.selected = found
            .unwrap_or(self.selected)
            .min(self.rows.len().saturating_sub(1));
    }

    /// Forgets the selected row, so that the next `show` selects the first row.
    pub(super) fn forget_selection(&mut self) {
        self.rows.clear();
        self.selected = 0;
    }

    /// Returns the selected row, unless there are no rows.
    pub(super) fn selected_row(&self) -> Option<&Row> {
        self.rows.get(self.selected)
    }

    /// Moves the selection down, or up if `rows` is negative. It stops at the ends.
    pub(super) fn move_by(&mut self, rows: isize) {
        self.selected = self
            .selected
            .saturating_add_signed(rows)
            .min(self.rows.len().saturating_sub(1));
    }

    /// Scrolls as little as possible to have the selection among `height` rows. Returns the index of the first one.
    pub(super) fn scroll(&mut self, height: usize) -> usize {
        let first = self.first.clamp(
            (self.selected + 1).saturating_sub(height.max(1)),
            self.selected,
        );
        self.first = first.min(self.rows.len().saturating_sub(height));
        self.first
    }

    /// Returns index and width of the columns that fit. The sort column is never dropped.
    pub(super) fn columns(&self, width: usize) -> Vec<(usize, usize)> {
        let last = self.widths.len().saturating_sub(1);
        let wanted = |(column, widest): (usize, &usize)| {
            let limit = if column == last {
                LAST_WIDTH_MIN
            } else {
                CUT_WIDTH_MIN.max(width / 3)
            };
            // The head of the sort column ends with an arrow.
            let head = self.head[column].len() + usize::from(column == self.sort_column);
            (column, limit.min(*widest).max(head))
        };
        let mut columns: Vec<(usize, usize)> = self.widths.iter().enumerate().map(wanted).collect();
        let used = |columns: &[(usize, usize)]| {
            columns
                .iter()
                .map(|(_, width)| width + GAP)
                .sum::<usize>()
                .saturating_sub(GAP)
        };
        for name in self.dropped_first {
            if used(&columns) > width {
                columns.retain(|(column, _)| {
                    self.head[*column] != *name || *column == self.sort_column
                });
            }
        }
        let unused = width.saturating_sub(used(&columns));
        if let Some((_, width)) = columns.last_mut() {
            *width += unused;
        }
        columns
    }
}

/// Returns a key that sorts a number at the end of a text by value, so that `web-2` comes before `web-10`.
fn natural(text: &str) -> (&str, usize, &str) {
    (
        text.trim_end_matches(|c: char| c.is_ascii_digit()),
        text.len(),
        text,
    )
}

impl Row {
    fn matches(&self, lowercase_filter: &str) -> bool {
        lowercase_filter.is_empty() || {
            let text = format!("{} {}", self.cells.join(" "), self.keywords).to_lowercase();
            lowercase_filter
                .split_whitespace()
                .all(|word| text.contains(word))
        }
    }
}

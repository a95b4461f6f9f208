//! Tables with aligned columns, which fit the terminal.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use anstyle::Style;

use super::{GAP, IS_COLOURED, WIDTH, clean, style_of_state, styled};

/// Name of the column whose words are coloured by their meaning: green for good, red for failed.
pub(crate) const STATE_COLUMN: &str = "STATE";
/// Style of table heads.
const BOLD: Style = Style::new().bold();
/// Minimum width of the last column, in characters, when a table is cut to fit.
const LAST_WIDTH_MIN: usize = 12;

/// Table with aligned columns.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    has_head: bool,
    dropped_first: &'static [&'static str],
}

impl Table {
    /// Creates a table with a head.
    pub(crate) fn new(head: &[&str]) -> Self {
        Self {
            rows: vec![head.iter().map(ToString::to_string).collect()],
            has_head: true,
            dropped_first: &[],
        }
    }

    /// Creates a table of names and values, without a head.
    pub(crate) fn of_pairs() -> Self {
        Self {
            rows: Vec::new(),
            has_head: false,
            dropped_first: &[],
        }
    }

    /// Sets the columns to drop when the terminal is too narrow for all. They are dropped in this order.
    pub(crate) fn may_drop(&mut self, columns: &'static [&'static str]) {
        self.dropped_first = columns;
    }

    /// Adds a row. Cells may contain text from other sources: control characters are escaped. An empty cell shows as
    /// `-`.
    pub(crate) fn row<const N: usize>(&mut self, cells: [&dyn std::fmt::Display; N]) {
        let mut row = Vec::with_capacity(N);
        for cell in cells {
            let text = clean(&cell.to_string());
            row.push(if text.is_empty() {
                "-".to_owned()
            } else {
                text
            });
        }
        self.rows.push(row);
    }

    /// Removes a column.
    pub(crate) fn remove(&mut self, column: &str) {
        if let Some(position) = self
            .rows
            .first()
            .and_then(|head| head.iter().position(|name| name == column))
        {
            self.rows
                .iter_mut()
                .for_each(|row| drop(row.remove(position)));
        }
    }

    /// Removes a row from a table of names and values.
    pub(crate) fn remove_pair(&mut self, name: &str) {
        self.rows.retain(|row| row[0] != name);
    }

    /// Returns the table as text, cut to the width of the terminal.
    pub(crate) fn render(&self) -> String {
        let width_max = match WIDTH.load(Ordering::Relaxed) {
            0 => usize::MAX,
            width => width,
        };
        self.fitted(width_max)
            .render_with(IS_COLOURED.load(Ordering::Relaxed))
    }

    /// Returns each row as names and values, one below the other.
    pub(crate) fn render_as_pairs(&self) -> String {
        let Some((head, rows)) = self.rows.split_first() else {
            return String::new();
        };
        let pairs = |row: &Vec<String>| {
            let mut table = Self::of_pairs();
            let pair = |(title, cell): (&String, &String)| vec![title.to_lowercase(), cell.clone()];
            table.rows = head.iter().zip(row).map(pair).collect();
            table.render()
        };
        Vec::from_iter(rows.iter().map(pairs)).join("\n")
    }

    /// Returns the rows, beginning with the head, and the columns that may be dropped. For callers with a layout of
    /// their own.
    pub(crate) fn into_cells(self) -> (Vec<Vec<String>>, &'static [&'static str]) {
        (self.rows, self.dropped_first)
    }

    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
        };
        (0..columns)
            .map(|column| width(column).unwrap_or(0))
            .collect()
    }

    /// Returns a copy that fits this width: without the columns that may be dropped, and with the last column cut.
    fn fitted(&self, width_max: usize) -> Self {
        let mut rows = self.rows.clone();
        let has_head = self.has_head;
        let dropped_first = self.dropped_first;
        let total = |rows: &Vec<Vec<String>>| {
            let widths = Self {
                rows: rows.clone(),
                has_head,
                dropped_first,
            }
            .widths();
            widths.iter().sum::<usize>() + GAP.len() * widths.len().saturating_sub(1)
        };
        for name in self.dropped_first {
            let column = rows
                .first()
                .and_then(|head| head.iter().position(|cell| cell == name));
            if let Some(column) = column.filter(|_| total(&rows) > width_max) {
                rows.iter_mut().for_each(|row| drop(row.remove(column)));
            }
        }
        let over = total(&rows).saturating_sub(width_max);
        let widths = Self {
            rows: rows.clone(),
            has_head,
            dropped_first,
        }
        .widths();
        if let Some(last) = widths.last().filter(|_| over > 0) {
            // A shorter column would be useless. The terminal wraps the line then.
            let width = last.saturating_sub(over).max(LAST_WIDTH_MIN);
            for cell in rows
                .iter_mut()
                .filter(|row| row.len() == widths.len())
                .filter_map(|row| row.last_mut())
            {
                if cell.chars().count() > width {
                    *cell = cell.chars().take(width - 1).chain(['…']).collect();
                }
            }
        }
        Self {
            rows,
            has_head,
            dropped_first,
        }
    }

    fn render_with(&self, is_coloured: bool) -> String {
        let widths = self.widths();
        let style = |row: usize, column: usize, cell: &str| match row {
            0 if self.has_head => Some(BOLD),
            _ if self.has_head
                && self.rows[0]
                    .get(column)
                    .is_some_and(|head| head == STATE_COLUMN) =>
            {
                style_of_state(cell)
            }
            _ => None,
        };
        let mut text = String::new();
        for (at, row) in self.rows.iter().enumerate() {
            for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
                match style(at, column, cell) {
                    Some(style) => text.push_str(&styled(cell, style, is_coloured)),
                    None => text.push_str(cell),
                }
                // The last cell gets no padding, so that no line ends with blanks.
                if column + 1 < row.len() {
                    let blanks = width - cell.chars().count();
                    write!(text, "{:blanks$}{GAP}", "").expect("writing to a string does not fail");
                }
            }
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let mut table = Table::new(&["NAME", "STATE"]);
        table.row([&"a", &"running"]);
        table.row([&"größer", &""]);
        assert_eq!(
            table.render(),
            "NAME    STATE\na       running\ngrößer  -\n"
        );
        assert_eq!(Table::of_pairs().render(), "");
    }

    #[test]
    fn narrow_terminals_drop_columns_and_cut_the_last() {
        let mut table = Table::new(&["NODE", "ADDRESS", "STATE", "WHY"]);
        table.may_drop(&["ADDRESS"]);
        table.row([
            &"1",
            &"10.0.0.1:7001",
            &"ready",
            &"it is all as it should be",
        ]);
        let fitted = |width| table.fitted(width).render_with(false);
        assert_eq!(
            fitted(usize::MAX),
            table.render(),
            "without a terminal, the table is complete"
        );
        assert_eq!(fitted(53), table.render(), "the table fits exactly");
        assert_eq!(
            fitted(52),
            "NODE  STATE  WHY\n1     ready  it is all as it should be\n"
        );
        assert_eq!(
            fitted(30),
            "NODE  STATE  WHY\n1     ready  it is all as it …\n"
        );
        assert_eq!(
            fitted(5),
            "NODE  STATE  WHY\n1     ready  it is all a…\n",
            "the last column keeps its minimum width"
        );
    }

    #[test]
    fn states_are_coloured_without_changing_the_alignment() {
        let mut table = Table::new(&["NAME", "STATE", "AGE"]);
        table.row([&"running", &"failed", &"1d"]);
        table.row([&"b", &"stopped", &"2d"]);
        let plain = table.render_with(false);
        let coloured = table.render_with(true);
        assert_eq!(
            plain,
            "NAME     STATE    AGE\nrunning  failed   1d\nb        stopped  2d\n"
        );
        assert_eq!(anstream::adapter::strip_str(&coloured).to_string(), plain);
        assert!(
            coloured.contains("\nrunning  \x1b[31mfailed\x1b[0m   1d\nb        stopped  2d\n"),
            "{coloured:?}"
        );
        assert_eq!(table.render(), plain, "no colours without a known terminal");
    }
}

//! Encodes frames as control sequences. Only the cells that differ from the previous frame are sent.

use std::fmt::Write;

use ratatui::buffer::{Buffer, Cell};
use ratatui::style::{Color, Modifier};
use ratatui::text::Span;

/// Resets the style, and clears the screen.
const CLEAR: &str = "\x1b[m\x1b[2J";
/// The colours and modifiers that the dashboard uses, with their parameters in `ESC [ ... m`.
const COLOURS: [(Color, &str); 4] = [
    (Color::Red, ";31"),
    (Color::Green, ";32"),
    (Color::Yellow, ";33"),
    (Color::Cyan, ";36"),
];
const MODIFIERS: [(Modifier, &str); 3] = [
    (Modifier::BOLD, ";1"),
    (Modifier::DIM, ";2"),
    (Modifier::REVERSED, ";7"),
];

/// Remembers the frame that the terminal shows.
#[derive(Debug)]
pub(super) struct Painter {
    shown: Option<Buffer>,
    is_coloured: bool,
}

impl Painter {
    /// Creates a painter. Without colours, it still uses bold, dim and reversed text.
    pub(super) fn new(is_coloured: bool) -> Self {
        Self {
            shown: None,
            is_coloured,
        }
    }

    /// Makes the next frame a complete one, because the content of the terminal is unknown.
    pub(super) fn forget(&mut self) {
        self.shown = None;
    }

    /// Returns the text that makes the terminal show this frame. It is empty if the terminal already does.
    pub(super) fn paint(&mut self, frame: Buffer) -> String {
        let mut text = String::new();
        let shown = self
            .shown
            .take()
            .filter(|shown| shown.area == frame.area)
            .unwrap_or_else(|| {
                text.push_str(CLEAR);
                Buffer::empty(frame.area)
            });
        let mut cursor = None;
        let mut style = String::new();
        for (x, y, cell) in shown.diff(&frame) {
            match cursor {
                Some((column, row)) if row == y && column == x => Ok(()),
                Some((column, row)) if row == y && column < x => {
                    write!(text, "\x1b[{}C", x - column)
                }
                _ => write!(text, "\x1b[{};{}H", y + 1, x + 1),
            }
            .expect("writing to a string does not fail");
            let wanted = self.parameters(cell);
            if wanted != style {
                text.extend(["\x1b[0", &wanted, "m"]);
                style = wanted;
            }
            let symbol = cell.symbol();
            text.push_str(symbol);
            // Terminals disagree about the width of wide and combined characters, so the cursor is set anew after them.
            let is_narrow = symbol.chars().count() == 1 && Span::raw(symbol).width() == 1;
            cursor = is_narrow.then_some((x + 1, y));
        }
        if !style.is_empty() {
            text.push_str("\x1b[m");
        }
        self.shown = Some(frame);
        text
    }

    fn parameters(&self, cell: &Cell) -> String {
        let colour = COLOURS
            .iter()
            .filter(|(colour, _)| self.is_coloured && cell.fg == *colour);
        let modifiers = MODIFIERS
            .iter()
            .filter(|(modifier, _)| cell.modifier.contains(*modifier));
        colour
            .map(|(_, code)| *code)
            .chain(modifiers.map(|(_, code)| *code))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use ratatui::style::Stylize;
    use ratatui::text::Line;

    use super::*;

    fn terminal() -> vt100::Parser {
        vt100::Parser::new(
            3.try_into().expect("not zero"),
            20.try_into().expect("not zero"),
            0,
        )
    }

    fn frame(first: Span<'static>, second: &'static str) -> Buffer {
        Buffer::with_lines([
            Line::from(first),
            Line::from(second),
            Line::from("twenty columns wide."),
        ])
    }

    #[test]
    fn only_differences_are_sent() {
        let mut painter = Painter::new(true);
        let mut terminal = terminal();
        let mut show = |frame| {
            let text = painter.paint(frame);
            terminal.process(text.as_bytes());
            (
                text.len(),
                terminal
                    .screen()
                    .rows(0, 20)
                    .take(2)
                    .map(|row| row.trim_end().to_owned())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            show(frame("web running".green(), "日本 a")).1,
            ["web running", "日本 a"]
        );
        assert_eq!(show(frame("web running".green(), "日本 a")).0, 0);
        assert_eq!(
            show(frame("web running".green(), "日本 b")).0,
            "\x1b[2;6Hb".len()
        );
        assert_eq!(
            show(frame("wet stop".red(), "x本y")).1,
            ["wet stop", "x本y"]
        );
    }

    #[test]
    fn colours_can_be_turned_off() {
        for (is_coloured, colour) in [(true, vt100::Color::Idx(1)), (false, vt100::Color::Default)]
        {
            let mut terminal = terminal();
            terminal.process(
                Painter::new(is_coloured)
                    .paint(frame("failed".red().reversed(), "plain"))
                    .as_bytes(),
            );
            let cell = |row| {
                terminal
                    .screen()
                    .cell(row, 0)
                    .map(|cell| (cell.fgcolor(), cell.inverse()))
            };
            assert_eq!(
                (cell(0), cell(1)),
                (Some((colour, true)), Some((vt100::Color::Default, false)))
            );
        }
    }
}

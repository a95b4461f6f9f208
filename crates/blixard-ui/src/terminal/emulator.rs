//! The state of a terminal, and the frames that describe it to a page.

use std::collections::BTreeMap;
use std::sync::mpsc;

use alacritty_terminal::event::{Event, EventListener};
use alacritty_terminal::grid::{Dimensions, Scroll};
use alacritty_terminal::index::Line;
use alacritty_terminal::term::cell::{Cell, Flags};
use alacritty_terminal::term::{Config, Term, TermMode};
use alacritty_terminal::vte::ansi::{Color, NamedColor, Processor};
use serde::Serialize;
use unicode_width::UnicodeWidthChar;

use super::Size;
use super::filter::Filter;

/// Limits of the memory, which is 24 bytes for each cell.
const COLUMNS_MAX: u16 = 400;
const ROWS_MAX: u16 = 200;
const HISTORY_LINES: usize = 2000;
/// Combining characters after which the terminal is reset, and the most that are shown for one cell.
const MARKS_MAX: usize = 1 << 20;
const CELL_MARKS_MAX: usize = 8;

const INK: u32 = 0xd5dbe5;
const PAPER: u32 = 0x10141c;
const PALETTE: [u32; 16] = [
    0x10141c, 0xd9453d, 0x2fa84f, 0xc99a1e, 0x2f5fd0, 0xb457c9, 0x22a5b5, 0xc3c9d4, 0x6b7588,
    0xff8078, 0x62d08f, 0xf2d060, 0x82adff, 0xe096f0, 0x6fdce8, 0xffffff,
];

/// Modes that change what the page sends, by their names there.
const MODES: [(TermMode, &str); 7] = [
    (TermMode::APP_CURSOR, "application_keys"),
    (TermMode::BRACKETED_PASTE, "bracketed_paste"),
    (TermMode::ALT_SCREEN, "alternate_screen"),
    (TermMode::MOUSE_MODE, "mouse"),
    (TermMode::MOUSE_DRAG, "mouse_drag"),
    (TermMode::MOUSE_MOTION, "mouse_drag"),
    (TermMode::SGR_MOUSE, "decimal_mouse"),
];
/// Styles by the names of their classes in the page.
const STYLES: [(Flags, &str); 5] = [
    (Flags::BOLD, "bold"),
    (Flags::DIM, "dim"),
    (Flags::ITALIC, "italic"),
    (Flags::ALL_UNDERLINES, "underline"),
    (Flags::STRIKEOUT, "struck"),
];

/// Changes since the last frame.
#[derive(Debug, Serialize)]
pub(super) struct Frame {
    columns: u16,
    rows: u16,
    /// Changed lines by their number.
    lines: BTreeMap<usize, Vec<Span>>,
    /// Column and row, unless the cursor is hidden.
    cursor: Option<[usize; 2]>,
    modes: Vec<&'static str>,
}

/// Text in one style: ASCII, or one other character. Then the number of its cells, its colours, and its styles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Span(String, u16, u32, u32, Vec<&'static str>);

/// Collects the terminal's answers to questions such as the position of its cursor.
struct Answers(mpsc::Sender<String>);

impl EventListener for Answers {
    fn send_event(&self, event: Event) {
        if let Event::PtyWrite(text) = event {
            // The emulator has the receiver for as long as the terminal.
            let _ = self.0.send(text);
        }
    }
}

impl Size {
    fn limited(self) -> Self {
        Self {
            columns: self.columns.clamp(2, COLUMNS_MAX),
            rows: self.rows.clamp(1, ROWS_MAX),
        }
    }
}

impl Dimensions for Size {
    fn total_lines(&self) -> usize {
        self.screen_lines()
    }

    fn screen_lines(&self) -> usize {
        self.rows.into()
    }

    fn columns(&self) -> usize {
        self.columns.into()
    }
}

pub(super) struct Emulator {
    terminal: Term<Answers>,
    answers: mpsc::Receiver<String>,
    parser: Processor,
    filter: Filter,
    size: Size,
    marks: usize,
    /// Lines that the page has.
    shown: Vec<Vec<Span>>,
}

impl Emulator {
    pub(super) fn new(size: Size) -> Self {
        let size = size.limited();
        let (sender, answers) = mpsc::channel();
        let terminal = Term::new(
            Config {
                scrolling_history: HISTORY_LINES,
                ..Config::default()
            },
            &size,
            Answers(sender),
        );
        Self {
            terminal,
            answers,
            parser: Processor::new(),
            filter: Filter::default(),
            size,
            marks: 0,
            shown: Vec::new(),
        }
    }

    pub(super) fn size(&self) -> Size {
        self.size
    }

    pub(super) fn resize(&mut self, size: Size) {
        self.size = size.limited();
        self.terminal.resize(self.size);
        self.shown.clear();
    }

    /// Takes output of the guest, and returns the terminal's answers.
    pub(super) fn take(&mut self, output: &[u8]) -> String {
        let mut passed = Vec::from_iter(output.iter().filter_map(|byte| self.filter.pass(*byte)));
        self.marks += String::from_utf8_lossy(&passed)
            .chars()
            .filter(|character| character.width() == Some(0))
            .count();
        if self.marks > MARKS_MAX {
            self.marks = 0;
            self.filter = Filter::default();
            passed.extend(b"\x1bc");
        }
        self.parser.advance(&mut self.terminal, &passed);
        // Frames are rare enough, so output is never held back for one.
        if self.parser.sync_timeout().sync_timeout().is_some() {
            self.parser.stop_sync(&mut self.terminal);
        }
        self.answers.try_iter().collect()
    }

    /// Scrolls back by some lines, or without a number to the newest. Returns true if that has changed the view.
    pub(super) fn scroll(&mut self, lines: Option<i32>) -> bool {
        let before = self.terminal.grid().display_offset();
        self.terminal
            .scroll_display(lines.map_or(Scroll::Bottom, Scroll::Delta));
        self.terminal.grid().display_offset() != before
    }

    pub(super) fn frame(&mut self) -> Frame {
        let grid = self.terminal.grid();
        let mode = *self.terminal.mode();
        let Size { columns, rows } = self.size;
        let offset = grid.display_offset() as i32;
        let cursor = grid.cursor.point;
        let all =
            Vec::from_iter((0..i32::from(rows)).map(|row| spans(&grid[Line(row - offset)][..])));
        let changed = all
            .iter()
            .enumerate()
            .filter(|(row, line)| self.shown.get(*row) != Some(line));
        let lines = changed.map(|(row, line)| (row, line.clone())).collect();
        self.shown = all;

        let cursor = [cursor.column.0, (cursor.line.0 + offset) as usize];
        let cursor = (mode.contains(TermMode::SHOW_CURSOR) && cursor[1] < usize::from(rows))
            .then_some(cursor);
        let modes = MODES
            .iter()
            .filter(|(flags, _)| mode.intersects(*flags))
            .map(|(_, name)| *name)
            .collect();
        Frame {
            columns,
            rows,
            lines,
            cursor,
            modes,
        }
    }
}

fn spans(cells: &[Cell]) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for cell in cells
        .iter()
        .filter(|cell| !cell.flags.contains(Flags::WIDE_CHAR_SPACER))
    {
        let is_blank = cell.c.is_control() || cell.flags.contains(Flags::HIDDEN);
        let marks = cell
            .zerowidth()
            .unwrap_or_default()
            .iter()
            .take(CELL_MARKS_MAX)
            .copied();
        let text = if is_blank {
            " ".to_owned()
        } else {
            [cell.c].into_iter().chain(marks).collect()
        };
        let ink = rgb(cell.fg, cell.flags.contains(Flags::BOLD));
        let paper = rgb(cell.bg, false);
        let (ink, paper) = if cell.flags.contains(Flags::INVERSE) {
            (paper, ink)
        } else {
            (ink, paper)
        };
        let styles = STYLES
            .iter()
            .filter(|(flags, _)| cell.flags.intersects(*flags))
            .map(|(_, name)| *name)
            .collect();

        match spans.last_mut() {
            Some(last)
                if (last.2, last.3, &last.4) == (ink, paper, &styles)
                    && last.0.is_ascii()
                    && text.is_ascii() =>
            {
                last.0 += &text;
                last.1 += 1;
            }
            _ => spans.push(Span(
                text,
                if cell.flags.contains(Flags::WIDE_CHAR) {
                    2
                } else {
                    1
                },
                ink,
                paper,
                styles,
            )),
        }
    }

    // Copied text then has no blanks at the ends of its lines.
    if let Some(Span(text, cells, _, PAPER, styles)) =
        spans.last_mut().filter(|span| span.0.is_ascii())
        && styles.is_empty()
    {
        text.truncate(text.trim_end().len());
        *cells = text.len() as u16;
    }
    spans
}

fn rgb(colour: Color, is_bold: bool) -> u32 {
    let mix = |channels: [u8; 3]| {
        channels
            .into_iter()
            .fold(0, |mixed, channel| mixed << 8 | u32::from(channel))
    };
    match colour {
        Color::Named(NamedColor::Background) => PAPER,
        Color::Named(name) if is_bold => PALETTE
            .get(name.to_bright() as usize)
            .copied()
            .unwrap_or(INK),
        Color::Named(name) => PALETTE.get(name as usize).copied().unwrap_or(INK),
        Color::Indexed(index @ ..16) => PALETTE[usize::from(index)],
        Color::Indexed(index @ 232..) => mix([8 + 10 * (index - 232); 3]),
        Color::Indexed(index) => mix([36, 6, 1]
            .map(|step| [0, 95, 135, 175, 215, 255][usize::from((index - 16) / step % 6)])),
        Color::Spec(colour) => mix([colour.r, colour.g, colour.b]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_line(emulator: &mut Emulator) -> Vec<(String, u16)> {
        emulator.frame();
        emulator.shown[0]
            .iter()
            .map(|span| (span.0.clone(), span.1))
            .filter(|(_, cells)| *cells > 0)
            .collect()
    }

    #[test]
    fn boxes_and_wide_characters_get_their_cells() {
        let mut emulator = Emulator::new(Size::default());
        assert_eq!(
            emulator.take("\x1b(0lq\x1b(B\x1b]0;title\x07a\x1b[2b日e\u{301}\x1b[6n".as_bytes()),
            "\x1b[1;9R"
        );
        let expected = [("┌", 1), ("─", 1), ("aaa", 3), ("日", 2), ("e\u{301}", 1)];
        assert_eq!(
            first_line(&mut emulator),
            expected.map(|(text, cells)| (text.to_owned(), cells))
        );

        emulator.take(b"\r\n\x1b[44mblue");
        let frame = emulator.frame();
        assert_eq!(
            (Vec::from_iter(frame.lines.keys()), frame.lines[&1][0].3),
            (vec![&1], PALETTE[4])
        );
    }

    #[test]
    fn a_guest_cannot_fill_the_memory() {
        let mut emulator = Emulator::new(Size {
            columns: u16::MAX,
            rows: 0,
        });
        assert_eq!(
            emulator.size(),
            Size {
                columns: COLUMNS_MAX,
                rows: 1
            }
        );
        let stored = |emulator: &Emulator| {
            let cell = &emulator.terminal.grid()[Line(0)][..][0];
            cell.zerowidth().unwrap_or_default().len()
                + cell.hyperlink().map_or(0, |link| link.uri().len())
        };
        emulator.take("\x1b\n]8;;http://long\x1b\\a\u{301}\x1b[m\x1b[60000b".as_bytes());
        assert_eq!(stored(&emulator), 1);
        emulator.take("\u{301}".repeat(MARKS_MAX).as_bytes());
        assert_eq!(stored(&emulator), 0);
    }
}

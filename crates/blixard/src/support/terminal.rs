//! The user's terminal: raw mode for a console, and a filter for the content of logs.

use std::io;
use std::os::fd::AsFd;

use anyhow::Context;
use nix::sys::termios::{self, SetArg, Termios};

/// Terminal in raw mode, which passes every key to the guest. Dropping this value restores the previous mode, also
/// after a panic.
pub(crate) struct RawTerminal {
    before: Termios,
}

impl RawTerminal {
    /// Sets the terminal at standard input to raw mode.
    ///
    /// # Errors
    /// Fails when the mode cannot be read or set.
    pub(crate) fn enter() -> anyhow::Result<Self> {
        let stdin = io::stdin();
        let before = termios::tcgetattr(stdin.as_fd()).context("read the terminal's mode")?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &raw)
            .context("set the terminal to raw mode")?;
        Ok(Self { before })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // This fails only if the terminal is gone. Nothing is left to restore then.
        let _ = termios::tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, &self.before);
    }
}

/// Maximum length of a colour sequence. A longer one is not a colour, and is dropped.
const SEQUENCE_BYTES_MAX: usize = 64;
const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;

/// Filter for a stream of text. Drops everything that could do more to a terminal than show coloured text.
#[derive(Debug, Default)]
pub(crate) struct LogFilter {
    state: State,
    drops_colours: bool,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Text,
    /// After ESC.
    Escape,
    /// In `ESC [ ...`, with the parameters so far.
    Sequence(Vec<u8>),
    /// In `ESC ] ...` and similar commands, which end with BEL or ESC `\`.
    Command,
    /// After ESC in a command.
    CommandEscape,
    /// After 0xC2, which begins a control character (0x80 to 0x9f) or a harmless letter.
    Lead,
}

impl LogFilter {
    /// Creates a filter for files and programs, which get plain text.
    pub(crate) fn without_colours() -> Self {
        Self {
            drops_colours: true,
            ..Self::default()
        }
    }

    /// Returns the part of the next `bytes` that is safe to show.
    pub(crate) fn pass(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut shown = Vec::with_capacity(bytes.len());
        for &byte in bytes {
            self.step(byte, &mut shown);
        }
        shown
    }

    fn step(&mut self, byte: u8, shown: &mut Vec<u8>) {
        self.state = match (std::mem::take(&mut self.state), byte) {
            (State::Command, BELL) | (State::CommandEscape, b'\\') => State::Text,
            (State::Command, ESCAPE) => State::CommandEscape,
            (State::Command | State::CommandEscape, _) => State::Command,
            (_, ESCAPE) => State::Escape,
            (State::Escape, b'[') => State::Sequence(Vec::new()),
            (State::Escape, b']' | b'P' | b'X' | b'^' | b'_') => State::Command,
            // Intermediate bytes of a longer sequence, such as the choice of a character set.
            (State::Escape, 0x20..=0x2f) => State::Escape,
            (State::Escape, _) => State::Text,
            (State::Sequence(mut parameters), 0x20..=0x3f) => {
                parameters.push(byte);
                if parameters.len() > SEQUENCE_BYTES_MAX {
                    State::Text
                } else {
                    State::Sequence(parameters)
                }
            }
            (State::Sequence(parameters), b'm') if !self.drops_colours => {
                shown.extend([ESCAPE, b'[']);
                shown.extend(parameters);
                shown.push(b'm');
                State::Text
            }
            (State::Sequence(_), _) => State::Text,
            (State::Text, 0xc2) => State::Lead,
            (State::Lead, 0x80..=0x9f) => State::Text,
            (State::Lead, _) => {
                shown.push(0xc2);
                return self.step(byte, shown);
            }
            (State::Text, b'\n' | b'\r' | b'\t' | 0x20..=0x7e | 0x80..) => {
                shown.push(byte);
                State::Text
            }
            (State::Text, _) => State::Text,
        };
    }
}

/// Returns a line of a console without its control sequences, and with blanks for tabs and carriage returns.
pub(crate) fn plain_text(line: &str) -> String {
    String::from_utf8_lossy(
        &LogFilter::without_colours().pass(line.replace(['\t', '\r'], " ").as_bytes()),
    )
    .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(text: &str) -> String {
        let whole = LogFilter::default().pass(text.as_bytes());
        let mut filter = LogFilter::default();
        let by_bytes: Vec<u8> = text.bytes().flat_map(|byte| filter.pass(&[byte])).collect();
        assert_eq!(whole, by_bytes, "chunks make no difference");
        String::from_utf8_lossy(&whole).into_owned()
    }

    #[test]
    fn text_and_colours_pass() {
        for text in [
            "hello\r\n\tworld",
            "größer · ©",
            "\x1b[1;32m[  OK  ]\x1b[0m Started",
            "日本語",
        ] {
            assert_eq!(pass(text), text);
        }
    }

    #[test]
    fn other_control_sequences_are_removed() {
        assert_eq!(pass("a\x1b[2J\x1b[Hb"), "ab", "clear the screen");
        assert_eq!(pass("a\x1b]0;title\x07b"), "ab", "set the title");
        assert_eq!(
            pass("a\x1b]52;c;ZXZpbA==\x1b\\b"),
            "ab",
            "set the clipboard"
        );
        assert_eq!(pass("a\x1bP+q544e\x1b\\b"), "ab", "ask the terminal");
        assert_eq!(pass("a\x1b[6nb\x1bcc"), "abc", "ask for the cursor, reset");
        assert_eq!(pass("a\x1b(0b"), "ab", "another character set");
        assert_eq!(
            pass("a\u{9b}2Jb"),
            "a2Jb",
            "the one-character form is removed"
        );
        assert_eq!(pass("a\x08\x00\x7fb"), "ab");
        assert_eq!(
            pass("\x1b[2\x1b[31mred"),
            "\x1b[31mred",
            "a sequence cut off by another"
        );
    }
}

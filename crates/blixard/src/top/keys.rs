//! Decodes the bytes of a terminal into keys.

const ESCAPE: u8 = 0x1b;
/// Longest control sequence. No key sends a longer one, so a longer one is dropped.
const SEQUENCE_BYTES_MAX: usize = 32;

/// A key that the dashboard knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Char(char),
    /// A character of pasted text. It is never a command.
    Pasted(char),
    /// A lowercase letter with Ctrl.
    Ctrl(char),
    Enter,
    Escape,
    Backspace,
    Tab,
    BackTab,
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
}

/// Decoder for input that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// Beginning of a control sequence or of a character.
    pending: Vec<u8>,
    is_pasting: bool,
}

impl Decoder {
    /// Returns the keys that these bytes complete. Drops unknown sequences.
    pub(super) fn decode(&mut self, bytes: &[u8]) -> Vec<Key> {
        let mut keys = Vec::new();
        for &byte in bytes {
            let continues = match self.pending.as_slice() {
                [ESCAPE] => matches!(byte, b'[' | b'O'),
                [ESCAPE, ..] => matches!(byte, 0x20..=0x7e),
                _ => matches!(byte, 0x80..=0xbf),
            };
            if !continues {
                keys.extend(self.take_escape());
                self.pending.clear();
            }
            self.pending.push(byte);
            if self.is_complete() {
                let sequence = std::mem::take(&mut self.pending);
                keys.extend(self.key(&sequence));
            }
        }
        keys
    }

    /// Returns true after an ESC that may be the key or the beginning of a sequence. Only a pause tells them apart.
    pub(super) fn has_escape(&self) -> bool {
        self.pending == [ESCAPE]
    }

    /// Takes such an ESC as the key.
    pub(super) fn take_escape(&mut self) -> Option<Key> {
        self.has_escape().then(|| self.pending.clear())?;
        (!self.is_pasting).then_some(Key::Escape)
    }

    fn is_complete(&self) -> bool {
        match self.pending.as_slice() {
            [ESCAPE] | [ESCAPE, _] => false,
            [ESCAPE, .., last] => *last >= 0x40 || self.pending.len() >= SEQUENCE_BYTES_MAX,
            bytes => str::from_utf8(bytes)
                .err()
                .is_none_or(|error| error.error_len().is_some()),
        }
    }

    fn key(&mut self, sequence: &[u8]) -> Option<Key> {
        let key = match sequence {
            b"\x1b[200~" | b"\x1b[201~" => {
                self.is_pasting = sequence == b"\x1b[200~";
                return None;
            }
            // Ctrl-C also works if the end of a paste was lost.
            [0x03] => return Some(Key::Ctrl('c')),
            [ESCAPE, _, rest @ ..] => match rest {
                [.., b'A'] => Key::Up,
                [.., b'B'] => Key::Down,
                [.., b'C'] => Key::Right,
                [.., b'D'] => Key::Left,
                [.., b'H'] | b"1~" | b"7~" => Key::Home,
                [.., b'F'] | b"4~" | b"8~" => Key::End,
                b"5~" => Key::PageUp,
                b"6~" => Key::PageDown,
                b"Z" => Key::BackTab,
                _ => return None,
            },
            b"\r" | b"\n" => Key::Enter,
            b"\t" => Key::Tab,
            [0x08 | 0x7f] => Key::Backspace,
            [code @ 0x01..=0x1a] => Key::Ctrl(char::from(b'a' + code - 1)),
            text => Key::Char(
                str::from_utf8(text)
                    .ok()?
                    .chars()
                    .next()
                    .filter(|c| !c.is_control())?,
            ),
        };
        match key {
            Key::Char(c) if self.is_pasting => Some(Key::Pasted(c)),
            key => (!self.is_pasting).then_some(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> Vec<Key> {
        let whole = Decoder::default().decode(bytes);
        let mut decoder = Decoder::default();
        let by_bytes: Vec<Key> = bytes
            .iter()
            .flat_map(|byte| decoder.decode(&[*byte]))
            .collect();
        assert_eq!(whole, by_bytes, "chunks make no difference");
        whole
    }

    #[test]
    fn sequences_become_keys_and_unknown_ones_are_dropped() {
        assert_eq!(
            decode(b"\x1b[A\x1bOB\x1b[6~\x1b[1;5H"),
            [Key::Up, Key::Down, Key::PageDown, Key::Home]
        );
        assert_eq!(
            decode("ä\r\x7f\x0c".as_bytes()),
            [Key::Char('ä'), Key::Enter, Key::Backspace, Key::Ctrl('l')]
        );
        assert_eq!(decode(b"\x1b[?62;4c\x1b[15~\xff\xc3q"), [Key::Char('q')]);
        assert_eq!(decode(b"\x1b[1\x03"), [Key::Ctrl('c')]);
    }

    #[test]
    fn escape_is_a_key_after_a_pause_or_before_another_key() {
        assert_eq!(
            decode(b"\x1b\x1bq"),
            [Key::Escape, Key::Escape, Key::Char('q')]
        );
        let mut decoder = Decoder::default();
        assert_eq!(decoder.decode(b"\x1b"), []);
        assert_eq!(
            (decoder.take_escape(), decoder.take_escape()),
            (Some(Key::Escape), None)
        );
    }

    #[test]
    fn pasted_text_is_not_typed() {
        assert_eq!(
            decode(b"\x1b[200~x\ry\x1b[201~x"),
            [Key::Pasted('x'), Key::Pasted('y'), Key::Char('x')]
        );
    }
}

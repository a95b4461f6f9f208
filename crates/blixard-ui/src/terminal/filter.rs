//! Removes from a guest's output what would make the emulator store data without a limit.

/// Ends an escape sequence without an effect.
const CANCEL: u8 = 0x18;
const ESCAPE: u8 = 0x1b;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Text,
    Escape,
    ControlSequence,
    /// A control string: a title, a link, the clipboard or a picture. The page uses none of them.
    Command,
}

#[derive(Debug, Default)]
pub(super) struct Filter {
    place: Place,
    /// True if the last character is not ASCII. It may be a combining one, which must not be repeated.
    is_after_unicode: bool,
}

impl Filter {
    /// Returns the byte that the emulator gets for one of the guest.
    pub(super) fn pass(&mut self, byte: u8) -> Option<u8> {
        let (place, passed) = match (self.place, byte) {
            (_, ESCAPE) => (Place::Escape, Some(byte)),
            (_, CANCEL | 0x1a) | (Place::Command, 0x07) => (Place::Text, Some(CANCEL)),
            (Place::Command, _) => (Place::Command, None),
            (Place::Escape, b']') => (Place::Command, Some(CANCEL)),
            (Place::Escape, b'[') => (Place::ControlSequence, Some(byte)),
            (Place::Escape, b'P' | b'X' | b'^' | b'_') => (Place::Command, Some(CANCEL)),
            (Place::ControlSequence, b'b') if self.is_after_unicode => (Place::Text, Some(CANCEL)),
            (Place::Escape, b'0'..=b'~') | (Place::ControlSequence, b'@'..=b'~') => {
                (Place::Text, Some(byte))
            }
            (Place::Text, b' '..=b'~' | 0x80..) => {
                self.is_after_unicode = !byte.is_ascii();
                (Place::Text, Some(byte))
            }
            (place, _) => (place, Some(byte)),
        };
        self.place = place;
        passed
    }
}

//! The entries that a guard sends, and the orders that its node sends back.
//!
//! ```text
//! entry:  kind (1 byte), disk (1), zero (2), length (4), offset (8), and the content of a write or marker
//! order:  kind (1 byte), position (8)
//! ```
//!
//! All numbers are big-endian. Replicas store entries in the same form.

/// Length of the header of an entry.
pub const HEADER_BYTES: usize = 16;
/// Longest content of a write. A slow link still carries one entry before its node takes the replica for stalled.
pub const WRITE_BYTES_MAX: usize = 128 << 10;
/// Longest content of a marker. It has room for the UEFI variables, and for the stamps of all disks.
pub const MARKER_BYTES_MAX: usize = 2 << 20;
/// Length of an order.
pub const ORDER_BYTES: usize = 9;

/// Kind of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A write. Its content follows the header.
    Write = 1,
    /// A range that reads as zeros from now on.
    Zeros = 2,
    /// A position that the node has asked for. The guard sends no content, but the node may add some.
    Marker = 3,
}

/// Header of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// Its kind.
    pub kind: EntryKind,
    /// Index of its disk among the disks of the stream.
    pub disk: u8,
    /// Length of its range, or of the content of a marker.
    pub length: u32,
    /// First byte of its range.
    pub offset: u64,
}

/// Message from the node to the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// The replica has all entries up to this position on its disk.
    Confirm(u64),
    /// Send a marker.
    Mark,
    /// Hold flushes from now on, until a request releases the stream. Then send a marker.
    Hold,
}

/// Reason why a message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// An entry has an unknown kind.
    #[error("an entry of a stream has an unknown kind")]
    UnknownEntry,
    /// The content of an entry is past its limit.
    #[error("an entry of a stream is too long")]
    LongEntry,
    /// An order has an unknown kind.
    #[error("an order for a stream has an unknown kind")]
    UnknownOrder,
}

impl Entry {
    /// Describes a marker with content of this length.
    pub fn marker(length: u32) -> Self {
        Self {
            kind: EntryKind::Marker,
            disk: 0,
            length,
            offset: 0,
        }
    }

    /// Returns the number of bytes that follow the header.
    pub fn content_bytes(self) -> usize {
        match self.kind {
            EntryKind::Write | EntryKind::Marker => self.length as usize,
            EntryKind::Zeros => 0,
        }
    }

    /// Encodes the header.
    pub fn encode(self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[0] = self.kind as u8;
        header[1] = self.disk;
        header[4..8].copy_from_slice(&self.length.to_be_bytes());
        header[8..].copy_from_slice(&self.offset.to_be_bytes());
        header
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// When its kind is unknown, or its content would be too long.
    pub fn decode(header: [u8; HEADER_BYTES]) -> Result<Self, InvalidMessage> {
        let [kind, disk, _, _, a, b, c, d, offset @ ..] = header;
        let (kind, content_bytes_max) = match kind {
            1 => (EntryKind::Write, WRITE_BYTES_MAX),
            2 => (EntryKind::Zeros, 0),
            3 => (EntryKind::Marker, MARKER_BYTES_MAX),
            _ => return Err(InvalidMessage::UnknownEntry),
        };
        let entry = Self {
            kind,
            disk,
            length: u32::from_be_bytes([a, b, c, d]),
            offset: u64::from_be_bytes(offset),
        };
        if entry.content_bytes() > content_bytes_max {
            return Err(InvalidMessage::LongEntry);
        }
        Ok(entry)
    }
}

impl Order {
    /// Encodes the order.
    pub fn encode(self) -> [u8; ORDER_BYTES] {
        let (kind, position) = match self {
            Self::Confirm(position) => (1, position),
            Self::Mark => (2, 0),
            Self::Hold => (3, 0),
        };
        let mut bytes = [kind; ORDER_BYTES];
        bytes[1..].copy_from_slice(&position.to_be_bytes());
        bytes
    }

    /// Decodes an order.
    ///
    /// # Errors
    /// When its kind is unknown.
    pub fn decode(bytes: [u8; ORDER_BYTES]) -> Result<Self, InvalidMessage> {
        let [kind, position @ ..] = bytes;
        match kind {
            1 => Ok(Self::Confirm(u64::from_be_bytes(position))),
            2 => Ok(Self::Mark),
            3 => Ok(Self::Hold),
            _ => Err(InvalidMessage::UnknownOrder),
        }
    }
}

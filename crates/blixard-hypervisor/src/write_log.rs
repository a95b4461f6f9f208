//! Messages on `writes.sock`, through which a guard passes the writes of its guest to the node.
//!
//! A connection begins with one request and its response, each a line of JSON. After `Open`, the guard sends entries and
//! the node sends [`Order`]s. The *position* of an entry is its number in the stream, counted from 1.
//!
//! ```text
//! entry:  kind (1 byte), disk (1), zero (2), length (4), offset (8), and the content of a write or marker
//! order:  kind (1 byte), position (8)
//! ```
//!
//! All numbers are big-endian. Replicas store entries in the same form.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use blixard_core::StreamId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Length of the header of an entry.
pub const HEADER_BYTES: usize = 16;
/// Longest content of a write. A slow link still carries one entry before its node takes the replica for stalled.
pub const WRITE_BYTES_MAX: usize = 128 << 10;
/// Longest content of a marker. It has room for the UEFI variables, and for the stamps of all disks.
pub const MARKER_BYTES_MAX: usize = 2 << 20;
/// Length of an order.
pub(crate) const ORDER_BYTES: usize = 9;
/// Longest request or response. The longest valid one lists nine disks.
const LINE_BYTES_MAX: usize = 4096;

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
    /// Index of its disk in [`OpenStream::disk_bytes`].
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

/// A stream that has just begun.
#[derive(Debug)]
pub struct OpenStream {
    /// Connection to the guard.
    pub socket: UnixStream,
    /// Sizes of the disks: the VM's own disk, and then the volumes in the order of the launch.
    pub disk_bytes: Vec<u64>,
}

/// State of the write log of a guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogStatus {
    /// True if QEMU passes the writes of a disk to the guard.
    pub is_logging: bool,
    /// The stream that is open, or that has ended and still holds flushes.
    pub stream: Option<StreamId>,
}

/// First message of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum LogRequest {
    Status,
    /// The rest of the connection is QEMU's, which sends the log of this disk by NBD.
    Serve {
        disk: String,
    },
    /// The rest of the connection is a stream of the writes to these disks.
    Open {
        stream: StreamId,
        disks: Vec<String>,
    },
    /// Ends this stream, and answers the flushes that it holds.
    Release {
        stream: StreamId,
    },
}

/// The status after a request, or the reason why the guard has refused it.
pub(crate) type LogResponse = Result<LogStatus, String>;

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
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
    pub fn decode(header: [u8; HEADER_BYTES]) -> io::Result<Self> {
        let [kind, disk, _, _, a, b, c, d, offset @ ..] = header;
        let (kind, content_bytes_max) = match kind {
            1 => (EntryKind::Write, WRITE_BYTES_MAX),
            2 => (EntryKind::Zeros, 0),
            3 => (EntryKind::Marker, MARKER_BYTES_MAX),
            _ => return Err(invalid("an entry of a stream has an unknown kind")),
        };
        let entry = Self {
            kind,
            disk,
            length: u32::from_be_bytes([a, b, c, d]),
            offset: u64::from_be_bytes(offset),
        };
        if entry.content_bytes() > content_bytes_max {
            return Err(invalid("an entry of a stream is too long"));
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

    pub(crate) fn decode(bytes: [u8; ORDER_BYTES]) -> io::Result<Self> {
        let [kind, position @ ..] = bytes;
        match kind {
            1 => Ok(Self::Confirm(u64::from_be_bytes(position))),
            2 => Ok(Self::Mark),
            3 => Ok(Self::Hold),
            _ => Err(invalid("an order for a stream has an unknown kind")),
        }
    }
}

pub(crate) fn write_line(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// Reads one line of JSON. It reads single bytes, because the bytes after the line belong to another protocol.
pub(crate) fn read_line<T: DeserializeOwned>(socket: &mut impl Read) -> io::Result<T> {
    let mut line = Vec::new();
    while line.len() < LINE_BYTES_MAX {
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        if byte == *b"\n" {
            return Ok(serde_json::from_slice(&line)?);
        }
        line.extend(byte);
    }
    Err(invalid("a message about the write log is too long"))
}

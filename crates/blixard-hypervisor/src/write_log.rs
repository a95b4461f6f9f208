//! Messages on `writes.sock`, through which a guard passes the writes of its guest to the node.
//!
//! A connection begins with one request and its response, each a line of JSON. After `Open`, the guard sends entries and
//! the node sends orders. `stream/` of the core has their form.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use blixard_core::StreamId;
use blixard_core::stream::WriteLogStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Longest request or response. The longest valid one lists nine disks.
const LINE_BYTES_MAX: usize = 4096;

/// A stream that has just begun.
#[derive(Debug)]
pub struct OpenStream {
    /// Connection to the guard.
    pub socket: UnixStream,
    /// Sizes of the disks: the VM's own disk, and then the volumes in the order of the launch.
    pub disk_bytes: Vec<u64>,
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
pub(crate) type LogResponse = Result<WriteLogStatus, String>;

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
    let reason = "a message about the write log is too long";
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}

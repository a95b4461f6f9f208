//! Messages of a stream. The VM's node sends a [`StreamHead`], and then entries in the form of the guard. The replica
//! sends [`Feedback`].

use std::io;

use blixard_core::stream::{Entry, HEADER_BYTES};
use blixard_core::{PointMark, Stamp, StreamId};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::wire::{self, StampedPoint};

/// Most entries, and most bytes, that are sent and not confirmed. The replica can always read that much into memory,
/// even while its disk is slow. An unread QUIC stream could end the whole connection.
pub(super) const WINDOW_ENTRIES: usize = 4096;
pub(super) const WINDOW_BYTES: usize = 8 << 20;

/// First message of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StreamHead {
    pub(super) stream: StreamId,
    /// Sizes of the disks, in the order of the request.
    pub(super) disk_bytes: Vec<u64>,
}

/// Message of the replica.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Feedback {
    /// All entries up to this position are on the replica's disk.
    Confirm(u64),
    /// Asks for a checkpoint, which arrives as a marker. The replica has the point with this mark and these stamps.
    Checkpoint { mark: PointMark, stamps: Vec<Stamp> },
}

/// Content of the marker that answers [`Feedback::Checkpoint`].
pub(super) struct Checkpoint {
    /// A point whose writes all precede the marker. `None` if the VM's node could take none.
    pub(super) point: Option<StampedPoint>,
    /// The UEFI variables. They are empty if the replica has to keep those that it has.
    pub(super) variables: Vec<u8>,
}

impl Checkpoint {
    /// Content of the marker which tells the replica to ask for a checkpoint now. No checkpoint is that short.
    pub(super) const REMINDER: &[u8] = b"?";

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut content = wire::counted(&serde_json::to_vec(&self.point)?);
        content.extend(&self.variables);
        Ok(content)
    }

    pub(super) fn decode(mut content: &[u8]) -> io::Result<Self> {
        let point = wire::read_message(&mut content)?;
        let variables = content.to_vec();
        Ok(Self { point, variables })
    }
}

/// Reads an entry with its content.
pub(super) async fn read_entry(
    reader: &mut (impl AsyncRead + Unpin),
) -> io::Result<(Entry, Vec<u8>)> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header).await?;
    let entry = Entry::decode(header).map_err(io::Error::other)?;
    let mut content = vec![0; entry.content_bytes()];
    reader.read_exact(&mut content).await?;
    Ok((entry, content))
}

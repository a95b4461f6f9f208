//! Messages of the protocol for replicas, and the streams that carry them. `docs/protocols.md` describes it.
//!
//! Each request has a stream of its own. The side that answers sends only as many bytes as the other has granted. So the
//! other can always read what arrives, even while its disk is slow: an unread stream endangers its whole connection.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_api::ReplicaView;
use blixard_blobs::{Direction, Limits};
use blixard_core::{BlobHash, DiskId, EndpointId, PointId, PointLogin, UnixMs, VmId};
use blixard_repository::{Object, Progress};
use blixard_runtime::tasks::{TaskGuard, spawn_tied};
use blixard_transport::{Connection, RecvStream, SendStream};
use bytes::{Buf, Bytes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Length of a message. The longest has the hashes of 4 TiB.
const MESSAGE_BYTES_MAX: u64 = 192 << 20;
/// Bytes that may be sent before the first grant, and the most that may be granted and not yet read.
const CREDIT_BYTES_FIRST: u64 = 256 << 10;
const CREDIT_BYTES_MAX: u64 = 8 << 20;
/// Bytes for which the rate limits are asked at once, and the least that are granted.
const STEP_BYTES: usize = 64 << 10;
/// Time for which the other side may make no progress. A guest's writes take extra space while its point is read.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which a waiting thread checks whether it has to give up.
const CHECK_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Asks for a new point. The answer is a [`PointInfo`], and then frames.
    Point { group: DiskId, disks: Vec<DiskId>, held: BTreeMap<DiskId, Held> },
    /// Asks for objects of a VM's snapshots. The answer is `null`, and then each with its length.
    Objects { vm: VmId, objects: Vec<Object> },
    /// Tells the node of a group how its replica is. The answer is `null`.
    Confirm { group: DiskId, news: News },
    /// Asks a node what it knows of the replicas of a group. The answer is a [`Status`].
    Status { group: DiskId },
    /// Asks a replica to get its next point now. The answer is `null`.
    Refresh { group: DiskId },
    /// Asks a VM's node for the hardware of its guest, and for its round trips to other nodes.
    Hardware { vm: VmId },
    /// Asks the new node of a move for its progress.
    Arrival { vm: VmId },
    /// Asks the old node of the live move with this id for the hardware and the description of its guest.
    Guest { vm: VmId, id: PointId },
    /// Asks it to send that guest. The answer is `null`, and then QEMU's stream.
    Memory { vm: VmId, id: PointId, guest: Box<blixard_hypervisor::GuestDescription> },
    /// Asks it for the progress of that stream.
    Departure { vm: VmId, id: PointId },
    /// Asks it for the rest of its paused guest. The answer has the durations of the pause and of this step.
    Complete { vm: VmId, id: PointId },
}

/// Content that a replica has of a disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Held {
    /// Mark of its complete point.
    pub(super) mark: Option<PointId>,
    /// Hashes of all chunks that differ from the image, by their numbers, if the mark may be of no use.
    pub(super) hashes: Option<Vec<(u64, ChunkHash)>>,
}

/// First half of the BLAKE3 hash of a chunk, as two numbers. A chunk of zeros has the hash of no bytes.
pub(super) type ChunkHash = [u64; 2];

pub(super) fn hash_of(content: &[u8]) -> ChunkHash {
    let hash = blake3::hash(content);
    let words = hash.as_bytes().as_chunks().0;
    [u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])]
}

/// Facts about a point, which a replica stores with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PointInfo {
    pub(super) mark: PointId,
    /// Time just before its instant, by the clock of its node.
    pub(crate) at: UnixMs,
    /// Version of its disks, if nothing wrote to them.
    pub(super) version: Option<BlobHash>,
    pub(super) login: Option<PointLogin>,
    /// Time at which the replica has asked for it, by its own clock.
    #[serde(default)]
    pub(super) asked_at: Option<UnixMs>,
}

impl PointInfo {
    /// Returns true if disks of this version have not changed since the point.
    pub(crate) fn is_current(&self, version: Option<BlobHash>) -> bool {
        version.is_some() && self.version == version
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct News {
    /// The point that all its disks have.
    pub(super) point: Option<PointInfo>,
    /// Reason why it waits, or why its last attempt has failed.
    pub(super) delay: Option<String>,
    pub(super) has_failed: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    /// The point of the node's own replica.
    pub(crate) point: Option<PointInfo>,
    /// Its age. No difference between clocks changes it.
    #[serde(default)]
    pub(super) age_ms: Option<u64>,
    /// The replicas, if the node has the group itself.
    pub(crate) replicas: Vec<ReplicaView>,
}

/// Encodes bytes with their length.
pub(super) fn counted(content: &[u8]) -> Vec<u8> {
    [&(content.len() as u32).to_be_bytes(), content].concat()
}

pub(super) fn read_counted(reader: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let mut content = vec![0; checked_length(length, bytes_max)?];
    reader.read_exact(&mut content).map(|()| content)
}

pub(super) fn read_message<T: DeserializeOwned>(reader: &mut impl Read) -> io::Result<T> {
    Ok(serde_json::from_slice(&read_counted(reader, MESSAGE_BYTES_MAX)?)?)
}

fn checked_length(length: [u8; 4], bytes_max: u64) -> io::Result<usize> {
    let length = Some(u32::from_be_bytes(length)).filter(|length| u64::from(*length) <= bytes_max);
    length
        .map(|length| length as usize)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a message is too long"))
}

/// Encodes the first message of an answer.
pub(super) fn answer<T: Serialize>(result: Result<T, &io::Error>) -> io::Result<Vec<u8>> {
    Ok(counted(&serde_json::to_vec(&result.map_err(ToString::to_string))?))
}

pub(super) async fn receive<T: DeserializeOwned>(recv: &mut RecvStream) -> io::Result<T> {
    let mut length = [0; 4];
    recv.read_exact(&mut length).await.map_err(lost)?;
    let mut content = vec![0; checked_length(length, MESSAGE_BYTES_MAX)?];
    recv.read_exact(&mut content).await.map_err(lost)?;
    Ok(serde_json::from_slice(&content)?)
}

/// Sends a request. Returns the first message of its answer, and the stream with the rest.
pub(super) async fn ask<T: DeserializeOwned>(
    connection: &Connection,
    request: &Request,
) -> io::Result<(T, SendStream, RecvStream)> {
    let (mut send, mut recv) = connection.open_bi().await.map_err(lost)?;
    send.write_all(&counted(&serde_json::to_vec(request)?)).await.map_err(lost)?;
    let answer: Result<T, String> = receive(&mut recv).await?;
    Ok((answer.map_err(io::Error::other)?, send, recv))
}

pub(super) fn lost(error: impl std::error::Error) -> io::Error {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    io::Error::other(format!("the other node does not answer ({error}{cause})"))
}

/// Means of a blocking thread to wait for a peer.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) runtime: Handle,
    pub(super) limits: Limits,
    pub(super) peer: EndpointId,
    pub(super) progress: Progress,
}

impl Link {
    /// Waits for a future, unless the work has to end or the time is over.
    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> io::Result<T> {
        let (deadline, mut future) = (Instant::now() + STALL_TIMEOUT, std::pin::pin!(future));
        while Instant::now() < deadline {
            if let Ok(output) = self.runtime.block_on(async { tokio::time::timeout(CHECK_EVERY, &mut future).await }) {
                return Ok(output);
            }
            self.progress.advance(0)?;
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("no progress for {} s", STALL_TIMEOUT.as_secs())))
    }
}

/// Rest of an answer, for a blocking writer. It is complete only after [`Write::flush`].
pub(super) struct Outgoing {
    link: Link,
    send: SendStream,
    grants: RecvStream,
    credit_bytes: u64,
}

impl Outgoing {
    pub(super) fn new(link: Link, send: SendStream, grants: RecvStream) -> Self {
        Self { link, send, grants, credit_bytes: CREDIT_BYTES_FIRST }
    }
}

impl Write for Outgoing {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        let Self { link, send, grants, credit_bytes } = self;
        link.wait(async {
            while *credit_bytes == 0 {
                let mut grant = [0; 4];
                grants.read_exact(&mut grant).await.map_err(lost)?;
                *credit_bytes = u32::from_be_bytes(grant).into();
            }
            let content = &content[..content.len().min(STEP_BYTES).min(*credit_bytes as usize)];
            link.limits.admit(Direction::Up, link.peer, content.len() as u64).await;
            send.write_all(content).await.map_err(lost)?;
            *credit_bytes -= content.len() as u64;
            Ok(content.len())
        })?
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send.finish().map_err(lost)
    }
}

/// Rest of an answer, for a blocking reader.
pub(super) struct Incoming {
    link: Link,
    grants: SendStream,
    arrived: mpsc::UnboundedReceiver<io::Result<Bytes>>,
    unread: Bytes,
    /// Bytes that were read since the last grant.
    read_bytes: u64,
    /// Bytes that may be under way. This doubles with each round trip, so that a short answer keeps a rate limit too.
    window_bytes: u64,
    /// Bytes that the other side may still send. They limit the queue.
    credit_bytes: Arc<AtomicU64>,
    _receiver: TaskGuard,
}

impl Incoming {
    pub(super) fn new(link: Link, grants: SendStream, mut recv: RecvStream) -> Self {
        let ((queue, arrived), credit_bytes) =
            (mpsc::unbounded_channel(), Arc::new(AtomicU64::new(CREDIT_BYTES_FIRST)));
        let credit = credit_bytes.clone();
        let receive = async move {
            let mut buffer = vec![0; STEP_BYTES];
            loop {
                let error = match recv.read(&mut buffer).await {
                    Ok(None) => return,
                    Ok(Some(length)) if credit.fetch_sub(length as u64, Ordering::Relaxed) >= length as u64 => {
                        // The reader may have given up. A copy keeps a short read from holding the whole buffer.
                        let _ = queue.send(Ok(Bytes::copy_from_slice(&buffer[..length])));
                        continue;
                    }
                    Ok(Some(_)) => io::Error::other("the other node sends more than it may"),
                    Err(error) => lost(error),
                };
                return drop(queue.send(Err(error)));
            }
        };
        let _receiver = link.runtime.block_on(async { spawn_tied(receive) });
        let (unread, window_bytes) = (Bytes::new(), CREDIT_BYTES_FIRST);
        Self { link, grants, arrived, unread, read_bytes: 0, window_bytes, credit_bytes, _receiver }
    }

    fn grant(&mut self) -> io::Result<()> {
        let read_bytes = std::mem::take(&mut self.read_bytes);
        let more_bytes = read_bytes.min(CREDIT_BYTES_MAX - self.window_bytes);
        self.window_bytes += more_bytes;
        self.credit_bytes.fetch_add(read_bytes + more_bytes, Ordering::Relaxed);
        self.link.wait(async {
            self.link.limits.admit(Direction::Down, self.link.peer, read_bytes).await;
            // The other side stops reading grants when it has sent all.
            let _ = self.grants.write_all(&((read_bytes + more_bytes) as u32).to_be_bytes()).await;
        })
    }
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            if self.read_bytes >= STEP_BYTES as u64 {
                self.grant()?;
            }
            let next = match self.arrived.try_recv() {
                Ok(next) => Some(next),
                Err(_) => self.link.wait(self.arrived.recv())?,
            };
            self.unread = next.unwrap_or_else(|| Err(io::Error::other("the other node has ended its answer early")))?;
            self.read_bytes += self.unread.len() as u64;
        }
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

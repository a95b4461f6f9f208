//! Messages of the protocol for replicas. `docs/internals/protocols.md` describes it.

pub(crate) mod client;
pub(crate) mod flow;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use blixard_api::ReplicaView;
use blixard_core::steps::PointInfo;
use blixard_core::{
    DiskId, EndpointId, EntryId, NodeId, OperationId, PointId, PointMark, ReplicaAnswer,
    ReplicaPoint, Stamp, UnixMs, VmId,
};
use blixard_repository::Object;
use blixard_transport::{Connection, RecvStream, SendStream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum length of a message. The longest is a request with the chunk hashes of 4 TiB.
const MESSAGE_BYTES_MAX: u64 = 192 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Asks for a new point. The answer is a [`StampedPoint`], and then frames.
    Point {
        group: DiskId,
        disks: Vec<DiskId>,
        held: BTreeMap<DiskId, Held>,
    },
    /// Asks for objects of a VM's snapshots. The answer is `null`, and then each with its length.
    Objects { vm: VmId, objects: Vec<Object> },
    /// Tells the node of a group how its replica is. The answer is `true` if the replica may use `Idle` in place of its
    /// next point, and otherwise `null`, as it always is below feature level 5.
    Confirm { group: DiskId, news: News },
    /// Asks a node what it knows of the replicas of a group. The answer is a [`Status`].
    Status { group: DiskId },
    /// Asks a replica to get its next point now. The answer is `null`.
    Refresh { group: DiskId },
    /// Offers this stream as channel `number` for the answer on the stream with the index `of`. It has no answer of its
    /// own.
    Channel { of: u64, number: usize },
    /// Asks a VM's node for the hardware of its guest, and for its round trips to other nodes.
    Hardware { vm: VmId },
    /// Asks the new node of a migration for its progress.
    Arrival { vm: VmId },
    /// Asks the old node of the live migration with this id for the hardware and the description of its guest.
    Guest { vm: VmId, id: OperationId },
    /// Asks the old node to send that guest. The answer is `null`, and then QEMU's stream.
    Memory {
        vm: VmId,
        id: OperationId,
        guest: Box<blixard_hypervisor::GuestDescription>,
    },
    /// Asks the old node for the progress of that stream.
    Departure { vm: VmId, id: OperationId },
    /// Asks the old node for the rest of its paused guest. The answer has the durations of the pause and of this step.
    Complete { vm: VmId, id: OperationId },
    /// Asks a node for the entries of its trash.
    Trash {},
    /// Asks a node for the records of one entry, which it then keeps for a restore.
    ChooseEntry { entry: EntryId },
    /// Asks a node to delete disks of its trash, each named with its entry. The answer is `null`.
    EmptyTrash { items: Vec<(EntryId, DiskId)> },
    /// Asks a node for the disks of which it has an intact copy in any folder.
    Copies {},
    /// Asks a node to describe all its copies of some disks. From feature level 5 on.
    CopiesOf { disks: Vec<DiskId> },
    /// Asks a node whether it is handing its VMs with HA over, because its host shuts down.
    Handover {},
    /// Asks the node of a VM for a part of a snapshot that a guest has attached. The answer is `null`, and then the part
    /// with its length.
    SnapshotPart {
        vm: VmId,
        point: PointId,
        part: SnapshotPart,
    },
    /// Asks the node of some groups which of these points still have all writes. The answer is an [`Unchanged`].
    Idle { points: Vec<IdlePoint> },
    /// Asks the node of a VM for all later writes to these disks. The answer is `null`, or the head of a stream and then
    /// its entries. From feature level 5 on.
    Stream { group: DiskId, disks: Vec<DiskId> },
}

/// Point that all disks of an idle replica have.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IdlePoint {
    pub(crate) group: DiskId,
    pub(crate) disks: Vec<DiskId>,
    pub(crate) mark: PointMark,
}

/// Groups whose points lack no write that was complete when the request arrived.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unchanged {
    /// Time just before the check, by the clock of the groups' node.
    pub(crate) at: UnixMs,
    pub(crate) groups: BTreeSet<DiskId>,
}

/// Part of a snapshot that one request asks for.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SnapshotPart {
    Object(Object),
    /// The MiB with this number of the image below the VM's disk, which no snapshot has.
    Image(u64),
}

/// Node that has sent a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asker {
    pub(crate) node: NodeId,
    pub(crate) peer: EndpointId,
}

/// Content that a replica has of a disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Held {
    /// Mark of its complete point.
    pub(crate) mark: Option<PointMark>,
    /// Hashes of all chunks that differ from the image, by chunk number. They are sent only if the source may be unable
    /// to tell the changes since `mark`.
    pub(crate) hashes: Option<Vec<(u64, ChunkHash)>>,
    /// Stamp of that content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stamp: Option<Stamp>,
}

/// A point, with the stamps of its disks. Below feature level 5, it has none.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StampedPoint {
    #[serde(flatten)]
    pub(crate) info: PointInfo,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stamps: Vec<Stamp>,
}

/// First half of the BLAKE3 hash of a chunk, as two numbers. A chunk of zeros has the hash of no bytes.
pub(crate) type ChunkHash = [u64; 2];

pub(crate) fn hash_of(content: &[u8]) -> ChunkHash {
    let hash = blake3::hash(content);
    let words = hash.as_bytes().as_chunks().0;
    [u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])]
}

impl Status {
    /// Returns what the node has said about its own replica.
    pub fn into_answer(self) -> ReplicaAnswer {
        match self.into_point() {
            Some(point) => ReplicaAnswer::Complete(point),
            None => ReplicaAnswer::Incomplete,
        }
    }

    pub(crate) fn into_point(self) -> Option<ReplicaPoint> {
        let info = self.point?;
        let mut point = ReplicaPoint::new(info.at, info.version, self.snapshots);
        point.stamps = self.stamps;
        point.stream = info.stream;
        Some(point)
    }
}

/// Report of a replica to the node of its group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct News {
    /// The point that all its disks have.
    pub(crate) point: Option<PointInfo>,
    /// Reason why it waits, or why its last attempt has failed.
    pub(crate) delay: Option<String>,
    pub(crate) has_failed: bool,
    /// The snapshots that it has.
    #[serde(default)]
    pub(crate) snapshots: Option<Vec<PointId>>,
}

/// What a node knows of the replicas of a group.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The point of the node's own replica.
    pub point: Option<PointInfo>,
    /// Age of that point, measured by uptime and not by the wall clock. `None` after a reboot of the node's host.
    #[serde(default)]
    pub(crate) age_ms: Option<u64>,
    /// The replicas, if the node has the group itself.
    pub replicas: Vec<ReplicaView>,
    /// The snapshots of the node's own replica.
    #[serde(default)]
    pub snapshots: Option<Vec<PointId>>,
    /// The stamps of its disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stamps: Vec<Stamp>,
    /// Reason why the node cannot read its replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub failure: Option<String>,
}

/// Encodes bytes with their length.
pub(crate) fn counted(content: &[u8]) -> Vec<u8> {
    [&(content.len() as u32).to_be_bytes(), content].concat()
}

pub(crate) fn read_counted(reader: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = checked_length(length, bytes_max)?;
    let mut content = Vec::new();
    // The memory grows only with what arrives.
    if reader.take(length as u64).read_to_end(&mut content)? < length {
        return Err(cut_off());
    }
    Ok(content)
}

fn cut_off() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "a message is cut off")
}

pub(crate) fn read_message<T: DeserializeOwned>(reader: &mut impl Read) -> io::Result<T> {
    Ok(serde_json::from_slice(&read_counted(
        reader,
        MESSAGE_BYTES_MAX,
    )?)?)
}

fn checked_length(length: [u8; 4], bytes_max: u64) -> io::Result<usize> {
    let length = u32::from_be_bytes(length);
    if u64::from(length) > bytes_max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a message is too long",
        ));
    }
    Ok(length as usize)
}

/// Encodes the first message of an answer.
pub(crate) fn answer<T: Serialize>(result: Result<T, &io::Error>) -> io::Result<Vec<u8>> {
    Ok(counted(&serde_json::to_vec(
        &result.map_err(ToString::to_string),
    )?))
}

pub(crate) async fn receive<T: DeserializeOwned>(recv: &mut RecvStream) -> io::Result<T> {
    let mut length = [0; 4];
    recv.read_exact(&mut length).await.map_err(lost)?;
    let length = checked_length(length, MESSAGE_BYTES_MAX)?;
    let mut content = Vec::new();
    let mut message = tokio::io::AsyncReadExt::take(recv, length as u64);
    let read = tokio::io::AsyncReadExt::read_to_end(&mut message, &mut content).await;
    if read.map_err(lost)? < length {
        return Err(lost(cut_off()));
    }
    Ok(serde_json::from_slice(&content)?)
}

/// Sends a request. Returns the first message of its answer, and the stream with the rest.
pub(crate) async fn ask<T: DeserializeOwned>(
    connection: &Connection,
    request: &Request,
) -> io::Result<(T, SendStream, RecvStream)> {
    let (mut send, mut recv) = connection.open_bi().await.map_err(lost)?;
    send.write_all(&counted(&serde_json::to_vec(request)?))
        .await
        .map_err(lost)?;
    let answer: Result<T, String> = receive(&mut recv).await?;
    Ok((answer.map_err(io::Error::other)?, send, recv))
}

/// Kind of the error of a request that has got no answer, because there is no connection.
const UNREACHABLE: io::ErrorKind = io::ErrorKind::NotConnected;

pub(crate) fn lost(error: impl std::error::Error) -> io::Error {
    let cause = error
        .source()
        .map(|cause| format!(": {cause}"))
        .unwrap_or_default();
    let text = format!("the other node does not answer ({error}{cause})");
    io::Error::new(UNREACHABLE, text)
}

/// Decodes a request, and encodes it again.
pub fn reread_request(mut bytes: &[u8]) -> io::Result<Vec<u8>> {
    let request: Request = read_message(&mut bytes)?;
    Ok(counted(&serde_json::to_vec(&request)?))
}

/// Decodes the answer to a request for the status, or else for a point, and encodes it again.
pub fn reread_answer(bytes: &[u8]) -> io::Result<Vec<u8>> {
    fn reread<T: Serialize + DeserializeOwned>(mut bytes: &[u8]) -> io::Result<Vec<u8>> {
        let answer: Result<T, String> = read_message(&mut bytes)?;
        Ok(counted(&serde_json::to_vec(&answer)?))
    }
    reread::<Status>(bytes).or_else(|_| reread::<StampedPoint>(bytes))
}

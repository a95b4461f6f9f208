//! Frames on Raft streams: a 32-bit little-endian length, then that many bytes of postcard.

use std::io;
use std::time::Duration;

use blixard_core::LeaseRequest;
use blixard_runtime::trace::TraceContext;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::environment::{Environment, Group, SnapshotMeta, Vote};
use super::real::Real;
use super::wire_forms::Candidacy;

/// Largest frame. A batch of log entries is far smaller, because the log store limits it.
pub(super) const FRAME_BYTES_MAX: usize = 16 << 20;
/// Largest snapshot. A state with 100,000 VMs takes about 100 MiB.
pub(super) const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;
/// Time limit for a frame after its first byte. The largest frame takes this long at 5 Mbit/s. Between two frames a
/// stream may be idle without a limit.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Free space in a read buffer, and so the most that is read ahead.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// Free space in an empty read buffer. Most frames are small, and the leader has streams to all members.
const FIRST_READ_BYTES: usize = 1 << 10;

/// First byte of a stream of append requests. The first byte says what the stream carries.
pub(super) const KIND_APPEND: u8 = 1;
/// First byte of a stream of requests and answers, one at a time.
pub(super) const KIND_UNARY: u8 = 2;
/// First byte of a stream of the feed, from feature level 5 on.
pub(super) const KIND_FEED: u8 = 3;

/// BLAKE3 hash of a whole snapshot.
pub(super) type SnapshotHash = [u8; 32];

/// A request on a unary stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum Request<E: Environment> {
    Append(AppendEntriesRequest<Group<E>>),
    Vote(Candidacy),
    PreVote(Candidacy),
    /// A snapshot. This many bytes of content follow.
    Snapshot(Vote, SnapshotMeta, u64),
    Transfer(TransferLeaderRequest<Group<E>>),
    /// An encoded command for the leader to write, and its trace context.
    Propose(Bytes, Option<TraceContext>),
    /// Asks for the log index that a linearizable read has to wait for.
    ReadIndex,
    /// Asks for the receiver's round trips to its connected peers, in microseconds.
    RoundTrips,
    /// Asks for the receiver's incarnation: a random number that changes with each restart of its process.
    Process,
    /// Asks how many bytes the receiver has of an interrupted snapshot.
    SnapshotHeld(SnapshotHash),
    /// A snapshot of `len` bytes, of which those from offset `from` follow.
    SnapshotRest {
        vote: Vote,
        meta: SnapshotMeta,
        hash: SnapshotHash,
        from: u64,
        len: u64,
    },
    /// Asks for the highest feature level that the receiver's process can read.
    Level,
    /// Asks the leader for the lease of the sender.
    Lease(LeaseRequest),
    /// Encoded commands for the leader to write in this order, from feature level 3 on.
    ProposeAll(Vec<Bytes>),
    /// An encoded batch for the leader to write as one entry, from feature level 4 on.
    ProposeBatch(Bytes),
}

/// Answer of the leader to a forwarded request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Forwarded<T> {
    Done(T),
    /// The receiver does not lead, and may know the leader. Nothing was written.
    NotLeader(Option<u64>),
    /// The request failed at the leader. The command may have been written.
    Failed(String),
}

/// Fails when a step takes longer than its time limit.
pub(super) async fn in_time<E: Environment, T: Send>(
    limit: Duration,
    step: impl Future<Output = io::Result<T>> + Send,
) -> io::Result<T> {
    let result = E::timeout(limit, step).await;
    result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the peer is too slow"))?
}

/// Appends a frame to a buffer.
pub(super) fn put_frame<T: Serialize>(buffer: &mut BytesMut, value: &T) -> io::Result<()> {
    let mut encoded = Vec::with_capacity(256);
    postcard::to_extend(value, &mut encoded).map_err(io::Error::other)?;
    let len = encoded.len();
    if len > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a frame of {len} bytes is over the limit of {FRAME_BYTES_MAX}"
        )));
    }
    buffer.reserve(4 + len);
    buffer.put_u32_le(u32::try_from(len).expect("the limit is below 4 GiB"));
    buffer.put_slice(&encoded);
    Ok(())
}

/// Reads the next frame. None at the end of the stream.
pub(super) async fn read_frame<E: Environment>(
    reader: &mut (impl AsyncRead + Send + Unpin),
    buffer: &mut BytesMut,
) -> io::Result<Option<Bytes>> {
    let mut deadline = None;
    loop {
        if buffer.len() >= 4 {
            let len = u32::from_le_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]) as usize;
            if len > FRAME_BYTES_MAX {
                let text = format!("a frame of {len} bytes is over the limit of {FRAME_BYTES_MAX}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            if buffer.len() >= 4 + len {
                buffer.advance(4);
                return Ok(Some(buffer.split_to(len).freeze()));
            }
        }
        // The buffer grows with the received data, not with the length that a peer claims.
        buffer.reserve(if buffer.is_empty() {
            FIRST_READ_BYTES
        } else {
            READ_AHEAD_BYTES
        });
        let len = if buffer.is_empty() {
            reader.read_buf(buffer).await?
        } else {
            let deadline = *deadline.get_or_insert_with(|| E::now() + FRAME_TIMEOUT);
            let read = E::timeout_at(deadline, reader.read_buf(buffer)).await;
            read.map_err(|_| {
                io::Error::new(io::ErrorKind::TimedOut, "a frame arrived too slowly")
            })??
        };
        if len == 0 {
            return if buffer.is_empty() {
                Ok(None)
            } else {
                Err(io::ErrorKind::UnexpectedEof.into())
            };
        }
    }
}

/// Reads exactly `len` bytes. Some of them may already be in the buffer.
pub(super) async fn read_bytes(
    reader: &mut (impl AsyncRead + Send + Unpin),
    buffer: &mut BytesMut,
    len: u64,
) -> io::Result<Bytes> {
    if len > SNAPSHOT_BYTES_MAX {
        let text = format!("a snapshot of {len} bytes is over the limit of {SNAPSHOT_BYTES_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let len = usize::try_from(len).map_err(io::Error::other)?;
    while buffer.len() < len {
        buffer.reserve(READ_AHEAD_BYTES);
        if reader.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(buffer.split_to(len).freeze())
}

/// Decodes a stream of requests, including snapshots, and encodes it again. Fuzzing uses this to check the decoder.
pub async fn reread_requests(mut stream: &[u8]) -> io::Result<Vec<u8>> {
    let mut buffer = BytesMut::new();
    let mut again = BytesMut::new();
    while let Some(frame) = read_frame::<Real>(&mut stream, &mut buffer).await? {
        let request: Request<Real> = decode(&frame)?;
        put_frame(&mut again, &request)?;
        let body = match request {
            Request::Snapshot(_, _, len) => len,
            Request::SnapshotRest { from, len, .. } => len.saturating_sub(from),
            _ => continue,
        };
        again.put(read_bytes(&mut stream, &mut buffer, body).await?);
    }
    Ok(again.to_vec())
}

/// Decodes a frame.
pub(super) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    postcard::from_bytes(frame).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("failed to decode a frame: {error}"),
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_are_read_from_any_split_of_the_stream() {
        let mut sent = BytesMut::new();
        for n in 0..100u64 {
            put_frame(&mut sent, &vec![n; n as usize]).unwrap();
        }
        for step in [1, 3, 1000, 1 << 20] {
            let chunks: Vec<io::Result<Bytes>> = sent
                .chunks(step)
                .map(|c| Ok(Bytes::copy_from_slice(c)))
                .collect();
            let mut reader = tokio_util::io::StreamReader::new(futures::stream::iter(chunks));
            let mut buffer = BytesMut::new();
            for n in 0..100u64 {
                let frame = read_frame::<Real>(&mut reader, &mut buffer)
                    .await
                    .unwrap()
                    .unwrap();
                assert_eq!(decode::<Vec<u64>>(&frame).unwrap(), vec![n; n as usize]);
            }
            assert!(
                read_frame::<Real>(&mut reader, &mut buffer)
                    .await
                    .unwrap()
                    .is_none()
            );
        }
    }

    #[tokio::test]
    async fn a_frame_above_the_limit_is_refused_before_its_content_is_read() {
        let mut reader = &u32::MAX.to_le_bytes()[..];
        let error = read_frame::<Real>(&mut reader, &mut BytesMut::new())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        let mut cut = &[5, 0, 0, 0, 1][..];
        let error = read_frame::<Real>(&mut cut, &mut BytesMut::new())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}

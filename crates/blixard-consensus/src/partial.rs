//! Keeps the received part of an interrupted snapshot transfer, so that the next transfer continues there. Over a
//! slow link that breaks now and then, a large state would otherwise never arrive.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::AsyncRead;

use super::environment::Environment;
use super::wire::{SnapshotHash, read_bytes};

/// Time for which the part is kept. A leader that still needs the transfer retries within seconds.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// Hashes a snapshot on a blocking thread, because a large one takes a while.
pub(super) async fn hash_of<E: Environment>(snapshot: &Bytes) -> io::Result<SnapshotHash> {
    let snapshot = snapshot.clone();
    E::blocking(move || *blake3::hash(&snapshot).as_bytes()).await
}

/// Received part of the last interrupted snapshot, if there is one. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Partial(Arc<Mutex<Option<Part>>>);

/// Start of a snapshot whose transfer broke off.
#[derive(Debug)]
struct Part {
    /// Hash of the whole snapshot.
    hash: SnapshotHash,
    bytes: BytesMut,
    kept_at: Instant,
}

impl Partial {
    /// Number of bytes that this node has of the snapshot with this hash.
    pub(super) fn held(&self, hash: &SnapshotHash) -> u64 {
        match &*self.0.lock() {
            Some(part) if part.hash == *hash => part.bytes.len() as u64,
            _ => 0,
        }
    }

    /// Drops a part that is older than [`KEPT_FOR`].
    pub(super) fn forget_old(&self, now: Instant) {
        let mut held = self.0.lock();
        if held
            .as_ref()
            .is_some_and(|part| now.saturating_duration_since(part.kept_at) > KEPT_FOR)
        {
            *held = None;
        }
    }

    /// Reads a snapshot of `len` bytes from offset `from`, and returns all of it. The bytes before `from` are those
    /// of an earlier transfer. When the transfer breaks off or exceeds `limit`, the received bytes are kept.
    pub(super) async fn complete<E: Environment>(
        &self,
        reader: &mut (impl AsyncRead + Send + Unpin),
        buffer: &mut BytesMut,
        (hash, from, len): (SnapshotHash, u64, u64),
        limit: Duration,
    ) -> io::Result<Bytes> {
        let taken = self.0.lock().take();
        let mut whole = match taken {
            Some(part) if part.hash == hash => part.bytes,
            _ => BytesMut::new(),
        };
        if (whole.len() as u64) < from || from > len {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "this node does not have the start of this snapshot",
            ));
        }
        whole.truncate(usize::try_from(from).map_err(io::Error::other)?);

        let read = E::timeout(limit, read_bytes(reader, buffer, len - from))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the snapshot arrives too slowly"))
            .flatten();
        match read {
            Ok(rest) => whole.extend_from_slice(&rest),
            Err(error) => {
                whole.extend_from_slice(buffer);
                *self.0.lock() = Some(Part {
                    hash,
                    bytes: whole,
                    kept_at: E::now(),
                });
                return Err(error);
            }
        }
        let whole = whole.freeze();
        if hash_of::<E>(&whole).await? != hash {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot does not match the announced hash",
            ));
        }
        Ok(whole)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::real::Real;
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn an_interrupted_snapshot_transfer_resumes() {
        let snapshot: Vec<u8> = (0..200_000u32).flat_map(u32::to_le_bytes).collect();
        let hash = *blake3::hash(&snapshot).as_bytes();
        let len = snapshot.len() as u64;
        let partial = Partial::default();
        let mut begin = &snapshot[..300_001];
        let broken = partial
            .complete::<Real>(&mut begin, &mut BytesMut::new(), (hash, 0, len), LIMIT)
            .await;
        assert_eq!(broken.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!((partial.held(&hash), partial.held(&[0; 32])), (300_001, 0));
        let mut rest = &snapshot[300_001..];
        let whole = partial
            .complete::<Real>(&mut rest, &mut BytesMut::new(), (hash, 300_001, len), LIMIT)
            .await
            .unwrap();
        assert_eq!(whole, snapshot);
        assert_eq!(
            partial.held(&hash),
            0,
            "a complete snapshot is still stored as a part"
        );
    }

    #[tokio::test]
    async fn a_snapshot_with_another_hash_is_refused() {
        let partial = Partial::default();
        let mut other = &[7; 100][..];
        let refused = partial
            .complete::<Real>(&mut other, &mut BytesMut::new(), ([1; 32], 0, 100), LIMIT)
            .await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut rest = &[7; 50][..];
        let refused = partial
            .complete::<Real>(&mut rest, &mut BytesMut::new(), ([1; 32], 50, 100), LIMIT)
            .await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}

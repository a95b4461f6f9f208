//! Image content: blobs named by their BLAKE3 hash, stored on this host and served to cluster members.
//!
//! This crate owns the blob store (`store/`, a directory of plain files) and the server for it. It does not decide
//! which images this node holds, and knows neither image names nor the catalog. `blixard-node` calls its operations:
//! import, keep, fetch, export, drop. A blob is written to only while it is incomplete. Every byte is checked against
//! the hash before it counts as present.
//!
//! Each part of an image goes through these states. Only *sealed* parts are booted or reported as held:
//!
//! ```text
//! absent -> partial -> complete -> sealed -> (no image keeps it) -> collected
//! ```
//!
//! A sealed blob is verified, flushed to disk and read-only. Hypervisors open it in place.
//!
//! A killed process (`kill -9`) loses an unfinished import, and what a fetch received in its last few dozen
//! milliseconds. A power loss may also lose content that was verified but not sealed, so that content is read and
//! verified again before use. [`Images::close`] stops the store. Close the transport first, which ends the serving of
//! blobs.

mod cache_max;
mod demand;
mod export;
mod fetch;
mod fetch_error;
mod file_calls;
mod gather;
mod holders;
mod import;
mod index;
mod keep;
mod limits;
mod local;
mod orders;
mod parallelism;
mod plan;
mod progress;
mod rehash;
mod score;
mod seal;
mod serve;
mod slices;
mod space;
mod store;
#[doc(hidden)]
#[allow(clippy::unwrap_used)]
pub mod testing;
#[cfg(test)]
mod tests;
mod tree;
mod uses;
mod verified;
mod workers;
mod write_queue;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::{BlobHash, EndpointId, Manifest, Part};

use blixard_runtime::metrics::Counters;
use blixard_runtime::tasks::{TaskGuard, blocking, spawn_tied};
use blixard_transport::{Connection, Handler, Transport};
use plan::Urgency;

pub use cache_max::CacheMax;
pub use demand::{PartialBlob, PriorityGuard};
pub use fetch_error::FetchError;
pub use holders::{CatalogSecret, Holder, SourceFault};
pub use import::{ImportError, ImportedBlob};
pub use limits::{Direction, Limits, Rates};
pub use progress::Progress;
pub use score::{PeerScore, SCORE_MAX};
pub use space::{NoRoom, NoSpace, Usage};
pub use uses::Uses;
pub use verified::{BlobReceiver, PIECE_BYTES, StreamError};

use demand::Demands;
use score::PeerScores;
use space::PendingFetches;
use store::Store;

/// File with the last use of each image and the pins, in the directory of the store.
const USES: &str = "uses.json";
/// Longest pause between two searches for unused blobs. A search also runs whenever something is released; the regular
/// ones retry removals that failed.
const COLLECT_EVERY: Duration = Duration::from_secs(60);

/// Reason why a blob cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The blob is missing, incomplete or not sealed on this node.
    #[error("blob {0} is not complete on this node: fetch its image first")]
    NotWhole(BlobHash),
    /// The blob's file is missing, has the wrong length or does not match the hash.
    #[error(
        "the file of blob {hash}, {path}, is missing, has another length, or does not match its hash: drop the image on this node and fetch it again"
    )]
    Damaged {
        /// Hash of the blob.
        hash: BlobHash,
        /// Expected path of its file.
        path: String,
    },
    /// A disk operation failed.
    #[error("the blob store failed: {0}")]
    Storage(String),
}

/// Blobs of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Images {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    transport: Transport,
    _collector: TaskGuard,
    peer_scores: PeerScores,
    limits: Limits,
    demands: Demands,
    received_by_reason: Counters<1>,
    uses: Uses,
    /// Limit on the disk space that images may take.
    max: CacheMax,
    pending: PendingFetches,
}

impl Images {
    /// Checks that the store in a directory still has its list of kept images. Does not read any blob: content is
    /// checked against its hash whenever it is sent.
    ///
    /// # Errors
    /// [`blixard_runtime::damage::Damage`] when the list of kept images is damaged, or missing while there are blobs.
    pub fn prepare(dir: &Path) -> anyhow::Result<()> {
        Store::check(dir)
    }

    /// Opens the store in a directory, or creates it. No other process may have it open.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub async fn open(dir: PathBuf, transport: Transport, max: CacheMax) -> anyhow::Result<Self> {
        let dir = std::path::absolute(&dir)
            .with_context(|| format!("use {} for images", dir.display()))?;
        let uses = Uses::open(&dir.join(USES))?;
        let opened = blocking(move || {
            Store::open(&dir).with_context(|| format!("open blob store in {}", dir.display()))
        });
        let store = opened.await??;

        let peer_scores = PeerScores::default();
        let limits = Limits::none();
        let demands = Demands::new();
        let pending = PendingFetches::default();
        let received_by_reason = Counters::default();
        // The counter of each reason exists from the start.
        for urgency in Urgency::ALL {
            drop(received_by_reason.get_or_create(&urgency.label()));
        }
        let _collector = spawn_tied(collect(store.clone()));
        let inner = Inner {
            store,
            transport,
            _collector,
            peer_scores,
            limits,
            demands,
            received_by_reason,
            uses,
            max,
            pending,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Protocol handler that serves the blobs to members: see `serve.rs`.
    pub fn handler(&self) -> Handler {
        let store = self.inner.store.clone();
        let limits = self.inner.limits.clone();
        blixard_transport::handler(move |connection| {
            serve::serve(store.clone(), limits.clone(), connection)
        })
    }

    /// Serves a connection of a client that may read only some blobs: those for which `may_read` returns true.
    pub async fn serve_published(
        &self,
        connection: Connection,
        may_read: impl Fn(BlobHash) -> bool + Send + Sync,
    ) {
        let store = self.inner.store.clone();
        let limits = self.inner.limits.clone();
        serve::serve_published(store, limits, connection, may_read).await;
    }

    /// Last use of each image on this node, and the pinned images.
    pub fn uses(&self) -> &Uses {
        &self.inner.uses
    }

    /// Rate limits for image content, and counters of the bytes moved.
    pub fn limits(&self) -> &Limits {
        &self.inner.limits
    }

    /// Path of a blob's file, for reading in place. The file stays there unchanged for as long as an image keeps the
    /// blob. A process that has it open can read on after that.
    ///
    /// # Errors
    /// When the blob is not complete and sealed on this node, or its file is damaged.
    pub async fn path(&self, hash: BlobHash) -> Result<PathBuf, BlobError> {
        let Some(bytes) = self.complete_bytes(hash) else {
            return Err(BlobError::NotWhole(hash));
        };
        let path = self.inner.store.data_path(hash);
        match tokio::fs::metadata(&path).await {
            Ok(meta) if store::is_sealed(&meta, bytes) => Ok(path),
            Ok(meta) if meta.len() == bytes => Err(BlobError::NotWhole(hash)),
            _ => Err(BlobError::Damaged {
                hash,
                path: path.display().to_string(),
            }),
        }
    }

    /// Returns true if all parts of an image are on this node, sealed and of the length that the manifest names.
    pub async fn is_complete(&self, manifest: &Manifest) -> bool {
        for part in manifest.parts() {
            if !self.has(part) || !self.is_sealed(part).await {
                return false;
            }
        }
        true
    }

    /// Returns true if a blob is completely on this node.
    pub fn has(&self, part: Part) -> bool {
        self.complete_bytes(part.hash) == Some(part.bytes)
    }

    /// Number of bytes of an image's parts that are on this node and verified.
    #[cfg(test)]
    pub fn local_bytes(&self, manifest: &Manifest) -> u64 {
        manifest
            .parts()
            .iter()
            .map(|part| self.present(part.hash).total_bytes().min(part.bytes))
            .sum()
    }

    /// Scores of other nodes as sources of content since this process started, by their keys.
    pub fn peer_scores(&self) -> BTreeMap<EndpointId, PeerScore> {
        self.inner.peer_scores.all()
    }

    /// Received content bytes, labeled with the reason why they were fetched at that time.
    pub fn received_by_reason(&self) -> &Counters<1> {
        &self.inner.received_by_reason
    }

    /// Stops all writes and removals.
    pub fn close(&self) {
        self.inner.store.close();
    }
}

/// Removes unused blobs whenever something is released, and at least every `COLLECT_EVERY`.
async fn collect(store: Store) {
    loop {
        let _ = tokio::time::timeout(COLLECT_EVERY, store.released()).await;
        let collecting = store.clone();
        if blocking(move || collecting.collect()).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod name {
    use blixard_transport::Protocol;

    #[test]
    fn the_transport_uses_the_protocol_name_of_iroh_blobs() {
        assert_eq!(Protocol::Blobs.alpn(), iroh_blobs::ALPN);
    }
}

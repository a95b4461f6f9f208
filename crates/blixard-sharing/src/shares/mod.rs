//! Files and folders that a node shares with the holders of a ticket.
//!
//! This module owns the list of what this node shares (a file in its data directory, and blobs that `blixard-blobs`
//! keeps for it) and the protocol `blixard/share/1` with both of its sides. The fetching side needs neither a node nor
//! a cluster. A share is not part of the cluster's state: it is created, served and stopped without a leader, by the
//! one node that has it.
//!
//! ```text
//! uploaded -> shared -> (stopped or expired) -> released: its space is freed
//! ```
//!
//! The API calls this module to share, list and stop. Running fetches end when their share ends. The module stops with
//! its task and with the transport. A crash loses nothing, because a share is on the disk before it is acknowledged.

mod fetch;
mod listing;
mod pack;
mod serve;
mod share;
mod staging;
#[cfg(test)]
mod tests;
mod ticket;
mod wire;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{Part, SecretHash, ShareId, UnixMs};
use futures::TryStreamExt;
use tokio::sync::Semaphore;

pub use fetch::{FetchError, FetchProgress, Fetched, StagingError, fetch};
pub use listing::{ENTRIES_MAX, Entry, Kind, LISTING_BYTES_MAX, Listing, ListingError};
pub use pack::{PackError, Packed};
pub use ticket::ShareTicket;

pub use share::{Share, SharesById};
pub(crate) use wire::Request;

use blixard_blobs::Images;
use blixard_runtime::clock;
use blixard_runtime::kept::KeptFile;
use blixard_runtime::metrics::Metrics;
use blixard_transport::Handler;
use share::FILE_KIND;

/// Limit on the shares of one node: more would make lists too long to tell the shares apart.
const SHARES_MAX: usize = 1000;
/// Streams that are sent at the same time, over all fetches. They compete for the same bandwidth.
const SENDING_MAX: usize = 64;
/// Longest wait between two checks for expired shares. The host's clock may have been set in the meantime.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(60);
/// Shortest wait between two checks, so that a clock that does not advance causes no busy loop.
const CHECK_WAIT_MIN: Duration = Duration::from_millis(20);
/// Time after the start in which the host's clock may still be ahead. Many hosts set it from the network, some minutes
/// after they boot.
const CLOCK_SET_AFTER: Duration = Duration::from_secs(600);

/// Reason why something cannot be shared.
#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    /// The uploaded listing is not valid.
    #[error("the uploaded files cannot be shared: {0}")]
    Listing(#[from] ListingError),
    /// The listing names content that is not on this node.
    #[error("the content that the listing names is not on this node: upload it first")]
    NoContent,
    /// The node has as many shares as allowed.
    #[error(
        "this node already has {SHARES_MAX} shares, which is the limit: stop some with `blixard share --stop`"
    )]
    TooMany,
    /// A share with this id exists.
    #[error("a share {0} exists already")]
    Exists(ShareId),
    /// The node failed.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

/// Shares of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shares {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    shares_file: KeptFile<SharesById>,
    images: Images,
    sending: Semaphore,
    /// Time at which the list was read, by the wall clock and by the monotonic clock.
    opened: (UnixMs, Instant),
    metrics: Arc<Metrics>,
}

/// Returns the name under which the blob store keeps the blobs of a share.
fn blob_holder(id: ShareId) -> String {
    format!("share-{id}")
}

impl Shares {
    /// Reads the list of shares, and releases blobs that no longer belong to a share.
    ///
    /// # Errors
    /// With [`blixard_runtime::damage::Damage`] when the file is damaged, or when the blob store fails.
    pub async fn open(path: &Path, images: Images, metrics: Arc<Metrics>) -> anyhow::Result<Self> {
        let inner = Inner {
            shares_file: KeptFile::open(path, &FILE_KIND)?,
            images,
            sending: Semaphore::new(SENDING_MAX),
            opened: (clock::now(), Instant::now()),
            metrics,
        };
        let shares = Self {
            inner: Arc::new(inner),
        };
        let known: Vec<String> = shares.list().into_keys().map(blob_holder).collect();
        let held = shares.inner.images.held();
        for name in held
            .iter()
            .filter(|name| name.starts_with("share-") && !known.contains(name))
        {
            tracing::info!(name, "releasing the blobs of a share that no longer exists");
            shares.inner.images.release(name).await?;
        }
        Ok(shares)
    }

    /// Returns all shares.
    pub fn list(&self) -> SharesById {
        self.inner.shares_file.read()
    }

    /// Checks that all blobs of a share are on this node. They are missing when the blob store was lost.
    pub async fn is_whole(&self, share: &Share) -> bool {
        for part in [Some(share.listing), share.content].into_iter().flatten() {
            if !self.inner.images.has(part) {
                return false;
            }
        }
        true
    }

    /// Shares an uploaded listing and the content that it names. The share is active when this returns, and stays so
    /// after a restart.
    ///
    /// # Errors
    /// See [`ShareError`].
    pub async fn add(
        &self,
        id: ShareId,
        secret_hash: SecretHash,
        listing: Part,
        expires_at: Option<UnixMs>,
    ) -> Result<Share, ShareError> {
        if listing.bytes > LISTING_BYTES_MAX as u64 {
            return Err(ListingError::TooLong.into());
        }

        let pieces = self
            .inner
            .images
            .export(listing.hash)
            .map_err(anyhow::Error::from)?;
        let encoded = pieces.try_fold(Vec::new(), async |mut all, piece| {
            all.extend_from_slice(&piece);
            Ok(all)
        });
        let read = Listing::decode(&encoded.await.context("read the listing of a share")?)?;
        if let Some(content) = read.content
            && !self.inner.images.has(content)
        {
            return Err(ShareError::NoContent);
        }

        let share = Share {
            secret_hash,
            listing,
            content: read.content,
            name: listing::shown(&read.name),
            is_folder: read.is_folder(),
            files: read.files(),
            created_at: clock::now(),
            expires_at,
        };

        let blobs: Vec<_> = [Some(listing), read.content]
            .into_iter()
            .flatten()
            .map(|part| part.hash)
            .collect();
        self.inner.images.hold(&blob_holder(id), &blobs).await?;
        let add = |shares: &mut SharesById| {
            if shares.contains_key(&id) {
                return Err(ShareError::Exists(id));
            }
            if shares.len() >= SHARES_MAX {
                return Err(ShareError::TooMany);
            }
            shares.insert(id, share.clone());
            Ok(())
        };
        match self.inner.shares_file.try_change(add, |_| ()).await {
            Ok(()) => Ok(share),
            // The blobs belong to the existing share.
            Err(error @ ShareError::Exists(_)) => Err(error),
            Err(error) => {
                self.inner.images.release(&blob_holder(id)).await?;
                Err(error)
            }
        }
    }

    /// Stops a share, and disconnects clients that are fetching it. Returns false when there is none with this id.
    ///
    /// # Errors
    /// When the list cannot be written.
    pub async fn stop(&self, id: ShareId) -> anyhow::Result<bool> {
        let mut was_shared = false;
        let remove = |shares: &mut SharesById| was_shared = shares.remove(&id).is_some();
        self.inner.shares_file.change(remove, |_| ()).await?;
        if was_shared {
            self.inner.images.release(&blob_holder(id)).await?;
        }
        Ok(was_shared)
    }

    /// Returns the handler that serves the shares (see `serve.rs`).
    pub fn handler(&self) -> Handler {
        let shares = self.clone();
        blixard_transport::handler(move |connection| serve::serve(shares.clone(), connection))
    }

    /// Stops shares that have expired. Never returns.
    pub async fn run(self) {
        let mut shares = self.inner.shares_file.watch();
        let (opened_at, opened) = self.inner.opened;
        loop {
            let now = clock::now();
            let is_clock_set = opened.elapsed() >= CLOCK_SET_AFTER;
            // Requests for an expired share are refused in any case. A share from before this node's start is removed
            // only after `CLOCK_SET_AFTER`: the host's clock may be ahead, and the share is valid again once the clock
            // is corrected.
            let (expired, next_at) = {
                let shares = shares.borrow_and_update();
                let expired: Vec<ShareId> = shares
                    .iter()
                    .filter(|(_, share)| share.is_expired(now))
                    .filter(|(_, share)| is_clock_set || share.created_at >= opened_at)
                    .map(|(id, _)| *id)
                    .collect();
                let next_at = shares
                    .values()
                    .filter_map(|share| share.expires_at)
                    .filter(|at| *at > now)
                    .min();
                (expired, next_at)
            };
            for id in expired {
                match self.stop(id).await {
                    Ok(_) => tracing::info!(share = %id, "a share has expired"),
                    Err(error) => {
                        tracing::error!(share = %id, error = format!("{error:#}"), "failed to stop an expired share")
                    }
                }
            }

            let wait = match next_at {
                Some(at) => Duration::from_millis(at.since_ms(now)),
                None => CHECK_WAIT_MAX,
            };
            let _ =
                tokio::time::timeout(wait.clamp(CHECK_WAIT_MIN, CHECK_WAIT_MAX), shares.changed())
                    .await;
        }
    }
}

//! Fetches an image from all its sources at once.
//!
//! The missing content is cut into pieces. Each source has a few workers, which follow one plan (`plan/`). Sources are
//! the nodes that hold the image, and nodes that are still fetching it and serve what they have so far. More sources
//! may become known while the fetch runs. A source that fails or stalls returns its undelivered pieces to the plan, and
//! is tried again after a pause. Content is verified before it is written, so content that arrives twice, late or wrong
//! does no harm. Verified content is never requested again, neither by this fetch nor by one after a crash.
//!
//! For a disk, the index of its chunks is fetched first. The index shows the *local content*: zeros, and blocks that
//! other images of this node contain. Local content is not requested. It is copied into the blob once it is *proven*,
//! that is, checked against the hash tree of the blob. The hashes for that check arrive with the neighboring content
//! (`gather.rs`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Manifest, Part};
use blixard_runtime::tasks;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::demand::Demand;
use super::fetch_error::{FetchError, PART_BYTES_MAX};
use super::holders::Holder;
use super::local::Local;
use super::plan::Blob;
use super::tree::{union, whole_groups};
use super::workers::SharedFetch;
use super::{Images, Progress};

/// Bytes fetched around a read of local content that cannot be proven yet. Each such read restarts the fetch, and
/// guests tend to read nearby next, so a larger window saves restarts. A smaller one fetches less content that is on
/// this node anyway.
const WINDOW_BYTES: u64 = 4 << 20;

/// Time limit for copying local content when no source delivers. The sources are tried again afterwards. The limit is
/// half of the time that a read of a guest waits by default.
const LOCAL_COPY_MAX: Duration = Duration::from_secs(60);

/// Returns the demanded range, widened at both ends to multiples of `WINDOW_BYTES`.
fn window(demand: &Demand) -> Range<u64> {
    let Range { start, end } = demand.bytes;
    start / WINDOW_BYTES * WINDOW_BYTES..end.checked_next_multiple_of(WINDOW_BYTES).unwrap_or(end)
}

impl Images {
    /// Fetches the missing content of an image and seals its parts. The image must be kept already (see
    /// [`Self::keep`]). Sources that are added to `holders` later are used as well. `progress` is overwritten. Dropping
    /// the future ends the fetch; verified content stays.
    ///
    /// # Errors
    /// When no source delivers, this node's disk fails or is full, or the manifest is wrong.
    pub async fn fetch(
        &self,
        manifest: &Manifest,
        holders: watch::Receiver<Vec<Holder>>,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), FetchError> {
        let mut parts = manifest.parts();
        let mut seen = BTreeSet::new();
        parts.retain(|part| seen.insert(part.hash));

        let mut present_before = Vec::new();
        let mut bytes_total = 0u64;
        let mut bytes_done = 0u64;
        for part in &parts {
            if part.bytes == 0 {
                return Err(FetchError::EmptyPart(part.hash));
            }
            if part.bytes > PART_BYTES_MAX {
                return Err(FetchError::LongPart(*part));
            }
            bytes_total = bytes_total.saturating_add(part.bytes);
            self.prove(part.hash).await?;
            let here = match self.complete_bytes(part.hash) {
                Some(_) => {
                    present_before.push(part.hash);
                    part.bytes
                }
                None => self.present(part.hash).total_bytes().min(part.bytes),
            };
            bytes_done = bytes_done.saturating_add(here);
        }
        // Keep `bytes_sparse` of the previous attempt until this attempt has computed it from the chunk index.
        let bytes_sparse = progress.borrow().bytes_sparse;
        progress.send_replace(Progress {
            bytes_done,
            bytes_total,
            bytes_sparse,
            ..Progress::default()
        });

        // Fetch the chunk index first: it decides which parts of the disk are requested.
        if let Some(index) = manifest.disk().and_then(|disk| disk.chunks) {
            let was_present = present_before.contains(&index.hash);
            if !was_present {
                self.check_room(index.bytes).await?;
                self.check_space(index.bytes).await?;
                self.fetch_parts(&[index], None, &holders, progress).await?;
            }
            // Also finish an index that was already complete: the node may have been killed before sealing it, and only
            // a sealed index can be read.
            self.finish_part(index, was_present).await?;
        }

        let mut local = self.find_local(manifest).await?;
        let bytes_sparse = match &local {
            Some(found) => found.zero_bytes(&self.present(found.blob.hash).ranges),
            None => 0,
        };
        progress.send_modify(|progress| progress.bytes_sparse = bytes_sparse);
        // Check the space before the content is cut into pieces. That also bounds the number of pieces, because the
        // content must fit on this disk. Zeros take no space.
        let expected = self.inner.pending.expect(progress);
        // Asks for 0 more bytes, because `check_room` already counts this fetch among the pending ones.
        match self.check_room(0).await {
            Ok(()) => expected.reserve_space(),
            // Exceed `cache.max` if a guest already reads the image. The guest cannot wait for space: its disk would
            // fail.
            Err(_)
                if self
                    .inner
                    .demands
                    .last_read(parts.iter().map(|part| &part.hash))
                    .is_some() => {}
            Err(no_room) => return Err(no_room.into()),
        }
        let room_bytes = progress.borrow().room_bytes();
        self.check_space(room_bytes).await?;

        // `local` shrinks as content is copied or left to the sources. `found_here` keeps all that was found, for the
        // case that no source delivers.
        let found_here = local.clone();
        if let Some(found) = local.take() {
            local = Some(self.gather_unread(found, progress).await?);
        }
        loop {
            local = local.filter(|left| !left.ranges.is_empty());
            // Local content that is still unproven can be proven once the rest has arrived. A guest that reads such
            // content now cannot wait for that. So the content is removed from `local`, and the fetch restarts to
            // request it from the sources.
            let fetched = tokio::select! {
                fetched = self.fetch_parts(&parts, local.as_ref(), &holders, progress) => fetched,
                // Only groups that are completely local matter. The missing blocks of other groups are fetched anyway,
                // and prove the rest.
                demanded = self.demanded(local.as_ref(), |found| whole_groups(&found.ranges, found.blob.bytes)) => {
                    local = local.map(|found| found.without(&demanded));
                    continue;
                }
            };
            let was_missing = match fetched {
                Err(error @ (FetchError::NoSource | FetchError::AllSourcesFailed(_))) => {
                    // Local content that a guest read was left to the sources. They do not deliver, so copy it after
                    // all.
                    if let Some(found) = found_here
                        && let Ok(gathered) =
                            timeout(LOCAL_COPY_MAX, self.gather(found, progress)).await
                    {
                        gathered?;
                    }
                    return Err(error);
                }
                fetched => fetched?,
            };
            // The loop ends only after a round that had no local content left and found nothing missing.
            local = match local {
                None if was_missing => None,
                None => break,
                Some(found) if was_missing => Some(self.gather_unread(found, progress).await?),
                // No more content will arrive that could prove the remaining ranges, so fetch them too.
                Some(_) => None,
            };
        }

        for part in &parts {
            self.finish_part(*part, present_before.contains(&part.hash))
                .await?;
        }
        Ok(())
    }

    /// Copies local content into the blob, which may take long, and returns the local content that is left. Stops early
    /// when a reader needs content that is still missing. The range around that read is then left out of the result, so
    /// that it is fetched from the sources.
    async fn gather_unread(
        &self,
        found: Local,
        progress: &watch::Sender<Progress>,
    ) -> Result<Local, FetchError> {
        let left = found.clone();
        let whole_blob = ChunkRanges::bytes(..left.blob.bytes);
        tokio::select! {
            gathered = self.gather(found, progress) => gathered,
            demanded = self.demanded(Some(&left), |_| whole_blob) => Ok(left.clone().without(&demanded)),
        }
    }

    /// Waits until a reader needs missing content in the ranges that `select` returns. Waits forever if no content was
    /// found on this node. Returns the ranges to fetch.
    async fn demanded(
        &self,
        local: Option<&Local>,
        select: impl FnOnce(&Local) -> ChunkRanges,
    ) -> ChunkRanges {
        let Some(local) = local else {
            return std::future::pending().await;
        };
        let selected = select(local);
        let Part { hash, bytes } = local.blob;
        let mut demands = self.inner.demands.watch();
        loop {
            // Content may have arrived since the last check. Its reader is about to notice, and needs no fetch.
            let missing = &selected - &whole_groups(&self.present(hash).ranges, bytes);
            let windows: Vec<_> = demands
                .borrow_and_update()
                .waited
                .iter()
                .filter(|demand| demand.blob == hash)
                .filter(|demand| !missing.is_disjoint(&ChunkRanges::bytes(demand.bytes.clone())))
                .map(window)
                .collect();
            if !windows.is_empty() {
                return union(&windows);
            }
            // The sender lives as long as this `Images`.
            let _ = demands.changed().await;
        }
    }

    /// Finds content of an image's disk in other images of this node. Returns `None` if the disk is complete, or has no
    /// chunk index.
    async fn find_local(&self, manifest: &Manifest) -> Result<Option<Local>, FetchError> {
        let Some((disk, index)) = manifest
            .disk()
            .and_then(|disk| Some((disk.part, disk.chunks?)))
        else {
            return Ok(None);
        };
        if self.complete_bytes(disk.hash).is_some() {
            return Ok(None);
        }
        let Some(index) = self.index_of(index, disk).await? else {
            return Ok(None);
        };
        let found = self.find_local_chunks(disk, index).await;
        found
            .map(Some)
            .map_err(|error| FetchError::Storage(format!("compare with other images: {error}")))
    }

    /// Fetches the missing content of some parts, except the ranges of `local`. Returns true if there was anything to
    /// fetch.
    async fn fetch_parts(
        &self,
        parts: &[Part],
        local: Option<&Local>,
        holders: &watch::Receiver<Vec<Holder>>,
        progress: &watch::Sender<Progress>,
    ) -> Result<bool, FetchError> {
        let mut blobs = Vec::new();
        for Part { hash, bytes } in parts.iter().copied() {
            if self.complete_bytes(hash).is_some() {
                continue;
            }
            let mut present = self.present(hash).ranges;
            if let Some(local) = local
                && local.blob.hash == hash
            {
                present |= local.ranges.clone();
            }
            blobs.push(Blob {
                hash,
                bytes,
                present,
            });
        }
        let fetch = SharedFetch::new(self.clone(), &blobs, local.cloned(), progress.clone());
        let is_missing = !fetch.is_done();
        if is_missing {
            self.fetch_pieces(Arc::new(fetch), holders.clone()).await?;
        }
        Ok(is_missing)
    }

    async fn fetch_pieces(
        &self,
        fetch: Arc<SharedFetch>,
        mut holders: watch::Receiver<Vec<Holder>>,
    ) -> Result<(), FetchError> {
        let mut demands = self.inner.demands.watch();
        demands.mark_changed();
        // Holders that need no new task. This node is among them from the start, so that it never asks itself.
        let mut known = BTreeSet::from([self.inner.transport.id()]);
        let mut serving = JoinSet::new();
        loop {
            for holder in holders.borrow_and_update().iter() {
                if known.insert(holder.endpoint) {
                    fetch.expect(*holder);
                    serving.spawn_on(fetch.clone().serve(*holder), &tasks::bulk());
                }
            }
            let ended = tokio::select! {
                ended = serving.join_next() => ended,
                reasons = fetch.exhausted() => return Err(FetchError::AllSourcesFailed(reasons)),
                // The sender lives as long as `self`.
                Ok(()) = demands.changed() => {
                    fetch.demand(&demands.borrow_and_update());
                    continue;
                }
                // If the sender is gone, this branch is disabled, and the known sources are used.
                Ok(()) = holders.changed() => continue,
            };
            match ended {
                None => return Err(FetchError::NoSource),
                Some(Ok(Ok(()))) if fetch.is_done() => return Ok(()),
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(FetchError::Storage(reason)))) => {
                    return Err(self.local_failure(reason).await);
                }
                Some(Ok(Err(error))) => return Err(error),
                Some(Err(error)) => {
                    return Err(FetchError::Storage(format!(
                        "a task of the fetch panicked: {error}"
                    )));
                }
            }
        }
    }

    /// Error for a failed write. Reports a full disk as such.
    async fn local_failure(&self, reason: String) -> FetchError {
        match self.check_space(1).await {
            Err(no_space) => no_space.into(),
            Ok(()) => FetchError::Storage(reason),
        }
    }

    /// Seals a part after all its content has arrived.
    async fn finish_part(&self, part: Part, present_before: bool) -> Result<(), FetchError> {
        match self.complete_bytes(part.hash) {
            Some(bytes) if bytes == part.bytes => {}
            Some(bytes) => {
                // The length differs from the manifest. If another program has truncated the file, rehashing reports
                // that as damage. Otherwise the manifest is wrong.
                self.rehash(part, |_| ()).await?;
                return Err(FetchError::WrongSize {
                    hash: part.hash,
                    expected_bytes: part.bytes,
                    bytes,
                });
            }
            None => {
                let reason = format!(
                    "blob {} was received completely, but is missing on this node",
                    part.hash.short()
                );
                return Err(self.local_failure(reason).await);
            }
        }

        if self.is_sealed(part).await {
            return Ok(());
        }
        if present_before {
            // The node or the host stopped between the last write and the seal, so the disk may have lost some content.
            self.rehash(part, |_| ()).await?;
        }
        Ok(self.seal(part.hash).await?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::chunks::ChunkIndex;

    use super::*;
    use crate::local::Lookup;
    use crate::testing::{TestNode, disk};

    #[tokio::test(flavor = "multi_thread")]
    async fn reading_present_content_does_not_interrupt_the_fetch() {
        let complete = TestNode::start().await;
        let empty = TestNode::start().await;
        let blob = complete.import(&vec![0_u8; 8 << 20]).await;
        let part = Part {
            hash: blob.hash,
            bytes: blob.bytes,
        };
        let index = ChunkIndex::decode(blob.index.as_ref().unwrap()).unwrap();
        let local = Lookup::new(part, index).found();
        for (node, is_interrupted) in [(&complete, false), (&empty, true)] {
            let _wanted = node.images.prioritize_boot(&disk(part));
            let demanded = node
                .images
                .demanded(Some(&local), |found| found.ranges.clone());
            assert_eq!(
                futures::poll!(std::pin::pin!(demanded)).is_ready(),
                is_interrupted
            );
        }
    }
}

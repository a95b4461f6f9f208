//! Image cache: keeps images within their share of the disk, evicts copies when space is needed, and records their last
//! use.
//!
//! [`blixard_core::State::plan_releases`] decides which copies may be evicted, and in which order. The node removes a
//! copy only after the cluster has agreed, because other nodes count on the copy until then. A crash between the two
//! steps leaves an extra copy, which the node reports again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{
    Cached, Change, Image, ImageId, LocalImage, LocalView, Manifest, NodeId, State, UnixMs, VmId,
};

use super::Agent;
use super::execute::RunningStep;
use crate::transfers::{Priority, TransferState, TransferStatus};
use blixard_blobs::{NoRoom, Usage};
use blixard_runtime::{clock, tasks};

/// Interval at which the disk usage of images is checked. Each check lists their files.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Complete image on this node, with its state in the cache.
#[derive(Debug, Clone)]
pub struct CachedImage {
    /// Id of the image.
    pub image: ImageId,
    /// Time of the last use.
    pub used_at: UnixMs,
    /// True when an operator has pinned it, so that it is never evicted.
    pub is_pinned: bool,
    /// Position in the eviction order, counted from 1, or the reason why the image stays.
    pub eviction: Result<usize, String>,
}

/// Reason why no space could be freed.
#[derive(Debug, thiserror::Error)]
pub enum FreeSpaceError {
    /// No other image may be evicted.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// The cluster did not answer the request to release a copy.
    #[error("no disk space is free, and the cluster did not confirm an eviction: {0}")]
    NotConfirmed(String),
}

impl CachedImage {
    fn new(image: ImageId, copy: Cached, eviction: Result<usize, String>) -> Self {
        Self {
            image,
            used_at: copy.used_at,
            is_pinned: copy.is_pinned,
            eviction,
        }
    }
}

/// Returns true if a node has no use for an image, and another node has a copy.
fn is_spare_on(state: &State, node: NodeId, image: &Image) -> bool {
    let is_prefetched = state
        .prefetches_of(image.id)
        .any(|(other, prefetch)| other == node && !prefetch.is_refused);
    let is_used = state.vms_on(node).any(|vm| state.uses_image(vm, image.id));
    state.copies_elsewhere(image.id, node) > 0
        && !is_used
        && !is_prefetched
        && !image.wanted.contains(&node)
}

/// Returns true if a VM uses an image, or may do so because the state does not know the VM.
fn may_use_image(state: &State, vm: VmId, image: ImageId) -> bool {
    state
        .vms
        .get(&vm)
        .is_none_or(|vm| state.uses_image(vm, image))
}

/// Returns the disk space that some transfers still need.
fn missing_bytes(transfers: &[TransferStatus]) -> u64 {
    let each = transfers.iter().map(|status| status.progress.room_bytes());
    each.fold(0, u64::saturating_add)
}

/// Returns the disk space that some transfers still need. Adds them up in order, and skips each transfer that would
/// raise the sum above `limit_bytes`.
fn missing_bytes_within(transfers: &[TransferStatus], limit_bytes: u64) -> u64 {
    let mut total_bytes: u64 = 0;
    for status in transfers {
        if let Some(sum) = total_bytes.checked_add(status.progress.room_bytes())
            && sum <= limit_bytes
        {
            total_bytes = sum;
        }
    }
    total_bytes
}

impl Agent {
    /// Returns the disk usage of images on this node.
    pub async fn cache_usage(&self) -> Usage {
        self.inner.images.usage().await
    }

    /// Returns the complete images on this node, in the order of eviction.
    pub fn cached(&self) -> Vec<CachedImage> {
        let copies = self.copies();
        let (evictable, mut kept) = self
            .inner
            .raft
            .read(|state| state.plan_releases(self.inner.me, &copies, clock::now()));

        let mut all = Vec::new();
        for (position, image) in (1..).zip(&evictable) {
            all.push(CachedImage::new(*image, copies[image], Ok(position)));
        }
        for (image, copy) in &copies {
            if let Some(reason) = kept.remove(image) {
                all.push(CachedImage::new(*image, *copy, Err(reason.to_string())));
            }
        }
        all
    }

    fn copies(&self) -> BTreeMap<ImageId, Cached> {
        let complete = self.agent_state().complete.clone();
        let uses = self.inner.images.uses();
        let mut copies = BTreeMap::new();
        for image in complete {
            let used_at = uses.used_at(image).unwrap_or(clock::now());
            let is_pinned = uses.is_pinned(image);
            copies.insert(image, Cached { used_at, is_pinned });
        }
        copies
    }

    /// Pins or unpins an image on this node. A pinned image is never evicted, and is fetched if it is missing.
    ///
    /// # Errors
    /// Fails when the setting or the request cannot be saved.
    pub async fn pin(&self, image: ImageId, is_pinned: bool) -> anyhow::Result<()> {
        self.inner.images.uses().pin(image, is_pinned).await?;
        if is_pinned && !self.agent_state().complete.contains(&image) {
            self.request(image, None).await?;
        }
        Ok(())
    }

    /// Returns the disk space of all images that can be evicted and of all abandoned fetches that can be removed, in
    /// bytes.
    async fn evictable_bytes(&self) -> u64 {
        let copies = self
            .cached()
            .into_iter()
            .filter(|cached| cached.eviction.is_ok());
        let mut manifests: Vec<Manifest> = self.inner.raft.read(|state| {
            let known = copies.filter_map(|copy| state.images.get(&copy.image));
            known.map(|image| image.manifest.clone()).collect()
        });
        manifests.extend(
            self.removable_partials()
                .into_iter()
                .map(|(_, manifest)| manifest),
        );
        self.inner.images.disk_bytes_of(manifests).await
    }

    /// Returns the partial images whose fetch was abandoned and that can be removed: nothing on this node needs them,
    /// and another node has a copy. Without another copy, the data may be the rest of a damaged image, which is better
    /// than none.
    fn removable_partials(&self) -> Vec<(ImageId, Manifest)> {
        let partial = {
            let agent_state = self.agent_state();
            if agent_state.has_strays {
                BTreeSet::new()
            } else {
                agent_state.partial.clone()
            }
        };
        let me = self.inner.me;
        self.inner.raft.read(|state| {
            let found = partial
                .iter()
                .filter_map(|image| state.images.get(image))
                .filter(|image| is_spare_on(state, me, image));
            found
                .map(|image| (image.id, image.manifest.clone()))
                .collect()
        })
    }

    /// Evicts images until `needed_bytes` of disk space are available.
    ///
    /// # Errors
    /// Fails when no other image may be evicted, or when the cluster has no leader to ask.
    pub async fn free_space(&self, needed_bytes: u64) -> Result<(), FreeSpaceError> {
        let _lock = self.inner.freeing_space.lock().await;
        // Images whose release this call has already tried. Each is tried only once.
        let mut refused = BTreeSet::new();
        let mut has_collected = false;
        loop {
            let Err(no_room) = self.cache_usage().await.room_for(needed_bytes) else {
                return Ok(());
            };
            if !has_collected {
                has_collected = true;
                // Garbage and the trash are removed before any image that a VM might use.
                self.make_room_in_trash(needed_bytes).await;
                self.inner.images.collect().await;
                continue;
            }
            // The order is: abandoned fetches, prefetched images, and then the least recently used copies.
            if self.drop_oldest_partial().await? {
                continue;
            }
            if self.drop_prefetches().await {
                self.inner.images.collect().await;
                continue;
            }
            let mut candidates = self.cached().into_iter();
            let next = candidates
                .find(|cached| cached.eviction.is_ok() && !refused.contains(&cached.image));
            let image = match next {
                // A VM on this host that the state does not know may use any image.
                Some(cached) if !self.agent_state().has_strays => cached.image,
                _ => return Err(no_room.into()),
            };
            refused.insert(image);
            self.release(image).await?;
        }
    }

    async fn make_room_in_trash(&self, needed_bytes: u64) {
        let trash = self.inner.trash.clone();
        // The error is ignored: the background task of the trash gets the same error, and logs it.
        let _ = blixard_runtime::tasks::blocking(move || trash.make_room(None, needed_bytes)).await;
    }

    /// Removes the partial image whose fetch was abandoned longest ago, if it [can be
    /// removed](Self::removable_partials). Returns true if there was one.
    async fn drop_oldest_partial(&self) -> Result<bool, FreeSpaceError> {
        let mut by_age = Vec::new();
        for (image, manifest) in self.removable_partials() {
            by_age.push((self.inner.images.written_at(&manifest).await, image));
        }
        by_age.sort();
        let _lock = self.inner.changing_images.lock().await;
        // Another task may have requested one of these images in the meantime.
        let oldest = by_age.into_iter().find(|(_, image)| {
            let status = self.inner.transfers.status(*image);
            status.is_none_or(|status| status.is_expired)
        });
        let Some((_, image)) = oldest else {
            return Ok(false);
        };
        self.remove(image).await?;
        tracing::info!(image = %image.short(), "removed a partial image to free disk space");
        Ok(true)
    }

    /// Removes an image from this host and counts the freed space.
    async fn remove(&self, image: ImageId) -> Result<(), FreeSpaceError> {
        let before = self.cache_usage().await.used_bytes;
        {
            let mut agent_state = self.agent_state();
            agent_state.complete.remove(&image);
            agent_state.partial.remove(&image);
        }
        let dropped = self.inner.images.drop_image(image).await;
        dropped.map_err(|error| FreeSpaceError::NotConfirmed(format!("{error:#}")))?;
        self.inner.images.collect().await;
        let freed_bytes = before.saturating_sub(self.cache_usage().await.used_bytes);
        self.inner.metrics.cache_evictions.inc();
        self.inner.metrics.cache_evicted_bytes.inc_by(freed_bytes);
        Ok(())
    }

    /// Asks the cluster for permission to remove an image, and removes it if the answer is yes.
    async fn release(&self, image: ImageId) -> Result<(), FreeSpaceError> {
        let Some(_guard) = self.start_eviction(image) else {
            return Ok(());
        };
        // No reports are sent in the meantime: a report of this copy that arrives after its release would make other
        // nodes count on it.
        let reporting = self.inner.reporting.lock().await;
        let change = Change::ReleaseCopy {
            image,
            node: self.inner.me,
        };
        match self.propose(change).await {
            Ok(Ok(_)) => {}
            Ok(Err(rejection)) => {
                tracing::debug!(image = %image.short(), %rejection, "the cluster refused to release a copy");
                return Ok(());
            }
            // If the release was committed after all, the copy is reported again.
            Err(error) => return Err(FreeSpaceError::NotConfirmed(error.to_string())),
        }
        self.agent_state().complete.remove(&image);
        drop(reporting);
        // The next observation finds the reports that were skipped in the meantime.
        self.wake();
        self.remove(image).await?;
        tracing::info!(image = %image.short(), "evicted an image to free disk space");
        Ok(())
    }

    /// Marks an image as being evicted, so that no VM is launched from it. Returns `None` when a launch from the image
    /// is in progress, or when the image is marked already.
    fn start_eviction(&self, image: ImageId) -> Option<EvictionGuard> {
        self.inner.raft.read(|state| {
            let mut agent_state = self.agent_state();
            let mut steps = agent_state.steps.iter();
            let is_in_launch = steps
                .any(|(vm, step)| step.launching.is_some() && may_use_image(state, *vm, image));
            if is_in_launch || !agent_state.evicting.insert(image) {
                return None;
            }
            Some(EvictionGuard {
                agent: self.clone(),
                image,
            })
        })
    }

    /// Registers a launch, which protects the VM's image from eviction. Returns false when the image is being evicted,
    /// or when this node starts no more guests. Counts in the metrics whether the image was present or had to be
    /// fetched.
    pub(super) fn register_launch(&self, vm: VmId, launch: RunningStep) -> bool {
        let image = self
            .inner
            .raft
            .read(|state| state.vms.get(&vm).map(|vm| vm.image()));
        let mut agent_state = self.agent_state();
        if agent_state.has_stopped_launches
            || image.is_some_and(|image| agent_state.evicting.contains(&image))
        {
            return false;
        }
        agent_state.steps.insert(vm, launch);
        let was_missed = image.is_some_and(|image| agent_state.missed.remove(&image));
        let found = if was_missed { "fetched" } else { "here" };
        self.inner
            .metrics
            .image_uses
            .get_or_create(&[("image", found.into())])
            .inc();
        true
    }

    /// Records which images are in use, and frees disk space for running transfers.
    pub(super) async fn maintain_cache(&self, local: &LocalView) -> anyhow::Result<()> {
        if !self.begin_cache_check() {
            return Ok(());
        }
        self.record_uses(local).await;

        let usage = self.cache_usage().await;
        self.publish_usage(usage);
        self.make_room_for_transfers(usage).await;
        Ok(())
    }

    /// Returns true, and records the time, if the next check of the cache is due.
    fn begin_cache_check(&self) -> bool {
        let checked_at = &mut self.agent_state().cache_checked_at;
        if checked_at.is_some_and(|at| at.elapsed() < CHECK_EVERY) {
            return false;
        }
        *checked_at = Some(Instant::now());
        true
    }

    /// Saves the time of use for the images of this node's VMs and for new images, and forgets deleted images.
    async fn record_uses(&self, local: &LocalView) {
        let uses = self.inner.images.uses();
        let whole = local
            .images
            .iter()
            .filter(|(_, image)| matches!(image, LocalImage::Complete))
            .map(|(id, _)| *id);
        let mut used: BTreeSet<ImageId> = whole
            .filter(|image| uses.used_at(*image).is_none())
            .collect();
        let known: BTreeSet<ImageId> = self.inner.raft.read(|state| {
            used.extend(
                state
                    .vms_on(self.inner.me)
                    .flat_map(|vm| state.images_of(vm)),
            );
            self.agent_state().has_strays = local.vms.keys().any(|vm| !state.vms.contains_key(vm));
            state.images.keys().copied().collect()
        });
        let removed = uses.retain(|image| known.contains(image)).await;
        if let Err(error) = removed.and(uses.touch(used, clock::now()).await) {
            // Continue: if the disk is full, evicting images makes space for the file.
            self.inner.metrics.agent_failures.inc();
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to save the last uses of images; retrying"
            );
        }
    }

    fn publish_usage(&self, usage: Usage) {
        self.inner
            .metrics
            .cache_used_bytes
            .set(i64::try_from(usage.used_bytes).unwrap_or(i64::MAX));
        let max_bytes = usage
            .max_bytes
            .map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        self.inner.metrics.cache_max_bytes.set(max_bytes);
    }

    /// Frees disk space for the transfers that are not paused. Evictions run in the background.
    async fn make_room_for_transfers(&self, usage: Usage) {
        let coming = self
            .inner
            .transfers
            .list()
            .into_iter()
            .filter(|(_, status)| status.state != TransferState::Paused);
        let (prefetches, needed): (Vec<TransferStatus>, _) = coming
            .map(|(_, status)| status)
            .partition(|status| status.priority == Priority::Prefetch);
        let mut needed_bytes = missing_bytes(&needed);
        if needed_bytes > 0 {
            self.make_room_in_trash(needed_bytes).await;
        }
        if usage.room_for(needed_bytes).is_err() {
            // Transfers that would not fit even after all evictions are left out, because nothing should be evicted for
            // them.
            let available_bytes = usage
                .left_bytes()
                .saturating_add(self.evictable_bytes().await);
            needed_bytes = missing_bytes_within(&needed, available_bytes);
        }
        // Nothing is evicted for prefetches. They are dropped themselves when space is needed.
        let lacks_space = usage
            .room_for(needed_bytes.saturating_add(missing_bytes(&prefetches)))
            .is_err();
        if lacks_space && !needed.is_empty() && self.drop_prefetches().await {
            self.inner.transfers.retry_for_space();
        }
        if usage.room_for(needed_bytes).is_err() && self.inner.freeing_space.try_lock().is_ok() {
            let agent = self.clone();
            tasks::spawn(async move {
                let made = agent.free_space(needed_bytes).await;
                if let Err(error) = &made {
                    tracing::debug!(%error, "images exceed their share of the disk, and no others can be evicted");
                }
                // Some transfers may fit even if not all of them do. If no space was freed, none fits that did not fit
                // before.
                if made.is_ok() || agent.cache_usage().await.used_bytes < usage.used_bytes {
                    agent.inner.transfers.retry_for_space();
                }
            });
        }
    }
}

/// Mark of an image that is being evicted, removed when this value is dropped.
struct EvictionGuard {
    agent: Agent,
    image: ImageId,
}

impl Drop for EvictionGuard {
    fn drop(&mut self) {
        self.agent.agent_state().evicting.remove(&self.image);
        self.agent.wake();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_disk_usage_is_checked_even_if_last_uses_cannot_be_saved() {
        let node = TestNode::start_within(1 << 20).await;
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let agent = agent(&node, raft);
        // A folder blocks the path of the file.
        std::fs::create_dir(node.dir.join("uses.json")).unwrap();
        let images = [(ImageId([7; 32]), LocalImage::Complete)].into();
        agent
            .maintain_cache(&LocalView {
                images,
                ..LocalView::default()
            })
            .await
            .unwrap();
        assert_eq!(agent.inner.metrics.agent_failures.get(), 1);
        assert_eq!(agent.inner.metrics.cache_max_bytes.get(), 1 << 20);
    }
}

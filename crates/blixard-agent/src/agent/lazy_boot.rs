//! Lazy VMs, which boot before their image is complete on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{
    AgentStepKind, BootRecord, ImageId, LocalView, LocalVmState, Manifest, NodeId, Power, State,
    VmId,
};

use super::Agent;
use blixard_blobs::{BlobError, PriorityGuard};
use blixard_runtime::tasks::{TaskGuard, spawn_tied};

/// Interval at which the data for a boot is checked. It is short, because a user may be waiting for the VM.
const BOOT_CHECK_EVERY: Duration = Duration::from_millis(50);
/// Time before a failed check is repeated. It is long, because each check hashes again the parts that the blob store
/// could not seal (flush and make read-only).
const BOOT_CHECK_RETRY_WAIT: Duration = Duration::from_secs(5);
/// Time before a failed switch of a guest to its image file is repeated. Meanwhile the guest continues to read from the
/// server.
const SETTLE_RETRY_WAIT: Duration = Duration::from_secs(10);

/// Image for which a lazy VM is waiting: requests the data that the boot needs, and wakes the agent when it has
/// arrived.
pub(super) struct PendingBoot {
    _wanted: Vec<PriorityGuard>,
    _waking: TaskGuard,
}

/// Ranges of an image that are fetched before the rest.
pub(super) struct ReadAhead {
    record: BootRecord,
    _wanted: PriorityGuard,
}

/// Returns the manifest of an image from which a lazy VM of this node should run.
fn booted_lazily(state: &State, me: NodeId, image: ImageId) -> Option<&Manifest> {
    let manifest = &state.images.get(&image)?.manifest;
    let mut local = state.vms_on(me);
    let is_booted = local.any(|vm| {
        vm.image() == image
            && vm.desired.power == Power::On
            && state.definition(vm).is_lazy(manifest)
    });
    is_booted.then_some(manifest)
}

/// Returns the time until the data for a boot is checked again; `None` if the last check found all of it.
fn next_check(is_bootable: Result<bool, BlobError>) -> Option<Duration> {
    match is_bootable {
        Ok(true) => None,
        Ok(false) => Some(BOOT_CHECK_EVERY),
        Err(_) => Some(BOOT_CHECK_RETRY_WAIT),
    }
}

impl Agent {
    /// Prioritises the ranges of an image that a boot is known to read, if a lazy VM boots from the image on this node.
    pub(super) fn prioritise_boot_ranges(&self, image: ImageId) {
        let found = self.inner.raft.read(|state| {
            let disk = booted_lazily(state, self.inner.me, image)?.disk()?;
            Some((disk.part.hash, state.boots.get(&image)?.clone()))
        });
        let Some((disk, record)) = found else {
            self.agent_state().ahead.remove(&image);
            return;
        };
        if let Some(ahead) = self.agent_state().ahead.get(&image)
            && ahead.record == record
        {
            return;
        }

        tracing::info!(image = %image.short(), bytes = record.bytes(), "fetching the ranges of its boot first");
        let wanted = self.inner.images.prioritize_ranges(disk, &record.ranges);
        let ahead = ReadAhead {
            record,
            _wanted: wanted,
        };
        self.agent_state().ahead.insert(image, ahead);
    }

    /// Returns the boot records that were measured on this node and that the cluster still lacks.
    pub(super) fn new_boot_records(&self) -> BTreeMap<ImageId, BootRecord> {
        let seen = self.inner.disks.boot_records();
        if seen.is_empty() {
            return BTreeMap::new();
        }
        let (boots, blobs) = self.inner.raft.read(|state| {
            let mut boots = BTreeMap::new();
            let mut blobs = BTreeSet::new();
            for image in state.images.values() {
                let Some(disk) = image.manifest.disk() else {
                    continue;
                };
                if let Some(record) = seen.get(&disk.part.hash)
                    && state.wants_boot(image.id, record)
                {
                    boots.insert(image.id, record.clone());
                    blobs.insert(disk.part.hash);
                }
            }
            (boots, blobs)
        });
        self.inner
            .disks
            .retain_boot_records(|blob| blobs.contains(&blob));
        boots
    }

    /// Returns true when a lazy VM can start from an image that is still being fetched. Otherwise it requests the
    /// missing data ahead of the rest.
    pub(super) async fn check_bootable(&self, image: ImageId) -> bool {
        let manifest = self
            .inner
            .raft
            .read(|state| booted_lazily(state, self.inner.me, image).cloned());
        let Some(manifest) = manifest else {
            self.agent_state().booting.remove(&image);
            return false;
        };
        if let Err(why) = self
            .blocking(|driver| driver.capabilities().lazy_boot)
            .await
        {
            if !std::mem::replace(&mut self.agent_state().has_logged_no_lazy_boot, true) {
                tracing::warn!(
                    why,
                    "this host cannot boot vms before their image is complete"
                );
            }
            return false;
        }
        match self.inner.images.is_bootable(&manifest).await {
            Ok(true) => {
                self.agent_state().booting.remove(&image);
                true
            }
            Ok(false) => {
                self.agent_state()
                    .booting
                    .entry(image)
                    .or_insert_with(|| self.wait_to_boot(manifest));
                false
            }
            Err(error) => {
                // The transfer hits the same error and reports it.
                tracing::debug!(image = %image.short(), %error, "cannot check yet whether an image is bootable");
                false
            }
        }
    }

    fn wait_to_boot(&self, manifest: Manifest) -> PendingBoot {
        let wanted = self.inner.images.prioritize_boot(&manifest);
        let agent = std::sync::Arc::downgrade(&self.inner);
        let images = self.inner.images.clone();
        let waking = spawn_tied(async move {
            while let Some(pause) = next_check(images.is_bootable(&manifest).await) {
                tokio::time::sleep(pause).await;
            }
            if let Some(inner) = agent.upgrade() {
                Self { inner }.wake();
            }
        });
        PendingBoot {
            _wanted: wanted,
            _waking: waking,
        }
    }

    /// Stops serving disks to VMs that no longer read them.
    pub(super) fn close_unused_disks(&self, local: &LocalView, launching: &BTreeSet<VmId>) {
        self.inner.disks.keep_only(|vm| {
            // A VM with a damaged record may still be running.
            let state = local.vms.get(&vm).map(|vm| &vm.state);
            let may_run = matches!(
                state,
                Some(LocalVmState::Busy { .. } | LocalVmState::Damaged { .. })
            );
            local.lazy.contains(&vm) || may_run || launching.contains(&vm)
        });
        self.agent_state()
            .settled
            .retain(|vm, _| local.lazy.contains(vm));
    }

    /// Switches a guest to its image file, which is complete.
    pub(super) fn settle(&self, vm: VmId) {
        let last = self.agent_state().settled.get(&vm).copied();
        if last.is_some_and(|last| last.elapsed() < SETTLE_RETRY_WAIT) {
            return;
        }
        self.agent_state().settled.insert(vm, Instant::now());
        self.start_step(vm, AgentStepKind::Settle, None, async move |agent| {
            agent
                .blocking(move |driver| driver.settle(&vm.to_string()))
                .await?;
            tracing::info!(%vm, "image complete: the guest now reads its disk from the file");
            Ok(())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_check_is_repeated_less_often() {
        assert_eq!(next_check(Ok(true)), None);
        assert_eq!(next_check(Ok(false)), Some(BOOT_CHECK_EVERY));
        let failed = next_check(Err(BlobError::Storage(
            "seal a blob: the disk is full".to_owned(),
        )));
        assert!(failed >= Some(BOOT_CHECK_EVERY * 20), "{failed:?}");
    }
}

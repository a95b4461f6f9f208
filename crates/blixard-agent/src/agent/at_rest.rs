//! Facts about a VM for code that reads or replaces its disk.

use std::time::Duration;

use anyhow::Context;
use blixard_core::stamp::StampReport;
use blixard_core::{
    AgentStepKind, AvailabilityChange, Change, DiskId, ImageId, Manifest, Stamp, State, VmId,
};
use blixard_hypervisor::{BaseDisk, Launch, VmState};
use blixard_runtime::tasks;

use super::Agent;
use super::launch::{ImageFiles, LaunchNumbers, describe, image_files, image_paths, volume_of};

const NO_IMAGE: &str = "the node is fetching the VM's image";
const NOT_HERE: &str = "the VM is not on this node";
/// Time for which the launch of a guest that may be in sync waits for the end of its node's fence.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

impl Agent {
    /// Describes a VM of this node, with the complete files of its image. The error says what the caller has to wait
    /// for.
    pub async fn describe_disks(&self, id: VmId) -> Result<Launch, &'static str> {
        let image = self.image_of(id).ok_or(NOT_HERE)?;
        self.describe_disks_on(id, image).await
    }

    /// Describes a VM of this node with `image` as the base of its root disk. That need not be the image that the state
    /// has for the VM.
    pub async fn describe_disks_on(
        &self,
        id: VmId,
        image: ImageId,
    ) -> Result<Launch, &'static str> {
        self.numbers_of(id)?;
        let found = self.live(id, image).await.found;
        if found.is_some_and(|vm| matches!(vm.state, VmState::Running(running) if running.lazy)) {
            return Err(NO_IMAGE);
        }
        let files = self.complete_files(id, image).await?;
        self.describe_with_all_volumes(id, files)
    }

    /// Describes a VM that is to get an empty root disk on an image. The node need not have that image yet.
    pub fn describe_empty_disk_on(&self, id: VmId, image: ImageId) -> Result<Launch, &'static str> {
        let manifest = self.manifest_of(image).ok_or(NO_IMAGE)?;
        self.describe_with_all_volumes(id, image_paths(&self.inner.images, &manifest))
    }

    fn image_of(&self, id: VmId) -> Option<ImageId> {
        let raft = &self.inner.raft;
        raft.read(|state| Some(state.vms.get(&id)?.image()))
    }

    pub(super) fn manifest_of(&self, image: ImageId) -> Option<Manifest> {
        let raft = &self.inner.raft;
        raft.read(|state| Some(state.images.get(&image)?.manifest.clone()))
    }

    fn numbers_of(&self, id: VmId) -> Result<LaunchNumbers, &'static str> {
        self.inner.raft.read(|state| {
            let vm = state.vms.get(&id).ok_or(NOT_HERE)?;
            match vm.placement {
                Some(placement) if placement.node == self.inner.me => Ok(LaunchNumbers {
                    epoch: placement.epoch,
                    run: vm.desired.run,
                    restarts: 0,
                }),
                _ => Err(NOT_HERE),
            }
        })
    }

    async fn complete_files(&self, id: VmId, image: ImageId) -> Result<ImageFiles, &'static str> {
        let inner = &self.inner;
        let manifest = self.manifest_of(image).ok_or(NO_IMAGE)?;
        let definition = inner
            .raft
            .read(|state| Some(state.definition(state.vms.get(&id)?).into_owned()));
        let mut definition = definition.ok_or(NOT_HERE)?;
        if !inner.images.is_complete(&manifest).await {
            return Err(NO_IMAGE);
        }

        definition.lazy = Some(false);
        let files = image_files(&inner.images, &inner.disks, id, &definition, &manifest).await;
        files.map_err(|_| NO_IMAGE)
    }

    /// Describes a VM with all its ready volumes. That includes volumes that are being detached, because the guest may
    /// still write to them.
    fn describe_with_all_volumes(
        &self,
        id: VmId,
        files: ImageFiles,
    ) -> Result<Launch, &'static str> {
        let numbers = self.numbers_of(id)?;
        self.inner.raft.read(|state| {
            let mut launch = describe(state, id, numbers, files).ok_or(NOT_HERE)?;
            let volumes = state.ready_volumes(id);
            launch.volumes = volumes.map(|volume| volume_of(state, volume)).collect();
            Ok(launch)
        })
    }

    /// Returns the base image of a disk. The disk need not be on this node. Returns `None` for a volume: only the root
    /// disk of a VM can have a base.
    pub async fn base_of(&self, disk: DiskId) -> Result<Option<BaseDisk>, &'static str> {
        match self.image_of(disk.owning_vm()) {
            Some(image) => self.base_on(disk.owning_vm(), image).await,
            None => Ok(None),
        }
    }

    /// Returns `image` as the base for a copy of a VM's root disk. The VM itself may have an earlier or later image.
    /// Returns `None` if the root disk has no base, as for a VM that was installed from a CD.
    pub async fn base_on(
        &self,
        id: VmId,
        image: ImageId,
    ) -> Result<Option<BaseDisk>, &'static str> {
        let has_no_base = self.inner.raft.read(|state| {
            let Some(vm) = state.vms.get(&id) else {
                return true;
            };
            let image = state.images.get(&image);
            state.boot_mode(vm).cdrom || image.is_some_and(|image| image.manifest.disk().is_none())
        });
        if has_no_base {
            return Ok(None);
        }
        Ok(self.complete_files(id, image).await?.disk)
    }

    /// Has the cluster record that a VM is not in sync, before a new guest gets its disks. The guard of that guest holds
    /// no flush, and the disks may have writes that the replica has never got.
    pub(super) async fn leave_sync(&self, vm: VmId) -> anyhow::Result<()> {
        let raft = &self.inner.raft;
        if !raft.read(|state| state.has_to_leave_sync(vm)) {
            return Ok(());
        }
        // A fenced node may not leave. It gets its lease back within moments, unless the VM fails over first.
        let unfenced = self.await_state(|state| !state.is_fenced(self.inner.me));
        let _ = tokio::time::timeout(FENCE_TIMEOUT, unfenced).await;

        let placement = raft.read(|state| state.vms.get(&vm)?.placement);
        let at = placement.context("the VM has no host")?;
        let reason = "its guest starts".to_owned();
        let change = Change::Availability(AvailabilityChange::LeaveSync { vm, at, reason });
        let needed = "the cluster has to record the start of a guest with an RPO of 0";
        self.propose(change)
            .await
            .context(needed)?
            .context(needed)?;
        Ok(())
    }

    /// Opens the stamps of a VM's disks before its guest gets them: an open stamp says that a guest may have written to
    /// the disk. Fails if a disk is an outdated copy.
    pub(super) async fn open_stamps(&self, vm: VmId) -> anyhow::Result<()> {
        let disks = self.inner.raft.read(|state| state.disks_of_guest(vm));
        self.open_stamps_of(vm, disks).await
    }

    /// Marks some disks of a VM as open.
    pub(super) async fn open_stamps_of(&self, vm: VmId, disks: Vec<DiskId>) -> anyhow::Result<()> {
        let raft = &self.inner.raft;
        if !raft.read(State::has_stamps) {
            return Ok(());
        }
        let stamps = self.inner.stamps.clone();
        let opened = tasks::blocking(move || stamps.open(&disks)).await??;

        // A guest without HA starts even without a majority. The cluster must learn of the start of a guest with HA,
        // because the cluster takes a closed stamp as proof that a failover loses nothing.
        if !raft.read(|state| state.availability.protections.contains_key(&vm)) {
            return Ok(());
        }
        for stamp in opened {
            let is_known =
                raft.read(|state| state.head_of(stamp.disk()).is_none_or(Stamp::is_open));
            if !is_known && !self.inner.stamps.report(StampReport::Current(stamp)).await {
                anyhow::bail!(
                    "the cluster has to record the start of a protected guest, and does not answer"
                );
            }
        }
        Ok(())
    }

    /// Records why a replica cannot become the disk of its VM, or that nothing prevents it. The VM's status shows that.
    pub fn note_promotion(&self, vm: VmId, failure: Option<String>) {
        let failures = &mut self.agent_state().promotion_failures;
        match failure {
            Some(reason) => failures.insert(vm, reason),
            None => failures.remove(&vm),
        };
    }

    /// Returns true while the agent launches, kills or removes a VM. Such a step would have to wait for other work that
    /// has the stopped VM's disk open.
    pub fn needs_disk(&self, vm: VmId) -> bool {
        let kind = self.agent_state().steps.get(&vm).map(|step| step.kind);
        matches!(
            kind,
            Some(AgentStepKind::Launch | AgentStepKind::Kill | AgentStepKind::Remove)
        )
    }
}

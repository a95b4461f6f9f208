//! Facts about a VM for code that reads or replaces its disk.

use blixard_core::copies::StampReport;
use blixard_core::{DiskId, Order, Stamp, State, VmId};
use blixard_hypervisor::{BaseDisk, Launch, VmState};
use blixard_runtime::tasks;

use super::Agent;
use super::launch::{LaunchNumbers, describe, image_files, volume_of};

const NO_IMAGE: &str = "the node is fetching the VM's image";

impl Agent {
    /// Describes a VM of this node over its complete image. The error says what the caller has to wait for.
    pub async fn describe_disks(&self, id: VmId) -> Result<Launch, &'static str> {
        const NOT_HERE: &str = "the VM is not on this node";
        let found = self.inner.raft.read(|state| {
            let vm = state.vms.get(&id)?;
            let epoch = vm
                .placement
                .filter(|placement| placement.node == self.inner.me)?
                .epoch;
            let numbers = LaunchNumbers {
                epoch,
                run: vm.desired.run,
                restarts: 0,
            };
            let image = state.images.get(&vm.image())?;
            Some((
                numbers,
                state.definition(vm).into_owned(),
                image.id,
                image.manifest.clone(),
            ))
        });
        let (numbers, mut definition, image, manifest) = found.ok_or(NOT_HERE)?;

        let is_lazy = |state| matches!(state, VmState::Running(running) if running.lazy);
        if !self.inner.images.is_complete(&manifest).await
            || self
                .live(id, image)
                .await
                .found
                .is_some_and(|it| is_lazy(it.state))
        {
            return Err(NO_IMAGE);
        }
        definition.lazy = Some(false);
        let files = image_files(
            &self.inner.images,
            &self.inner.disks,
            id,
            &definition,
            &manifest,
        )
        .await
        .map_err(|_| NO_IMAGE)?;
        // The guest may still write to a volume that is being detached.
        let with_all_volumes = |state: &State| {
            let mut launch = describe(state, id, numbers, files)?;
            launch.volumes = state
                .ready_volumes(id)
                .map(|it| volume_of(state, it))
                .collect();
            Some(launch)
        };
        self.inner.raft.read(with_all_volumes).ok_or(NOT_HERE)
    }

    /// Returns the image below a disk, which need not be on this node. Only the own disk of a VM can have one.
    pub async fn base_of(&self, disk: DiskId) -> Result<Option<BaseDisk>, &'static str> {
        let id = disk.owning_vm();
        let found = self.inner.raft.read(|state| {
            let vm = state.vms.get(&id).filter(|vm| !state.boot_mode(vm).cdrom)?;
            let manifest =
                Some(&state.images.get(&vm.image())?.manifest).filter(|it| it.disk().is_some())?;
            Some((state.definition(vm).into_owned(), manifest.clone()))
        });
        let Some((mut definition, manifest)) = found else {
            return Ok(None);
        };
        if !self.inner.images.is_complete(&manifest).await {
            return Err(NO_IMAGE);
        }
        definition.lazy = Some(false);
        let files = image_files(
            &self.inner.images,
            &self.inner.disks,
            id,
            &definition,
            &manifest,
        )
        .await;
        files.map(|files| files.disk).map_err(|_| NO_IMAGE)
    }

    /// Marks the disks of a VM as open, before its guest gets them. Fails if one of them is an old copy.
    pub(super) async fn open_stamps(&self, vm: VmId) -> anyhow::Result<()> {
        let disks = self.inner.raft.read(|state| state.disks_of_guest(vm));
        self.open_stamps_of(vm, disks).await
    }

    /// Does the same for some of its disks.
    pub(super) async fn open_stamps_of(&self, vm: VmId, disks: Vec<DiskId>) -> anyhow::Result<()> {
        let raft = &self.inner.raft;
        if !raft.read(State::has_stamps) {
            return Ok(());
        }
        let stamps = self.inner.stamps.clone();
        let opened = tasks::blocking(move || stamps.open(&disks)).await??;

        // Any other guest starts without a majority too. For this one, a closed stamp proves that a failover loses nothing.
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

    /// Returns true if an order for a VM would have to wait while its stopped disk is open.
    pub fn needs_disk(&self, vm: VmId) -> bool {
        let order = self
            .agent_state()
            .orders
            .get(&vm)
            .map(|running| running.order);
        matches!(order, Some(Order::Launch | Order::Kill | Order::Remove))
    }
}

//! Gives running guests their volumes, and takes those away that their VMs no longer list.

use blixard_core::stamp::DiskUse;
use blixard_core::{DiskId, Stamp, State, VmId};
use blixard_hypervisor::GuestError;

use super::Agent;
use super::launch::listed_volumes;

/// Returns the volumes that a guest may write to, and whose stamps are not known to be open.
fn unopened_volumes(state: &State, vm: VmId) -> Vec<DiskId> {
    let mut unopened = Vec::new();
    for (disk, _) in state.ready_volumes(vm) {
        let is_known_open =
            state.head_of(disk).is_some_and(Stamp::is_open) && !state.is_outdated(disk);
        if state.use_of(disk) == DiskUse::Open && !is_known_open {
            unopened.push(disk);
        }
    }
    unopened
}

impl Agent {
    pub(super) async fn plug_volumes(&self, vm: VmId) -> Result<(), GuestError> {
        let raft = &self.inner.raft;
        if raft.read(|state| listed_volumes(state, vm)).is_empty() {
            return Ok(());
        }

        // The list is read again under the lock, because a volume may have been released during the wait.
        let plugging = self.inner.plugging.clone().lock_owned().await;
        let mut volumes = raft.read(|state| listed_volumes(state, vm));

        // A volume that is an old copy does not hold back the others.
        let mut refusal = Ok(());
        for disk in self.inner.raft.read(|state| unopened_volumes(state, vm)) {
            if let Err(error) = self.open_stamps_of(vm, vec![disk]).await {
                volumes.retain(|volume| volume.id != disk.to_string());
                refusal = Err(std::io::Error::other(error).into());
            }
        }
        let plugged = self.blocking(move |driver| {
            let _plugging = plugging;
            driver.plug_volumes(&vm.to_string(), &volumes)
        });
        plugged.await.and(refusal)
    }

    /// Returns the paths at which a guest has mounted a volume, or `None` if the guest cannot tell.
    pub async fn mounts(
        &self,
        vm: VmId,
        volume: DiskId,
    ) -> Result<Option<Vec<String>>, GuestError> {
        self.blocking(move |driver| driver.volume_mounts(&vm.to_string(), &volume.to_string()))
            .await
    }

    /// Unplugs a volume that is being detached. Unless `is_forced`, the volume stays while the guest may have it
    /// mounted. Returns true if no guest has the volume any more.
    pub async fn release_volume(
        &self,
        vm: VmId,
        volume: DiskId,
        is_forced: bool,
    ) -> Result<bool, GuestError> {
        // A launch in progress may have read the VM's volumes earlier.
        if self.needs_disk(vm) {
            return Ok(false);
        }
        if !is_forced {
            let mounts = self.mounts(vm, volume).await?;
            let may_be_mounted = mounts.is_none_or(|paths| !paths.is_empty());
            if may_be_mounted {
                return Ok(false);
            }
        }
        let plugging = self.inner.plugging.clone().lock_owned().await;
        // `plug_volumes` may have given the guest the volume since the check of its mounts, but the guest cannot have
        // mounted it in that short time.
        let is_detaching = self.inner.raft.read(|state| {
            state
                .storage
                .volumes
                .get(&volume)
                .is_some_and(|volume| volume.vm == Some(vm) && state.is_detaching(volume))
        });
        self.blocking(move |driver| {
            let _plugging = plugging;
            if is_detaching {
                driver.unplug_volume(&vm.to_string(), &volume.to_string())?;
            }
            Ok(is_detaching)
        })
        .await
    }
}

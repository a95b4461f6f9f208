//! Creates the files of volumes, and takes volumes from guests.

use std::io;
use std::sync::Arc;

use blixard_core::{DiskId, State, StorageReport, VmId};
use blixard_hypervisor::Volume;

use crate::context::Context;
use crate::failure::driver_error;

/// Creates the file of a volume, empty or from its image.
pub(crate) async fn create(
    context: &Arc<Context>,
    id: DiskId,
) -> io::Result<Option<StorageReport>> {
    let record = context
        .raft
        .read(|state| state.storage.volumes.get(&id).cloned());
    let Some(record) = record.filter(|volume| !volume.is_made) else {
        return Ok(None);
    };
    let bytes = record.definition.size.0 << 20;
    let mut volume = Volume::new(id.to_string(), record.serial.as_str(), bytes);
    volume.pool = context.pools.folder_for_copy(id);
    let image = match record.source {
        Some(image) => Some(
            context
                .agent
                .complete_disk(image)
                .await
                .map_err(io::Error::other)?,
        ),
        None => None,
    };

    let create = move |context: &Context| {
        let created = match image {
            Some(image) => context.driver.copy_to_volume(&image, &volume),
            None => context.driver.create_volume(&volume),
        };
        created.map_err(driver_error)
    };
    context.with_locks(&[id], create).await?;
    Ok(Some(StorageReport::VolumeMade(id)))
}

/// Takes a volume from the guest of a VM, unless that has it mounted.
pub(crate) async fn release(
    context: &Context,
    volume: DiskId,
    vm: VmId,
) -> io::Result<Option<StorageReport>> {
    let raft = &context.raft;
    let is_forced = |state: &State| state.operations.is_detach_forced(volume);
    // An older state may have a forced detachment that has expired.
    let is_forced = raft.read(is_forced) && raft.barrier().await.is_ok() && raft.read(is_forced);

    let released = context.agent.release_volume(vm, volume, is_forced).await;
    let is_released = released.map_err(driver_error)?;
    Ok(is_released.then_some(StorageReport::VolumeReleased(volume, vm)))
}

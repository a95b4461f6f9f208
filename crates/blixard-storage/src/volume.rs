//! Creates the files of volumes, and takes volumes from guests.

use std::io;
use std::sync::Arc;

use blixard_core::{DiskId, StorageReport, VmId};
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
    let record = match record {
        Some(record) if !record.is_made => record,
        _ => return Ok(None),
    };
    let bytes = record.definition.size.0 << 20;
    let mut volume = Volume::new(id.to_string(), record.serial.as_str(), bytes);
    volume.pool = context.pools.folder_for_copy(id);
    let image = match record.source {
        Some(image) => {
            let disk = context.agent.complete_disk(image).await;
            Some(disk.map_err(io::Error::other)?)
        }
        None => None,
    };

    context
        .with_locks(&[id], move |context| {
            let created = match image {
                Some(image) => context.driver.copy_to_volume(&image, &volume),
                None => context.driver.create_volume(&volume),
            };
            created.map_err(driver_error)
        })
        .await?;
    Ok(Some(StorageReport::VolumeMade(id)))
}

/// Takes a volume from the guest of a VM, unless the guest has the volume mounted.
pub(crate) async fn release(
    context: &Context,
    volume: DiskId,
    vm: VmId,
) -> io::Result<Option<StorageReport>> {
    let raft = &context.raft;
    let mut is_forced = raft.read(|state| state.operations.is_detach_forced(volume));
    if is_forced {
        // An older state may have a forced detachment that has expired, so the newest state has to confirm it.
        is_forced = raft.barrier().await.is_ok()
            && raft.read(|state| state.operations.is_detach_forced(volume));
    }

    let released = context.agent.release_volume(vm, volume, is_forced).await;
    let is_released = released.map_err(driver_error)?;
    Ok(is_released.then_some(StorageReport::VolumeReleased(volume, vm)))
}

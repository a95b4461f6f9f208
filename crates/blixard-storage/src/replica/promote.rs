//! Turns replicas into the disks of a VM or into a volume. An entry of the trash first becomes such a replica.

use std::io;
use std::sync::Arc;

use blixard_agent::trash::Disposal;
use blixard_agent::{login_authority, stamps};
use blixard_api::TrashReason;
use blixard_core::copies::{FoundStamps, StampFile};
use blixard_core::steps::{PendingPromotion, PointInfo, PromotionFacts};
use blixard_core::{DiskId, DiskOwner, ImageId, PointId, PointMark, StorageReport, VmId};
use blixard_hypervisor::{Launch, Place, stamp_file};
use tokio::runtime::Handle;

use crate::context::Context;
use crate::failure::driver_error;
use crate::replica_files::{self, Record};

/// Failed attempts after which the status of a VM shows the reason. The first attempts may fail only because an earlier
/// guest has not ended yet.
const QUIET_FAILURES: u32 = 5;

/// Makes one attempt at a promotion, after `failures` failed attempts.
pub(crate) async fn attempt(
    context: &Arc<Context>,
    group: DiskId,
    failures: u32,
) -> io::Result<Option<StorageReport>> {
    let result = promote(context, group).await;
    let shown_failure = match &result {
        Err(error) if failures >= QUIET_FAILURES => Some(error.to_string()),
        _ => None,
    };
    context
        .agent
        .note_promotion(group.owning_vm(), shown_failure);
    Ok(result?.map(|(report, _)| report))
}

/// Carries out the promotion of a group. Returns its report, and the mark of its point.
pub(crate) async fn promote(
    context: &Arc<Context>,
    group: DiskId,
) -> io::Result<Option<(StorageReport, PointMark)>> {
    let pending = context
        .raft
        .read(|state| state.pending_promotion(group, context.me));
    let Some(pending) = pending else {
        return Ok(None);
    };
    let id = pending.id;
    let vm = pending.vm;
    let mut launch = None;
    if let Some(vm) = vm {
        report_image(context, vm, id).await?;
        let described = context.agent.describe_disks(vm).await;
        let mut described = described.map_err(io::Error::other)?;
        described.arrival = Some(id.to_string());
        launch = Some(described);
    }

    let runtime = Handle::current();
    let disks = pending.disks.clone();
    let point = context
        .with_locks(&disks, move |context| {
            promote_disks(context, &runtime, &pending, launch.as_ref())
        })
        .await?;

    let mut snapshots = Vec::new();
    let mut login = None;
    if let Some(vm) = vm {
        snapshots = context
            .blocking(move |context| keep_listed_snapshots(context, vm))
            .await?;
        login = context
            .raft
            .read(|state| Some(login_authority::from_point(state, vm, point.login?)));
    }
    let report = StorageReport::Promoted {
        id,
        snapshots,
        login,
    };
    Ok(Some((report, point.mark)))
}

/// Reports the image on which the promoted copy of a container is based, so that the container uses that image. The
/// present image of the container may have been lost with its node.
async fn report_image(context: &Arc<Context>, vm: VmId, work: PointId) -> io::Result<()> {
    let found = context.blocking(move |context| image_of_copy(context, vm, work));
    let Some(image) = found.await? else {
        return Ok(());
    };
    // A copy whose image was deleted is promoted too. Its stamp then keeps the guest from starting.
    let needs_report = context.raft.read(|state| {
        let vm = state.vms.get(&vm);
        vm.is_some_and(|vm| vm.image() != image && state.check_can_use_image(vm, image).is_ok())
    });
    if !needs_report {
        return Ok(());
    }

    let report = StorageReport::ImageOfCopy { vm, work, image };
    if !context.runner.report(report).await {
        return Err(io::Error::other(
            "the cluster has not recorded the image of the copy",
        ));
    }
    context.runner.catch_up().await;
    Ok(())
}

/// Returns the image below the copy of a container's root disk, unless an earlier attempt has promoted that copy.
fn image_of_copy(context: &Context, id: VmId, work: PointId) -> io::Result<Option<ImageId>> {
    let raft = &context.raft;
    let Some(vm) = raft.read(|state| state.vms.get(&id).cloned()) else {
        return Ok(None);
    };
    if !raft.read(|state| state.has_stamps() && state.is_container(&vm)) {
        return Ok(None);
    }

    let disk = DiskId::of_vm(id);
    let items = context.trash.items_of(work.into())?;
    let stamp = match items.iter().find(|(item, _)| item.disk == disk) {
        Some((item, _)) => context.trash.stamp_of(item)?,
        None => match context.files.copy_of(disk)? {
            Some(copy) => copy.stamp,
            None => return Ok(None),
        },
    };
    Ok(Some(
        raft.read(|state| state.image_below(&vm, stamp.as_ref())),
    ))
}

/// Deletes the snapshots that a VM no longer has, and returns the others.
fn keep_listed_snapshots(context: &Context, vm: VmId) -> io::Result<Vec<PointId>> {
    let store = context.snapshots_of(vm)?;
    let present = store.points()?;
    let fates = context
        .raft
        .read(|state| state.snapshot_fates(vm, context.me, present));
    // The next deletion of a snapshot frees their chunks.
    store.delete(&fates.deleted)?;
    Ok(fates.listed)
}

/// Returns `launch` if `disk` is the own disk of that VM, and `None` if it is a volume.
fn launch_with_own_disk(launch: Option<&Launch>, disk: DiskId) -> Option<&Launch> {
    launch.filter(|launch| launch.vm == disk.to_string())
}

/// Moves the folders of replicas to those of their disks. Returns their point.
fn promote_disks(
    context: &Context,
    runtime: &Handle,
    pending: &PendingPromotion,
    launch: Option<&Launch>,
) -> io::Result<PointInfo> {
    let files = &context.files;
    files.recover(&pending.disks, &|disk, stamp| {
        context.base_of(runtime, disk, stamp)
    })?;
    let is_from_trash = take_from_trash(context, pending, launch)?;
    let reason = if is_from_trash {
        TrashReason::Replaced
    } else {
        TrashReason::Forgotten
    };
    let in_the_way = Disposal {
        occasion: Some(pending.id),
        ..Disposal::new(reason)
    };

    let mut facts = Vec::new();
    for disk in pending.disks.iter().copied() {
        let folder = match launch_with_own_disk(launch, disk) {
            Some(launch) => context.vms.join(&launch.vm),
            None => files.folder(Place::Volumes, disk),
        };
        let promoted = replica_files::record_in(&folder)?
            .filter(|record| record.promotion == Some(pending.id));
        facts.push(PromotionFacts {
            disk,
            promoted: promoted.map(|record| record.point),
            replica: files.stored_copy(disk)?.map(|copy| copy.point),
        });
    }

    let plan = match pending.plan(&facts) {
        Ok(plan) => plan,
        Err(error) => {
            // After this report, `blixard vm recover` offers the other copies.
            let report = context
                .raft
                .read(|state| state.report_of_lost_point(&pending.disks, context.me));
            if let Some(report) = report {
                runtime.block_on(context.runner.report(report));
            }
            return Err(io::Error::other(error));
        }
    };

    let _lock = context.stamps.lock(&plan.disks);
    for disk in plan.disks {
        begin_branch(context, disk, pending.id, plan.point, is_from_trash)?;
        // The record moves with the folder, so the next attempt knows that this disk is done.
        let record = Record {
            point: plan.point,
            promotion: Some(pending.id),
        };
        files.write_record(disk, record)?;
        let promoted = context
            .trash
            .promote(disk, launch_with_own_disk(launch, disk), in_the_way);
        promoted.map_err(driver_error)?;
    }
    Ok(plan.point)
}

/// Gives a replica the stamp with which it becomes the disk. A replica that has gone back to older content since it was
/// chosen keeps its stamp, so that the disk counts as outdated.
fn begin_branch(
    context: &Context,
    disk: DiskId,
    promotion: PointId,
    point: PointInfo,
    replaces_disk: bool,
) -> io::Result<()> {
    let found = context.files.stamps(disk)?;
    if !context.raft.read(|state| state.is_as_chosen(disk, &found)) {
        return Ok(());
    }
    let mut displaced = FoundStamps::default();
    if replaces_disk {
        // A disk that cannot be read is lost, and not replaced.
        displaced = context.stamps.read(disk).unwrap_or_default();
    }
    let occasion = stamps::occasion(promotion.into());
    let stamp = context.raft.read(|state| {
        let stamp = found.stamp();
        let origin = stamp.map(|stamp| state.origin_of_promotion(stamp, &point, occasion.branch));
        state.stamp_of_promotion(disk, origin.as_ref(), displaced.stamp(), occasion)
    });
    let Some(stamp) = stamp else { return Ok(()) };
    let folder = context.files.folder(Place::Replicas, disk);
    stamps::write_in(&folder, &StampFile::of_replica(stamp, Some(point)))
}

/// Turns the disks of an entry of the trash into replicas. Returns false if the trash has none of them.
fn take_from_trash(
    context: &Context,
    pending: &PendingPromotion,
    launch: Option<&Launch>,
) -> io::Result<bool> {
    let mut items = context.trash.items_of(pending.id.into())?;
    if let (Some(vm), Some((item, folder))) = (pending.vm, items.first())
        && matches!(item.owner, Some(DiskOwner::Vm(_)))
        && item.disk != DiskId::of_vm(vm)
    {
        // A user restores the replaced disk of one VM as another VM.
        stamp_file::remove(folder)?;
        let point = PointInfo::new(pending.id.into(), item.content_at);
        context.files.set_point_in(folder, Some(point))?;
        context.trash.give_to(item, DiskId::of_vm(vm))?;
        return Ok(true);
    }

    items.retain(|(item, _)| pending.disks.contains(&item.disk));
    let Some((first, _)) = items.first() else {
        return Ok(false);
    };
    let mut point = PointInfo::new(pending.id.into(), first.content_at);
    if let Some(DiskOwner::Vm(owner)) = &first.owner {
        point.login = owner.login;
    }

    // The point is derived from the first disk that is still in the trash. That disk moves last, so that a retry
    // derives the same point for the remaining disks.
    for (item, folder) in items.iter().rev() {
        context.files.discard(item.disk, TrashReason::Dropped)?;
        let found = context.files.stamps_in(folder)?;
        if context
            .raft
            .read(|state| state.is_as_chosen(item.disk, &found))
        {
            context.files.set_point_in(folder, Some(point))?;
        } else {
            // The entry has gone back to older content since the user chose it. The disk will count as outdated, so no
            // guest starts on it until a user has chosen again.
            context.files.set_point_of_old_copy(folder, point)?;
        }

        // If the VM's folder here is from the previous placement, it has the snapshots that were made after the disk
        // went to the trash. The restored disk takes them over.
        let mut keeps_snapshots = false;
        if let Some(launch) = launch_with_own_disk(launch, item.disk) {
            let present = context.folder_of(item.disk.owning_vm())?;
            keeps_snapshots = present.is_some_and(|folder| folder.epoch + 1 == launch.epoch);
        }
        context.trash.give_back(item, keeps_snapshots)?;
    }
    Ok(true)
}

//! Turns the disks that a VM has left on this node into a replica. After a failover, it first saves their last writes as
//! a snapshot.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent::{login_authority, stamps};
use blixard_api::TrashReason;
use blixard_core::steps::{Demotion, NodeStep, OldGuest, SalvageFacts, SalvageStep};
use blixard_core::{
    Change, Consistency, DiskId, DiskStep, ImageId, MigrationChange, Point, PointId, PointStamp,
    Salvage, Stamp, State, StorageReport, UnixMs,
};
use blixard_hypervisor::{Disk, Launch, MEMORY_MIB_MIN, Place, Volume};
use blixard_repository::{PointManifest, Progress, Subject, VmStore};
use blixard_runtime::clock;

use crate::context::Context;
use crate::failure::driver_error;
use crate::ids::random_id;

/// Time for which the old node waits for the stamps of the new node, which may show that no snapshot is needed.
const STAMPS_WAIT_MAX: Duration = Duration::from_secs(10);
const STAMPS_POLL: Duration = Duration::from_millis(100);

/// Makes one attempt to save and demote the disks that a failover has left on this node, after `failures` failed
/// attempts.
pub(crate) async fn salvage(
    context: &Arc<Context>,
    id: PointId,
    failures: u32,
) -> io::Result<Option<StorageReport>> {
    let salvage = context
        .raft
        .read(|state| state.storage.salvages.get(&id).cloned());
    let Some(salvage) = salvage else {
        return Ok(None);
    };
    let known = salvage.clone();
    let facts = context.blocking(move |context| facts_of(context, id, &known));
    let mut facts = facts.await?;
    let started = Instant::now();
    let has_ended = matches!(facts.folder, Some(folder) if folder.guest != OldGuest::Running);

    loop {
        match context
            .raft
            .read(|state| state.plan_salvage(id, context.me, &facts))
        {
            SalvageStep::Wait if has_ended && !facts.has_waited => {
                tokio::time::sleep(STAMPS_POLL).await;
                facts.has_waited = started.elapsed() >= STAMPS_WAIT_MAX;
            }
            SalvageStep::Wait => return Ok(None),
            SalvageStep::GiveUp(report) => return Ok(Some(report)),
            SalvageStep::Save(at) => match save(context, id, &salvage, at).await {
                Ok(snapshot) => facts.snapshot = Some(snapshot),
                Err(error) => {
                    let is_lasting = matches!(
                        error.kind(),
                        io::ErrorKind::StorageFull | io::ErrorKind::Unsupported
                    );
                    let step = NodeStep::Disk(DiskStep::Salvage(id));
                    if is_lasting || step.gives_up_after(failures + 1) {
                        return Ok(Some(SalvageStep::failure(id, error)));
                    }
                    return Err(error);
                }
            },
            SalvageStep::Demote(demotion, report) => {
                let disks = demotion.disks.clone();
                context
                    .with_locks(&disks, move |context| demote(context, &demotion))
                    .await?;
                return Ok(Some(report));
            }
        }
    }
}

/// Returns the stamps of the old disks, if all have one.
fn stamps_of(context: &Context, salvage: &Salvage) -> io::Result<Option<Vec<PointStamp>>> {
    let disks = context
        .raft
        .read(|state| state.disks_left_by(salvage, context.me));
    let mut all = Vec::new();
    for disk in disks {
        let serial = salvage
            .volumes
            .get(&disk)
            .map(|volume| volume.serial.clone());
        let folder = match serial {
            Some(_) => context.files.folder(Place::Volumes, disk),
            None => context.vms.join(disk.to_string()),
        };
        let Some(stamp) = stamps::read_in(&context.pools, &folder)?.stamp().cloned() else {
            return Ok(None);
        };
        all.push(PointStamp::new(serial, stamp));
    }
    Ok(Some(all))
}

fn point_in(store: &VmStore, id: PointId) -> Option<Point> {
    Some(store.manifest(id).ok()?.point)
}

fn facts_of(context: &Context, id: PointId, salvage: &Salvage) -> io::Result<SalvageFacts> {
    let vm = salvage.vm;
    let is_saved = salvage.saved.is_some();
    let stamps = stamps_of(context, salvage)?;
    let disk = DiskId::of_vm(vm);
    // The snapshot moves with the VM's folder, which may become a replica or the reverse between two reads. So the VM's
    // own store is read both before and after that of the replica.
    let own = context.snapshots_of(vm)?;
    let stores = [own.clone(), context.snapshots_in_replica(disk)?, own];

    let mut snapshot = stores.iter().find_map(|store| point_in(store, id));
    if snapshot.is_none()
        && is_saved
        && let Some(store) = context.trashed_snapshot(vm, id)?
    {
        snapshot = point_in(&store, id);
    }
    Ok(SalvageFacts {
        snapshot,
        // A saved snapshot may wait for days to be collected, and `folder_of` is expensive because it lists all VMs.
        folder: if is_saved {
            None
        } else {
            context.folder_of(vm)?
        },
        has_replica: context.files.has_content(disk),
        stamps: stamps.map(|all| all.into_iter().map(|disk| disk.stamp).collect()),
        has_waited: false,
    })
}

/// Turns the files that a migration has left into a replica, once the agent has ended their guest.
pub(crate) async fn vacate(context: &Arc<Context>, id: PointId) -> io::Result<()> {
    let Some(left) = context
        .raft
        .read(|state| state.moves.departures.get(&id).cloned())
    else {
        return Ok(());
    };
    let mut disks = left.disks;
    disks.push(DiskId::of_vm(left.vm));

    let is_demoted = context.with_locks(&disks, move |context| {
        // An earlier attempt may have been reported while this one waited for the locks.
        let folder = context.folder_of(left.vm)?;
        let Some(demotion) = context.raft.read(|state| state.plan_vacating(id, folder)) else {
            return Ok(false);
        };
        demote(context, &demotion)?;
        Ok(true)
    });
    if is_demoted.await? {
        // The state lists the step until it has this report.
        context
            .runner
            .propose(Change::Move(MigrationChange::Vacated(id)))
            .await;
    }
    Ok(())
}

fn demote(context: &Context, demotion: &Demotion) -> io::Result<()> {
    let vm = demotion.vm;
    let mut point = demotion.point;
    if let Some(point) = &mut point {
        point.login = demotion
            .login
            .map(|login| login_authority::in_form_of_point(login, vm));
    }
    for disk in &demotion.disks {
        context
            .files
            .demote(*disk, *disk == DiskId::of_vm(vm), point)?;
    }
    if demotion.discards_folder {
        context.trash.discard_vm(vm, TrashReason::Forgotten)?;
    }
    Ok(())
}

/// Saves the old disks as a snapshot of an instant.
async fn save(
    context: &Arc<Context>,
    id: PointId,
    salvage: &Salvage,
    at: UnixMs,
) -> io::Result<Point> {
    let vm = salvage.vm;
    let disks = context
        .raft
        .read(|state| state.disks_left_by(salvage, context.me));
    let folder = context.vms.join(vm.to_string());
    let found = context.blocking(move |context| stamps::read_in(&context.pools, &folder));
    let found = found.await?;
    let (image, subject) = context
        .raft
        .read(|state| subject_of(state, salvage, found.stamp()))?;

    let base = context.agent.base_on(vm, image).await;
    let mut launch = Launch::new(vm.to_string(), subject.name.to_string(), 1, MEMORY_MIB_MIN);
    launch
        .disks
        .push(Disk::new(base.map_err(io::Error::other)?, None));
    for (disk, volume) in &salvage.volumes {
        if disks.contains(disk) {
            launch
                .volumes
                .push(Volume::new(disk.to_string(), volume.serial.as_str(), 0));
        }
    }

    let (progress, _cancel_on_drop) = context.guarded_progress(&disks);
    let mut point = Point::new(id, at.min(clock::now()), Consistency::Crash);
    let salvage = salvage.clone();
    context
        .with_locks(&disks, move |context| {
            point.stamps = stamps_of(context, &salvage)?.unwrap_or_default();
            let store = context.own_snapshots_to_write(vm)?;
            let written = store.write(&[], &progress, |_, sink| {
                context
                    .driver
                    .read_point(&launch, None, sink)
                    .map_err(driver_error)?;
                Ok(PointManifest::new(point, random_id()?, subject))
            });
            if written.is_err() {
                // Errors of the cleanup are ignored: leftovers only take space.
                let _ = store
                    .delete(&[id])
                    .and_then(|()| store.free_space(&Progress::new(|| Ok(()))));
            }
            Ok(written?.point)
        })
        .await
}

/// Describes the VM of the old disks, whose own disk has this stamp. Returns the image below that disk too.
fn subject_of(
    state: &State,
    salvage: &Salvage,
    stamp: Option<&Stamp>,
) -> io::Result<(ImageId, Subject)> {
    let vm = state.vms.get(&salvage.vm);
    let vm = vm.ok_or_else(|| io::Error::other("the VM was deleted"))?;
    let image = state.image_below(vm, stamp);
    let subject = Subject::on_image(state, vm, image);
    let mut subject = subject.ok_or_else(|| io::Error::other("their image was deleted"))?;

    let login = state.login_of_old_disks(salvage);
    subject.login = login.map(|login| login_authority::in_form_of_point(login, salvage.vm));
    Ok((image, subject))
}

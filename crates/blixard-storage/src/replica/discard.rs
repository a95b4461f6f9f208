//! Gives dropped replicas and stray folders to the trash.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::trash::Disposal;
use blixard_api::TrashReason;
use blixard_core::steps::{DeletionFacts, DeletionStep, OldGuest, VolumeFate};
use blixard_core::{DiskId, Placement, Stamp, State, StorageReport};
use blixard_hypervisor::Place;
use tokio::runtime::Handle;

use crate::context::Context;

/// Time in which the node of a disk has to answer, before a replica counts as its last copy within reach.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the folders are compared with the state.
const STRAYS_EVERY: Duration = Duration::from_secs(10);

/// Returns true if a replica has, or may have, a snapshot that its VM has lost. It blocks.
fn has_sought_snapshot(context: &Context, disk: DiskId) -> bool {
    let sought = context
        .raft
        .read(|state| state.sought_snapshots(disk, context.me));
    if sought.is_empty() {
        return false;
    }
    match context
        .snapshots_in_replica(disk)
        .and_then(|store| store.points())
    {
        Ok(present) => sought.iter().any(|id| present.contains(id)),
        // Its pool is unavailable, and may return with the snapshot.
        Err(_) => true,
    }
}

/// Carries out the order to delete a replica, unless it has become the last copy within reach.
pub(crate) async fn delete(
    context: &Arc<Context>,
    disk: DiskId,
) -> io::Result<Option<StorageReport>> {
    // A replica whose journal is damaged has no point. One in an unavailable pool may have.
    let has_point = move |context: &Context| {
        let files = &context.files;
        Ok(files.check_readable(&[disk]).is_err() || matches!(files.copy_of(disk), Ok(Some(_))))
    };
    let mut facts = DeletionFacts {
        has_point: context.blocking(has_point).await?,
        has_sought_snapshot: context
            .blocking(move |context| Ok(has_sought_snapshot(context, disk)))
            .await?,
        ..DeletionFacts::default()
    };
    loop {
        match context
            .raft
            .read(|state| state.plan_deletion(disk, context.me, facts))
        {
            DeletionStep::Wait => return Ok(None),
            DeletionStep::Keep(report) => return Ok(Some(report)),
            DeletionStep::Ask(node) => {
                facts.record(node, context.answers(node, disk, ORIGINAL_TIMEOUT).await)
            }
            DeletionStep::Discard { .. } => break,
        }
    }

    let runtime = Handle::current();
    let work = move |context: &Context| {
        // The order may have changed during the wait for the lock.
        let step = context
            .raft
            .read(|state| state.plan_deletion(disk, context.me, facts));
        let DeletionStep::Discard { volume, report } = step else {
            return Ok(None);
        };
        discard_replica(context, &runtime, disk)?;
        if let Some(fate) = volume {
            let reason = match fate {
                VolumeFate::Deleted => TrashReason::Deleted,
                VolumeFate::Moved => TrashReason::Dropped,
            };
            context
                .trash
                .discard_stored(Place::Volumes, disk, Disposal::new(reason))?;
        }
        Ok(Some(report))
    };
    context.with_locks(&[disk], work).await
}

fn discard_replica(context: &Context, runtime: &Handle, disk: DiskId) -> io::Result<()> {
    context.driver.migrator().abandon(&disk.to_string())?;

    // A crash may have left a point in a journal. Until that is applied, the replica has no point, and the trash would
    // delete it like a part of a first copy.
    let base_of = |other, stamp: Option<&Stamp>| match context.base_of(runtime, other, stamp)? {
        None if other == disk => Err(io::Error::other("the cluster no longer has its disk")),
        base => Ok(base),
    };
    let reason = match context.files.recover(&[disk], &base_of) {
        Ok(()) => TrashReason::Dropped,
        Err(error) => {
            tracing::warn!(%disk, %error, "cannot apply the last point of a dropped replica");
            // The trash keeps such a folder although it has no point.
            TrashReason::Forgotten
        }
    };
    context.files.discard(disk, reason)
}

/// Moves the folders for which the state has no use to the trash. Never returns.
pub(crate) async fn discard_strays(context: Arc<Context>) {
    // An older state would not know the newest VMs.
    context.runner.catch_up().await;
    let mut last_failure = None;
    loop {
        let failure = discard_strays_once(&context).await.err();
        let failure = failure.map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::warn!(error, "cannot move a stray folder to the trash; retrying");
        }
        last_failure = failure;
        tokio::time::sleep(STRAYS_EVERY).await;
    }
}

async fn discard_strays_once(context: &Arc<Context>) -> io::Result<()> {
    let me = context.me;
    // The files of a removed node stay as they are.
    if !context.raft.read(|state| state.nodes.contains_key(&me)) {
        return Ok(());
    }
    context
        .blocking(|context| context.trash.take_set_aside())
        .await?;

    for (vm, epoch) in context.agent.stray_vms() {
        let made_for = Placement { node: me, epoch };
        let is_known = move |state: &State| state.knows_vm_folder(vm, made_for);
        let discard = move |context: &Context| match context.folder_of(vm)? {
            Some(folder) if folder.guest != OldGuest::Running => {
                context.trash.discard_vm(vm, TrashReason::Forgotten)
            }
            // The agent ends the guest first.
            _ => Ok(()),
        };
        discard_stray(context, DiskId::of_vm(vm), is_known, discard).await?;
    }

    for (place, disk) in context
        .blocking(|context| Ok(context.files.stored_disks()))
        .await?
    {
        let is_known = move |state: &State| match place {
            Place::Replicas => state.knows_replica(disk, me),
            _ => state.knows_folder(disk, me),
        };
        let discard = move |context: &Context| match place {
            Place::Replicas => context.files.discard(disk, TrashReason::Forgotten),
            _ => context
                .trash
                .discard_stored(place, disk, Disposal::new(TrashReason::Forgotten)),
        };
        discard_stray(context, disk, is_known, discard).await?;
    }
    Ok(())
}

/// Runs `discard` with the lock of a disk, unless the state knows the folder by then.
async fn discard_stray(
    context: &Arc<Context>,
    disk: DiskId,
    is_known: impl Fn(&State) -> bool + Copy + Send + 'static,
    discard: impl FnOnce(&Context) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    if context.raft.read(is_known) {
        return Ok(());
    }
    let work = move |context: &Context| {
        if context.raft.read(is_known) {
            return Ok(());
        }
        discard(context)
    };
    context.with_locks(&[disk], work).await
}

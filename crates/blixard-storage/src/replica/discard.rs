//! Moves dropped replicas to the trash, and also strays: folders that the cluster state does not know.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::trash::Disposal;
use blixard_api::TrashReason;
use blixard_core::steps::{DeletionFacts, DeletionStep, OldGuest, VolumeFate};
use blixard_core::{DiskId, Placement, StorageReport, VmId};
use blixard_hypervisor::Place;
use tokio::runtime::Handle;

use crate::context::Context;

/// Time limit for the node that has the disk itself to answer. After it, a replica counts as the last reachable copy.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the folders are compared with the state.
const STRAYS_EVERY: Duration = Duration::from_secs(10);

/// Returns true if a replica has a point, or is in an unavailable pool. A replica with a damaged journal counts as
/// having no point. It blocks.
fn may_have_point(context: &Context, disk: DiskId) -> bool {
    let files = &context.files;
    files.check_readable(&[disk]).is_err() || matches!(files.copy_of(disk), Ok(Some(_)))
}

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

/// Deletes a dropped replica, unless the replica has become the last copy within reach.
pub(crate) async fn delete(
    context: &Arc<Context>,
    disk: DiskId,
) -> io::Result<Option<StorageReport>> {
    let mut facts = DeletionFacts {
        has_point: context
            .blocking(move |context| Ok(may_have_point(context, disk)))
            .await?,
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
    context
        .with_locks(&[disk], move |context| {
            // The plan may have changed during the wait for the lock.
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
        })
        .await
}

fn discard_replica(context: &Context, runtime: &Handle, disk: DiskId) -> io::Result<()> {
    context.driver.migrator().abandon(&disk.to_string())?;

    // A crash may have left a point in a journal. Until the journal is applied, the replica may have no point, and the
    // trash would delete it like an incomplete first copy.
    let recovered = context.files.recover(&[disk], &|other, stamp| {
        let base = context.base_of(runtime, other, stamp)?;
        if base.is_none() && other == disk {
            return Err(io::Error::other("the cluster no longer has its disk"));
        }
        Ok(base)
    });
    let reason = match recovered {
        Ok(()) => TrashReason::Dropped,
        Err(error) => {
            tracing::warn!(%disk, %error, "cannot apply the last point of a dropped replica");
            // With the reason `Forgotten`, the trash keeps the folder although it has no point.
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
        if failure != last_failure
            && let Some(error) = &failure
        {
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
        discard_if_unknown(context, Folder::Vm(vm, Placement { node: me, epoch })).await?;
    }

    let stored = context.blocking(|context| Ok(context.files.stored_disks()));
    for (place, disk) in stored.await? {
        discard_if_unknown(context, Folder::Stored(place, disk)).await?;
    }
    Ok(())
}

/// Gives a folder to the trash, unless the state knows the folder.
async fn discard_if_unknown(context: &Arc<Context>, folder: Folder) -> io::Result<()> {
    if folder.is_known(context) {
        return Ok(());
    }
    context
        .with_locks(&[folder.disk()], move |context| {
            // The state may have changed during the wait for the lock.
            if folder.is_known(context) {
                return Ok(());
            }
            folder.discard(context)
        })
        .await
}

/// Folder on this node that may be a stray.
#[derive(Clone, Copy)]
enum Folder {
    /// Folder of a VM, with the placement for which it was made.
    Vm(VmId, Placement),
    /// Folder of a volume or replica.
    Stored(Place, DiskId),
}

impl Folder {
    fn disk(self) -> DiskId {
        match self {
            Self::Vm(vm, _) => DiskId::of_vm(vm),
            Self::Stored(_, disk) => disk,
        }
    }

    fn is_known(self, context: &Context) -> bool {
        context.raft.read(|state| match self {
            Self::Vm(vm, made_for) => state.knows_vm_folder(vm, made_for),
            Self::Stored(Place::Replicas, disk) => state.knows_replica(disk, context.me),
            Self::Stored(_, disk) => state.knows_folder(disk, context.me),
        })
    }

    /// Gives the folder to the trash. It blocks.
    fn discard(self, context: &Context) -> io::Result<()> {
        let reason = TrashReason::Forgotten;
        match self {
            Self::Vm(vm, _) => match context.folder_of(vm)? {
                Some(folder) if folder.guest != OldGuest::Running => {
                    context.trash.discard_vm(vm, reason)
                }
                // The agent ends the guest first.
                _ => Ok(()),
            },
            Self::Stored(Place::Replicas, disk) => context.files.discard(disk, reason),
            Self::Stored(place, disk) => {
                context
                    .trash
                    .discard_stored(place, disk, Disposal::new(reason))
            }
        }
    }
}

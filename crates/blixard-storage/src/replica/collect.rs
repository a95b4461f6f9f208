//! Fetches a snapshot that a failover has left on the old node of a VM. Only the chunks that differ move.

use std::io;
use std::sync::Arc;

use blixard_core::{NodeId, PointId, StorageReport, VmId};
use blixard_repository::{Progress, VmStore};

use crate::context::Context;
use crate::point::PointWorker;

/// Gives a VM of this node a snapshot back: from this node's trash, from the old node, or from a replica.
pub(crate) async fn collect(
    context: &Arc<Context>,
    points: &PointWorker,
    id: PointId,
) -> io::Result<Option<StorageReport>> {
    let Context { raft, me, .. } = &**context;
    let Some(old_node) = raft.read(|state| Some(state.storage.salvages.get(&id)?.at.node)) else {
        return Ok(None);
    };
    let wanted = raft.read(|state| state.snapshot_to_collect(id, *me));
    let (vm, _) = wanted.map_err(io::Error::other)?;
    let report = Some(StorageReport::Collected(id));

    let has_snapshot =
        context.blocking(move |context| Ok(context.snapshots_of(vm)?.manifest(id).is_ok()));
    if has_snapshot.await? {
        return Ok(report);
    }

    let trashed = context.blocking(move |context| context.trashed_snapshot(vm, id));
    if let Some(from) = trashed.await? {
        let added = points.add_snapshot(vm, id, move |to, progress| {
            copy_locally(&from, to, id, progress)
        });
        added.await?;
        return Ok(report);
    }

    let Err(error) = fetch(context, points, old_node, vm, id).await else {
        return Ok(report);
    };

    // A replica may have a snapshot whose old node is away.
    let replicas = raft.read(|state| state.vms.get(&vm).map(|vm| state.whole_replicas(vm)));
    for node in replicas.into_iter().flatten() {
        if node != old_node && fetch(context, points, node, vm, id).await.is_ok() {
            return Ok(report);
        }
    }
    Err(error)
}

/// Copies a snapshot between two stores of this node. It blocks.
fn copy_locally(from: &VmStore, to: &VmStore, id: PointId, progress: &Progress) -> io::Result<()> {
    to.copy_point(id, &mut |objects, each| {
        for object in objects {
            progress.advance(0)?;
            each(from.stored(*object)?)?;
        }
        Ok(())
    })
}

async fn fetch(
    context: &Context,
    points: &PointWorker,
    node: NodeId,
    vm: VmId,
    id: PointId,
) -> io::Result<()> {
    // Connects first: `add_snapshot` reads the VM's whole disk, which would be wasted if the node does not answer.
    let mut session = context
        .peers
        .session(node, Progress::new(|| Ok(())))
        .await?;
    points
        .add_snapshot(vm, id, move |store, progress| {
            session.link.progress = progress.clone();
            store.copy_point(id, &mut |objects, each| session.fetch(vm, objects, each))
        })
        .await
}

//! Fetches a snapshot that a failover has left on the old node of a VM. Only the chunks that differ move.

use std::io;
use std::sync::Arc;

use blixard_core::{NodeId, PointId, State, StorageReport, VmId};
use blixard_repository::{Progress, VmStore};

use crate::context::Context;
use crate::point::PointWorker;

pub(crate) async fn collect(
    context: &Arc<Context>,
    points: &PointWorker,
    id: PointId,
) -> io::Result<Option<StorageReport>> {
    let Context { raft, me, .. } = &**context;
    let old_node = |state: &State| Some(state.storage.salvages.get(&id)?.at.node);
    let Some(old_node) = raft.read(old_node) else {
        return Ok(None);
    };
    let wanted = raft.read(|state| state.snapshot_to_collect(id, *me));
    let (vm, _) = wanted.map_err(io::Error::other)?;
    let report = Some(StorageReport::Collected(id));

    let has_snapshot = move |context: &Context| Ok(context.snapshots_of(vm)?.manifest(id).is_ok());
    if context.blocking(has_snapshot).await? {
        return Ok(report);
    }
    let trashed = context.blocking(move |context| context.trashed_snapshot(vm, id));
    if let Some(from) = trashed.await? {
        let copy = move |store: &VmStore, progress: &Progress| {
            store.copy_point(id, &mut |objects, each| {
                for object in objects {
                    progress.advance(0)?;
                    each(from.stored(*object)?)?;
                }
                Ok(())
            })
        };
        points.add_snapshot(vm, id, copy).await?;
        return Ok(report);
    }

    let Err(error) = fetch(context, points, old_node, vm, id).await else {
        return Ok(report);
    };

    // A replica may have a snapshot whose old node is away.
    let replicas = raft.read(|state| state.vms.get(&vm).map(|it| state.whole_replicas(it)));
    for node in replicas.into_iter().flatten() {
        if node != old_node && fetch(context, points, node, vm, id).await.is_ok() {
            return Ok(report);
        }
    }
    Err(error)
}

async fn fetch(
    context: &Context,
    points: &PointWorker,
    node: NodeId,
    vm: VmId,
    id: PointId,
) -> io::Result<()> {
    // A node that does not answer must not cost a turn, which reads the whole disk.
    let mut session = context
        .peers
        .session(node, Progress::new(|| Ok(())))
        .await?;
    let copy = move |store: &VmStore, progress: &Progress| {
        session.link.progress = progress.clone();
        store.copy_point(id, &mut |objects, each| session.fetch(vm, objects, each))
    };
    points.add_snapshot(vm, id, copy).await
}

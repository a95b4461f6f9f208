//! Adds a snapshot that another node has made to those of a VM.

use std::io;

use blixard_core::{PointId, VmId};
use blixard_repository::{Progress, VmStore};
use blixard_runtime::tasks;
use tokio_util::sync::CancellationToken;

use super::PointWorker;
use super::turn::Needs;
use super::work::{Work, deleted};
use crate::context::{Context, RESERVE_BYTES};

impl PointWorker {
    /// Calls `copy` to write a snapshot into the VM's store, unless the store has that snapshot. A temporary snapshot
    /// first puts all chunks of the VM's present disks into the store, so that `copy` has to fetch only the chunks that
    /// differ.
    pub(crate) async fn add_snapshot(
        &self,
        vm: VmId,
        id: PointId,
        copy: impl FnOnce(&VmStore, &Progress) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let Context { raft, agent, .. } = &*self.context;
        let image = raft.read(|state| Some(state.vms.get(&vm)?.image()));
        let image = image.ok_or_else(deleted)?;
        let launch = agent.describe_disks_on(vm, image).await;
        let launches = vec![launch.map_err(io::Error::other)?];
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let needs = Needs {
            is_background: false,
            uses_disks: true,
            reserve_bytes: RESERVE_BYTES,
        };
        let turn = self.turn(vec![vm], needs, cancel).await;

        let context = self.context.clone();
        let limiters = self.limiters.clone();
        let runtime = tokio::runtime::Handle::current();
        tasks::blocking(move || {
            // The closure owns the whole turn, so that the disk stays locked until the work ends.
            let turn = turn;
            let store = context.own_snapshots_to_write(vm)?;
            // The id of the temporary snapshot is derived from `id`, so that each attempt finds what an earlier attempt
            // has left.
            let temporary = PointId(id.0.map(|byte| !byte));
            let work = Work {
                context: &context,
                limiters: &limiters,
                runtime,
                vm,
                launches,
                image,
                progress: &turn.progress,
            };
            let added = match store.manifest(id) {
                Ok(_) => Ok(()),
                Err(_) => work
                    .make_point(&store, temporary, None)
                    .and_then(|_| copy(&store, &turn.progress)),
            };

            store.delete(&[temporary])?;
            // After other failures the chunks stay, so that the next attempt does not fetch them again.
            let frees_chunks = match &added {
                Ok(()) => true,
                Err(error) => error.kind() == io::ErrorKind::StorageFull,
            };
            if frees_chunks {
                store.free_space(&Progress::new(|| Ok(())))?;
            }
            added
        })
        .await?
    }
}

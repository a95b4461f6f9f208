//! Requests about pools.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::State;
use blixard_api::{Fault, FoundDisks, PoolView, PutPool};
use blixard_core::{Change, NodeId, Pool, PoolChange, PoolDefinition, PoolId, PoolName, Rejection};
use blixard_hypervisor::pools::{self, FileSystemSpace};
use blixard_runtime::tasks;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::faults::PoolFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::state::Server;

/// Time limit for the creation of a pool's folder. Its disk may have to spin up.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn list(State(server): State<Server>) -> Result<EncodedJson, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let views = server.long_response(|state, _| {
        let mut views = Vec::new();
        for node in state.nodes.values().filter(|node| !node.is_witness()) {
            views.extend(PoolView::of(state, node.id, &PoolName::default()));
            for pool in state.pools.of(node.id) {
                views.extend(PoolView::of(state, node.id, &pool.definition.name));
            }
        }
        Ok(views)
    });
    views.await
}

/// Adds a pool to this node.
pub(crate) async fn put(
    State(server): State<Server>,
    Path(name): Path<PoolName>,
    Body(context, request): Body<PutPool>,
) -> Result<Json<Option<PoolView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let me = server.inner.me;
    let definition = PoolDefinition::new(name.clone(), me, &request.path);
    let mut pool = Pool::new(PoolId(new_id(context)?), definition);

    let raft = &server.inner.raft;
    raft.read(|state| state.check_level(&addition(&pool)))?;
    if !request.dry_run {
        leave_old_mount_point(&server, &pool.definition).await?;
    }
    let known =
        raft.read(|state| Ok::<_, Rejection>(state.check_pool(&pool.definition)?.cloned()))?;

    if request.dry_run {
        if known.is_none() {
            let folder = PathBuf::from(pool.folder());
            let data_dir = server.inner.host_checks.data_dir.clone();
            let check = move || pools::check_new_pool(&folder, &data_dir);
            in_folder(&server, &pool.definition, check).await?;
        }
        return Ok(Json(raft.read(|state| PoolView::of(state, me, &name))));
    }

    // The folder of an existing pool is not created again, because its file system may only be unmounted.
    if let Some(known) = known {
        pool = known;
    } else {
        // If this node still has files in an earlier pool at this path, the new pool takes that pool's id.
        let own = reattach(&server, &pool.definition, None).await?;
        pool.id = own.unwrap_or(pool.id);
        let space = create_folder(&server, &pool).await?;
        pool.status.size_mib = space.total_bytes >> 20;
        pool.status.free_mib = space.free_bytes >> 20;
        server.change(context, addition(&pool)).await?;
    }

    let mut view = raft.read(|state| PoolView::of(state, me, &name));
    if let Some(view) = &mut view
        && view.problem.is_none()
    {
        examine_folder(&server, &pool, request.adopt, view).await?;
    }
    Ok(Json(view))
}

fn addition(pool: &Pool) -> Change {
    Change::Pool(PoolChange::Add(Box::new(pool.clone())))
}

/// Adds to the view of a usable pool the disks that its folder has already, and a warning about its file system.
async fn examine_folder(
    server: &Server,
    pool: &Pool,
    adopts: bool,
    view: &mut PoolView,
) -> Result<(), Fault> {
    let worker = server.inner.storage.pools.clone();
    let folder = PathBuf::from(pool.folder());
    let found = in_folder(server, &pool.definition, move || {
        worker.adopt(&folder, adopts)
    })
    .await?;
    if found != FoundDisks::default() {
        view.found = Some(found);
    }

    let folder = PathBuf::from(pool.folder());
    let is_on_root = move || pools::is_on_root_file_system(&folder);
    if in_folder(server, &pool.definition, is_on_root).await? {
        view.warning = Some(format!(
            "{} is on the root file system; if a disk or dataset belongs there, remove the pool, \
             mount that, and add the pool again",
            pool.definition.path
        ));
    }
    Ok(())
}

/// Handles a failed pool whose file system has been mounted at another path. If the folder of the pool is found at the
/// path in `wanted`, removes the old record, so that the caller can add the pool again with the new path.
async fn leave_old_mount_point(server: &Server, wanted: &PoolDefinition) -> Result<(), Fault> {
    let node = wanted.node;
    let raft = &server.inner.raft;
    let Some(old) = raft.read(|state| state.pools.get(node, &wanted.name).cloned()) else {
        return Ok(());
    };
    if old.definition.path == wanted.path || old.status.problem.is_none() {
        return Ok(());
    }
    // The new definition must be checked before the old record is removed. The check uses a stand-in name, because the
    // old record still has the real name.
    let mut renamed = wanted.clone();
    renamed.name = old.id.to_string().parse().map_err(Fault::bad_request)?;
    raft.read(|state| state.check_pool(&renamed).map(drop))?;

    if reattach(server, wanted, Some(old.id)).await?.is_some() {
        let name = wanted.name.clone();
        let force = true;
        let removal = Change::Pool(PoolChange::Remove { node, name, force });
        server.inner.runner.propose(removal).await;
        server.read_barrier(Freshness::default()).await?;
    }
    Ok(())
}

/// Looks below the path of `definition` for a pool in which this node has files, and points the symlinks of those files
/// there. Returns the id of that pool. `present` is the pool's id in the cluster, if it has one.
async fn reattach(
    server: &Server,
    definition: &PoolDefinition,
    present: Option<PoolId>,
) -> Result<Option<PoolId>, Fault> {
    let worker = server.inner.storage.pools.clone();
    let path = PathBuf::from(&definition.path);
    in_folder(server, definition, move || worker.reattach(&path, present)).await
}

async fn create_folder(server: &Server, pool: &Pool) -> Result<FileSystemSpace, Fault> {
    let folder = PathBuf::from(pool.folder());
    let data_dir = server.inner.host_checks.data_dir.clone();
    let create =
        move || pools::create_pool(&folder, &data_dir).and_then(|()| pools::space_of(&folder));
    in_folder(server, &pool.definition, create).await
}

/// Runs blocking work in the folder of a pool, which may hang.
async fn in_folder<T: Send + 'static>(
    server: &Server,
    definition: &PoolDefinition,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let node = server.inner.me;
    let Ok(done) = tokio::time::timeout(CREATE_TIMEOUT, tasks::blocking(work)).await else {
        let path = definition.path.clone();
        return Err(PoolFault::FolderHangs { node, path }.into());
    };
    done.flatten().map_err(|error| {
        let reason = error.to_string();
        PoolFault::UnusableFolder { node, reason }.into()
    })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Removal {
    /// Number of the node that has the pool.
    node: NodeId,
    /// True to remove it although disks are in it.
    #[serde(default)]
    force: bool,
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<PoolName>,
    Query(Removal { node, force }): Query<Removal>,
) -> Result<Json<()>, Fault> {
    let change = Change::Pool(PoolChange::Remove { node, name, force });
    server.change(context, change).await?;
    Ok(Json(()))
}

//! Requests about pools.

use std::time::Duration;

use axum::extract::State;
use blixard_api::{Fault, FaultKind, PoolView, PutPool};
use blixard_core::{Change, NodeId, Pool, PoolChange, PoolDefinition, PoolId, PoolName};
use blixard_hypervisor::pools::{self, FileSystemSpace};
use blixard_runtime::tasks;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::state::Server;

/// Time limit for the creation of a pool's folder. Its disk may have to spin up.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn list(State(server): State<Server>) -> Result<EncodedJson, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let look = |state: &blixard_core::State, _| {
        let mut views = Vec::new();
        for node in state.nodes.values().filter(|node| !node.is_witness()) {
            views.extend(PoolView::of(state, node.id, &PoolName::default()));
            let named = state.pools.of(node.id);
            views.extend(named.filter_map(|it| PoolView::of(state, node.id, &it.definition.name)));
        }
        Ok(views)
    };
    server.long_response(look).await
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
    let change = |pool: &Pool| Change::Pool(PoolChange::Add(Box::new(pool.clone())));
    let exists = server.inner.raft.read(|state| {
        state.check_level(&change(&pool))?;
        state
            .check_pool(&pool.definition)
            .map(|known| known.is_some())
    })?;

    // The folder of an existing pool is not created again, because its file system may only be unmounted.
    if !exists && !request.dry_run {
        let space = create_folder(&server, &pool).await?;
        pool.status.size_mib = space.total_bytes >> 20;
        pool.status.free_mib = space.free_bytes >> 20;
        server.change(context, change(&pool)).await?;
    }
    Ok(Json(
        server
            .inner
            .raft
            .read(|state| PoolView::of(state, me, &name)),
    ))
}

async fn create_folder(server: &Server, pool: &Pool) -> Result<FileSystemSpace, Fault> {
    let folder = std::path::PathBuf::from(pool.folder());
    let data_dir = server.inner.host_checks.data_dir.clone();
    let create =
        move || pools::create_pool(&folder, &data_dir).and_then(|()| pools::space_of(&folder));
    let failure = match tokio::time::timeout(CREATE_TIMEOUT, tasks::blocking(create)).await {
        Ok(created) => match created.flatten() {
            Ok(space) => return Ok(space),
            Err(error) => error.to_string(),
        },
        Err(_) => format!("{} does not answer: check its mount", pool.definition.path),
    };
    let text = format!("node {} cannot add the pool: {failure}", server.inner.me);
    Err(Fault::new(FaultKind::Conflict, text))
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

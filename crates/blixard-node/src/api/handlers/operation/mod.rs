//! Requests that begin, list, show and cancel operations.

pub(crate) mod import;
pub(crate) mod vm_import;

use std::time::Duration;

use axum::extract::State;
use blixard_api::{
    BeginOperation, Fault, OperationFilter, OperationProgress, OperationView, ProgressView,
};
use blixard_core::steps::NodeStep;
use blixard_core::{
    Change, ClientRole, EndpointId, NodeId, Operation, OperationChange, OperationId,
    OperationSteps, RestoreStep,
};
use blixard_runtime::clock;
use http::Method;

use crate::api::faults::OperationFault;
use crate::api::handlers::backup::restore;
use crate::api::handlers::image::download;
use crate::api::handlers::{migration, snapshot, volume};
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::operation_view::{finished_parts, name_of_vm, view};
use crate::api::services::peer_client;
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;

/// Length of a list whose request names none.
const LISTED_DEFAULT: usize = 50;
/// Most operations in one list.
const LISTED_MAX: usize = 10_000;
/// Time for which a request waits for the node that carries out a step.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(1500);

/// Waits until this node has the current records. A cluster below feature level 4 has none.
async fn read_barrier(server: &Server) -> Result<(), Fault> {
    server.read_barrier(Freshness::default()).await?;
    let any = Change::Operation(OperationId([0; 8]), OperationChange::Cancel);
    Ok(server.inner.raft.read(|state| state.check_level(&any))?)
}

pub(super) fn find(
    server: &Server,
    access: &Access,
    id: OperationId,
) -> Result<(Operation, OperationView), Fault> {
    server.inner.raft.read(|state| {
        let operation = state
            .operations
            .get(id)
            .ok_or(OperationFault::NotFound(id))?;
        let is_visible = match operation.project() {
            Some(project) => access.may_use(project),
            None => access.is_cluster_wide(),
        };
        if !is_visible {
            return Err(OperationFault::NotFound(id).into());
        }

        let mut view = view(state, operation);
        view.finished_parts = finished_parts(state, operation);
        Ok((operation.clone(), view))
    })
}

pub(crate) async fn begin(
    State(server): State<Server>,
    access: Access,
    Body(context, request): Body<BeginOperation>,
) -> Result<Json<OperationView>, Fault> {
    read_barrier(&server).await?;
    let id = OperationId(new_id(context)?);
    let mut notes = Vec::new();
    match (server.earlier_answer(context), request) {
        (Some(answer), _) => drop(answer?),
        (None, BeginOperation::RestoreSnapshot(mut request)) => {
            request.vm = access.vm(&request.vm)?;
            snapshot::begin_restore(&server, context, id, &request).await?;
        }
        (None, BeginOperation::RestoreBackup(request)) => {
            notes = restore::begin(&server, context, &access, id, request).await?;
        }
        (None, BeginOperation::Rebalance(request)) => {
            let client = context.caller.0;
            server.inner.raft.read(|state| {
                state.check_cluster_role(client, ClientRole::Operator, clock::now())
            })?;
            migration::begin_rebalance(&server, context, id, &request).await?;
        }
        (None, BeginOperation::Detach(mut request)) => {
            request.volume = access.volume(&request.volume)?;
            volume::begin_detach(&server, context, id, &request).await?;
        }
        (None, BeginOperation::Download(request)) => {
            let owner = access.image_owner(access.home())?;
            download::begin(&server, context, id, owner, request).await?;
        }
        (None, _) => return Err(Fault::bad_request("this node cannot begin the operation")),
    }
    let (_, mut view) = find(&server, &access, id)?;
    view.notes = notes;
    Ok(Json(view))
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
    Query(filter): Query<OperationFilter>,
) -> Result<Json<Vec<OperationView>>, Fault> {
    read_barrier(&server).await?;
    let vm = filter.vm.map(|name| access.vm(&name)).transpose()?;
    let length = filter.last.unwrap_or(LISTED_DEFAULT).min(LISTED_MAX);
    let views = server.inner.raft.read(|state| {
        let mut all = Vec::from_iter(state.operations.running());
        if !filter.running {
            all.extend(state.operations.ended());
        }
        all.retain(|operation| match (&vm, operation.project()) {
            (Some(name), _) => name_of_vm(state, operation) == Some(name),
            (None, Some(project)) => access.lists(project),
            (None, None) => access.is_cluster_wide(),
        });

        // Newer operations that have ended do not hide one that still runs.
        all.sort_by_key(|operation| (operation.end.is_some(), std::cmp::Reverse(operation.number)));
        all.truncate(length);
        all.sort_by_key(|operation| operation.number);
        all.iter().map(|operation| view(state, operation)).collect()
    });
    Ok(Json(views))
}

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(id): Path<OperationId>,
) -> Result<Json<OperationView>, Fault> {
    read_barrier(&server).await?;
    let (operation, mut view) = find(&server, &access, id)?;
    if let Some(recorded) = view.progress.take() {
        view.progress = Some(progress(&server, context.caller.0, &operation, recorded).await);
    }
    Ok(Json(view))
}

pub(crate) async fn cancel(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Path(id): Path<OperationId>,
) -> Result<Json<OperationView>, Fault> {
    read_barrier(&server).await?;
    find(&server, &access, id)?;
    let change = Change::Operation(id, OperationChange::Cancel);
    server.change(context, change).await?;
    Ok(Json(find(&server, &access, id)?.1))
}

/// Completes the step that the state records by what the nodes know now.
async fn progress(
    server: &Server,
    client: EndpointId,
    operation: &Operation,
    mut recorded: OperationProgress,
) -> OperationProgress {
    let raft = &server.inner.raft;
    match (&operation.task, operation.vm_id()) {
        (OperationSteps::Migration(migration), Some(vm)) => {
            let answer = migration::progress(server, vm, migration.to).await;
            return OperationProgress::of_move(migration.to, answer);
        }
        (OperationSteps::Drain(node), _) => {
            let open = server.group_status().await.reachable;
            let left = raft.read(|state| {
                let drain = state.moves.drain_of(*node);
                state.plan_drain(*node, drain.is_some_and(|drain| drain.allows_cold), &open)
            });
            return OperationProgress::of_drain(*node, &left);
        }
        (OperationSteps::Rebalance(rebalance), _) => {
            if rebalance.current.is_none() {
                let open = server.group_status().await.reachable;
                if let Some(reason) = raft.read(|state| state.rebalance_obstacle(rebalance, &open))
                {
                    recorded.step = format!("waiting, because {reason}");
                }
            }
            return recorded;
        }
        (OperationSteps::VmImport(_), _) => return recorded,
        _ => {}
    }

    let node = match operation.importing_node() {
        Some(node) => Some(node),
        None => raft.read(|state| Some(state.vms.get(&operation.vm_id()?)?.placement?.node)),
    };
    let Some(node) = node else {
        return OperationProgress::new("waiting until the VM has a host");
    };
    let Some(answer) = progress_at(server, client, node, operation.id).await else {
        let mut silent = OperationProgress::new(format!("node {node} does not answer"));
        silent.silent_node = Some(node);
        return silent;
    };
    let has_no_job = matches!(operation.task, OperationSteps::Detach(_))
        || matches!(operation.restore_step(), Some(RestoreStep::Stopping(..)));
    if has_no_job {
        return recorded;
    }
    OperationProgress::of_job(operation.id, &recorded.step, answer)
}

async fn progress_at(
    server: &Server,
    client: EndpointId,
    node: NodeId,
    id: OperationId,
) -> Option<ProgressView> {
    if node == server.inner.me {
        return Some(local_progress(server, id));
    }
    let member = (node, endpoint_of(server, node).ok()?);
    let path = format!("/operations/{id}/progress");
    let body = peer_client::NO_BODY;
    let answer = peer_client::request_for_client(server, member, client, Method::GET, &path, body);
    let answer = tokio::time::timeout(PROGRESS_TIMEOUT, answer).await;
    answer.ok()?.ok()
}

pub(crate) async fn progress_here(
    State(server): State<Server>,
    Path(id): Path<OperationId>,
) -> Json<ProgressView> {
    Json(local_progress(&server, id))
}

fn local_progress(server: &Server, id: OperationId) -> ProgressView {
    if let Some(activity) = server.inner.runner.activity(NodeStep::Import(id)) {
        return activity.view(id);
    }
    let raft = &server.inner.raft;
    match raft.read(|state| state.operations.get(id)?.vm_id()) {
        Some(vm) => server.inner.storage.points.progress(vm),
        None => ProgressView::default(),
    }
}

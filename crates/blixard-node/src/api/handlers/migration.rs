//! Requests that migrate VMs, and cordon or drain nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use blixard_api::{
    BeginRebalance, CordonView, DrainView, Fault, Migrate, MigrationActivity, MigrationPlan,
    MigrationProgress, MigrationView, PutCordon,
};
use blixard_core::{
    Change, DiskId, Migration, MigrationChange, MigrationMode, MigrationStep, Network, NodeId,
    Obstacle, OperationChange, OperationId, PlannedMigration, PointId, Rejection, RunHardware, Vm,
    VmDefinition, VmId, VmName,
};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::api::faults::MigrationFault;
use crate::api::handlers::replica;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext, new_id};
use crate::api::messages::response::Json;
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup;
use crate::api::state::Server;

/// Pause of a live migration between neighbours, and the round trips that it adds between distant nodes.
const PAUSE_MS_MIN: u64 = 150;
const PAUSE_ROUND_TRIPS: u64 = 5;
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Wait between two migrations of a rebalancing, in which the load of the last one settles.
const PACE_MS_DEFAULT: u64 = 5000;
/// Longest wait for a node to report that it can run a router.
const ROUTER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize, JsonSchema)]
pub(crate) struct DrainQuery {
    /// True to plan cold moves for the guests that cannot move live.
    #[serde(default)]
    allows_cold: bool,
}

async fn current(server: &Server, name: &VmName) -> Result<Vm, Fault> {
    server.read_barrier(Freshness::default()).await?;
    vm_lookup::look_up(server, name, Source::AsRequested)
}

pub(crate) async fn begin(
    State(server): State<Server>,
    Path(name): Path<VmName>,
    Body(context, request): Body<Migrate>,
) -> Result<Json<MigrationPlan>, Fault> {
    let vm = current(&server, &name).await?;
    let id = PointId(new_id(context)?);
    let raft = &server.inner.raft;
    if let Some(answer) = server.earlier_answer(context) {
        answer?;
        let plan = raft.read(|state| earlier_plan(state, &vm, id));
        return plan.map(Json).ok_or_else(Fault::wrong_answer);
    }

    let open = server.group_status().await.reachable;
    let Some(at) = vm.placement else {
        return Err(MigrationFault::Unplaced(name).into());
    };

    // Only a live migration depends on the hardware of the present run.
    let is_live = !request.is_cold && vm.should_run() && open.contains(&at.node);
    let asked = if is_live {
        let queries = &server.inner.storage.queries;
        Some(queries.hardware_at(at.node, vm.id).await)
    } else {
        None
    };
    let hardware = match &asked {
        Some(Ok((hardware, _))) => Some(hardware),
        Some(Err(_)) | None => None,
    };
    let (to, mode) = match target(&server, &vm, request, &open, hardware).await {
        Ok(chosen) => chosen,
        Err(Obstacle { reason, .. }) => {
            return Err(MigrationFault::CannotMove { vm: name, reason }.into());
        }
    };

    let mut plan = MigrationPlan::new(at.node, to, mode);
    if mode == MigrationMode::Live
        && let Some(asked) = asked
    {
        let (_, round_trips) = asked.map_err(|error| MigrationFault::CannotMoveLive {
            vm: name,
            reason: error.to_string(),
        })?;
        let round_trip = round_trips
            .into_iter()
            .find(|(node, _)| *node == to)
            .map(|(_, time)| time)
            .unwrap_or_default();
        plan.expected_pause_ms =
            Some(PAUSE_MS_MIN + PAUSE_ROUND_TRIPS * round_trip.as_millis() as u64);
    }
    (plan.disk_mib, plan.notes) = raft.read(|state| {
        (
            state.mib_to_copy(&vm, to),
            notes(&state.definition(&vm), &plan),
        )
    });
    if !request.dry_run {
        let migration = Migration::new(id, at, to, mode == MigrationMode::Live);
        server
            .change(
                context,
                Change::Move(MigrationChange::Begin(vm.id, migration)),
            )
            .await?;
        plan.id = Some(id);
    }
    Ok(Json(plan))
}

/// Chooses the new node of a VM. Nodes try their routers only once a VM needs one, so this waits for their reports.
async fn target(
    server: &Server,
    vm: &Vm,
    request: Migrate,
    open: &BTreeSet<NodeId>,
    hardware: Option<&RunHardware>,
) -> Result<(NodeId, MigrationMode), Obstacle> {
    let raft = &server.inner.raft;
    let deadline = Instant::now() + ROUTER_TIMEOUT;
    let mut targets = open.clone();
    if let Some(chosen) = request.to {
        targets.retain(|node| *node == chosen);
    }
    let mut applied = raft.watch();
    loop {
        let (planned, lacks_router) = raft.read(|state| {
            (
                state.plan_move(vm, request.to, request.is_cold, open, hardware),
                awaits_router(state, vm, &targets),
            )
        });
        if planned.is_ok() || !lacks_router || Instant::now() >= deadline {
            return planned;
        }
        // After the deadline, the next round returns its result.
        let _ = timeout_at(deadline, applied.changed()).await;
    }
}

/// Returns true if a VM needs a router, and one of these nodes has not reported that it can run one.
fn awaits_router(state: &blixard_core::State, vm: &Vm, nodes: &BTreeSet<NodeId>) -> bool {
    state.definition(vm).card().needs_router()
        && nodes
            .iter()
            .any(|node| !state.lans.is_offered(*node, &Network::Private))
}

/// Describes the migration that the first try of a request has begun.
fn earlier_plan(state: &blixard_core::State, vm: &Vm, id: PointId) -> Option<MigrationPlan> {
    let (from, to, is_live) = match (state.migration(vm.id, id), state.moves.ended.get(&vm.id)) {
        (Some(active), _) => (active.from.node, active.to, active.is_live),
        (None, Some(ended)) if ended.id == id => (ended.from, ended.to, ended.pause_ms.is_some()),
        (None, _) => return None,
    };
    let mode = if is_live {
        MigrationMode::Live
    } else if vm.should_run() {
        MigrationMode::Cold
    } else {
        MigrationMode::Stopped
    };

    let mut plan = MigrationPlan::new(from, to, mode);
    plan.id = Some(id);
    Some(plan)
}

/// Describes the effects of a migration on the network of its guest.
fn notes(definition: &VmDefinition, plan: &MigrationPlan) -> Vec<String> {
    let mut notes = Vec::new();
    if plan.mode == MigrationMode::Live {
        let connections = if definition.card().is_private() {
            "the guest loses its connections to the outside and to ports of its old host, and keeps all others"
        } else {
            "the guest loses its connections in the user-mode network"
        };
        notes.push(connections.to_owned());
    }

    let ports: Vec<String> = definition.ports().map(ToString::to_string).collect();
    if !ports.is_empty() {
        notes.push(format!(
            "the ports {} move from node {} to node {}",
            ports.join(", "),
            plan.from,
            plan.to
        ));
    }
    notes
}

pub(crate) async fn show(
    State(server): State<Server>,
    Path(name): Path<VmName>,
) -> Result<Json<MigrationView>, Fault> {
    let vm = current(&server, &name).await?.id;
    let mut view = MigrationView::default();
    let active = server.inner.raft.read(|state| {
        view.ended = state.moves.ended.get(&vm).cloned();
        view.is_vacating = view
            .ended
            .as_ref()
            .is_some_and(|ended| state.moves.departures.contains_key(&ended.id));
        state.moves.active.get(&vm).copied()
    });
    let Some(migration) = active else {
        return Ok(Json(view));
    };

    view.active = Some(migration.id);
    view.progress = progress(&server, vm, migration.to).await;
    Ok(Json(view))
}

/// Asks the new node of a migration for its progress.
pub(crate) async fn progress(server: &Server, vm: VmId, to: NodeId) -> Option<MigrationProgress> {
    let answer = server
        .inner
        .storage
        .queries
        .move_progress(vm, to, PROGRESS_TIMEOUT);
    let mut progress = answer.await.ok()?;
    if progress.activity == MigrationActivity::Disks {
        let copies = replica::replicas(server, DiskId::of_vm(vm)).await;
        if let Some(copy) = copies.iter().find(|copy| copy.node == to) {
            progress.bytes_done = copy.bytes_done;
            progress.bytes_total = copy.bytes_total;
        }
    }
    Some(progress)
}

pub(crate) async fn cancel(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
) -> Result<Json<()>, Fault> {
    let vm = current(&server, &name).await?.id;
    if let Some(answer) = server.earlier_answer(context) {
        return answer.map(|_| Json(()));
    }
    let active = server
        .inner
        .raft
        .read(|state| state.moves.active.get(&vm).copied());
    let migration = match active {
        Some(migration) if !migration.is_committed() => migration,
        _ => return Err(MigrationFault::NothingToCancel(name).into()),
    };
    let step = MigrationStep::Cancel("a user has cancelled it".to_owned());
    server
        .change(
            context,
            Change::Move(MigrationChange::Step(vm, migration.id, step)),
        )
        .await
        .map(|_| Json(()))
}

/// Answers from this node's state, so that the status of a cluster without a leader has it too.
pub(crate) async fn cordons(State(server): State<Server>) -> Json<Vec<CordonView>> {
    Json(server.inner.raft.read(|state| {
        let cordons = state.moves.cordons.iter();
        cordons
            .map(|(node, cordon)| CordonView::new(*node, cordon.drain.is_some()))
            .collect()
    }))
}

pub(crate) async fn cordon(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
    Body(context, request): Body<PutCordon>,
) -> Result<Json<()>, Fault> {
    let change = if request.drains {
        MigrationChange::Drain(node, request.allows_cold)
    } else {
        MigrationChange::Cordon(node)
    };
    server
        .change(context, Change::Move(change))
        .await
        .map(|_| Json(()))
}

pub(crate) async fn uncordon(
    State(server): State<Server>,
    context: RequestContext,
    Path(node): Path<NodeId>,
) -> Result<Json<()>, Fault> {
    server
        .change(context, Change::Move(MigrationChange::Uncordon(node)))
        .await
        .map(|_| Json(()))
}

pub(crate) async fn drain_plan(
    State(server): State<Server>,
    Path(node): Path<NodeId>,
    Query(query): Query<DrainQuery>,
) -> Result<Json<DrainView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let open = server.group_status().await.reachable;
    let mut view = DrainView::default();
    server.inner.raft.read(|state| {
        state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        view.is_draining = state.moves.drain_of(node).is_some();
        view.moves = state.plan_drain(node, query.allows_cold, &open);
        view.operation = state.operations.last_drain(node).map(|drain| drain.id);
        Ok(Json(view))
    })
}

pub(crate) async fn rebalancing(
    State(server): State<Server>,
) -> Result<Json<Vec<PlannedMigration>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let open = server.group_status().await.reachable;
    Ok(Json(
        server
            .inner
            .raft
            .read(|state| state.plan_rebalancing(&open)),
    ))
}

pub(crate) async fn begin_rebalance(
    server: &Server,
    context: RequestContext,
    id: OperationId,
    request: &BeginRebalance,
) -> Result<(), Fault> {
    let open = server.group_status().await.reachable;
    let rebalance = server.inner.raft.read(|state| {
        let plan = state.plan_rebalancing(&open);
        if let Some(agreed) = &request.vms {
            let agreed = BTreeSet::from_iter(agreed.iter().map(VmName::as_str));
            let mut moves = plan.iter().filter(|line| line.to.is_some());
            if let Some(other) = moves.find(|line| !agreed.contains(line.name.as_str())) {
                let vm = other.name.to_string();
                return Err(MigrationFault::PlanHasChanged { vm });
            }
        }
        Ok(state.rebalance_for(&plan, request.pace_ms.unwrap_or(PACE_MS_DEFAULT)))
    })?;
    let change = Change::Operation(id, OperationChange::Rebalance(rebalance));
    server.change(context, change).await.map(drop)
}

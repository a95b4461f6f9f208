//! Decides whether a VM can move, where to, and how. Requests, drains, rebalancing and apply use the same checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::host::{self, RunHardware};
use crate::placement::{self, Fit, Load};
use crate::point::{JobKind, RestoreSource};
use crate::vm::{DiskBus, Phase, Vm};
use crate::{DiskId, NodeId, State, attachment};

/// Nodes whose reasons a refusal lists.
const REASONS_MAX: usize = 4;

pub(super) type Loads<'a> = BTreeMap<NodeId, Load<'a>>;

/// Way in which a VM moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[schemars(rename = "MoveMode")]
pub enum MigrationMode {
    /// Its guest continues after a short pause.
    Live,
    /// Its guest shuts down, and boots on the new node.
    Cold,
    /// It has no guest.
    Stopped,
    /// A way that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Kind of thing that moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[schemars(rename = "MoveKind")]
pub enum MigrationKind {
    /// A VM, with its volumes and snapshots.
    Vm,
    /// A volume that no VM has.
    Volume,
    /// A replica of a VM or volume.
    Replica,
    /// The last copy of an image.
    Image,
    /// A kind that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Reason why something does not move.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Obstacle {
    /// The reason, with the next step.
    pub reason: String,
    /// True if it ends by itself.
    pub is_passing: bool,
}

/// Line of the plan for a drain or a rebalancing.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
#[schemars(rename = "PlannedMove")]
pub struct PlannedMigration {
    /// Kind of what moves.
    pub kind: MigrationKind,
    /// Its name.
    pub name: String,
    /// Its node.
    pub from: NodeId,
    /// Its new node, unless it has an obstacle.
    pub to: Option<NodeId>,
    /// Way in which a VM moves.
    pub mode: Option<MigrationMode>,
    /// True if the move has begun.
    pub is_active: bool,
    /// Reason for the move, in a rebalancing.
    pub reason: Option<String>,
    /// Reason why it does not move now.
    pub obstacle: Option<Obstacle>,
}

impl Obstacle {
    pub(super) fn lasting(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            is_passing: false,
        }
    }

    pub(super) fn passing(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            is_passing: true,
        }
    }
}

impl PlannedMigration {
    pub(super) fn new(
        kind: MigrationKind,
        name: &str,
        from: NodeId,
        to: Result<NodeId, Obstacle>,
    ) -> Self {
        let name = name.to_owned();
        let obstacle = to.as_ref().err().cloned();
        let to = to.ok();
        Self {
            kind,
            name,
            from,
            to,
            mode: None,
            is_active: false,
            reason: None,
            obstacle,
        }
    }

    pub(super) fn of_vm(
        vm: &Vm,
        from: NodeId,
        plan: Result<(NodeId, MigrationMode), Obstacle>,
    ) -> Self {
        let mode = plan.as_ref().ok().map(|(_, mode)| *mode);
        Self {
            mode,
            ..Self::new(
                MigrationKind::Vm,
                vm.name.as_str(),
                from,
                plan.map(|(to, _)| to),
            )
        }
    }

    /// Returns true if it does not move until a user acts.
    pub fn is_blocked(&self) -> bool {
        self.obstacle
            .as_ref()
            .is_some_and(|obstacle| !obstacle.is_passing)
    }
}

impl fmt::Display for MigrationMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Live => "live",
            Self::Cold => "cold",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for MigrationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Vm => "VM",
            Self::Volume => "volume",
            Self::Replica => "replica",
            Self::Image => "image",
            Self::Unknown => "unknown",
        })
    }
}

impl State {
    /// Chooses the node for the move of a VM, unless `only` names it. `run` is the hardware of its guest, if its node
    /// has told it.
    ///
    /// # Errors
    /// The reason why the VM cannot move in this way.
    pub fn plan_move(
        &self,
        vm: &Vm,
        only: Option<NodeId>,
        is_cold: bool,
        open: &BTreeSet<NodeId>,
        run: Option<&RunHardware>,
    ) -> Result<(NodeId, MigrationMode), Obstacle> {
        let mode = move_mode(self, vm, is_cold)?;
        if let Some(node) = only.filter(|node| !self.nodes.contains_key(node)) {
            return Err(Obstacle::lasting(format!(
                "there is no node {node}: `blixard cluster status` lists them"
            )));
        }
        if let Some(node) = only.filter(|node| vm.placement.is_some_and(|at| at.node == *node)) {
            return Err(Obstacle::lasting(format!("it is on node {node} already")));
        }
        let mut loads = self.loads(None);
        loads.retain(|node, _| only.is_none_or(|only| only == *node));
        Ok((best_target(self, vm, mode, &loads, open, run)?, mode))
    }

    /// Returns the size of a VM's disks of which a node has no replica, in MiB.
    pub fn mib_to_copy(&self, vm: &Vm, node: NodeId) -> u64 {
        self.space_to_copy(vm, node).total_mib()
    }
}

/// Checks all that does not depend on the new node.
pub(crate) fn move_mode(state: &State, vm: &Vm, is_cold: bool) -> Result<MigrationMode, Obstacle> {
    let id = vm.id;
    let name = &vm.name;
    let at = vm
        .placement
        .ok_or_else(|| Obstacle::lasting("it has no node"))?;
    let reads_it = |task: &JobKind| matches!(task, JobKind::Restore(RestoreSource::Vm(of) | RestoreSource::Snapshot(of, _)) if *of == id);
    let has_job = !state.points_of(id).jobs.is_empty()
        || state.operations.is_stopping_for_restore(id)
        || state
            .points
            .vms
            .values()
            .flat_map(|points| &points.jobs)
            .any(|job| reads_it(&job.task));
    let is_promoting = state
        .disk_group(DiskId::of_vm(id))
        .is_some_and(|it| state.promotion_of(&it).is_some());
    let lacks_image = state
        .images
        .get(&vm.image())
        .is_some_and(|image| !image.holders.contains(&at.node));
    let passing = [
        (vm.desired.deleting, "it is being deleted"),
        (state.moves.active.contains_key(&id), "it is moving already"),
        (
            has_job,
            "a snapshot, backup, clone or restore of it is in progress",
        ),
        (is_promoting, "its failover is in progress"),
        (
            state.awaited_volume(id).is_some_and(|it| it.node.is_some()),
            "one of its volumes is on its way to it",
        ),
        (
            lacks_image && vm.has_been_started(),
            "its node is still fetching its image",
        ),
    ];
    let lasting = if state.moves.suspended.contains_key(&id) {
        Some(format!(
            "it is suspended: run `blixard vm resume {name}` first"
        ))
    } else if let Some((_, volume)) = state
        .volumes_of(id)
        .find(|(_, it)| it.node.is_none() || state.is_detaching(it))
    {
        Some(format!(
            "its volume {} is lost or being detached: see `blixard volume list`",
            volume.definition.name
        ))
    } else {
        let salvage = state
            .storage
            .salvages
            .values()
            .find(|salvage| salvage.vm == id);
        match salvage.map(|it| (it.at.node, &it.name)) {
            Some((node, Some(snapshot))) if state.history.lost.contains(&node) => Some(format!(
                "node {node} may have the last copy of its snapshot {snapshot}: start or remove that node"
            )),
            Some((_, Some(snapshot))) => {
                return Err(Obstacle::passing(format!(
                    "it is getting its snapshot {snapshot} back"
                )));
            }
            Some((node, None)) => Some(format!(
                "node {node} has its last writes from before a failover: start or remove that node"
            )),
            None => None,
        }
    };
    if let Some(reason) = lasting {
        return Err(Obstacle::lasting(reason));
    }
    if let Some((_, reason)) = passing.iter().find(|(holds, _)| *holds) {
        return Err(Obstacle::passing(*reason));
    }

    match vm.observed.as_ref().map(|seen| &seen.phase) {
        _ if !vm.may_have_guest() => Ok(MigrationMode::Stopped),
        _ if is_cold => Ok(MigrationMode::Cold),
        _ if state.definition(vm).hardware.disk_bus == DiskBus::Nvme => Err(Obstacle::lasting(
            "QEMU cannot move a running guest with NVMe: add --cold",
        )),
        _ if !state.definition(vm).hardware.devices.is_empty() => Err(Obstacle::lasting(
            "a running guest cannot leave the devices of its host: add --cold",
        )),
        _ if vm.is_running() => match attachment::attachment_obstacle(state, vm) {
            Some(reason) => Err(Obstacle::lasting(format!("{reason}, or add --cold"))),
            None => Ok(MigrationMode::Live),
        },
        Some(Phase::Failed { .. }) => Err(Obstacle::lasting("its guest has failed: add --cold")),
        _ => Err(Obstacle::passing("its guest is starting or stopping")),
    }
}

/// Returns the best of the nodes in `loads`: first those with KVM, then those that have to copy the least.
pub(super) fn best_target(
    state: &State,
    vm: &Vm,
    mode: MigrationMode,
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
    run: Option<&RunHardware>,
) -> Result<NodeId, Obstacle> {
    let strategy = state.definition(vm).placement.strategy;
    let from = vm.placement.map(|at| at.node);
    if let Some(node) = from.filter(|node| !open.contains(node)) {
        return Err(Obstacle::lasting(format!(
            "its node {node} does not answer"
        )));
    }

    let rank = |(node, load): (&NodeId, &Load<'_>)| {
        let fit = check_target(state, vm, mode, (*node, load), open, run);
        (
            *node,
            fit.map(|fit| {
                (
                    state.fallbacks_on(*node, &state.definition(vm)),
                    state.mib_to_copy(vm, *node),
                    fit.cost(strategy),
                )
            }),
        )
    };
    let ranks: Vec<_> = loads
        .iter()
        .filter(|(node, _)| Some(**node) != from)
        .map(rank)
        .collect();
    if let Some((_, best)) = ranks
        .iter()
        .filter_map(|(node, rank)| Some((rank.as_ref().ok()?, *node)))
        .min()
    {
        return Ok(best);
    }

    let refusals: Vec<_> = ranks
        .into_iter()
        .filter_map(|(node, rank)| Some((node, rank.err()?)))
        .collect();
    let listed = refusals
        .iter()
        .take(REASONS_MAX)
        .map(|(node, it)| format!("node {node}: {}", it.reason));
    let mut reason = Vec::from_iter(listed).join("; ");
    let fits_cold = |(node, _): &(NodeId, _)| {
        check_target(
            state,
            vm,
            MigrationMode::Cold,
            (*node, &loads[node]),
            open,
            None,
        )
        .is_ok()
    };
    if refusals.is_empty() {
        reason += "the cluster has no other node";
    } else if state.definition(vm).placement.node.is_some()
        && state.definition(vm).placement.node == from
    {
        reason = format!(
            "it is pinned to its node: run `blixard vm set {} --unset node` first",
            vm.name
        );
    } else if refusals.iter().any(fits_cold) {
        reason += "; --cold moves it with a reboot";
    }
    Err(Obstacle {
        reason,
        is_passing: refusals.iter().any(|(_, it)| it.is_passing),
    })
}

/// Checks that a node with a load can take a VM.
pub(crate) fn check_target(
    state: &State,
    vm: &Vm,
    mode: MigrationMode,
    (to, load): (NodeId, &Load<'_>),
    open: &BTreeSet<NodeId>,
    run: Option<&RunHardware>,
) -> Result<Fit, Obstacle> {
    let node = state
        .nodes
        .get(&to)
        .filter(|_| open.contains(&to) && !state.is_fenced(to));
    let node = node.ok_or_else(|| Obstacle::lasting("not reachable"))?;
    let fit = placement::can_move(state, node, vm, load, open).map_err(|reason| Obstacle {
        is_passing: reason.is_passing(),
        reason: reason.to_string(),
    })?;
    if let Some(obstacle) = failed_pool_of_replica(state, vm, to) {
        return Err(Obstacle::lasting(format!(
            "cannot use its replica: {obstacle}"
        )));
    }
    if mode == MigrationMode::Live {
        if !state.moves.hypervisors.contains_key(&to) {
            return Err(Obstacle::passing("has not reported its hypervisor yet"));
        }
        let run = run.cloned().or_else(|| host::likely_hardware(state, vm));
        run.map_or(Ok(()), |run| state.check_hardware(vm, &run, to))
            .map_err(Obstacle::lasting)?;
    }
    match state
        .moves
        .departures
        .values()
        .any(|left| (left.vm, left.at.node) == (vm.id, to))
    {
        true => Err(Obstacle::passing(
            "still has the files of the VM's last move",
        )),
        false => Ok(fit),
    }
}

/// Describes the failed pool that has a node's replica of a VM. The disks may have got another pool since. A replica
/// that is lost is copied anew.
fn failed_pool_of_replica(state: &State, vm: &Vm, node: NodeId) -> Option<String> {
    let volumes = state.volumes_of(vm.id).map(|(id, _)| id);
    volumes
        .chain([DiskId::of_vm(vm.id)])
        .filter(|disk| {
            state
                .pools
                .location(node, *disk)
                .is_some_and(|it| !it.is_lost)
        })
        .find_map(|disk| state.pools.obstacle_of_copy(node, disk))
}

//! Decides whether a VM can migrate, where to, and how. Requests, drains, rebalancing and apply use the same checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::host::{self, RunHardware};
use crate::placement::{self, Fit, Load};
use crate::point::{JobKind, RestoreSource};
use crate::vm::{DiskBus, Phase, Vm};
use crate::{DiskId, NodeId, State, VmId, attachment};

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
    /// Chooses the node for the migration of a VM, unless `only` names it. `run` is the hardware of the guest, if the
    /// VM's node has told it.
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
        let mode = migration_mode(self, vm, is_cold)?;
        let mut loads = self.loads(None);
        if let Some(only) = only {
            if !self.nodes.contains_key(&only) {
                return Err(Obstacle::lasting(format!(
                    "there is no node {only}: `blixard cluster status` lists them"
                )));
            }
            if vm.placement.is_some_and(|at| at.node == only) {
                return Err(Obstacle::lasting(format!("it is on node {only} already")));
            }
            loads.retain(|node, _| *node == only);
        }
        Ok((best_target(self, vm, mode, &loads, open, run)?, mode))
    }

    /// Returns the size of a VM's disks of which a node has no replica, in MiB.
    pub fn mib_to_copy(&self, vm: &Vm, node: NodeId) -> u64 {
        self.space_to_copy(vm, node).total_mib()
    }
}

/// Chooses the mode, and the best of the nodes in `loads`, for a VM whose node has not told the guest's hardware.
pub(super) fn choose_target(
    state: &State,
    vm: &Vm,
    is_cold: bool,
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> Result<(NodeId, MigrationMode), Obstacle> {
    let mode = migration_mode(state, vm, is_cold)?;
    Ok((best_target(state, vm, mode, loads, open, None)?, mode))
}

/// Checks all that does not depend on the new node, and returns the way in which a VM would migrate.
pub(crate) fn migration_mode(
    state: &State,
    vm: &Vm,
    is_cold: bool,
) -> Result<MigrationMode, Obstacle> {
    let Some(at) = vm.placement else {
        return Err(Obstacle::lasting("it has no node"));
    };
    check_files_are_ready(state, vm)?;
    if let Some(reason) = work_in_progress(state, vm, at.node) {
        return Err(Obstacle::passing(reason));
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

/// Checks that a VM has no saved memory, no lost volume, and no files left from a failover.
fn check_files_are_ready(state: &State, vm: &Vm) -> Result<(), Obstacle> {
    if state.moves.suspended.contains_key(&vm.id) {
        let name = &vm.name;
        return Err(Obstacle::lasting(format!(
            "it is suspended: run `blixard vm resume {name}` first"
        )));
    }
    for (_, volume) in state.volumes_of(vm.id) {
        if volume.node.is_none() || state.is_detaching(volume) {
            return Err(Obstacle::lasting(format!(
                "its volume {} is lost or being detached: see `blixard volume list`",
                volume.definition.name
            )));
        }
    }

    let mut salvages = state.storage.salvages.values();
    let Some(salvage) = salvages.find(|salvage| salvage.vm == vm.id) else {
        return Ok(());
    };
    let node = salvage.at.node;
    Err(match &salvage.name {
        Some(snapshot) if state.history.lost.contains(&node) => Obstacle::lasting(format!(
            "node {node} may have the last copy of its snapshot {snapshot}: start or remove that node"
        )),
        Some(snapshot) => Obstacle::passing(format!("it is getting its snapshot {snapshot} back")),
        None => Obstacle::lasting(format!(
            "node {node} has its last writes from before a failover: start or remove that node"
        )),
    })
}

/// Describes the work that has to end before a VM can leave its node.
fn work_in_progress(state: &State, vm: &Vm, node: NodeId) -> Option<&'static str> {
    if vm.desired.deleting {
        return Some("it is being deleted");
    }
    if state.moves.active.contains_key(&vm.id) {
        return Some("it is moving already");
    }
    if is_used_by_job(state, vm.id) {
        return Some("a snapshot, backup, clone or restore of it is in progress");
    }
    if let Some(group) = state.disk_group(DiskId::of_vm(vm.id))
        && state.promotion_of(&group).is_some()
    {
        return Some("its failover is in progress");
    }
    if let Some(volume) = state.awaited_volume(vm.id)
        && volume.node.is_some()
    {
        return Some("one of its volumes is on its way to it");
    }
    if let Some(image) = state.images.get(&vm.image())
        && !image.holders.contains(&node)
        && vm.has_been_started()
    {
        return Some("its node is still fetching its image");
    }
    None
}

/// Returns true if a VM has a job or stops for one, or if the restore of any VM reads its disks or snapshots.
fn is_used_by_job(state: &State, vm: VmId) -> bool {
    if !state.points_of(vm).jobs.is_empty() || state.operations.is_stopping_for_restore(vm) {
        return true;
    }
    let mut jobs = state.points.vms.values().flat_map(|points| &points.jobs);
    jobs.any(|job| match &job.task {
        JobKind::Restore(RestoreSource::Vm(source) | RestoreSource::Snapshot(source, _)) => {
            *source == vm
        }
        _ => false,
    })
}

/// Returns the best of the nodes in `loads`: first those with KVM, then those that have to copy the least.
fn best_target(
    state: &State,
    vm: &Vm,
    mode: MigrationMode,
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
    run: Option<&RunHardware>,
) -> Result<NodeId, Obstacle> {
    let definition = state.definition(vm);
    let from = vm.placement.map(|at| at.node);
    if let Some(node) = from
        && !open.contains(&node)
    {
        return Err(Obstacle::lasting(format!(
            "it is on node {node}, which does not answer"
        )));
    }

    let mut ranks = Vec::new();
    let mut refusals = Vec::new();
    for (&node, load) in loads {
        if Some(node) == from {
            continue;
        }
        match check_target(state, vm, mode, (node, load), open, run) {
            Ok(fit) => ranks.push((
                state.fallbacks_on(node, &definition),
                state.mib_to_copy(vm, node),
                fit.cost(definition.placement.strategy),
                node,
            )),
            Err(obstacle) => refusals.push((node, obstacle)),
        }
    }

    match ranks.into_iter().min() {
        Some((.., best)) => Ok(best),
        None => Err(Obstacle {
            reason: explain_refusals(state, vm, &refusals, loads, open),
            is_passing: refusals.iter().any(|(_, obstacle)| obstacle.is_passing),
        }),
    }
}

/// Says why no node can take a VM, with the next step if there is one.
fn explain_refusals(
    state: &State,
    vm: &Vm,
    refusals: &[(NodeId, Obstacle)],
    loads: &Loads<'_>,
    open: &BTreeSet<NodeId>,
) -> String {
    if refusals.is_empty() {
        return "the cluster has no other node".to_owned();
    }
    if let Some(at) = vm.placement
        && state.definition(vm).placement.node == Some(at.node)
    {
        return format!(
            "it is pinned to its node: run `blixard vm set {} --unset node` first",
            vm.name
        );
    }

    let listed = refusals
        .iter()
        .take(REASONS_MAX)
        .map(|(node, obstacle)| format!("node {node}: {}", obstacle.reason));
    let mut reason = Vec::from_iter(listed).join("; ");
    let fits_cold = refusals.iter().any(|(node, _)| {
        let target = (*node, &loads[node]);
        check_target(state, vm, MigrationMode::Cold, target, open, None).is_ok()
    });
    if fits_cold {
        reason += "; --cold moves it with a reboot";
    }
    reason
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
    let node = match state.nodes.get(&to) {
        Some(node) if open.contains(&to) && !state.is_fenced(to) => node,
        _ => return Err(Obstacle::lasting("not reachable")),
    };
    let fit = placement::can_migrate(state, node, vm, load, open).map_err(|reason| Obstacle {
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
        if let Some(run) = run.cloned().or_else(|| host::likely_hardware(state, vm)) {
            state
                .check_hardware(vm, &run, to)
                .map_err(Obstacle::lasting)?;
        }
    }

    let mut departures = state.moves.departures.values();
    if departures.any(|departure| departure.vm == vm.id && departure.at.node == to) {
        return Err(Obstacle::passing(
            "still has the files of the VM's last move",
        ));
    }
    Ok(fit)
}

/// Returns the reason why a node cannot use its replica of a VM, if the replica's pool has failed. That is the pool
/// where the replica lies, which may differ from the pool that the definition names now. A replica whose file is lost
/// is no obstacle, because the migration copies it anew.
fn failed_pool_of_replica(state: &State, vm: &Vm, node: NodeId) -> Option<String> {
    let volumes = state.volumes_of(vm.id).map(|(id, _)| id);
    volumes
        .chain([DiskId::of_vm(vm.id)])
        .filter(|disk| {
            state
                .pools
                .location(node, *disk)
                .is_some_and(|location| !location.is_lost)
        })
        .find_map(|disk| state.pools.obstacle_of_copy(node, disk))
}

//! Decides which VMs get protection, and where those of a lost node go. Also says why a VM is not protected.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::manual::{ReplicaPoint, are_complete};
use crate::copies::CopyRank;
use crate::disk::{DiskGroup, Promotion, Replica};
use crate::lease::AvailabilityChange;
use crate::limits::EVENT_REASON_BYTES_MAX;
use crate::placement::Load;
use crate::state::VmSet;
use crate::vm::{Placement, Rpo, Vm};
use crate::{DiskId, EventKind, NodeId, PointId, State, UnixMs, VmId, pool};

/// Voters below which the loss of a host can end the majority, so that a lease would only pause guests.
pub(super) const VOTERS_MIN: usize = 3;
/// A node is set aside while it was lost this often within this time.
const SET_ASIDE_LOSSES: usize = 3;
const SET_ASIDE_MS: u64 = 600_000;
/// Age of a replica whose host has rebooted since its last point.
const UNKNOWN_AGE_MS: u64 = u64::MAX;

/// Point of a replica, as its node knows it now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyAge {
    /// Instant of the point, by the clock of the VM's node.
    pub point_at: UnixMs,
    /// Upper bound of its age, measured by one clock.
    pub age_ms: u64,
    /// Time for which the VM's node has certainly been fenced, by a monotonic clock. Without a value, the time of day
    /// gives an estimate.
    #[doc(hidden)]
    pub fenced_ms: Option<u64>,
    /// Its place among the copies of its disks.
    rank: CopyRank,
    /// True if it has every write.
    is_complete: bool,
}

/// Failover of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedFailover {
    /// The VM.
    pub vm: VmId,
    /// Its present placement.
    pub from: Placement,
    /// Its new node, or the reason why it has none.
    pub to: Result<NodeId, String>,
    /// The replica on that node. A VM without disks needs none.
    pub copy: Option<CopyAge>,
}

/// Reason why a VM would not come back by itself after the loss of its host.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProtectionGap {
    /// The reason.
    pub reason: String,
    /// The next step for a user.
    pub advice: String,
}

impl CopyAge {
    /// Describes a point.
    pub fn new(point_at: UnixMs, age_ms: u64) -> Self {
        Self {
            point_at,
            age_ms,
            fenced_ms: None,
            rank: CopyRank::default(),
            is_complete: false,
        }
    }

    /// Returns true if the stamps show that this replica lacks no write which another replica has.
    fn has_writes_of(self, other: Self) -> bool {
        let (own_writes, _) = self.rank;
        let (other_writes, _) = other.rank;
        other_writes.is_some() && own_writes >= other_writes
    }

    /// Returns the reason why a VM may not fail over to this replica by itself.
    fn refusal(self, vm: &Vm, limit: Rpo, estimated_fenced_ms: u64) -> Option<String> {
        // The guest has written nothing since the fence.
        let fenced_ms = self.fenced_ms.unwrap_or(estimated_fenced_ms);
        if self.is_complete || self.age_ms <= limit.ms().saturating_add(fenced_ms) {
            return None;
        }
        let lack = match self.age_ms {
            UNKNOWN_AGE_MS => "may lack",
            _ => "lacks",
        };
        Some(format!(
            "its replica {lack} more than {limit}; `blixard vm failover {}` accepts that",
            vm.name
        ))
    }
}

impl ProtectionGap {
    /// Creates a reason with its advice.
    pub fn new(reason: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            advice: advice.into(),
        }
    }
}

/// Loads of the nodes, and the changes that one plan has made to them.
struct Room<'a, 'b> {
    before: &'b BTreeMap<NodeId, Load<'a>>,
    changed: BTreeMap<NodeId, Load<'a>>,
}

impl<'a> Room<'a, '_> {
    fn load(&self, node: NodeId) -> &Load<'a> {
        self.changed.get(&node).unwrap_or(&self.before[&node])
    }
}

impl State {
    /// Describes the replica of a VM from the answer of its node. `age_ms` is none if that node does not know the age.
    #[doc(hidden)]
    pub fn copy_age(&self, vm: VmId, point: &ReplicaPoint, age_ms: Option<u64>) -> CopyAge {
        let group = self.group_for_failover(DiskId::of_vm(vm));
        let rank = group.map(|group| self.rank_of_replica(&group, &point.stamps));
        CopyAge {
            rank: rank.unwrap_or_default(),
            is_complete: are_complete(self, &point.stamps),
            ..CopyAge::new(point.at, age_ms.unwrap_or(UNKNOWN_AGE_MS))
        }
    }

    /// Returns true if a VM has no data that a failover could lose.
    pub fn is_stateless(&self, vm: &Vm) -> bool {
        let definition = self.definition(vm);
        definition.disks.is_empty() && definition.volumes.is_empty()
    }

    /// Returns the protections that have to begin or end in a cluster with this many voters.
    pub fn plan_protections(&self, voters: usize) -> Vec<AvailabilityChange> {
        let change = |vm: &Vm| {
            let is_wanted = self.has_ha(vm) && lacks_for_failover(self, vm, voters).is_none();
            match (
                is_wanted,
                self.availability.protections.contains_key(&vm.id),
            ) {
                (true, false)
                    if !vm.desired.deleting && !self.moves.active.contains_key(&vm.id) =>
                {
                    Some(AvailabilityChange::Protect(vm.id))
                }
                (false, true) => Some(AvailabilityChange::Unprotect(vm.id)),
                _ => None,
            }
        };
        let protected = self.availability.protections.keys().copied();
        let ids: BTreeSet<VmId> = self
            .vms_in(VmSet::Replicated)
            .map(|vm| vm.id)
            .chain(protected)
            .collect();
        ids.iter()
            .filter_map(|id| change(self.vms.get(id)?))
            .collect()
    }

    /// Returns the nodes that were lost several times lately. They get VMs and replicas only if no other node can.
    pub fn nodes_set_aside(&self, now: UnixMs) -> BTreeSet<NodeId> {
        let mut losses: BTreeMap<NodeId, usize> = BTreeMap::new();
        // A cluster that has never protected a VM places VMs as earlier releases did.
        let events = self
            .history
            .events
            .iter()
            .filter(|_| !self.availability.leases.is_empty());
        for event in events.filter(|event| now.since_ms(event.at) < SET_ASIDE_MS) {
            if let EventKind::NodeLost { node } = event.what {
                *losses.entry(node).or_default() += 1;
            }
        }
        losses
            .into_iter()
            .filter(|(_, count)| *count >= SET_ASIDE_LOSSES)
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the VMs of these nodes that fail over by themselves, in the order in which they do.
    pub fn movable_vms(&self, nodes: &BTreeSet<NodeId>) -> Vec<&Vm> {
        let is_enforced = |vm: &&Vm| {
            self.availability
                .protections
                .get(&vm.id)
                .is_some_and(|it| it.is_enforced)
        };
        let enforced = nodes
            .iter()
            .flat_map(|node| self.vms_on(*node))
            .filter(is_enforced);
        let mut vms: Vec<&Vm> = enforced
            .filter(|vm| vm.should_run() && self.has_ha(vm))
            .collect();
        vms.sort_by_key(|vm| (Reverse(self.definition(vm).priority), vm.created_at, vm.id));
        vms
    }

    /// Plans the failover of the VMs of the `lost` nodes to `open` ones. `copy` returns the point of a VM's replica, if
    /// its node has answered.
    pub fn plan_moves(
        &self,
        lost: &BTreeSet<NodeId>,
        open: &BTreeSet<NodeId>,
        now: UnixMs,
        copy: impl Fn(VmId, NodeId) -> Option<CopyAge>,
    ) -> Vec<PlannedFailover> {
        moves(
            self,
            &self.loads(None),
            self.movable_vms(lost),
            &(open - lost),
            (now, &self.nodes_set_aside(now)),
            &copy,
        )
    }

    /// Returns the command for a planned move, unless the state already has the reason why there is none.
    #[doc(hidden)]
    pub fn step_of_failover(
        &self,
        planned: PlannedFailover,
        now: UnixMs,
    ) -> Option<AvailabilityChange> {
        let known = self.availability.protections.get(&planned.vm)?;
        if planned.to.is_err() && planned.to.as_ref().err() == known.obstacle.as_ref() {
            return None;
        }
        Some(AvailabilityChange::of_move(planned, now))
    }

    /// Returns an entry for each selected VM with `ha`: none if it is protected, otherwise the reason.
    pub fn protection_gaps(
        &self,
        is_selected: impl Fn(&Vm) -> bool,
    ) -> BTreeMap<VmId, Option<ProtectionGap>> {
        let vms: Vec<&Vm> = self
            .vms_in(VmSet::Replicated)
            .filter(|vm| is_selected(vm) && self.has_ha(vm))
            .collect();
        let nodes: BTreeSet<NodeId> = vms
            .iter()
            .filter_map(|vm| Some(vm.placement?.node))
            .collect();
        let loads = if nodes.is_empty() {
            BTreeMap::new()
        } else {
            self.loads(None)
        };
        let open: BTreeSet<NodeId> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| !self.history.lost.contains(node))
            .collect();

        // The state does not know the ages of replicas. It knows those that have fallen behind.
        let fresh = |_, _| Some(CopyAge::new(UnixMs(0), 0));
        let moves_of = |node| {
            let lost = BTreeSet::from([node]);
            moves(
                self,
                &loads,
                self.movable_vms(&lost),
                &(&open - &lost),
                (UnixMs(0), &BTreeSet::new()),
                &fresh,
            )
        };
        let mut moves: BTreeMap<VmId, PlannedFailover> = nodes
            .into_iter()
            .flat_map(moves_of)
            .map(|it| (it.vm, it))
            .collect();
        vms.into_iter()
            .map(|vm| (vm.id, gap(self, vm, moves.remove(&vm.id))))
            .collect()
    }
}

/// Returns the reason why no failover of a VM with `ha` is possible, so that its guest need not depend on a lease.
fn lacks_for_failover(state: &State, vm: &Vm, voters: usize) -> Option<ProtectionGap> {
    let name = &vm.name;
    if voters < VOTERS_MIN {
        let advice = "add hosts, or a small one with `blixard node --witness`, and see `blixard cluster voters`";
        return Some(ProtectionGap::new(
            format!("the cluster has fewer than {VOTERS_MIN} voters"),
            advice,
        ));
    }
    if let Some(node) = state.definition(vm).placement.node {
        let advice = format!("run `blixard vm set {name} --unset node`");
        return Some(ProtectionGap::new(
            format!("it is pinned to node {node}"),
            advice,
        ));
    }
    if vm.placement.is_none() {
        return Some(ProtectionGap::new(
            "it has no node",
            format!("see `blixard vm explain {name}`"),
        ));
    }

    let replicas = state.replicas_for_failover(vm);
    if state.is_stateless(vm) || replicas.values().any(|replica| replica.is_whole()) {
        return None;
    }
    Some(match replicas.keys().next() {
        Some(node) => ProtectionGap::new(
            format!("its replica on node {node} is not whole yet"),
            format!("wait; `blixard vm show {name}` shows the progress"),
        ),
        None if state.disk_group(DiskId::of_vm(vm.id)).is_none() => {
            ProtectionGap::new("it has no disk yet", "its first start makes one")
        }
        None => ProtectionGap::new(
            "it has no replica",
            "a replica needs another node that answers, has disk space, and can run the VM: see `blixard vm explain`",
        ),
    })
}

pub(super) fn moves<'a>(
    state: &'a State,
    loads: &BTreeMap<NodeId, Load<'a>>,
    vms: Vec<&'a Vm>,
    open: &BTreeSet<NodeId>,
    (now, set_aside): (UnixMs, &BTreeSet<NodeId>),
    copy: &dyn Fn(VmId, NodeId) -> Option<CopyAge>,
) -> Vec<PlannedFailover> {
    let mut room = Room {
        before: loads,
        changed: BTreeMap::new(),
    };
    let is_open = |node: &NodeId| open.contains(node) && !state.is_fenced(*node);

    let mut moves = Vec::new();
    for (vm, from) in vms.into_iter().filter_map(|vm| Some((vm, vm.placement?))) {
        let is_stateless = state.is_stateless(vm);
        let definition = state.definition(vm);
        let nodes = if is_stateless {
            state.nodes.keys().copied().collect()
        } else {
            state.whole_replicas(vm)
        };
        let fenced_at = state
            .availability
            .leases
            .get(&from.node)
            .and_then(|lease| lease.fenced_at);
        let fenced_ms = fenced_at.map_or(0, |at| now.since_ms(at));

        let limit = definition.max_loss();
        let copies = nodes.iter().filter_map(|node| copy(vm.id, *node));
        let recent =
            Vec::from_iter(copies.filter(|copy| copy.refusal(vm, limit, fenced_ms).is_none()));

        let choice = |node: NodeId| {
            let member = state
                .nodes
                .get(&node)
                .filter(|_| is_open(&node))
                .ok_or("it is lost")?;
            // A volume that is being detached stays behind, so its pool does not matter.
            let group = state.group_for_failover(DiskId::of_vm(vm.id));
            let mut disks = group.iter().flat_map(DiskGroup::disk_ids);
            if let Some(obstacle) = disks.find_map(|disk| state.pools.obstacle_of_copy(node, disk))
            {
                return Err(obstacle);
            }
            let fit = state
                .can_restart(member, vm, room.load(node), is_open)
                .map_err(|why| why.to_string())?;
            let copy = if is_stateless {
                None
            } else {
                Some(copy(vm.id, node).ok_or("it reports no point")?)
            };
            // The age of a replica may be unknown. It is recent enough if it has all writes of one that is.
            if let Some(copy) = copy
                && let Some(refusal) = copy.refusal(vm, limit, fenced_ms)
                && !recent.iter().any(|other| copy.has_writes_of(*other))
            {
                return Err(refusal);
            }
            let age_ms = copy.map(|copy| copy.age_ms);
            Ok((
                (
                    set_aside.contains(&node),
                    Reverse(copy.map(|copy| copy.rank)),
                    age_ms,
                    state.fallbacks_on(node, &definition),
                    fit.cost(definition.placement.strategy),
                    node,
                ),
                copy,
            ))
        };
        // A user has asked for the saved guest, and only a user may give its memory up.
        let choice = |node: NodeId| {
            if state.moves.suspended.contains_key(&vm.id) {
                let name = &vm.name;
                return Err(format!(
                    "it lacks the saved memory; `blixard vm failover {name}` accepts that"
                ));
            }
            choice(node)
        };
        let choices: Vec<_> = nodes
            .into_iter()
            .filter(|it| *it != from.node)
            .map(|it| (it, choice(it)))
            .collect();

        let best = choices
            .iter()
            .filter_map(|(_, choice)| choice.as_ref().ok())
            .min_by_key(|(rank, _)| *rank);
        moves.push(match best.copied() {
            Some(((.., node), copy)) => {
                room.changed
                    .entry(node)
                    .or_insert_with(|| loads[&node].clone())
                    .add(state, vm);
                PlannedFailover {
                    vm: vm.id,
                    from,
                    to: Ok(node),
                    copy,
                }
            }
            None => {
                let refusals = choices
                    .into_iter()
                    .filter_map(|(node, choice)| Some((node, choice.err()?)));
                PlannedFailover {
                    vm: vm.id,
                    from,
                    to: Err(summary(refusals)),
                    copy: None,
                }
            }
        });
    }
    moves
}

fn gap(state: &State, vm: &Vm, planned: Option<PlannedFailover>) -> Option<ProtectionGap> {
    const ROOM: &str =
        "start or add a node, or make room; `blixard cluster what-if` shows the plan";

    let voters = state
        .history
        .voters
        .iter()
        .filter(|voter| state.nodes.contains_key(voter))
        .count();
    if let Some(gap) = lacks_for_failover(state, vm, voters) {
        return Some(gap);
    }
    let name = &vm.name;
    let definition = state.definition(vm);
    let protection = state
        .availability
        .protections
        .get(&vm.id)
        .filter(|protection| protection.is_enforced);
    let lost = state
        .history
        .voters
        .intersection(&state.history.lost)
        .count();
    let is_voter = |at: Placement| {
        state.history.voters.contains(&at.node) && !state.history.lost.contains(&at.node)
    };
    let watchdog_failure = vm
        .placement
        .and_then(|at| state.availability.watchdog_failures.get(&at.node));
    let is_behind = !state
        .replicas_for_failover(vm)
        .values()
        .any(|replica| *replica == Replica::Whole);

    Some(
        match (
            protection.map(|protection| &protection.obstacle),
            planned.map(|planned| planned.to),
        ) {
            (None, _) if !vm.should_run() => {
                ProtectionGap::new("it does not run", "HA begins with its next start")
            }
            (None, _) => ProtectionGap::new(
                "its guard does not enforce the lease yet",
                "wait a moment; if this lasts, `blixard doctor` on its node says why",
            ),
            (Some(Some(obstacle)), _) => {
                let place = if pool::has_to_leave_pool(state, vm.id) {
                    "failed pool"
                } else {
                    "lost node"
                };
                ProtectionGap::new(format!("it cannot leave its {place} ({obstacle})"), ROOM)
            }
            (_, Some(Err(reason))) => {
                ProtectionGap::new(format!("no other node could take it ({reason})"), ROOM)
            }
            _ if (lost + usize::from(vm.placement.is_some_and(is_voter))) * 2 >= voters => {
                ProtectionGap::new(
                    "the loss of its node would end the majority",
                    "bring back the lost voters",
                )
            }
            _ if let Some(failure) = watchdog_failure => ProtectionGap::new(
                format!("nothing fences its host if the kernel hangs ({failure})"),
                "repair the device, or remove the setting `watchdog` of its node",
            ),
            _ if state.is_stateless(vm) => return None,
            _ if is_behind => ProtectionGap::new(
                "its replica has fallen behind",
                format!("`blixard vm show {name}` shows the cause"),
            ),
            _ if state.rpo_of(vm).ms() > definition.max_loss().ms() => ProtectionGap::new(
                format!(
                    "its replica may lack {}, and a failover accepts {}",
                    state.rpo_of(vm),
                    definition.max_loss()
                ),
                format!("change --rpo or --max-loss with `blixard vm set {name}`"),
            ),
            _ => return None,
        },
    )
}

/// Joins the reasons of nodes, as far as they fit into an event.
fn summary(refusals: impl Iterator<Item = (NodeId, String)>) -> String {
    let mut text =
        Vec::from_iter(refusals.map(|(node, reason)| format!("node {node}: {reason}"))).join("; ");
    text.truncate(text.floor_char_boundary(EVENT_REASON_BYTES_MAX));
    if text.is_empty() {
        "no other node has a whole replica".to_owned()
    } else {
        text
    }
}

impl AvailabilityChange {
    /// Returns the command that carries out a planned move, or records why there is none.
    pub fn of_move(planned: PlannedFailover, now: UnixMs) -> Self {
        let facts = format!("{} {} {}", planned.vm, planned.from.epoch, now.0);
        let mut promotion = PointId([0; 8]);
        blake3::Hasher::new()
            .update(facts.as_bytes())
            .finalize_xof()
            .fill(&mut promotion.0);
        match planned.to {
            Ok(node) => Self::MoveVm {
                vm: planned.vm,
                epoch: planned.from.epoch,
                to: Promotion::new(promotion, node),
                point_at: planned.copy.map(|copy| copy.point_at),
            },
            Err(reason) => Self::Strand {
                vm: planned.vm,
                reason,
            },
        }
    }
}

//! Decides which VMs get protection, and where the VMs of a lost node go.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::gaps::lacks_for_failover;
use super::manual::{ReplicaPoint, are_complete};
use crate::copies::CopyRank;
use crate::disk::{DiskGroup, Promotion};
use crate::lease::AvailabilityChange;
use crate::limits::EVENT_REASON_BYTES_MAX;
use crate::placement::{Fit, Load};
use crate::state::VmSet;
use crate::vm::{Placement, Rpo, Vm};
use crate::{DiskId, EventKind, NodeId, PointId, State, StreamId, UnixMs, VmId};

/// Fewest voters with which VMs get protection. With fewer, the loss of one host can end the majority. No failover is
/// possible then, so a lease would only pause guests.
pub(super) const VOTERS_MIN: usize = 3;
/// A node that was lost `SET_ASIDE_LOSSES` times within the last `SET_ASIDE_MS` is set aside: it gets VMs and replicas
/// only if no other node can take them.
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
    /// Stream of writes that it has beyond its point.
    #[doc(hidden)]
    pub stream: Option<StreamId>,
    /// Sort key among the copies of the same disks. A higher rank is a better copy.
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
    /// True if that replica has every flushed write.
    pub is_in_sync: bool,
}

impl CopyAge {
    /// Describes a point.
    pub fn new(point_at: UnixMs, age_ms: u64) -> Self {
        Self {
            point_at,
            age_ms,
            fenced_ms: None,
            stream: None,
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

    /// Returns the reason why an automatic failover may not use this replica: it may lack more writes than `limit`
    /// allows.
    fn refusal(self, vm: &Vm, limit: Rpo, estimated_fenced_ms: u64) -> Option<String> {
        if self.is_complete {
            return None;
        }
        // Ages come from clocks, which cannot prove that nothing is lost.
        if limit.is_zero() {
            return Some(format!(
                "its replica is not in sync; `blixard vm failover {}` accepts the loss",
                vm.name
            ));
        }
        // The guest has written nothing since the fence, so that part of the replica's age loses no data.
        let fenced_ms = self.fenced_ms.unwrap_or(estimated_fenced_ms);
        if self.age_ms <= limit.ms().saturating_add(fenced_ms) {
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

/// Plans the failovers of several VMs. Each planned failover takes room from the later ones.
pub(super) struct Planner<'a, 'b> {
    state: &'a State,
    /// Loads of the nodes before the plan.
    loads: &'b BTreeMap<NodeId, Load<'a>>,
    /// Loads of the nodes to which the plan has added VMs.
    changed_loads: BTreeMap<NodeId, Load<'a>>,
    /// Nodes that may get VMs, unless they are fenced.
    open: &'b BTreeSet<NodeId>,
    /// Nodes that get a VM only if no other node can.
    set_aside: BTreeSet<NodeId>,
    now: UnixMs,
    /// Returns the point of a VM's replica, if its node has answered.
    copy_on: &'b dyn Fn(VmId, NodeId) -> Option<CopyAge>,
}

impl State {
    /// Describes the replica of a VM from the answer of its node. `age_ms` is `None` if that node does not know the
    /// age.
    #[doc(hidden)]
    pub fn copy_age(&self, vm: VmId, point: &ReplicaPoint, age_ms: Option<u64>) -> CopyAge {
        let group = self.group_for_failover(DiskId::of_vm(vm));
        let rank = group.map(|group| self.rank_of_replica(&group, &point.stamps));
        CopyAge {
            rank: rank.unwrap_or_default(),
            is_complete: are_complete(self, &point.stamps),
            stream: point.stream,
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
        let protections = &self.availability.protections;
        let mut ids: BTreeSet<VmId> = self.vms_in(VmSet::Replicated).map(|vm| vm.id).collect();
        ids.extend(protections.keys());

        let mut changes = Vec::new();
        for vm in ids.iter().filter_map(|id| self.vms.get(id)) {
            let is_wanted = self.has_ha(vm) && lacks_for_failover(self, vm, voters).is_none();
            let is_protected = protections.contains_key(&vm.id);
            let may_begin = !vm.desired.deleting && !self.moves.active.contains_key(&vm.id);
            if is_wanted && !is_protected && may_begin {
                changes.push(AvailabilityChange::Protect(vm.id));
            } else if !is_wanted && is_protected {
                changes.push(AvailabilityChange::Unprotect(vm.id));
            }
        }
        changes
    }

    /// Returns the nodes that were lost several times lately. They get VMs and replicas only if no other node can.
    pub fn nodes_set_aside(&self, now: UnixMs) -> BTreeSet<NodeId> {
        // Without any lease, the cluster has never protected a VM. Such a cluster sets no node aside.
        if self.availability.leases.is_empty() {
            return BTreeSet::new();
        }

        let mut losses: BTreeMap<NodeId, usize> = BTreeMap::new();
        for event in &self.history.events {
            if let EventKind::NodeLost { node } = event.what
                && now.since_ms(event.at) < SET_ASIDE_MS
            {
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
        let mut vms = Vec::new();
        for vm in nodes.iter().flat_map(|node| self.vms_on(*node)) {
            let protection = self.availability.protections.get(&vm.id);
            let is_enforced = protection.is_some_and(|protection| protection.is_enforced);
            if is_enforced && vm.should_run() && self.has_ha(vm) {
                vms.push(vm);
            }
        }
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
        let loads = self.loads(None);
        let open = open - lost;
        Planner::new(self, &loads, &open, &copy)
            .at(now)
            .plan(self.movable_vms(lost))
    }

    /// Returns the command for a planned failover, or the command that records why none is possible. `None` if the
    /// state already has that reason, or if the VM is not protected.
    #[doc(hidden)]
    pub fn step_of_failover(
        &self,
        planned: PlannedFailover,
        now: UnixMs,
    ) -> Option<AvailabilityChange> {
        let protection = self.availability.protections.get(&planned.vm)?;
        if let Err(reason) = &planned.to
            && protection.obstacle.as_ref() == Some(reason)
        {
            return None;
        }
        Some(AvailabilityChange::of_move(planned, now))
    }
}

impl<'a, 'b> Planner<'a, 'b> {
    /// Begins a plan that ignores the recent losses of nodes, and the time since their fences.
    pub(super) fn new(
        state: &'a State,
        loads: &'b BTreeMap<NodeId, Load<'a>>,
        open: &'b BTreeSet<NodeId>,
        copy_on: &'b dyn Fn(VmId, NodeId) -> Option<CopyAge>,
    ) -> Self {
        Self {
            state,
            loads,
            changed_loads: BTreeMap::new(),
            open,
            set_aside: BTreeSet::new(),
            now: UnixMs(0),
            copy_on,
        }
    }

    /// Makes the plan for this time of day, so that the recent losses and fences count.
    pub(super) fn at(self, now: UnixMs) -> Self {
        Self {
            set_aside: self.state.nodes_set_aside(now),
            now,
            ..self
        }
    }

    /// Plans the failovers of the placed VMs, in the given order.
    pub(super) fn plan(mut self, vms: Vec<&'a Vm>) -> Vec<PlannedFailover> {
        let mut failovers = Vec::new();
        for vm in vms {
            let Some(from) = vm.placement else {
                continue;
            };
            let failover = self.plan_one(vm, from);
            if let Ok(node) = failover.to {
                let load = self
                    .changed_loads
                    .entry(node)
                    .or_insert_with(|| self.loads[&node].clone());
                load.add(self.state, vm);
            }
            failovers.push(failover);
        }
        failovers
    }

    /// Chooses the best node for a VM, or collects the reasons of all nodes.
    fn plan_one(&self, vm: &Vm, from: Placement) -> PlannedFailover {
        let state = self.state;
        let definition = state.definition(vm);
        let nodes = if state.is_stateless(vm) {
            state.nodes.keys().copied().collect()
        } else {
            state.whole_replicas(vm)
        };

        let limit = state.max_loss_of(vm);
        let fenced_ms = self.fenced_ms(from.node);
        let recent: Vec<CopyAge> = nodes
            .iter()
            .filter_map(|node| (self.copy_on)(vm.id, *node))
            .filter(|copy| copy.refusal(vm, limit, fenced_ms).is_none())
            .collect();

        let mut choices = Vec::new();
        let mut refusals = Vec::new();
        for node in nodes.into_iter().filter(|node| *node != from.node) {
            let (fit, copy) = match self.check_node(vm, node) {
                Ok(found) => found,
                Err(reason) => {
                    refusals.push((node, reason));
                    continue;
                }
            };
            let is_in_sync = copy.is_some_and(|copy| state.is_in_sync(vm.id, node, copy.stream));
            // The age of a replica may be unknown. The replica is recent enough if it has all writes of a recent one.
            if let Some(copy) = copy
                && !is_in_sync
                && let Some(reason) = copy.refusal(vm, limit, fenced_ms)
                && !recent.iter().any(|other| copy.has_writes_of(*other))
            {
                refusals.push((node, reason));
                continue;
            }

            // The lowest rank wins, so the data counts before the hardware and the load.
            let rank = (
                !is_in_sync,
                self.set_aside.contains(&node),
                Reverse(copy.map(|copy| copy.rank)),
                copy.map(|copy| copy.age_ms),
                state.fallbacks_on(node, &definition),
                fit.cost(definition.placement.strategy),
                node,
            );
            choices.push((
                rank,
                PlannedFailover {
                    vm: vm.id,
                    from,
                    to: Ok(node),
                    copy,
                    is_in_sync,
                },
            ));
        }

        match choices.into_iter().min_by_key(|(rank, _)| *rank) {
            Some((_, failover)) => failover,
            None => PlannedFailover {
                vm: vm.id,
                from,
                to: Err(summary(&refusals)),
                copy: None,
                is_in_sync: false,
            },
        }
    }

    /// Checks that a node can restart a VM. Returns how well the VM fits, and the replica unless the VM needs none.
    fn check_node(&self, vm: &Vm, node: NodeId) -> Result<(Fit, Option<CopyAge>), String> {
        let state = self.state;
        // A failover would lose the saved memory of a suspended VM. Only a user may accept that.
        if state.moves.suspended.contains_key(&vm.id) {
            let name = &vm.name;
            return Err(format!(
                "it lacks the saved memory; `blixard vm failover {name}` accepts that"
            ));
        }
        let member = match state.nodes.get(&node) {
            Some(member) if self.is_open(node) => member,
            _ => return Err("it is lost".to_owned()),
        };

        // A volume that is being detached stays behind, so its pool does not matter.
        let group = state.group_for_failover(DiskId::of_vm(vm.id));
        let mut disks = group.iter().flat_map(DiskGroup::disk_ids);
        if let Some(obstacle) = disks.find_map(|disk| state.pools.obstacle_of_copy(node, disk)) {
            return Err(obstacle);
        }

        let load = self.changed_loads.get(&node).unwrap_or(&self.loads[&node]);
        let fit = state
            .can_restart(member, vm, load, |other| self.is_open(*other))
            .map_err(|reason| reason.to_string())?;
        if state.is_stateless(vm) {
            return Ok((fit, None));
        }
        let copy = (self.copy_on)(vm.id, node).ok_or("it reports no point")?;
        Ok((fit, Some(copy)))
    }

    fn is_open(&self, node: NodeId) -> bool {
        self.open.contains(&node) && !self.state.is_fenced(node)
    }

    /// Estimates from the time of day for how long a node has been fenced.
    fn fenced_ms(&self, node: NodeId) -> u64 {
        let lease = self.state.availability.leases.get(&node);
        match lease.and_then(|lease| lease.fenced_at) {
            Some(fenced_at) => self.now.since_ms(fenced_at),
            None => 0,
        }
    }
}

/// Joins the reasons of nodes, as far as they fit into an event.
fn summary(refusals: &[(NodeId, String)]) -> String {
    if refusals.is_empty() {
        return "no other node has a whole replica".to_owned();
    }
    let reasons: Vec<String> = refusals
        .iter()
        .map(|(node, reason)| format!("node {node}: {reason}"))
        .collect();
    let mut text = reasons.join("; ");
    text.truncate(text.floor_char_boundary(EVENT_REASON_BYTES_MAX));
    text
}

impl AvailabilityChange {
    /// Returns the command that carries out a planned failover, or records why there is none.
    pub fn of_move(planned: PlannedFailover, now: UnixMs) -> Self {
        // The core has no randomness, so the id of the promotion is a hash.
        let facts = format!("{} {} {}", planned.vm, planned.from.epoch, now.0);
        let mut promotion = PointId([0; 8]);
        blake3::Hasher::new()
            .update(facts.as_bytes())
            .finalize_xof()
            .fill(&mut promotion.0);

        if planned.is_in_sync
            && let (Ok(node), Some(copy)) = (&planned.to, planned.copy)
            && let Some(stream) = copy.stream
        {
            return Self::MoveInSync {
                vm: planned.vm,
                epoch: planned.from.epoch,
                to: Promotion::new(promotion, *node),
                point_at: copy.point_at,
                stream,
            };
        }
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

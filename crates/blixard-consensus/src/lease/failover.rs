//! Fails over the protected VMs of fenced nodes, and those whose pool has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, AvailabilityChange, Change, Command, CopyAge, DiskId, HEALTHY_WITHIN_MS, NodeId, State,
    Vm, VmId,
};
use futures::StreamExt;

use crate::{Environment, Raft};

/// Time between two rounds for VMs that cannot fail over. A change of the state ends it early.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// Shortest time between two rounds.
const ROUND_WAIT_MIN: Duration = Duration::from_millis(10);
/// Shortest wait after a round in which no VM could fail over.
const STRANDED_WAIT: Duration = Duration::from_millis(500);
/// Questions to replicas, and writes, that are under way at once.
const AT_ONCE_MAX: usize = 100;
/// Time for which a failed pool may return before its VMs leave.
const POOL_WAIT: Duration = Duration::from_secs(15);

/// For each fenced node: the epoch of its lease, and the instant at which this process has learned of the fence. The
/// instant is monotonic, because a wall clock that jumps would let an old replica seem fresh.
#[derive(Default)]
struct Fences(BTreeMap<NodeId, (u64, Instant)>);

impl Fences {
    fn update(&mut self, state: &State, now: Instant) {
        let leases = &state.availability.leases;
        let fenced = state.fenced_nodes();
        self.0
            .retain(|node, (epoch, _)| fenced.contains(node) && leases[node].epoch == *epoch);
        for node in fenced {
            self.0.entry(node).or_insert((leases[&node].epoch, now));
        }
    }

    /// Returns the time for which the node of a VM has certainly been fenced at an instant.
    fn fenced_ms(&self, state: &State, vm: VmId, at: Instant) -> u64 {
        let node = state.node_of_disk(DiskId::of_vm(vm));
        let fence = node.and_then(|node| self.0.get(&node));
        fence.map_or(0, |(_, since)| ms_between(*since, at))
    }
}

/// Instants at which this process has learned that the pool of a VM has failed, and that its guest has ended.
#[derive(Default)]
struct PoolFailures {
    failed_at: BTreeMap<VmId, Instant>,
    /// By VM and the run that its eviction has begun. An eviction ends the guest of a VM whose pool has failed, so that
    /// the VM can fail over.
    ended_at: BTreeMap<(VmId, u64), Instant>,
}

impl PoolFailures {
    fn update(&mut self, state: &State, now: Instant) {
        let known = std::mem::take(self);
        for vm in state.vms_in_failed_pools() {
            let failed_at = known.failed_at.get(&vm.id).unwrap_or(&now);
            self.failed_at.insert(vm.id, *failed_at);
            if state.has_ended_eviction(vm) {
                let run = (vm.id, vm.desired.run);
                let ended_at = known.ended_at.get(&run).unwrap_or(&now);
                self.ended_at.insert(run, *ended_at);
            }
        }
    }

    /// Returns the VMs that have waited long enough for their pools.
    fn due(&self, now: Instant) -> BTreeSet<VmId> {
        let mut due = self.failed_at.clone();
        due.retain(|_, failed_at| now >= *failed_at + POOL_WAIT);
        due.into_keys().collect()
    }

    /// Returns the time for which a VM has certainly had no guest at an instant.
    fn ended_ms(&self, state: &State, vm: VmId, at: Instant) -> u64 {
        let run = state.vms.get(&vm).map(|vm| (vm.id, vm.desired.run));
        let ended_at = run.and_then(|run| self.ended_at.get(&run));
        ended_at.map_or(0, |since| ms_between(*since, at))
    }
}

fn ms_between(earlier: Instant, later: Instant) -> u64 {
    let time = later.saturating_duration_since(earlier);
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Fails VMs over whenever this node leads. `ask` gets the point of a VM's replica from its node, within a time limit.
/// Never returns.
pub async fn fail_over_vms<E: Environment, Point>(
    raft: Raft<E>,
    ask: impl Fn(NodeId, VmId) -> Point,
) where
    Point: Future<Output = Option<CopyAge>>,
{
    let mut applied = raft.watch();
    let mut fences = Fences::default();
    let mut pools = PoolFailures::default();
    loop {
        applied.notice();
        let is_leader = raft.view().is_leader();
        let is_idle = raft.read(|state| {
            fences.update(state, E::now());
            // The check of all protected VMs takes time, and only the leader needs it.
            if is_leader {
                pools.update(state, E::now());
            } else {
                pools = PoolFailures::default();
            }
            pools.failed_at.is_empty() && state.movable_vms(&state.fenced_nodes()).is_empty()
        });
        if is_idle {
            E::sleep(ROUND_WAIT_MIN).await;
            applied.changed().await;
        } else if run_round(&raft, &fences, &pools, &ask).await {
            E::sleep(ROUND_WAIT_MIN).await;
        } else {
            E::sleep(STRANDED_WAIT).await;
            let _ = E::timeout(RETRY_EVERY, applied.changed()).await;
        }
    }
}

/// Returns true if a VM has failed over.
async fn run_round<E: Environment, Point>(
    raft: &Raft<E>,
    fences: &Fences,
    pools: &PoolFailures,
    ask: &impl Fn(NodeId, VmId) -> Point,
) -> bool
where
    Point: Future<Output = Option<CopyAge>>,
{
    let view = raft.view();
    if !view.is_leader()
        || !raft
            .detector
            .leads_longer_than(view.term, raft.first_answers(), E::now())
    {
        return false;
    }
    let due = pools.due(E::now());
    let (open, questions) = raft.read(|state| {
        let open = view.heard_from(
            &state.nodes.keys().copied().collect(),
            u64::MAX,
            HEALTHY_WITHIN_MS,
        );
        let questions = replicas_to_ask(state, &due, &open);
        (open, questions)
    });
    let asked_at = E::now();
    let answers = futures::stream::iter(questions).map(|(vm, node)| {
        let point = ask(node, vm);
        async move { ((vm, node), point.await) }
    });
    let points: BTreeMap<_, _> = answers.buffered(AT_ONCE_MAX).collect().await;

    let now = E::wall_clock();
    let changes: Vec<AvailabilityChange> = raft.read(|state| {
        // The age of a replica, with the time for which its VM has certainly not written.
        let copy = |vm, node, idle_ms| {
            let mut copy = (*points.get(&(vm, node))?)?;
            copy.fenced_ms = Some(idle_ms);
            Some(copy)
        };
        let failovers = state.plan_moves(&state.fenced_nodes(), &open, now, |vm, node| {
            copy(vm, node, fences.fenced_ms(state, vm, asked_at))
        });
        let evictions = state.plan_evictions(&due, &open, now, |vm, node| {
            copy(vm, node, pools.ended_ms(state, vm, asked_at))
        });
        let failovers = failovers
            .into_iter()
            .filter_map(|planned| state.step_of_failover(planned, now));
        failovers.chain(evictions).collect()
    });
    let writes = futures::stream::iter(changes).map(|change| write(raft, change));
    writes
        .buffered(AT_ONCE_MAX)
        .collect::<Vec<bool>>()
        .await
        .contains(&true)
}

fn replicas_to_ask(
    state: &State,
    due: &BTreeSet<VmId>,
    open: &BTreeSet<NodeId>,
) -> Vec<(VmId, NodeId)> {
    let mut vms: Vec<&Vm> = state.movable_vms(&state.fenced_nodes());
    vms.extend(due.iter().filter_map(|vm| state.vms.get(vm)));
    let mut replicas = Vec::new();
    for vm in vms {
        for node in state.whole_replicas(vm) {
            if open.contains(&node) {
                replicas.push((vm.id, node));
            }
        }
    }
    replicas
}

/// Proposes a change. Returns true if it is a failover, and was applied. The state machine checks the fence when it
/// applies the change, so it does no harm if a later leader writes it.
async fn write<E: Environment>(raft: &Raft<E>, change: AvailabilityChange) -> bool {
    let is_failover = matches!(
        change,
        AvailabilityChange::MoveVm { .. } | AvailabilityChange::MoveInSync { .. }
    );
    let at = E::wall_clock();
    let by = Actor::Node(raft.node);
    let outcome = raft
        .propose(&Command {
            request: None,
            at,
            by,
            change: Change::Availability(change),
        })
        .await;
    let is_applied = matches!(outcome, Ok(Ok(_)));
    if !is_applied {
        tracing::debug!(?outcome, "a decision about a failover was not applied");
    }
    is_failover && is_applied
}

//! Moves the protected VMs of fenced nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{
    Actor, AvailabilityChange, Change, Command, CopyAge, DiskId, HEALTHY_WITHIN_MS, NodeId, State,
    VmId,
};
use futures::StreamExt;

use crate::{Environment, Raft};

/// Time between two rounds for VMs that cannot move. A change of the state ends it early.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// Shortest time between two rounds, and that after a round in which no VM could move.
const ROUND_WAIT_MIN: Duration = Duration::from_millis(10);
const STRANDED_WAIT: Duration = Duration::from_millis(500);
/// Time in which all running nodes have answered a new leader.
const FIRST_ANSWERS: Duration = Duration::from_secs(1);
/// Questions to replicas, and writes, that are under way at once.
const AT_ONCE_MAX: usize = 100;

/// For each fenced node: the epoch of its lease, and the instant at which this process has learned of the fence. A wall
/// clock that jumps would let an old replica seem fresh.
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
        match node.and_then(|node| self.0.get(&node)) {
            Some((_, since)) => at.saturating_duration_since(*since).as_millis() as u64,
            None => 0,
        }
    }
}

/// Moves VMs whenever this node leads. `ask` gets the point of a VM's replica from its node, within a time limit. Never
/// returns.
pub async fn move_vms<E: Environment, Point>(raft: Raft<E>, ask: impl Fn(NodeId, VmId) -> Point)
where
    Point: Future<Output = Option<CopyAge>>,
{
    let mut applied = raft.watch();
    let mut fences = Fences::default();
    loop {
        applied.notice();
        raft.read(|state| fences.update(state, E::now()));
        if raft.read(|state| {
            state.fenced_nodes().is_empty() || state.movable_vms(&state.fenced_nodes()).is_empty()
        }) {
            E::sleep(ROUND_WAIT_MIN).await;
            applied.changed().await;
        } else if run_round(&raft, &fences, &ask).await {
            E::sleep(ROUND_WAIT_MIN).await;
        } else {
            E::sleep(STRANDED_WAIT).await;
            let _ = E::timeout(RETRY_EVERY, applied.changed()).await;
        }
    }
}

/// Returns true if a VM has moved.
async fn run_round<E: Environment, Point>(
    raft: &Raft<E>,
    fences: &Fences,
    ask: &impl Fn(NodeId, VmId) -> Point,
) -> bool
where
    Point: Future<Output = Option<CopyAge>>,
{
    let view = raft.view();
    if !view.is_leader()
        || !raft
            .detector
            .leads_longer_than(view.term, FIRST_ANSWERS, E::now())
    {
        return false;
    }
    let (open, questions) = raft.read(|state| {
        let open = view.heard_from(
            &state.nodes.keys().copied().collect(),
            u64::MAX,
            HEALTHY_WITHIN_MS,
        );
        let questions = replicas_to_ask(state, &open);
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
        let mut moves = state.plan_moves(&state.fenced_nodes(), &open, now, |vm, node| {
            let mut copy = (*points.get(&(vm, node))?)?;
            copy.fenced_ms = Some(fences.fenced_ms(state, vm, asked_at));
            Some(copy)
        });
        let obstacle = |vm: VmId| state.availability.protections.get(&vm)?.obstacle.as_ref();
        moves.retain(|planned| {
            planned.to.is_ok() || planned.to.as_ref().err() != obstacle(planned.vm)
        });
        moves
            .into_iter()
            .map(|planned| AvailabilityChange::of_move(planned, now))
            .collect()
    });
    let writes = futures::stream::iter(changes).map(|change| write(raft, change));
    writes
        .buffered(AT_ONCE_MAX)
        .collect::<Vec<bool>>()
        .await
        .contains(&true)
}

fn replicas_to_ask(state: &State, open: &BTreeSet<NodeId>) -> Vec<(VmId, NodeId)> {
    let vms = state.movable_vms(&state.fenced_nodes()).into_iter();
    let pairs = vms.flat_map(|vm| {
        state
            .whole_replicas(vm)
            .into_iter()
            .map(|node| (vm.id, node))
    });
    pairs.filter(|(_, node)| open.contains(node)).collect()
}

/// Returns true if the change has moved a VM. Apply checks the fence, so any leader may write it.
async fn write<E: Environment>(raft: &Raft<E>, change: AvailabilityChange) -> bool {
    let is_move = matches!(change, AvailabilityChange::MoveVm { .. });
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
    if !matches!(outcome, Ok(Ok(_))) {
        tracing::debug!(?outcome, "a decision about a failover was not applied");
    }
    is_move && matches!(outcome, Ok(Ok(_)))
}

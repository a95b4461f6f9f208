//! Tasks of the leader besides the log: voters, the placement of VMs, copies of images, and the feature level.
//!
//! [`blixard_core`] takes all decisions. While its node leads, this module requests them and writes them to the log. It
//! runs after changes of the state and at a regular interval, because a node that stops answering does not change the
//! state. It stops when its task is dropped. A decision that could not be written is taken again in the next round.
mod direct;
mod group;
mod handover;
mod leader_term;
mod level;
mod vm_plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{
    Actor, COPY_LOST_AFTER_MS, Change, Command, FAILING_AFTER_MS, FeatureLevel, HEALTHY_WITHIN_MS,
    ImageId, MembershipStep, NodeId, Note, Outcome, RaftView, State, VmId,
};
use blixard_runtime::metrics::{LEADER_LOOP, Metrics};
use blixard_runtime::trace;
use futures::future::{TryJoinAll, try_join_all};
use tracing::{Instrument, info_span};

use crate::environment::LARGE_MEMBERS;
use crate::{Environment, GroupView, Raft};
pub use handover::prefer_nearest_leader;
use leader_term::LeaderTerm;
use vm_plan::VmFacts;

/// Maximum wait between two rounds of the leader. Nodes that have stopped answering are noticed only in a round.
const TICK: Duration = Duration::from_millis(250);
/// The same wait in a large cluster. Each round looks at all members, and their news takes a second to arrive anyway.
const LARGE_TICK: Duration = Duration::from_secs(1);
/// Maximum wait of a node that does not lead. The watchdog expects this loop to keep running on every node.
const FOLLOWER_TICK: Duration = Duration::from_secs(5);
/// Minimum wait between two rounds. Changes in this time are handled together, which saves work when there are many
/// writes.
const GATHER: Duration = Duration::from_millis(10);
/// Maximum log lag of a learner that counts as caught up: a few batches, which it applies at once.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// Maximum number of decisions of one kind that a round writes as entries of their own. The next rounds decide the
/// others again, by what is known then.
const WRITES_MAX: usize = 100;

/// Returns the nodes that may receive VMs, or `None` while a new leader still waits for answers. A node without an
/// answer is excluded: after an election it is probably the lost leader, and a VM placed on a dead node stays there.
fn schedulable_nodes(
    view: &GroupView,
    members: &BTreeSet<NodeId>,
    is_new_leader: bool,
) -> Option<BTreeSet<NodeId>> {
    let awaits_answer = members
        .iter()
        .any(|node| *node != view.node && matches!(view.silent_ms.get(node), Some(None)));
    if awaits_answer && is_new_leader {
        return None;
    }
    Some(view.heard_from(members, u64::MAX, HEALTHY_WITHIN_MS))
}

/// Does the leader's work whenever this node leads. Never returns.
pub async fn run<E: Environment>(raft: Raft<E>, metrics: Arc<Metrics>) {
    futures::future::join(run_rounds(&raft, &metrics), level::raise_to_latest(&raft)).await;
}

async fn run_rounds<E: Environment>(raft: &Raft<E>, metrics: &Metrics) {
    let mut applied = raft.watch();
    let mut leader_term: Option<LeaderTerm> = None;
    let turns = metrics.turns_of(LEADER_LOOP);
    loop {
        turns.inc();
        let view = raft.view();
        if view.is_leader() {
            let now = E::now();
            let held = match leader_term.take() {
                Some(held) if held.term == view.term => held,
                _ => {
                    tracing::info!(term = view.term, "this node became the leader");
                    LeaderTerm::new(view.term, now)
                }
            };
            let held = leader_term.insert(held);
            held.record(&view, now);
            metrics.leader_rounds.inc();
            if let Err(error) = run_round(raft, &view, held, now).await {
                metrics.leader_failures.inc();
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to carry out a decision of the leader; retrying"
                );
            }
        } else if leader_term.take().is_some() {
            tracing::info!(
                leader = view.leader.map(|leader| leader.0),
                "this node is no longer the leader"
            );
        }
        if leader_term.is_none() && raft.wait_as_follower(FOLLOWER_TICK).await {
            continue;
        }
        E::sleep(GATHER).await;
        // Wake at changes of the group only if it has a few learners. With many, their answers would start a round all
        // the time.
        let awaits_learners =
            view.is_leader() && (1..=LARGE_MEMBERS).contains(&view.learners.len());
        let change_or_caught_up = async {
            tokio::select! {
                // Polls in this order, because a random order would make simulations with the same seed differ.
                biased;
                () = applied.changed() => {}
                // A learner that has caught up does not change the state.
                () = raft.group_changed(), if awaits_learners => {}
            }
        };
        let is_large = view.learners.len() > LARGE_MEMBERS;
        let tick = if is_large { LARGE_TICK } else { TICK };
        let _ = E::timeout(tick, change_or_caught_up).await;
    }
}

fn decision<E: Environment>(leader: NodeId, change: Change) -> Command {
    Command {
        request: None,
        at: E::wall_clock(),
        by: Actor::Node(leader),
        change,
    }
}

/// Logs a rejection. The state has changed since the decision, and the next round decides again.
fn log_rejection(outcome: Outcome) {
    if let Err(rejection) = outcome {
        tracing::debug!(%rejection, "a decision was rejected, because the state has changed");
    }
}

/// Writes a decision of this leader.
async fn propose<E: Environment>(
    raft: &Raft<E>,
    leader: NodeId,
    change: Change,
) -> anyhow::Result<()> {
    let outcome = raft.propose(&decision::<E>(leader, change)).await;
    log_rejection(outcome.context("write a decision of the leader to the log")?);
    Ok(())
}

/// Writes placements. They share a log entry if the feature level allows it, except those that belong to a trace.
async fn place<E: Environment>(
    raft: &Raft<E>,
    leader: NodeId,
    placements: Vec<(VmId, NodeId, u64)>,
) -> anyhow::Result<()> {
    let has_batches = raft.read(|state| state.level >= FeatureLevel::FOURTH);
    let mut together = Vec::new();
    let mut alone = Vec::new();
    for (id, node, epoch) in placements {
        if alone.len() == WRITES_MAX {
            // Later placements count on the earlier ones, so the next round decides all the rest.
            break;
        }
        let change = Change::PlaceVm { id, node, epoch };
        match raft.trace_of(id) {
            None if has_batches => together.push(decision::<E>(leader, change)),
            parent => {
                let span = trace::under(
                    parent,
                    || info_span!(target: trace::TARGET, "place", vm = %id, node = node.0),
                );
                alone.push(propose(raft, leader, change).instrument(span));
            }
        }
    }

    write_all(alone.into_iter()).await?;
    let outcomes = raft.propose_all(&together).await;
    let outcomes = outcomes.context("write placements to the log")?;
    outcomes.into_iter().for_each(log_rejection);
    Ok(())
}

/// Carries out up to [`WRITES_MAX`] writes at the same time. Each waits for a majority, which may be far away. One
/// after the other, many writes would delay the next decisions by minutes.
fn write_all<F: Future<Output = anyhow::Result<()>>>(
    writes: impl Iterator<Item = F>,
) -> TryJoinAll<F> {
    try_join_all(writes.take(WRITES_MAX))
}

/// Returns the group as the decisions about voters and notes see it.
fn raft_view(view: &GroupView, leader_term: &LeaderTerm, now: Instant) -> RaftView {
    let others = view
        .voters
        .union(&view.learners)
        .copied()
        .filter(|node| *node != view.node);
    let caught_up = view
        .matched
        .iter()
        .filter(|(_, index)| **index + CAUGHT_UP_ENTRIES >= view.last_log)
        .filter(|(node, _)| leader_term.direct.may_vote(**node));
    RaftView {
        leader: view.node,
        voters: view.voters.clone(),
        learners: view.learners.clone(),
        caught_up: caught_up
            .map(|(node, _)| *node)
            .chain([view.node])
            .collect(),
        silent_ms: others
            .filter_map(|node| Some((node, leader_term.silent_ms(view, node, now)?)))
            .collect(),
        steady: leader_term.steady(now),
    }
}

/// Decisions of one round, all from the same state.
struct RoundPlan {
    membership: Option<MembershipStep>,
    placements: Vec<(VmId, NodeId, u64)>,
    /// Copies of images that nodes have to fetch.
    copies: Vec<(ImageId, NodeId)>,
    /// Steps of operations, drains and expiries, and then the ends and starts of prefetches.
    changes: Vec<Change>,
    notes: Vec<Note>,
    /// Facts for the plan of the replicas, which may run on another thread.
    facts: VmFacts,
}

fn plan_round<E: Environment>(
    state: &State,
    index: u64,
    view: &GroupView,
    leader_term: &mut LeaderTerm,
    first_answers: Duration,
    now: Instant,
) -> RoundPlan {
    let leader_ms = leader_term.age_ms(now);
    let is_new_leader = Duration::from_millis(leader_ms) < first_answers;
    let members: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
    let raft_view = raft_view(view, leader_term, now);
    let open = schedulable_nodes(view, &members, is_new_leader);
    let set_aside = state.nodes_set_aside(E::wall_clock());
    let present = view.heard_from(&members, leader_ms, COPY_LOST_AFTER_MS);
    let notes = state.plan_notes(&raft_view, view.term);
    let steady = view.heard_from(&members, leader_ms, FAILING_AFTER_MS);

    let prefetch_ends = state.plan_prefetch_ends(&steady, E::wall_clock());
    let prefetches = state.plan_prefetches(&steady, E::wall_clock());
    let mut changes = Vec::new();
    if let Some(open) = &open {
        changes.extend(state.plan_operations(open, &steady, E::wall_clock()));
        changes.extend(state.plan_drains(open, E::wall_clock()));
        changes.extend(state.plan_expiry(E::wall_clock()));
    }
    for (image, node) in prefetch_ends {
        changes.push(Change::EndPrefetch {
            image,
            node,
            is_refused: false,
        });
    }
    for (image, node, reason) in prefetches {
        changes.push(Change::Prefetch {
            image,
            node,
            reason,
        });
    }

    let copies = state.plan_copies(&present);
    let facts = VmFacts {
        index,
        voters: view.voters.len(),
        open,
        set_aside,
        present,
    };
    let placements = leader_term.planner.placements(&facts, state);
    RoundPlan {
        membership: state.plan_membership(&raft_view),
        placements,
        copies,
        changes,
        notes,
        facts,
    }
}

async fn run_round<E: Environment>(
    raft: &Raft<E>,
    view: &GroupView,
    leader_term: &mut LeaderTerm,
    now: Instant,
) -> anyhow::Result<()> {
    let RoundPlan {
        membership: step,
        placements,
        copies,
        changes,
        mut notes,
        facts,
    } = raft.read_with_index(|state, index| {
        plan_round::<E>(state, index, view, leader_term, raft.first_answers(), now)
    });
    let planned_ago_ms = leader_term.note_step(step.as_ref(), now);
    let replication = leader_term
        .planner
        .replication(facts, raft)
        .await
        .context("plan replicas")?;
    place(raft, view.node, placements).await?;
    let copies = copies
        .into_iter()
        .map(|(image, node)| Change::WantCopy { image, node });
    write_all(copies.map(|change| propose(raft, view.node, change))).await?;
    let replication = replication
        .into_iter()
        .map(|change| propose(raft, view.node, change));
    let changes = changes
        .into_iter()
        .map(|change| propose(raft, view.node, change));
    futures::future::try_join(write_all(replication), write_all(changes)).await?;
    if raft.is_joint() {
        // The change from the old voters to the new ones is not complete. A later round records the final voters.
        notes.retain(|note| !matches!(note, Note::Voters(_)));
    }
    write_all(
        notes
            .into_iter()
            .map(|note| propose(raft, view.node, Change::Note(note))),
    )
    .await?;
    if raft.view().term != view.term {
        // The term ended while the decisions were written. Another leader may have changed the voters since.
        return Ok(());
    }
    group::adapt(raft, view, leader_term, step, planned_ago_ms, now).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use blixard_core::State;

    use super::*;

    /// Returns the view of node 2 as leader of three, with the times since the other two last answered.
    pub(super) fn view(silent_ms: [Option<u64>; 2]) -> (GroupView, BTreeSet<NodeId>) {
        let members = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]);
        let view = GroupView {
            node: NodeId(2),
            leader: Some(NodeId(2)),
            term: 2,
            voters: members.clone(),
            changing: false,
            learners: BTreeSet::new(),
            silent_ms: BTreeMap::from([(NodeId(1), silent_ms[0]), (NodeId(3), silent_ms[1])]),
            matched: BTreeMap::new(),
            last_log: 9,
            committed: 9,
            applied: 9,
            snapshot: 0,
            stopped: None,
        };
        (view, members)
    }

    #[test]
    fn a_new_leader_schedules_no_vms_on_nodes_that_have_not_answered() {
        let (lost_one, members) = view([None, Some(20)]);
        assert_eq!(
            schedulable_nodes(&lost_one, &members, true),
            None,
            "node 1 may only be slow to answer"
        );
        let open = BTreeSet::from([NodeId(2), NodeId(3)]);
        assert_eq!(
            schedulable_nodes(&lost_one, &members, false),
            Some(open.clone())
        );
        let (fell_silent, members) = view([Some(HEALTHY_WITHIN_MS + 1), Some(20)]);
        assert_eq!(schedulable_nodes(&fell_silent, &members, false), Some(open));
        let (all_answered, members) = view([Some(40), Some(20)]);
        assert_eq!(
            schedulable_nodes(&all_answered, &members, true),
            Some(members.clone()),
            "a new leader waits although all members have answered"
        );
    }

    /// Returns the view of a leader that was elected a moment ago, and a state in which node 3 is no longer a member.
    fn after_election(silent_ms: [Option<u64>; 2]) -> (RaftView, State) {
        let (view, _) = view(silent_ms);
        let now = Instant::now();
        let mut leader_term = LeaderTerm::new(view.term, now);
        leader_term.record(&view, now);

        let mut state = State::default();
        for id in [NodeId(1), NodeId(2)] {
            state.nodes.insert(
                id,
                crate::testing::node(id, crate::testing::absent(), "0.1.0"),
            );
        }
        (raft_view(&view, &leader_term, now + TICK), state)
    }

    #[test]
    fn a_new_leader_removes_no_voter_before_the_remaining_ones_have_answered() {
        let (view, state) = after_election([None, Some(20)]);
        assert_eq!(
            state.plan_membership(&view),
            None,
            "node 1 may be dead, and node 2 alone is no majority of two"
        );
        let (view, state) = after_election([Some(20), Some(20)]);
        assert_eq!(
            state.plan_membership(&view),
            Some(MembershipStep::Remove(NodeId(3)))
        );
    }

    #[test]
    fn a_lost_node_is_back_only_when_it_has_answered_the_new_leader() {
        for (silent_ms, is_back) in [(None, false), (Some(20), true)] {
            let (view, mut state) = after_election([silent_ms, Some(20)]);
            state.history.lost.insert(NodeId(1));
            assert_eq!(
                state.plan_notes(&view, 2).contains(&Note::Back(NodeId(1))),
                is_back
            );
        }
    }

    #[tokio::test]
    async fn the_writes_of_a_round_run_concurrently() {
        let all = tokio::sync::Barrier::new(WRITES_MAX);
        // One more would wait for ever.
        let writes = (0..=WRITES_MAX).map(|_| async {
            all.wait().await;
            anyhow::Ok(())
        });
        let written = tokio::time::timeout(Duration::from_secs(60), write_all(writes))
            .await
            .expect("the writes wait for each other");
        assert_eq!(written.unwrap().len(), WRITES_MAX);
    }
    #[tokio::test]
    async fn the_next_leader_completes_a_change_of_voters() {
        use crate::testing;
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft =
            testing::leader_with_incomplete_voter_change(&dir.path().join("raft"), &transport)
                .await;
        assert!(raft.is_joint());
        let completed = async {
            while raft.is_joint() {
                let _ = tokio::time::timeout(TICK, raft.group_changed()).await;
            }
        };
        tokio::select! {
            () = run(raft.clone(), Arc::default()) => {}
            completed = tokio::time::timeout(Duration::from_secs(60), completed) => assert!(completed.is_ok()),
        }
        assert_eq!(raft.view().voters, BTreeSet::from([testing::NODE]));
        raft.shutdown().await;
        transport.close().await;
    }
    #[tokio::test]
    async fn a_change_of_voters_is_completed_while_the_next_voter_is_awaited() {
        use crate::testing;
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft =
            testing::leader_with_incomplete_voter_change(&dir.path().join("raft"), &transport)
                .await;
        let node = testing::node(testing::NODE, transport.id(), "0.5.0");
        testing::create_cluster(&raft, node).await;
        while let Some(level) = raft.read(State::plan_level) {
            let rise = testing::command(Change::RaiseLevel { level });
            raft.propose(&rise).await.unwrap().unwrap();
        }
        let view = raft.view();
        let now = Instant::now();
        let mut leader_term = LeaderTerm::new(view.term, now);
        let step = Some(MembershipStep::Promote(NodeId(2)));
        group::adapt(&raft, &view, &mut leader_term, step, 0, now)
            .await
            .unwrap();
        assert!(!raft.is_joint());
        raft.shutdown().await;
        transport.close().await;
    }
    #[tokio::test]
    async fn a_view_of_an_earlier_term_changes_no_voters() {
        use crate::testing;
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft =
            testing::leader_with_incomplete_voter_change(&dir.path().join("raft"), &transport)
                .await;
        let mut view = raft.view();
        view.term -= 1;
        let now = Instant::now();
        run_round(&raft, &view, &mut LeaderTerm::new(view.term, now), now)
            .await
            .unwrap();
        assert!(
            raft.is_joint(),
            "the change was completed by a view of an earlier term"
        );
        raft.shutdown().await;
        transport.close().await;
    }
    #[tokio::test]
    async fn a_change_of_voters_without_a_majority_times_out() {
        use crate::testing;
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        raft.add_learners(BTreeMap::from([(NodeId(2), testing::absent())]))
            .await
            .unwrap();
        let change = raft.set_voters(BTreeSet::from([testing::NODE, NodeId(2)]));
        let error = tokio::time::timeout(Duration::from_secs(60), change)
            .await
            .expect("the change has no time limit")
            .unwrap_err();
        assert!(
            format!("{error:#}").contains("no majority agreed"),
            "{error:#}"
        );
        raft.shutdown().await;
        transport.close().await;
    }
}

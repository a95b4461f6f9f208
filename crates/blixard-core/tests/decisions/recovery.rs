//! Tests of the recovery of a cluster without a majority: when it is allowed, with which node, and which losses it
//! reports.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Actor, Change, Command, Generation, LogPosition, LogStatus, NodeId, RecoveryPlan,
    RecoveryRefusal, State, UnixMs, elections,
};

use crate::generator::{USER, image, node, prelude};

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

fn at(term: u64, index: u64) -> LogPosition {
    LogPosition { term, index }
}

/// Returns the log status of a node that hears no leader: the voters, the last committed entry and the further entries
/// that it knows.
fn log_status(voters: &[u64], committed: LogPosition, tail: &[LogPosition]) -> LogStatus {
    let term = tail.last().map_or(committed.term, |last| last.term);
    LogStatus {
        term,
        committed,
        tail: tail.to_vec(),
        voters: vec![nodes(voters)],
        ..LogStatus::default()
    }
}

/// Returns the state of a cluster of nodes 1 to `count`.
fn cluster(count: u64) -> State {
    let mut state = State::default();
    for command in prelude(u8::try_from(count).unwrap()) {
        state.apply(&command).unwrap();
    }
    state
}

fn plan(members: u64, answering: &[(u64, LogStatus)]) -> Result<RecoveryPlan, RecoveryRefusal> {
    let statuses: BTreeMap<_, _> = answering
        .iter()
        .map(|(node, log_status)| (NodeId(*node), log_status.clone()))
        .collect();
    cluster(members).plan_recovery(&statuses, None)
}

#[test]
fn one_of_three_nodes_continues_with_a_possible_loss() {
    let plan = plan(3, &[(1, log_status(&[1, 2, 3], at(4, 90), &[at(4, 92)]))]).unwrap();
    assert_eq!(
        (plan.node, plan.survivors, plan.lost),
        (NodeId(1), nodes(&[1]), nodes(&[2, 3]))
    );
    assert_eq!((plan.after, plan.may_lose), (at(4, 92), true));
    assert!(
        plan.generation > Generation::of(u64::from(u32::MAX)),
        "elections alone cannot reach it"
    );
    assert_eq!(elections(plan.generation.first_term() + 3), 3);
}

#[test]
fn entries_that_need_a_survivor_to_be_committed_are_not_lost() {
    // Two of four nodes are no majority, so the two lost ones cannot have committed anything alone.
    let both = [1, 2].map(|node| (node, log_status(&[1, 2, 3, 4], at(4, 90), &[])));
    assert!(!plan(4, &both).unwrap().may_lose);
    // Only one of the two nodes votes, and it is lost. The other is a learner and may lack entries.
    assert!(
        plan(2, &[(2, log_status(&[1], at(4, 90), &[]))])
            .unwrap()
            .may_lose
    );
}

#[test]
fn the_most_advanced_log_continues_even_on_a_learner() {
    let voters = [1, 2, 3];
    let answering =
        |first: LogStatus, learner: LogStatus| plan(5, &[(1, first), (4, learner)]).unwrap().node;
    let behind = log_status(&voters, at(4, 90), &[]);
    assert_eq!(
        answering(behind.clone(), log_status(&voters, at(4, 90), &[at(4, 91)])),
        NodeId(4)
    );
    assert_eq!(
        answering(log_status(&voters, at(4, 80), &[at(5, 81)]), behind.clone()),
        NodeId(4),
        "node 1 lacks a committed entry"
    );
    assert_eq!(
        answering(
            log_status(&voters, at(4, 80), &[at(4, 90), at(5, 91)]),
            behind.clone()
        ),
        NodeId(1)
    );
    assert_eq!(
        answering(behind.clone(), behind),
        NodeId(1),
        "voters are preferred"
    );
}

#[test]
fn committed_entries_take_precedence_over_later_terms() {
    // Node 1 led in term 2 and reached no other node. Node 2 has heard that entry 10 of term 1 was committed in term 3.
    let cut_off = log_status(&[1, 2, 3, 4, 5], at(1, 9), &[at(2, 14)]);
    let informed = log_status(&[1, 2, 3, 4, 5], at(1, 10), &[]);
    assert_eq!(
        plan(5, &[(1, cut_off), (2, informed)]).unwrap().node,
        NodeId(2)
    );
}

#[test]
fn longer_logs_of_earlier_generations_do_not_count() {
    let recovered = Generation::default().next(NodeId(1)).unwrap();
    let follows = log_status(&[1, 2, 3], at(recovered.first_term() + 1, 50), &[]);
    let left_behind = log_status(&[1, 2, 3], at(9, 500), &[]);
    let plan = plan(5, &[(4, follows), (5, left_behind)]).unwrap();
    assert_eq!(plan.node, NodeId(4));
    assert!(plan.generation > recovered);
}

#[test]
fn a_working_cluster_is_not_recovered() {
    let votes = |leader: Option<u64>| LogStatus {
        leader: leader.map(NodeId),
        ..log_status(&[1, 2, 3], at(4, 90), &[])
    };
    let led = plan(3, &[(1, votes(Some(3)))]).unwrap_err();
    assert_eq!(
        led,
        RecoveryRefusal::Led {
            leader: NodeId(3),
            by: NodeId(1)
        }
    );
    // Node 4 is a learner and hears from node 1, which no other voter answers.
    assert!(plan(4, &[(1, votes(None)), (4, votes(Some(1)))]).is_ok());
    assert!(plan(4, &[(1, votes(Some(1))), (4, votes(Some(1)))]).is_err());
    let refused = plan(3, &[(1, votes(None)), (3, votes(None))]).unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("a majority of the voters 1, 2, 3 answers (1, 3)"),
        "{refused}"
    );
    // The nodes are a majority of the old voters, but not of the new ones. Both are needed.
    let changing = LogStatus {
        voters: vec![nodes(&[1, 2, 3]), nodes(&[3, 4, 5])],
        ..votes(None)
    };
    assert!(plan(5, &[(1, changing.clone()), (2, changing)]).is_ok());
}

#[test]
fn only_lost_nodes_are_given_up() {
    let answering = |voters: &[u64], count: u64| -> BTreeMap<NodeId, LogStatus> {
        (1..=count)
            .map(|node| (NodeId(node), log_status(voters, at(4, 90), &[])))
            .collect()
    };
    let state = cluster(6);
    let named =
        |statuses: &BTreeMap<_, _>, lost: &[u64]| state.plan_recovery(statuses, Some(&nodes(lost)));
    let voters = [1, 2, 3, 4, 5];
    assert_eq!(
        named(&answering(&voters, 2), &[2, 3]).unwrap_err(),
        RecoveryRefusal::Answers(NodeId(2))
    );
    assert_eq!(
        named(&answering(&voters, 2), &[9]).unwrap_err(),
        RecoveryRefusal::Unknown(NodeId(9))
    );
    assert_eq!(
        named(&answering(&voters, 2), &[4, 5]).unwrap_err(),
        RecoveryRefusal::Enough("3, 6".into())
    );
    let plan = named(&answering(&voters, 2), &[3, 4, 5]).unwrap();
    assert_eq!(
        (plan.lost, plan.away),
        (nodes(&[3, 4, 5]), nodes(&[6])),
        "node 6 stays a member"
    );
}

#[test]
fn generations_are_ordered_and_limited() {
    let first = |node: u64| Generation::default().next(NodeId(node)).unwrap();
    assert!(first(2) > first(1));
    assert!(
        first(1).next(NodeId(1)).unwrap() > first(2),
        "a second recovery is higher than a first one"
    );
    let mut last = Generation::default();
    for count in 0..u16::MAX {
        let next = last
            .next(NodeId(u64::MAX))
            .unwrap_or_else(|| panic!("none after {count}"));
        assert!(next > last && Generation::of(next.first_term()) == next);
        last = next;
    }
    assert_eq!(last.next(NodeId(1)), None);
}

/// Returns a state in which the cluster continues with node 1 and without nodes 2 and 3.
fn recovered() -> State {
    let mut state = cluster(4);
    let by_first = |change: Change| Command {
        request: None,
        at: UnixMs(9_000),
        by: Actor::Node(NodeId(1)),
        change,
    };
    state
        .apply(&by_first(Change::AddImage(image(3, 3, nodes(&[2, 3])))))
        .unwrap();
    assert_eq!(
        state.images_only_on(&nodes(&[2, 3, 4])),
        [image(3, 3, nodes(&[2])).name]
    );
    let recover = |lost: &[u64]| {
        by_first(Change::Recover {
            node: NodeId(1),
            client: USER,
            lost: nodes(lost),
            after: at(4, 90),
        })
    };
    let before = state.clone();
    state.apply(&recover(&[2, 9])).unwrap_err();
    state.apply(&recover(&[1, 2])).unwrap_err();
    assert_eq!(
        State {
            audit: before.audit.clone(),
            ..state.clone()
        },
        before,
        "a rejected recovery changed the state"
    );
    state.apply(&recover(&[2, 3])).unwrap();
    assert_eq!(state.check(), Ok(()));
    state
}

#[test]
fn lost_nodes_are_removed_and_the_recovery_is_recorded() {
    let state = recovered();
    assert_eq!(
        state.nodes.keys().copied().collect::<BTreeSet<_>>(),
        nodes(&[1, 4])
    );
    assert!(
        state.removed.contains(&node(2, 2).endpoint)
            && state.removed.contains(&node(3, 3).endpoint)
    );
    let entry = state.audit.entries.back().unwrap();
    assert_eq!(
        (entry.by, entry.deed.to_string()),
        (Actor::Client(USER), "recover cluster".into())
    );
    assert_eq!(entry.object, "node=1 lost=2, 3");
    let events = state
        .history
        .events
        .iter()
        .map(|event| event.what.to_string())
        .collect::<Vec<_>>()
        .join("\n");
    assert!(
        events.contains("went on with node 1 and without 2, 3\nnode 2 was removed by force"),
        "{events}"
    );
}

#[test]
fn absent_nodes_can_return_unless_their_log_diverged() {
    let mut state = recovered();
    let second = Generation::default().next(NodeId(1)).unwrap().first_term();
    state.recoveries.push_back(at(second + 2, 200));
    assert!(state.follows_from(at(4, 90)) && state.follows_from(at(3, 20)));
    assert!(!state.follows_from(at(4, 91)) && !state.follows_from(at(5, 80)));
    assert!(state.follows_from(at(second + 1, 150)) && !state.follows_from(at(second + 2, 201)));
}

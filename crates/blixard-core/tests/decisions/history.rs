//! Tests of the events that follow from a few typical commands, and from random logs.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::limits::EVENTS_MAX;
use blixard_core::{
    Actor, Change, Command, HEALTHY_WITHIN_MS, NodeId, Note, Observed, Phase, RaftView,
    SILENT_AFTER_MS, State, UnixMs,
};
use proptest::prelude::*;

use crate::generator::{self, by_node, by_user, cluster, manifest, prelude, spec, steps, vm_id};

fn apply(state: &mut State, command: Command) {
    state.apply(&command).unwrap();
}

/// Returns the events after the first `skipped`, as text.
fn event_texts(state: &State, skipped: usize) -> Vec<String> {
    state
        .history
        .events
        .iter()
        .skip(skipped)
        .map(|event| event.what.to_string())
        .collect()
}

fn report(phase: Phase, restarts: u32) -> Change {
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase,
        since: UnixMs(0),
        restarts,
    };
    Change::ReportVm {
        id: vm_id(1),
        node: NodeId(2),
        observed,
    }
}

#[test]
fn the_events_of_a_vm_cover_its_lifecycle() {
    let mut state = cluster(2);
    let before = state.history.events.len();
    let name = "web".parse().unwrap();
    apply(
        &mut state,
        by_user(
            5_000,
            Change::CreateVm {
                id: vm_id(1),
                name,
                spec: spec(1),
                start: true,
            },
        ),
    );
    apply(
        &mut state,
        by_node(
            1,
            Change::PlaceVm {
                id: vm_id(1),
                node: NodeId(2),
                epoch: 1,
            },
        ),
    );
    apply(&mut state, by_node(2, report(Phase::Preparing, 0)));
    apply(&mut state, by_node(2, report(Phase::Running, 0)));
    // A repeated report, and a start of a vm that is already on, cause no events.
    apply(&mut state, by_node(2, report(Phase::Running, 0)));
    apply(&mut state, by_user(6_000, Change::StartVm(vm_id(1))));
    let failed = Phase::Failed {
        reason: "ö".repeat(500),
        retrying: true,
    };
    apply(&mut state, by_node(2, report(failed, 0)));
    apply(&mut state, by_node(2, report(Phase::Running, 1)));
    apply(
        &mut state,
        by_node(
            2,
            Change::Note(Note::Started {
                adopted: vec![vm_id(1), vm_id(9)],
            }),
        ),
    );
    apply(
        &mut state,
        by_user(
            7_000,
            Change::StopVm {
                id: vm_id(1),
                timeout_ms: 0,
            },
        ),
    );
    apply(
        &mut state,
        by_user(
            7_000,
            Change::StopVm {
                id: vm_id(1),
                timeout_ms: 0,
            },
        ),
    );
    apply(
        &mut state,
        by_node(
            2,
            report(
                Phase::Stopped {
                    reason: Some("forced".into()),
                },
                1,
            ),
        ),
    );
    apply(&mut state, by_user(8_000, Change::DeleteVm(vm_id(1))));
    apply(
        &mut state,
        by_node(
            2,
            Change::ForgetVm {
                id: vm_id(1),
                node: NodeId(2),
                epoch: 1,
            },
        ),
    );
    let cut = "ö".repeat(128);
    assert_eq!(
        event_texts(&state, before),
        [
            "VM web was created",
            "VM web was placed on node 2",
            "VM web runs on node 2",
            &format!("vm web has failed on node 2: {cut} (it will be tried again)"),
            "VM web runs again on node 2: restart 1 of this run",
            "node 2 started and has caught up",
            "VM web kept running while node 2 was restarted",
            "VM web was asked to stop",
            "VM web has stopped on node 2: forced",
            "VM web was asked to be deleted",
            "VM web and its files are gone",
        ]
    );
    let created = &state.history.events[before];
    assert_eq!(
        (created.at, created.by),
        (UnixMs(5_000), Actor::Client(generator::USER))
    );
    assert!(state.history.events.iter().skip(before).all(|event| {
        event.what.vm().is_some_and(|vm| vm.as_str() == "web")
            || event.what.node() == Some(NodeId(2))
    }));
}

#[test]
fn changes_of_images_and_nodes_cause_events() {
    let mut state = cluster(3);
    assert_eq!(
        event_texts(&state, 0)[..5],
        [
            "node 1 founded the cluster",
            "join token 0101010101010101 was made",
            "node 2 joined the cluster",
            "node 3 joined the cluster",
            "image image-0 was added on node 1",
        ]
    );
    let before = state.history.events.len();
    let image = manifest(0).id();
    apply(
        &mut state,
        by_node(
            1,
            Change::WantCopy {
                image,
                node: NodeId(2),
            },
        ),
    );
    apply(
        &mut state,
        by_node(
            1,
            Change::WantCopy {
                image,
                node: NodeId(2),
            },
        ),
    );
    apply(
        &mut state,
        by_node(
            2,
            Change::ReportCopy {
                image,
                node: NodeId(2),
                present: true,
            },
        ),
    );
    apply(
        &mut state,
        by_node(
            2,
            Change::ReportCopy {
                image,
                node: NodeId(2),
                present: false,
            },
        ),
    );
    apply(&mut state, by_node(1, Change::Note(Note::Lost(NodeId(3)))));
    apply(
        &mut state,
        by_user(
            9_000,
            Change::RemoveNode {
                node: NodeId(3),
                force: true,
            },
        ),
    );
    apply(&mut state, by_user(9_000, Change::DeleteImage(image)));
    assert_eq!(
        event_texts(&state, before),
        [
            "node 2 is to fetch image image-0",
            "node 2 has all of image image-0",
            "node 2 no longer has image image-0",
            "node 3 does not answer the leader",
            "node 3 was removed by force",
            "image image-0 is gone from the catalog",
        ]
    );
    assert_eq!(
        state.check(),
        Ok(()),
        "a removed node no longer counts as lost"
    );
    let unknown_key = by_node(1, Change::Note(Note::Lost(NodeId(3))));
    assert!(state.clone().apply(&unknown_key).is_err());
    let user = by_user(9_000, Change::Note(Note::Leads { term: 99 }));
    assert!(state.apply(&user).is_err(), "only nodes can propose notes");
}

fn view(leader: u64, silent_ms: &[(u64, u64)]) -> RaftView {
    let voters: BTreeSet<NodeId> = [1, 2, 3].map(NodeId).into();
    let silent_ms: BTreeMap<NodeId, u64> = silent_ms
        .iter()
        .map(|(node, ms)| (NodeId(*node), *ms))
        .collect();
    RaftView {
        leader: NodeId(leader),
        voters: voters.clone(),
        learners: BTreeSet::new(),
        caught_up: voters,
        silent_ms,
        steady: BTreeSet::new(),
    }
}

#[test]
fn a_leader_notes_each_change_once() {
    let mut state = cluster(3);
    let mut new_events = |view: RaftView, term: u64| {
        let before = state.history.events.len();
        for _ in 0..2 {
            for note in state.plan_notes(&view, term) {
                apply(&mut state, by_node(view.leader.0, Change::Note(note)));
            }
        }
        assert_eq!(state.plan_notes(&view, term), [], "a change is noted twice");
        event_texts(&state, before)
    };
    let voters = "nodes 1, 2, 3 vote";
    assert_eq!(
        new_events(view(1, &[(2, 10), (3, 10)]), 1),
        ["node 1 leads since term 1", voters]
    );
    let lost = view(1, &[(2, 10), (3, SILENT_AFTER_MS)]);
    assert_eq!(
        new_events(lost.clone(), 1),
        ["node 3 does not answer the leader"]
    );
    assert_eq!(
        new_events(lost, 2),
        [""; 0],
        "elected again, with the same node lost"
    );
    // Between the two limits no note is made, so that a slow node does not alternate between lost and back.
    assert_eq!(
        new_events(
            view(1, &[(2, HEALTHY_WITHIN_MS + 1), (3, HEALTHY_WITHIN_MS + 1)]),
            2
        ),
        [""; 0]
    );
    let changed_leader = new_events(view(3, &[(1, SILENT_AFTER_MS), (2, 10)]), 3);
    let expected = [
        "node 3 leads since term 3",
        "node 1 does not answer the leader",
        "node 3 answers the leader again",
    ];
    assert_eq!(changed_leader, expected);
    assert_eq!(
        new_events(view(3, &[(1, 5), (2, 10)]), 3),
        ["node 1 answers the leader again"]
    );
    let late = by_node(2, Change::Note(Note::Leads { term: 2 }));
    apply(&mut state, late);
    assert_eq!(
        state.history.leader,
        Some((NodeId(3), 3)),
        "notes of an earlier term are ignored"
    );
}

#[test]
fn a_failed_fetch_causes_an_event() {
    let mut state = cluster(2);
    let before = state.history.events.len();
    let note = |image, reason: &str, retrying| {
        let reason = reason.to_owned();
        by_node(
            2,
            Change::Note(Note::ImageFailing {
                image,
                reason,
                retrying,
            }),
        )
    };
    let image = *state.images.keys().next().unwrap();
    let name = state.images[&image].name.clone();
    apply(&mut state, note(image, "no node answers", true));
    apply(&mut state, note(image, "it is empty", false));
    let expected = [
        format!("node 2 could not fetch image {name}: no node answers (it is tried again)"),
        format!(
            "node 2 could not fetch image {name}: it is empty (it is not tried again by itself)"
        ),
    ];
    assert_eq!(event_texts(&state, before), expected);
    let event = state.history.events.back().unwrap();
    assert_eq!(
        (event.what.image(), event.what.node()),
        (Some(&name), Some(NodeId(2)))
    );
    assert!(
        state
            .apply(&note(blixard_core::ImageId([77; 32]), "gone", true))
            .is_err()
    );
    assert!(state.apply(&note(image, &"x".repeat(2000), true)).is_err());
    assert_eq!(state.history.events.len(), before + 2);
}

#[test]
fn a_changed_network_path_causes_one_event() {
    let mut state = cluster(2);
    let before = state.history.events.len();
    let mut note_path = |is_direct| {
        apply(
            &mut state,
            by_node(
                1,
                Change::Note(Note::Path {
                    to: NodeId(2),
                    is_direct,
                }),
            ),
        );
        state.history.indirect_peers(NodeId(1)).contains(&NodeId(2))
    };
    assert_eq!(
        [true, false, false, true, true].map(&mut note_path),
        [false, true, true, false, false]
    );
    let expected = [
        "nodes 1 and 2 reach each other through a relay or other hosts only",
        "nodes 1 and 2 reach each other directly",
    ];
    assert_eq!(event_texts(&state, before), expected);
    assert!(
        state
            .apply(&by_node(
                1,
                Change::Note(Note::Path {
                    to: NodeId(9),
                    is_direct: false
                })
            ))
            .is_err()
    );
}

#[test]
fn only_the_last_events_are_kept_and_numbers_continue() {
    let mut state = cluster(1);
    let before = state.history.count;
    for at in 0..EVENTS_MAX as u64 {
        let start = Command {
            at: UnixMs(at),
            ..by_node(1, Change::Note(Note::Started { adopted: vec![] }))
        };
        apply(&mut state, start.clone());
        // The node repeats the note because it lost the answer.
        apply(&mut state, start);
    }
    assert_eq!(
        (state.history.events.len(), state.history.count),
        (EVENTS_MAX, before + EVENTS_MAX as u64)
    );
    assert_eq!(state.history.events[0].number, before + 1);
    assert_eq!(state.check(), Ok(()));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// The digest covers everything but the history. A rejected command adds nothing to the history.
    #[test]
    fn the_digest_excludes_only_the_history(steps in steps(60)) {
        let mut state = State::default();
        prelude(3).iter().for_each(|command| drop(state.apply(command)));
        let mut at = 10_000;
        for step in &steps {
            let before = state.clone();
            let command = step.command(&state, &mut at);
            let outcome = state.apply(&command);
            if outcome.is_err() {
                prop_assert_eq!(&before.history, &state.history, "after the rejected {:?}", command);
            }
            let with_old_history = State { history: before.history.clone(), ..state.clone() };
            prop_assert_eq!(with_old_history.digest() == before.digest(), with_old_history == before, "after {:?}", command);
            prop_assert_eq!(with_old_history.digest(), state.digest());
        }
    }
}

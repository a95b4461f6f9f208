//! Notifications: which commands cause them, and which recipients wait for them.

use blixard_core::{
    Change, NodeId, Note, Outcome, Recipient, RecipientKind, Rejection, State, Topic,
};

use crate::generator::{by_node, by_user, cluster};
use crate::level::{raise, upgrade_all};

const URL: &str = "https://hooks.example/secret-token";

pub(crate) fn add_recipient(name: &str, topics: &[Topic]) -> Change {
    let recipient = Recipient {
        kind: RecipientKind::Webhook,
        url: URL.into(),
        topics: topics.iter().copied().collect(),
    };
    Change::AddRecipient {
        name: name.parse().unwrap(),
        recipient,
    }
}

/// Applies a change, and checks that the state stays valid.
fn apply(state: &mut State, change: Change) -> Outcome {
    let outcome = state.apply(&if change.least_role().is_some() {
        by_user(5, change)
    } else {
        by_node(1, change)
    });
    assert_eq!(state.check(), Ok(()));
    outcome
}

fn voters(state: &mut State, count: u64) {
    apply(
        state,
        Change::Note(Note::Voters((1..=count).map(NodeId).collect())),
    )
    .unwrap();
}

/// Returns a cluster of five nodes at feature level 2.
pub(crate) fn three_voters() -> State {
    let mut state = cluster(5);
    upgrade_all(&mut state);
    state.apply(&raise()).unwrap();
    voters(&mut state, 3);
    state
}

/// Returns the texts that wait for a recipient, and reports their delivery.
fn deliver(state: &mut State, name: &str) -> Vec<String> {
    let name = name.parse().unwrap();
    let waiting: Vec<_> = state.notifications.waiting_for(&name).cloned().collect();
    for notification in &waiting {
        apply(
            state,
            Change::ReportDelivery {
                name: name.clone(),
                number: notification.number,
            },
        )
        .unwrap();
    }
    waiting
        .into_iter()
        .map(|notification| {
            format!(
                "{}{}",
                if notification.resolved {
                    "resolved: "
                } else {
                    ""
                },
                notification.text
            )
        })
        .collect()
}

#[test]
fn each_recipient_gets_its_topics_once_and_in_order() {
    let mut state = three_voters();
    apply(&mut state, Change::Note(Note::Lost(NodeId(5)))).unwrap();
    apply(&mut state, add_recipient("all", &Topic::ALL)).unwrap();
    apply(&mut state, add_recipient("disks", &[Topic::DiskFull])).unwrap();
    let disk = |is_full, free_mib| Change::ReportDisk {
        node: NodeId(1),
        is_full,
        free_mib,
    };
    let lost = Change::Note(Note::Lost(NodeId(4)));
    for change in [
        lost.clone(),
        lost,
        disk(true, 9),
        disk(true, 8),
        Change::Note(Note::Back(NodeId(4))),
    ] {
        apply(&mut state, change).unwrap();
    }
    apply(&mut state, add_recipient("late", &Topic::ALL)).unwrap();
    let full = "the disk of node 1 is nearly full: 9 MiB are free";
    let expected = [
        "node 4 does not answer the leader",
        full,
        "resolved: node 4 answers the leader again",
    ];
    assert_eq!(deliver(&mut state, "all"), expected);
    // A former leader reports late.
    apply(
        &mut state,
        Change::ReportDelivery {
            name: "all".parse().unwrap(),
            number: 1,
        },
    )
    .unwrap();
    assert_eq!(
        (deliver(&mut state, "all"), deliver(&mut state, "late")),
        (vec![], vec![])
    );
    assert_eq!(deliver(&mut state, "disks"), [full]);
    assert!(state.notifications.queue.is_empty());
}

#[test]
fn the_quorum_is_thin_when_no_further_voter_may_fail() {
    let mut state = three_voters();
    voters(&mut state, 5);
    apply(&mut state, add_recipient("ops", &[Topic::QuorumThin])).unwrap();
    let mut after = |note| {
        apply(&mut state, Change::Note(note)).unwrap();
        deliver(&mut state, "ops")
    };
    assert!(after(Note::Lost(NodeId(5))).is_empty());
    assert_eq!(
        after(Note::Lost(NodeId(4))),
        ["3 of 5 voters answer: the cluster stops if one more fails"]
    );
    assert_eq!(
        after(Note::Voters((1..=3).map(NodeId).collect())),
        ["resolved: 3 of 3 voters answer"]
    );
    assert!(after(Note::Voters([NodeId(1)].into())).is_empty());
}

#[test]
fn a_recipient_that_never_answers_takes_limited_space() {
    let mut state = three_voters();
    apply(&mut state, add_recipient("ops", &[Topic::DiskFull])).unwrap();
    for free_mib in 0..1200 {
        state
            .apply(&by_node(
                1,
                Change::ReportDisk {
                    node: NodeId(1),
                    is_full: free_mib % 2 == 0,
                    free_mib,
                },
            ))
            .unwrap();
    }
    assert_eq!(
        (
            state.notifications.queue.len(),
            state.notifications.queue[0].number
        ),
        (1000, 201)
    );
    apply(&mut state, Change::RemoveRecipient("ops".parse().unwrap())).unwrap();
    assert!(state.notifications.queue.is_empty());
}

#[test]
fn a_recipient_needs_level_2_and_a_free_name_and_its_url_stays_secret() {
    assert!(apply(&mut cluster(1), add_recipient("ops", &Topic::ALL)).is_err());
    let mut state = three_voters();
    assert!(matches!(
        apply(&mut state, add_recipient("ops", &[])),
        Err(Rejection::Invalid(_))
    ));
    apply(&mut state, add_recipient("ops", &Topic::ALL)).unwrap();
    let taken = Rejection::RecipientNameTaken("ops".parse().unwrap());
    assert_eq!(
        apply(&mut state, add_recipient("ops", &Topic::ALL)),
        Err(taken)
    );
    assert!(!format!("{state:?}").contains("secret-token"));
}

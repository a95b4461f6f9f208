//! Rotation of the secret for logins to guests.

use blixard_core::{Change, DocumentsSecret, FeatureLevel, LoginSecret, NodeId, Outcome, State};

use crate::apply::create;
use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, spec, vm_id};

/// Returns a cluster that was upgraded from release 0.2.0. VM 1 has been started, and VM 2 has not.
fn upgraded() -> State {
    let mut state = cluster(1);
    state
        .apply(&by_node(
            1,
            Change::SetDocumentsSecret(DocumentsSecret([1; 32])),
        ))
        .unwrap();
    for (index, start) in [(1, true), (2, false)] {
        state
            .apply(&by_user(1, create(index, spec(0), start)))
            .unwrap();
        state
            .apply(&by_node(
                1,
                Change::PlaceVm {
                    id: vm_id(index),
                    node: NodeId(1),
                    epoch: 1,
                },
            ))
            .unwrap();
    }
    raise_to(&mut state, FeatureLevel::THIRD);
    state
}

fn rotate(state: &mut State, byte: u8) {
    state
        .apply(&by_user(2, Change::RotateLogins(LoginSecret([byte; 32]))))
        .unwrap();
}

fn report(state: &mut State, generation: u64, is_exclusive: bool) -> Outcome {
    state.apply(&by_user(
        3,
        Change::ReportLogin {
            id: vm_id(1),
            generation,
            is_exclusive,
        },
    ))
}

/// Returns the first byte of the secret that each VM trusts, and the number of VMs that have not finished.
fn trusted(state: &State) -> ([u8; 2], usize) {
    let secrets = [1, 2].map(|index| state.trusted_login(vm_id(index)).unwrap().secret.0[0]);
    (secrets, state.vms_with_earlier_login().count())
}

#[test]
fn a_started_guest_keeps_its_secret_until_it_has_the_new_one() {
    let mut state = upgraded();
    assert_eq!(trusted(&state), ([1, 1], 0));
    rotate(&mut state, 2);
    assert_eq!(trusted(&state), ([1, 2], 1));
    assert_eq!(
        state.audit.entries.back().unwrap().action(),
        "rotate logins"
    );
    assert_eq!(
        state.history.events.back().unwrap().what.name(),
        "logins rotated"
    );

    report(&mut state, 1, false).unwrap();
    assert_eq!(trusted(&state), ([2, 2], 1));
    report(&mut state, 1, true).unwrap();
    assert_eq!(trusted(&state), ([2, 2], 0));
    // A late report of another admin does not begin again.
    report(&mut state, 1, false).unwrap();
    assert_eq!(trusted(&state), ([2, 2], 0));
}

#[test]
fn a_report_from_before_the_last_rotation_is_refused() {
    let mut state = upgraded();
    rotate(&mut state, 2);
    rotate(&mut state, 3);
    for is_exclusive in [false, true] {
        assert!(
            report(&mut state, 1, is_exclusive)
                .unwrap_err()
                .to_string()
                .contains("rotated again")
        );
    }
    assert_eq!(trusted(&state), ([1, 3], 1));
    assert!(
        !format!("{:?}", state.logins).contains("3, 3"),
        "the debug text shows a secret"
    );
}

#[test]
fn a_deleted_vm_needs_no_rotation() {
    let mut state = upgraded();
    rotate(&mut state, 2);
    state
        .apply(&by_user(3, Change::DeleteVm(vm_id(1))))
        .unwrap();
    assert_eq!(state.vms_with_earlier_login().count(), 0);
    state
        .apply(&by_node(
            1,
            Change::ForgetVm {
                id: vm_id(1),
                node: NodeId(1),
                epoch: 1,
            },
        ))
        .unwrap();
    assert!(state.logins.unfinished.is_empty());
}

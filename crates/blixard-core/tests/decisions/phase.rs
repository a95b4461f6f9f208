//! Tests of the phase of a vm that users see.

use blixard_core::{Change, NodeId, Observed, Phase, UnixMs, VmPhase};

use crate::generator::{by_node, by_user, cluster, spec, vm_id};

#[test]
fn the_phase_follows_a_vm_from_creation_to_deletion() {
    let mut state = cluster(2);
    let id = vm_id(1);
    let node = NodeId(1);
    let create = Change::CreateVm {
        id,
        name: "web".parse().unwrap(),
        spec: spec(0),
        start: true,
    };
    state.apply(&by_user(5_000, create)).unwrap();
    assert_eq!(state.vms[&id].phase(), VmPhase::Pending);
    state
        .apply(&by_node(1, Change::PlaceVm { id, node, epoch: 1 }))
        .unwrap();
    assert_eq!(
        state.vms[&id].phase(),
        VmPhase::Preparing,
        "its node has not reported yet"
    );
    for (reported, expected) in [
        (Phase::Preparing, VmPhase::Preparing),
        (Phase::Running, VmPhase::Running),
        (Phase::Stopping, VmPhase::Stopping),
        (Phase::Stopped { reason: None }, VmPhase::Stopped),
        (
            Phase::Failed {
                reason: "panic".into(),
                retrying: true,
            },
            VmPhase::Failed,
        ),
    ] {
        let observed = Observed {
            epoch: 1,
            run: 1,
            phase: reported,
            since: UnixMs(7_000),
            restarts: 0,
        };
        state
            .apply(&by_node(1, Change::ReportVm { id, node, observed }))
            .unwrap();
        assert_eq!(state.vms[&id].phase(), expected);
    }
    state.apply(&by_user(8_000, Change::DeleteVm(id))).unwrap();
    assert_eq!(
        state.vms[&id].phase(),
        VmPhase::Deleting,
        "the last report does not matter"
    );
}

#[test]
fn the_names_of_phases_are_stable() {
    let words = [
        "pending",
        "preparing",
        "running",
        "stopping",
        "stopped",
        "failed",
        "deleting",
    ];
    assert_eq!(VmPhase::ALL.map(VmPhase::word), words);
    assert_eq!(words.map(VmPhase::from_word), VmPhase::ALL.map(Some));
    assert_eq!(VmPhase::from_word("Running"), None);
}

//! Changes of vms, and reports from inside their guests.

use blixard_core::{
    Change, CloudInitReport, GuestReport, NodeId, Observed, Outcome, Phase, Rejection, State,
    UnixMs, VmChange, VmSpec,
};

use crate::generator::{by_node, by_user, cluster, spec, vm_id};
use crate::level::{raise, upgrade_all};

const NODE: NodeId = NodeId(1);

pub(crate) fn change(json: &str) -> VmChange {
    serde_json::from_str(json).unwrap()
}

pub(crate) fn guest_report() -> GuestReport {
    let cloud_init = Some(CloudInitReport {
        is_finished: true,
        error: Some("a script failed".into()),
    });
    GuestReport {
        addresses: vec![[10, 0, 2, 15].into()],
        cloud_init,
        size: None,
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

fn report(state: &mut State, run: u64, phase: Phase) {
    let observed = Observed {
        epoch: 1,
        run,
        phase,
        since: UnixMs(5),
        restarts: 0,
    };
    apply(
        state,
        Change::ReportVm {
            id: vm_id(1),
            node: NODE,
            observed,
        },
    )
    .unwrap();
}

fn set(state: &mut State, json: &str) -> Outcome {
    apply(
        state,
        Change::ChangeVm {
            id: vm_id(1),
            change: change(json),
        },
    )
}

/// Returns a cluster with the vms `vm-1`, which runs with 1024 MiB, and `vm-2`, which publishes port 80.
fn running() -> State {
    let mut state = cluster(1);
    upgrade_all(&mut state);
    state.apply(&raise()).unwrap();
    let first = VmSpec {
        memory_mib: 1024,
        disk_mib: 2048,
        ..spec(0)
    };
    let second = VmSpec {
        memory_mib: 256,
        publish: vec!["80:80".parse().unwrap()],
        ..spec(0)
    };
    for (number, spec) in [(1, first), (2, second)] {
        let id = vm_id(number);
        let name = format!("vm-{number}").parse().unwrap();
        apply(
            &mut state,
            Change::CreateVm {
                id,
                name,
                spec,
                start: true,
            },
        )
        .unwrap();
        apply(
            &mut state,
            Change::PlaceVm {
                id,
                node: NODE,
                epoch: 1,
            },
        )
        .unwrap();
    }
    report(&mut state, 1, Phase::Running);
    state
}

/// Returns the reserved memory of the first vm, and that of its guest in runs 1 and 2.
fn memory(state: &State) -> [u64; 3] {
    let vm = &state.vms[&vm_id(1)];
    [
        vm.spec.memory_mib,
        state.size_in_run(vm, 1).memory_mib,
        state.size_in_run(vm, 2).memory_mib,
    ]
}

#[test]
fn memory_stays_reserved_while_a_guest_may_have_it() {
    let mut state = running();
    set(&mut state, r#"{"memory_mib": 512}"#).unwrap();
    set(&mut state, r#"{"description": "another change"}"#).unwrap();
    assert_eq!(memory(&state), [1024, 1024, 512]);
    apply(
        &mut state,
        Change::RestartVm {
            id: vm_id(1),
            timeout_ms: 0,
        },
    )
    .unwrap();
    report(&mut state, 1, Phase::Stopping);
    assert_eq!(memory(&state), [1024, 1024, 512]);
    report(&mut state, 2, Phase::Running);
    assert_eq!(memory(&state), [512; 3]);

    let mut state = running();
    set(&mut state, r#"{"memory_mib": 2048}"#).unwrap();
    assert_eq!(memory(&state), [2048, 1024, 2048]);
    apply(
        &mut state,
        Change::StopVm {
            id: vm_id(1),
            timeout_ms: 0,
        },
    )
    .unwrap();
    report(&mut state, 1, Phase::Stopped { reason: None });
    set(&mut state, r#"{"memory_mib": 128}"#).unwrap();
    assert_eq!(memory(&state), [128; 3], "a stopped vm changes at once");
}

#[test]
fn a_refused_change_changes_nothing() {
    let mut state = running();
    let before = state.vms.clone();
    for (json, reason) in [
        (r#"{"name": "vm-2"}"#, "vm-2"),
        (r#"{"name": "new", "memory_mib": 1000000}"#, "MiB memory"),
        (r#"{"disk_mib": 2047}"#, "cannot shrink"),
        (
            r#"{"publish": [{"host_port": 80, "guest_port": 1, "protocol": "tcp"}]}"#,
            "taken by vm-2",
        ),
        (r#"{"unpublish": [80]}"#, "does not publish"),
        (r#"{"login": false}"#, "has been started"),
        (r#"{"description": "two\nlines"}"#, "control character"),
    ] {
        let refusal = set(&mut state, json).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{json}: {refusal}");
        assert!(state.vms == before && state.vm_options.is_empty(), "{json}");
    }
    assert!(
        matches!(set(&mut cluster(1), "{}"), Err(Rejection::NotAllowed(text)) if text.contains("level 2"))
    );
}

#[test]
fn a_report_from_a_guest_ends_with_its_run() {
    let mut state = running();
    let from_guest = |run| Change::ReportGuest {
        id: vm_id(1),
        node: NODE,
        run,
        report: guest_report(),
    };
    apply(&mut state, from_guest(1)).unwrap();
    assert_eq!(state.guests[&vm_id(1)], guest_report());
    apply(
        &mut state,
        Change::RestartVm {
            id: vm_id(1),
            timeout_ms: 0,
        },
    )
    .unwrap();
    report(&mut state, 2, Phase::Running);
    assert!(apply(&mut state, from_guest(1)).is_err() && state.guests.is_empty());

    apply(&mut state, from_guest(2)).unwrap();
    set(&mut state, r#"{"labels": {"a": "b"}}"#).unwrap();
    apply(&mut state, Change::DeleteVm(vm_id(1))).unwrap();
    apply(
        &mut state,
        Change::ForgetVm {
            id: vm_id(1),
            node: NODE,
            epoch: 1,
        },
    )
    .unwrap();
    assert!(state.guests.is_empty() && state.vm_options.is_empty());
}

//! Guests that have not failed: launches that the host has prevented, the pace after a boot of the host, and halts.

use blixard_core::*;

use crate::generator::{by_node, by_user, cluster, manifest, spec, vm_id};

const ME: NodeId = NodeId(1);
const NOW: UnixMs = UnixMs(1_000_000);

/// Returns a state in which this node has VMs with the policy `never`, and a host on which all are in one state.
fn host_with(count: u8, found: &LocalVmState, for_ms: u64) -> (State, LocalView) {
    let mut state = cluster(1);
    let mut view = LocalView {
        images: [(manifest(0).id(), LocalImage::Complete)].into(),
        ..LocalView::default()
    };
    for number in 1..=count {
        let id = vm_id(number);
        let name = format!("web-{number}").parse().unwrap();
        let spec = VmSpec {
            restart: RestartPolicy::Never,
            memory_mib: 64,
            ..spec(0)
        };
        state
            .apply(&by_user(
                5_000,
                Change::CreateVm {
                    id,
                    name,
                    spec,
                    start: true,
                },
            ))
            .unwrap();
        state
            .apply(&by_node(
                1,
                Change::PlaceVm {
                    id,
                    node: ME,
                    epoch: 1,
                },
            ))
            .unwrap();
        view.vms.insert(
            id,
            LocalVm {
                epoch: 1,
                run: 1,
                restarts: 0,
                state: found.clone(),
                for_ms,
            },
        );
    }
    (state, view)
}

/// Makes a plan and applies its reports. Returns the VMs that it launches, none of which may count as a restart.
fn launches(state: &mut State, view: &LocalView) -> Vec<VmId> {
    let mut launched = Vec::new();
    for action in reconcile(ME, state, view, NOW).actions {
        match action {
            AgentStep::Launch { vm, restarts, .. } => {
                assert_eq!(restarts, 0);
                launched.push(vm);
            }
            AgentStep::Propose(change) => drop(state.apply(&by_node(1, change)).unwrap()),
            _ => {}
        }
    }
    launched
}

fn phase(state: &State) -> Phase {
    state.vms[&vm_id(1)].observed.clone().unwrap().phase
}

#[test]
fn a_launch_that_the_host_has_prevented_is_repeated_with_growing_waits_up_to_a_limit() {
    let failed = LocalVmState::LaunchFailed {
        reason: "timed out".into(),
        at: NOW,
    };
    let after = |failures, for_ms| {
        let (state, mut view) = host_with(1, &failed, for_ms);
        view.host_failures.insert(vm_id(1), failures);
        (state, view)
    };
    for (failures, wait_ms) in [(1, 1_000), (3, 4_000), (19, 60_000)] {
        let (mut state, early) = after(failures, wait_ms - 1);
        assert_eq!(launches(&mut state, &early), []);
        assert_eq!(
            phase(&state),
            Phase::Failed {
                reason: "timed out".into(),
                retrying: true
            }
        );
        assert_eq!(
            launches(&mut state, &after(failures, wait_ms).1),
            [vm_id(1)]
        );
    }

    let (mut state, view) = after(20, 600_000);
    assert_eq!(launches(&mut state, &view), []);
    assert_eq!(
        phase(&state),
        Phase::Failed {
            reason: "timed out".into(),
            retrying: false
        }
    );
    assert_eq!(
        launches(&mut state, &after(1, 600_000).1),
        [],
        "a restart of the node has revived the VM"
    );
}

#[test]
fn guests_start_four_at_a_time_after_a_boot_of_their_host() {
    let ended = LocalVmState::Exited {
        clean: false,
        requested: true,
        reason: String::new(),
        at: NOW,
        ran_ms: 5,
    };
    let (mut state, mut view) = host_with(7, &ended, 0);
    let ids: Vec<VmId> = view.vms.keys().copied().collect();
    assert_eq!(launches(&mut state, &view), ids[..4]);
    assert_eq!(state.vms[&ids[4]].phase(), VmPhase::Preparing);

    let running = LocalVmState::Running {
        stopping: false,
        since: NOW,
    };
    let launching = LocalVmState::Busy {
        what: AgentStepKind::Launch,
    };
    for (id, (found, for_ms)) in ids.iter().zip([
        (&running, 2_999),
        (&running, 0),
        (&running, 0),
        (&launching, 0),
    ]) {
        view.vms.insert(
            *id,
            LocalVm {
                epoch: 1,
                run: 1,
                restarts: 0,
                state: found.clone(),
                for_ms,
            },
        );
    }
    assert_eq!(launches(&mut state, &view), []);
    assert!(reconcile(ME, &state, &view, NOW).look_again_at.is_some());

    view.vms.get_mut(&ids[0]).unwrap().for_ms = 3_000;
    assert_eq!(launches(&mut state, &view), ids[4..5]);
}

#[test]
fn a_halted_guest_is_reported_once_and_left_alone() {
    let (mut state, mut view) = host_with(
        1,
        &LocalVmState::Running {
            stopping: false,
            since: NOW,
        },
        0,
    );
    view.halted
        .insert(vm_id(1), Halted::new("paused".into(), true));
    launches(&mut state, &view);
    assert_eq!(
        phase(&state),
        Phase::Failed {
            reason: "paused".into(),
            retrying: true
        }
    );
    assert_eq!(
        reconcile(ME, &state, &view, NOW.plus_ms(60_000)).actions,
        []
    );

    view.halted.clear();
    launches(&mut state, &view);
    assert_eq!(phase(&state), Phase::Running);
}

#[test]
fn a_plan_for_one_vm_is_refused_if_it_depends_on_other_vms_or_needs_an_image() {
    let exited = |requested| LocalVmState::Exited {
        clean: true,
        requested,
        reason: "it has ended".to_owned(),
        at: NOW,
        ran_ms: 1,
    };
    let plan = |(state, view): &(State, LocalView)| {
        reconcile_vms(ME, state, view, &[vm_id(1)].into(), NOW).map(|plan| plan.actions.len())
    };
    let mut host = host_with(3, &exited(false), 0);
    assert_eq!(plan(&host), Some(1));
    assert_eq!(
        plan(&host_with(3, &exited(true), 0)),
        None,
        "a resumed guest takes turns"
    );
    host.1.images.clear();
    assert_eq!(plan(&host), None);
}

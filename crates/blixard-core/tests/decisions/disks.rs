//! Records of disks, and the files that a node keeps.

use blixard_core::{
    Actor, AgentStep, AgentStepKind, Change, DiskId, FeatureLevel, LocalImage, LocalView, LocalVm,
    LocalVmState, Node, NodeId, Observed, Phase, Rejection, State, UnixMs, VmId, reconcile,
};
use proptest::prelude::*;

use crate::generator::{by_node, by_user, cluster, manifest, spec, steps, vm_id};

const ME: NodeId = NodeId(1);

/// Returns reports for the generator of logs.
pub(crate) fn any_report() -> impl Strategy<Value = Change> {
    (1_u8..8, 1_u64..5, 0_u64..4, any::<bool>()).prop_map(|(vm, node, epoch, present)| {
        Change::ReportVmDisk {
            disk: DiskId::of_vm(vm_id(vm)),
            node: NodeId(node),
            epoch,
            present,
        }
    })
}

/// Adapts a generated report to a disk of the state, and returns its sender. Those with epoch 3 stay outdated.
pub(crate) fn adapt_report(
    disk: &mut DiskId,
    node: &mut NodeId,
    epoch: &mut u64,
    state: &State,
) -> Actor {
    if let Some((id, record)) = state.disks.range(*disk..).chain(&state.disks).next() {
        *disk = *id;
        if let Some(placed) = state.vms[&record.vm].placement.filter(|_| *epoch != 3) {
            *node = placed.node;
            *epoch = placed.epoch;
        }
    }
    Actor::Node(*node)
}

pub(crate) fn raise_to(state: &mut State, level: FeatureLevel) {
    for node in state.nodes.clone().into_values() {
        state
            .apply(&by_node(
                node.id.0,
                Change::UpdateNode(Node {
                    version: level.max(FeatureLevel::THIRD).first_release().to_string(),
                    ..node
                }),
            ))
            .unwrap();
    }
    while state.level < level {
        state
            .apply(&by_node(
                1,
                Change::RaiseLevel {
                    level: state.level.next().unwrap(),
                },
            ))
            .unwrap();
    }
}

/// Creates a VM that should run from an image of the pool, and places it on a node.
fn place(state: &mut State, number: u8, image: u8, node: NodeId) -> VmId {
    let id = vm_id(number);
    let name = format!("vm-{number}").parse().unwrap();
    state
        .apply(&by_user(
            5_000,
            Change::CreateVm {
                id,
                name,
                spec: spec(image),
                start: true,
            },
        ))
        .unwrap();
    state
        .apply(&by_node(1, Change::PlaceVm { id, node, epoch: 1 }))
        .unwrap();
    id
}

fn with_vm(node: NodeId) -> (State, VmId) {
    let mut state = cluster(2);
    raise_to(&mut state, FeatureLevel::THIRD);
    let id = place(&mut state, 1, 0, node);
    (state, id)
}

fn report(vm: VmId, node: NodeId, epoch: u64, present: bool) -> Change {
    Change::ReportVmDisk {
        disk: DiskId::of_vm(vm),
        node,
        epoch,
        present,
    }
}

fn running() -> LocalVmState {
    LocalVmState::Running {
        stopping: false,
        since: UnixMs(0),
    }
}

fn exited() -> LocalVmState {
    LocalVmState::Exited {
        clean: true,
        requested: true,
        reason: "off".into(),
        at: UnixMs(0),
        ran_ms: 5,
    }
}

/// Returns a host with all images, and with the folder and the disk of VM 1 if it has an epoch and a state.
fn host(found: Option<(u64, LocalVmState)>) -> LocalView {
    let mut view = LocalView::default();
    view.images
        .extend((0..3).map(|index| (manifest(index).id(), LocalImage::Complete)));
    if let Some((epoch, state)) = found {
        view.vms.insert(
            vm_id(1),
            LocalVm {
                epoch,
                run: 1,
                restarts: 0,
                state,
                for_ms: 0,
            },
        );
        view.disks.insert(DiskId::of_vm(vm_id(1)));
    }
    view
}

fn actions(state: &State, view: &LocalView) -> Vec<AgentStep> {
    reconcile(ME, state, view, UnixMs(10_000)).actions
}

/// Carries out the reports of a plan.
fn settle(state: &mut State, view: &LocalView) {
    for action in actions(state, view) {
        if let AgentStep::Propose(change) = action {
            state.apply(&by_node(1, change)).unwrap();
        }
    }
}

#[test]
fn a_disk_stays_made_when_its_file_is_lost() {
    let (mut state, id) = with_vm(ME);
    let missing = |state: &State| state.vms_with_missing_disk(ME).count();
    settle(
        &mut state,
        &host(Some((
            1,
            LocalVmState::Busy {
                what: AgentStepKind::Launch,
            },
        ))),
    );
    assert_eq!((state.is_disk_made(id), missing(&state)), (false, 0));

    let runs = host(Some((1, running())));
    let first = actions(&state, &runs).remove(0);
    assert_eq!(
        first,
        AgentStep::Propose(report(id, ME, 1, true)),
        "a VM that is shown as running has a recorded disk"
    );
    settle(&mut state, &runs);
    assert_eq!(
        (
            state.is_disk_made(id),
            missing(&state),
            actions(&state, &runs)
        ),
        (true, 0, vec![])
    );

    settle(&mut state, &host(None));
    assert_eq!((state.is_disk_made(id), missing(&state)), (true, 1));
    settle(&mut state, &runs);
    assert_eq!(missing(&state), 0, "the file was restored");
}

#[test]
fn only_the_node_of_a_vm_reports_its_disk() {
    let (mut state, id) = with_vm(ME);
    let stale = Err(Rejection::StaleEpoch { epoch: 1 });
    assert_eq!(
        state.apply(&by_node(2, report(id, NodeId(2), 1, true))),
        stale
    );
    assert_eq!(state.apply(&by_node(1, report(id, ME, 2, true))), stale);
    assert!(matches!(
        state.apply(&by_node(2, report(id, ME, 1, true))),
        Err(Rejection::NotAllowed(_))
    ));
    assert!(matches!(
        state.apply(&by_user(6_000, report(id, ME, 1, true))),
        Err(Rejection::NotAllowed(_))
    ));
    assert!(!state.is_disk_made(id));
}

#[test]
fn existing_vms_get_their_records_when_the_level_rises() {
    let mut state = cluster(2);
    raise_to(&mut state, FeatureLevel::SECOND);
    let [from_disk, from_kernel, unstarted] =
        [(1, 0), (2, 1), (3, 0)].map(|(vm, image)| place(&mut state, vm, image, ME));
    for id in [from_disk, from_kernel] {
        let observed = Observed {
            epoch: 1,
            run: 1,
            phase: Phase::Running,
            since: UnixMs(0),
            restarts: 0,
        };
        state
            .apply(&by_node(
                1,
                Change::ReportVm {
                    id,
                    node: ME,
                    observed,
                },
            ))
            .unwrap();
    }
    assert!(
        state.disks.is_empty()
            && state
                .apply(&by_node(1, report(from_disk, ME, 1, true)))
                .is_err()
    );

    raise_to(&mut state, FeatureLevel::THIRD);
    let made = |state: &State| [from_disk, from_kernel, unstarted].map(|id| state.is_disk_made(id));
    assert_eq!((state.disks.len(), made(&state)), (3, [true, false, false]));
    state
        .apply(&by_node(1, report(from_kernel, ME, 1, true)))
        .unwrap();
    state
        .apply(&by_node(
            1,
            Change::RaiseLevel {
                level: FeatureLevel::THIRD,
            },
        ))
        .unwrap();
    assert_eq!(
        made(&state),
        [true, true, false],
        "a repeated rise keeps the records"
    );
}

#[test]
fn a_record_ends_only_with_a_deletion_or_a_forced_removal() {
    let (mut state, id) = with_vm(NodeId(2));
    state
        .apply(&by_node(2, report(id, NodeId(2), 1, true)))
        .unwrap();
    let mut deleted = state.clone();
    deleted
        .apply(&by_user(6_000, Change::DeleteVm(id)))
        .unwrap();
    assert!(deleted.is_disk_made(id), "its file still exists");
    deleted
        .apply(&by_node(
            2,
            Change::ForgetVm {
                id,
                node: NodeId(2),
                epoch: 1,
            },
        ))
        .unwrap();
    assert!(deleted.disks.is_empty());

    state
        .apply(&by_user(
            6_000,
            Change::RemoveNode {
                node: NodeId(2),
                force: true,
            },
        ))
        .unwrap();
    state
        .apply(&by_node(
            1,
            Change::PlaceVm {
                id,
                node: ME,
                epoch: 2,
            },
        ))
        .unwrap();
    assert_eq!(
        (state.disks.len(), state.is_disk_made(id)),
        (1, false),
        "the user has given the disk up"
    );
}

#[test]
fn files_of_a_vm_that_is_not_placed_here_are_kept() {
    let (elsewhere, id) = with_vm(NodeId(2));
    let mut deleted_elsewhere = elsewhere.clone();
    deleted_elsewhere
        .apply(&by_user(6_000, Change::DeleteVm(id)))
        .unwrap();

    for state in [cluster(2), elsewhere, deleted_elsewhere] {
        assert_eq!(
            actions(&state, &host(Some((1, running())))),
            [AgentStep::Kill { vm: id }]
        );
        for found in [
            exited(),
            LocalVmState::Damaged {
                reason: "torn".into(),
            },
        ] {
            let view = host(Some((1, found)));
            assert_eq!(actions(&state, &view), []);
            assert_eq!(view.stray_vms(ME, &state).collect::<Vec<_>>(), [id]);
        }
    }
    assert_eq!(
        host(Some((1, exited())))
            .stray_vms(ME, &with_vm(ME).0)
            .count(),
        0
    );
}

#[test]
fn files_of_an_earlier_placement_are_neither_used_nor_deleted() {
    let (mut state, id) = with_vm(NodeId(2));
    state
        .apply(&by_user(
            6_000,
            Change::RemoveNode {
                node: NodeId(2),
                force: true,
            },
        ))
        .unwrap();
    state
        .apply(&by_node(
            1,
            Change::PlaceVm {
                id,
                node: ME,
                epoch: 2,
            },
        ))
        .unwrap();
    state.apply(&by_user(6_000, Change::StartVm(id))).unwrap();
    assert_eq!(
        actions(&state, &host(Some((1, running())))),
        [AgentStep::Kill { vm: id }]
    );

    let earlier = host(Some((1, exited())));
    settle(&mut state, &earlier);
    assert_eq!(
        (actions(&state, &earlier), state.is_disk_made(id)),
        (vec![], false)
    );
    let phase = &state.vms[&id].observed.as_ref().unwrap().phase;
    assert!(
        matches!(phase, Phase::Failed { reason, .. } if reason.contains("earlier placement")),
        "{phase:?}"
    );

    // A launch that was interrupted before its first record has left a folder without an epoch.
    let mut blank = host(Some((
        0,
        LocalVmState::LaunchFailed {
            reason: "interrupted".into(),
            at: UnixMs(0),
        },
    )));
    blank.disks.clear();
    // The state takes the run for over, and has to learn of the launch first.
    let [AgentStep::Propose(report)] = &actions(&state, &blank)[..] else {
        panic!("the guest would write to disks that count as at rest")
    };
    state.apply(&by_node(ME.0, report.clone())).unwrap();
    assert_eq!(
        actions(&state, &blank),
        [AgentStep::Launch {
            vm: id,
            epoch: 2,
            run: 2,
            restarts: 0
        }]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_made_disk_stays_made_while_its_vm_stays_placed(steps in steps(120), rise in 0_usize..60) {
        let mut state = cluster(3);
        let mut at = 10_000;
        place(&mut state, 1, 0, ME);
        for (index, step) in steps.iter().enumerate() {
            if index == rise && state.nodes.contains_key(&ME) {
                raise_to(&mut state, FeatureLevel::THIRD);
            }
            let before = state.clone();
            let _ = state.apply(&step.command(&state, &mut at));
            prop_assert_eq!(state.check(), Ok(()));
            for vm in state.vms.values().filter(|vm| vm.placement.is_some() && before.is_disk_made(vm.id)) {
                prop_assert!(state.is_disk_made(vm.id), "after {:?}", step);
            }
        }
        prop_assert_eq!(State::decode(&state.encode()), Ok(state));
    }
}

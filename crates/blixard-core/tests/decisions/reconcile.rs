//! Tests of reconciliation by example: the actions of an agent in each situation, and the actions that it must not
//! take.
//!
//! Long because it is a list of independent cases.

use blixard_core::{
    AgentStep, AgentStepKind, Ages, BlobHash, Change, DiskPart, LAZY_BYTES_MIN, LocalImage,
    LocalView, LocalVm, LocalVmState, Manifest, Need, NodeId, Observed, Part, Phase, Plan, Power,
    RestartPolicy, State, UnixMs, VmId, VmSpec, limits, reconcile,
};

use crate::generator::{by_node, by_user, cluster, image, manifest, spec, vm_id};

const ME: NodeId = NodeId(1);
const NOW: u64 = 1_000_000;

/// Returns a cluster of two nodes, in which node 1 has a vm that should begin its first run.
fn with_vm(restart: RestartPolicy) -> (State, VmId) {
    let mut state = cluster(2);
    let id = vm_id(1);
    let spec = VmSpec { restart, ..spec(0) };
    state
        .apply(&by_user(
            5_000,
            Change::CreateVm {
                id,
                name: "web".parse().unwrap(),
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
    (state, id)
}

fn on_failure(limit: u32) -> RestartPolicy {
    RestartPolicy::OnFailure { limit }
}

/// Returns the vm in its first run. The time in its state follows from the dates.
fn local(state: LocalVmState) -> LocalVm {
    let since = match &state {
        LocalVmState::Running { since, .. } => since.0,
        LocalVmState::Exited { at, .. } | LocalVmState::LaunchFailed { at, .. } => at.0,
        LocalVmState::Busy { .. } | LocalVmState::Damaged { .. } => NOW,
    };
    LocalVm {
        epoch: 1,
        run: 1,
        restarts: 0,
        state,
        for_ms: NOW - since,
    }
}

fn running() -> LocalVmState {
    LocalVmState::Running {
        stopping: false,
        since: UnixMs(NOW - 500),
    }
}

fn ended(clean: bool, at: u64, ran_ms: u64) -> LocalVmState {
    LocalVmState::Exited {
        clean,
        requested: false,
        reason: "panic".into(),
        at: UnixMs(at),
        ran_ms,
    }
}

/// Returns the plan for a host that has every image of the pool, and this state of the vm.
fn plan(state: &State, found: Option<LocalVm>) -> Plan {
    let images = (0..3)
        .map(|index| (manifest(index).id(), LocalImage::Complete))
        .collect();
    let vms = found.into_iter().map(|vm| (vm_id(1), vm)).collect();
    reconcile(
        ME,
        state,
        &LocalView {
            vms,
            images,
            ..LocalView::default()
        },
        UnixMs(NOW),
    )
}

/// Returns the orders of a plan, without its reports.
fn orders(plan: &Plan) -> Vec<&AgentStep> {
    plan.actions
        .iter()
        .filter(|action| !matches!(action, AgentStep::Propose(_)))
        .collect()
}

fn reported(plan: &Plan) -> Option<&Observed> {
    plan.actions.iter().find_map(|action| match action {
        AgentStep::Propose(Change::ReportVm { observed, .. }) => Some(observed),
        _ => None,
    })
}

fn phase(plan: &Plan) -> Option<&Phase> {
    reported(plan).map(|observed| &observed.phase)
}

fn report(state: &mut State, plan: &Plan) {
    let observed = reported(plan).unwrap().clone();
    state
        .apply(&by_node(
            1,
            Change::ReportVm {
                id: vm_id(1),
                node: ME,
                observed,
            },
        ))
        .unwrap();
}

#[test]
fn a_vm_that_should_run_is_launched_and_then_reported_once() {
    let (mut state, id) = with_vm(on_failure(5));
    assert_eq!(
        orders(&plan(&state, None)),
        vec![&AgentStep::Launch {
            vm: id,
            epoch: 1,
            run: 1,
            restarts: 0
        }]
    );
    let busy = plan(
        &state,
        Some(local(LocalVmState::Busy {
            what: AgentStepKind::Launch,
        })),
    );
    assert_eq!(
        (orders(&busy), phase(&busy)),
        (vec![], Some(&Phase::Preparing))
    );
    report(&mut state, &busy);
    let again = reconcile(ME, &state, &LocalView::default(), UnixMs(NOW + 5_000));
    assert_eq!(
        reported(&again),
        None,
        "a later date alone causes no report"
    );
    let runs = plan(&state, Some(local(running())));
    assert_eq!(phase(&runs), Some(&Phase::Running));
    report(&mut state, &runs);
    assert_eq!(plan(&state, Some(local(running()))), Plan::default());
}

#[test]
fn a_missing_image_is_fetched_at_once_and_its_failure_is_reported() {
    let (state, _) = with_vm(on_failure(5));
    let image = manifest(0).id();
    let with = |here: Option<LocalImage>| {
        let images = here.into_iter().map(|here| (image, here)).collect();
        reconcile(
            ME,
            &state,
            &LocalView {
                images,
                ..LocalView::default()
            },
            UnixMs(NOW),
        )
    };
    let fetch = AgentStep::FetchImage {
        image,
        need: Need::Vm,
    };
    assert_eq!(orders(&with(None)), vec![&fetch]);
    let fetching = |need, failure: Option<&str>| {
        with(Some(LocalImage::Fetching {
            need,
            failure: failure.map(str::to_owned),
        }))
    };
    assert_eq!(
        orders(&fetching(Some(Need::Copy), None)),
        vec![&fetch],
        "its need has become more urgent"
    );
    assert_eq!(
        orders(&fetching(None, Some("no"))),
        vec![&fetch],
        "a failed fetch also gets the need"
    );
    let vm = Some(Need::Vm);
    assert_eq!(fetching(vm, None).look_again_at, None);
    assert_eq!(phase(&fetching(vm, None)), Some(&Phase::Preparing));
    let failed = fetching(vm, Some("node 1 is gone"));
    assert!(
        orders(&failed).is_empty(),
        "the queue tries again by itself"
    );
    assert_eq!(failed.look_again_at, Some(UnixMs(NOW + 1000)));
    let reason = "image image-0 could not be fetched: node 1 is gone".to_owned();
    assert_eq!(
        phase(&failed),
        Some(&Phase::Failed {
            reason,
            retrying: true
        })
    );
    let long = "\u{e9}".repeat(100_000);
    let Some(Phase::Failed { reason, .. }) = phase(&fetching(vm, Some(&long))).cloned() else {
        panic!("no report")
    };
    assert!(reason.len() <= 1024, "{} bytes", reason.len());
}

#[test]
fn a_lazy_vm_starts_before_its_image_is_complete_and_is_settled_later() {
    let (mut state, id) = with_vm(on_failure(5));
    let image = manifest(0).id();
    let see = |state: &State, here: LocalImage, bootable: bool, found: Option<LocalVm>| {
        let lazy = found.iter().map(|_| id).collect();
        let bootable = bootable.then_some(image).into_iter().collect();
        let vms = found.into_iter().map(|vm| (id, vm)).collect();
        let view = LocalView {
            vms,
            images: [(image, here)].into(),
            bootable,
            lazy,
            ..LocalView::default()
        };
        reconcile(ME, state, &view, UnixMs(NOW))
    };
    let fetching = |failure: Option<&str>| LocalImage::Fetching {
        need: Some(Need::Vm),
        failure: failure.map(str::to_owned),
    };
    let launch = AgentStep::Launch {
        vm: id,
        epoch: 1,
        run: 1,
        restarts: 0,
    };
    assert_eq!(
        orders(&see(&state, fetching(None), true, None)),
        Vec::<&AgentStep>::new(),
        "its image is small, and no user chose a lazy boot"
    );
    // Without its stored definition, the VM has the one of its spec.
    state.definitions = Default::default();
    let mut set = |lazy| state.vms.get_mut(&id).unwrap().spec.lazy = lazy;
    set(Some(true));
    let lazy = state.clone();
    assert_eq!(
        orders(&see(&lazy, fetching(None), true, None)),
        vec![&launch]
    );
    assert_eq!(
        orders(&see(&lazy, fetching(Some("gone")), true, None)),
        vec![&launch],
        "the present parts are enough"
    );
    assert_eq!(
        orders(&see(&lazy, fetching(None), false, None)),
        Vec::<&AgentStep>::new(),
        "too few parts are present"
    );
    assert_eq!(
        orders(&see(&lazy, LocalImage::Importing, true, None)),
        Vec::<&AgentStep>::new()
    );

    let read = AgentStep::FetchImage {
        image,
        need: Need::Guest,
    };
    let runs = see(&lazy, fetching(None), true, Some(local(running())));
    assert_eq!(
        (orders(&runs), phase(&runs)),
        (vec![&read], Some(&Phase::Running)),
        "the guest needs the missing parts"
    );
    let fetching_for_guest = LocalImage::Fetching {
        need: Some(Need::Guest),
        failure: None,
    };
    assert_eq!(
        orders(&see(
            &lazy,
            fetching_for_guest,
            true,
            Some(local(running()))
        )),
        Vec::<&AgentStep>::new()
    );
    let settle = AgentStep::Settle { vm: id };
    assert_eq!(
        orders(&see(
            &lazy,
            LocalImage::Complete,
            false,
            Some(local(running()))
        )),
        vec![&settle]
    );
    let busy = see(
        &lazy,
        LocalImage::Complete,
        false,
        Some(local(LocalVmState::Busy {
            what: AgentStepKind::Settle,
        })),
    );
    assert_eq!(
        (orders(&busy), phase(&busy)),
        (vec![], None),
        "the guest keeps running"
    );
    // After a restart, the node has lost its queue, but the guest still needs the rest of its image.
    let view = LocalView {
        vms: [(id, local(running()))].into(),
        lazy: [id].into(),
        ..LocalView::default()
    };
    let forgot = reconcile(ME, &lazy, &view, UnixMs(NOW));
    assert_eq!(orders(&forgot), vec![&read]);
}

#[test]
fn a_fetch_ends_when_no_vm_needs_the_image() {
    let (mut state, id) = with_vm(on_failure(5));
    let image = manifest(0).id();
    let see = |state: &State, need| {
        let images = [(
            image,
            LocalImage::Fetching {
                need,
                failure: None,
            },
        )]
        .into();
        reconcile(
            ME,
            state,
            &LocalView {
                images,
                ..LocalView::default()
            },
            UnixMs(NOW),
        )
    };
    state.vms.get_mut(&id).unwrap().desired.power = Power::Off;
    let copy = AgentStep::FetchImage {
        image,
        need: Need::Copy,
    };
    assert_eq!(
        orders(&see(&state, Some(Need::Vm))),
        vec![&copy],
        "no vm waits for it"
    );
    state.vms.remove(&id);
    assert_eq!(
        orders(&see(&state, Some(Need::Copy))),
        vec![&AgentStep::CancelFetch { image }]
    );
    assert_eq!(
        orders(&see(&state, None)),
        Vec::<&AgentStep>::new(),
        "an operator requested it"
    );
}

#[test]
fn a_vm_is_lazy_on_request_or_with_a_large_image() {
    let disk = |bytes| match manifest(0) {
        Manifest::Disk(disk) => Manifest::Disk(DiskPart {
            part: Part { bytes, ..disk.part },
            chunks: None,
            ..disk
        }),
        kernel @ Manifest::Kernel { .. } => panic!("not a disk: {kernel:?}"),
    };
    let spec = |lazy| VmSpec { lazy, ..spec(0) };
    for (lazy, bytes, expected) in [
        (None, LAZY_BYTES_MIN - 1, false),
        (None, LAZY_BYTES_MIN, true),
        (Some(false), LAZY_BYTES_MIN, false),
        (Some(true), 1, true),
    ] {
        assert_eq!(
            spec(lazy).is_lazy(&disk(bytes)),
            expected,
            "{lazy:?} {bytes}"
        );
    }
    let kernel = Part {
        hash: BlobHash([1; 32]),
        bytes: LAZY_BYTES_MIN,
    };
    let diskless = Manifest::Kernel {
        kernel,
        initrd: None,
        root: None,
        cmdline: String::new(),
    };
    assert!(
        !spec(Some(true)).is_lazy(&diskless),
        "a kernel must be complete"
    );
}

#[test]
fn a_second_stop_shortens_the_deadline() {
    let (mut state, id) = with_vm(on_failure(5));
    let stop = |state: &mut State, timeout_ms| {
        state
            .apply(&by_user(6_000, Change::StopVm { id, timeout_ms }))
            .unwrap()
    };
    stop(&mut state, 30_000);
    assert_eq!(
        orders(&plan(&state, Some(local(running())))),
        vec![&AgentStep::Stop {
            vm: id,
            timeout_ms: 30_000
        }]
    );
    let stopping = local(LocalVmState::Running {
        stopping: true,
        since: UnixMs(NOW - 10_000),
    });
    let waits = plan(&state, Some(stopping.clone()));
    assert_eq!(
        (orders(&waits), phase(&waits)),
        (vec![], Some(&Phase::Stopping))
    );
    assert_eq!(waits.look_again_at, Some(UnixMs(NOW + 20_000)));
    stop(&mut state, 60_000);
    assert_eq!(
        plan(&state, Some(stopping.clone())).look_again_at,
        Some(UnixMs(NOW + 20_000)),
        "a second stop can only shorten it"
    );
    stop(&mut state, 10_000);
    assert_eq!(
        orders(&plan(&state, Some(stopping))),
        vec![&AgentStep::Kill { vm: id }]
    );
    let done = LocalVmState::Exited {
        clean: true,
        requested: true,
        reason: "shut down".into(),
        at: UnixMs(NOW),
        ran_ms: 9,
    };
    assert_eq!(
        phase(&plan(&state, Some(local(done)))),
        Some(&Phase::Stopped {
            reason: Some("shut down".into())
        })
    );
    assert_eq!(
        phase(&plan(&state, None)),
        Some(&Phase::Stopped { reason: None })
    );
}

#[test]
fn a_restart_ends_the_old_run_before_it_begins_the_next() {
    let (mut state, id) = with_vm(RestartPolicy::Never);
    state
        .apply(&by_user(
            6_000,
            Change::RestartVm {
                id,
                timeout_ms: 700,
            },
        ))
        .unwrap();
    assert_eq!(
        orders(&plan(&state, Some(local(running())))),
        vec![&AgentStep::Stop {
            vm: id,
            timeout_ms: 700
        }]
    );
    let gone = LocalVm {
        restarts: 3,
        ..local(ended(false, NOW, 5))
    };
    assert_eq!(
        orders(&plan(&state, Some(gone))),
        vec![&AgentStep::Launch {
            vm: id,
            epoch: 1,
            run: 2,
            restarts: 0
        }]
    );
}

#[test]
fn restarts_back_off_and_end_at_the_limit() {
    let (state, id) = with_vm(on_failure(3));
    for (restarts, wait_ms) in [(0, 1_000), (1, 2_000), (2, 4_000)] {
        let failed = |at| LocalVm {
            restarts,
            ..local(ended(false, at, 5))
        };
        let early = plan(&state, Some(failed(NOW - wait_ms + 1)));
        assert_eq!(
            (orders(&early), early.look_again_at),
            (vec![], Some(UnixMs(NOW + 1)))
        );
        assert_eq!(
            phase(&early),
            Some(&Phase::Failed {
                reason: "panic".into(),
                retrying: true
            })
        );
        let launch = AgentStep::Launch {
            vm: id,
            epoch: 1,
            run: 1,
            restarts: restarts + 1,
        };
        assert_eq!(
            orders(&plan(&state, Some(failed(NOW - wait_ms)))),
            vec![&launch]
        );
    }
    let given_up = plan(
        &state,
        Some(LocalVm {
            restarts: 3,
            ..local(ended(false, NOW - 90_000, 599_999))
        }),
    );
    assert_eq!((orders(&given_up), given_up.look_again_at), (vec![], None));
    assert_eq!(
        phase(&given_up),
        Some(&Phase::Failed {
            reason: "panic".into(),
            retrying: false
        })
    );
    let was_well = plan(
        &state,
        Some(LocalVm {
            restarts: 3,
            ..local(ended(false, NOW - 90_000, 600_000))
        }),
    );
    assert_eq!(
        orders(&was_well),
        vec![&AgentStep::Launch {
            vm: id,
            epoch: 1,
            run: 1,
            restarts: 1
        }]
    );
}

#[test]
fn a_changed_clock_does_not_affect_waits() {
    const DAY_MS: u64 = 86_400_000;
    let (mut state, id) = with_vm(on_failure(3));
    let see =
        |ages: &mut Ages, state: &State, found: &LocalVmState, (now, steady_ms): (u64, u64)| {
            let vms = [(
                id,
                LocalVm {
                    epoch: 1,
                    run: 1,
                    restarts: 0,
                    state: found.clone(),
                    for_ms: 0,
                },
            )]
            .into();
            let mut view = LocalView {
                vms,
                images: [(manifest(0).id(), LocalImage::Complete)].into(),
                ..LocalView::default()
            };
            ages.fill_in(&mut view, UnixMs(now), steady_ms);
            let plan = reconcile(ME, state, &view, UnixMs(now));
            (
                orders(&plan).into_iter().cloned().collect::<Vec<_>>(),
                plan.look_again_at.map(|at| at.0 - now),
            )
        };
    let launch = vec![AgentStep::Launch {
        vm: id,
        epoch: 1,
        run: 1,
        restarts: 1,
    }];
    for set_by in [DAY_MS as i64, -(DAY_MS as i64), 0] {
        let set = |ms: u64| (NOW + DAY_MS + ms).wrapping_add_signed(set_by);
        // The guest runs and ends, then the clock is set. The restart comes after one second all the same.
        let mut ages = Ages::default();
        see(&mut ages, &state, &running(), (NOW + DAY_MS, 50));
        let gone = ended(false, NOW + DAY_MS + 100, 5);
        assert_eq!(
            see(&mut ages, &state, &gone, (set(200), 250)),
            (vec![], Some(800 + if set_by == 0 { 100 } else { 0 }))
        );
        assert_eq!(see(&mut ages, &state, &gone, (set(1_049), 1_049)).0, vec![]);
        assert_eq!(see(&mut ages, &state, &gone, (set(1_250), 1_250)).0, launch);
        // A new process knows only the dates, and does not wait for a date in the future.
        let first_look = see(&mut Ages::default(), &state, &gone, (set(1_500), 7)).0;
        assert_eq!(first_look, launch, "the vm waits for a date in the future");
    }
    state
        .apply(&by_user(
            6_000,
            Change::StopVm {
                id,
                timeout_ms: 30_000,
            },
        ))
        .unwrap();
    for set_by in [DAY_MS as i64, -(DAY_MS as i64)] {
        let set = |ms: u64| (NOW + DAY_MS + ms).wrapping_add_signed(set_by);
        let mut ages = Ages::default();
        let stopping = LocalVmState::Running {
            stopping: true,
            since: UnixMs(NOW + DAY_MS),
        };
        assert_eq!(
            see(&mut ages, &state, &stopping, (NOW + DAY_MS, 400)),
            (vec![], Some(30_000))
        );
        assert_eq!(
            see(&mut ages, &state, &stopping, (set(10_000), 10_400)),
            (vec![], Some(20_000))
        );
        assert_eq!(
            see(&mut ages, &state, &stopping, (set(30_000), 30_400)).0,
            vec![AgentStep::Kill { vm: id }]
        );
        // If the kill fails, the wait does not begin again.
        let killing = LocalVmState::Busy {
            what: AgentStepKind::Kill,
        };
        assert_eq!(
            see(&mut ages, &state, &killing, (set(30_100), 30_500)),
            (vec![], None)
        );
        assert_eq!(
            see(&mut ages, &state, &stopping, (set(31_000), 31_400)).0,
            vec![AgentStep::Kill { vm: id }]
        );
    }
}

#[test]
fn restart_policies_decide_about_restarts() {
    let long_ago = NOW - 90_000;
    let launches = |restart: RestartPolicy, state: LocalVmState| {
        let found = LocalVm {
            restarts: 40,
            ..local(state)
        };
        !orders(&plan(&with_vm(restart).0, Some(found))).is_empty()
    };
    let failed_launch = LocalVmState::LaunchFailed {
        reason: "no such machine".into(),
        at: UnixMs(long_ago),
    };
    assert!(launches(RestartPolicy::Always, ended(true, long_ago, 5)));
    assert!(launches(RestartPolicy::Always, failed_launch.clone()));
    assert!(!launches(RestartPolicy::Never, ended(false, long_ago, 5)));
    assert!(!launches(RestartPolicy::Never, failed_launch.clone()));
    assert!(!launches(on_failure(50), ended(true, long_ago, 5)));
    assert!(launches(on_failure(50), failed_launch));
    let (state, _) = with_vm(on_failure(5));
    let clean = plan(&state, Some(local(ended(true, long_ago, 5))));
    assert_eq!(
        phase(&clean),
        Some(&Phase::Stopped {
            reason: Some("panic".into())
        })
    );
    // A guest that the node itself stopped, for example because the host shut down, continues under any policy.
    let paused = LocalVmState::Exited {
        clean: true,
        requested: true,
        reason: String::new(),
        at: UnixMs(NOW),
        ran_ms: 5,
    };
    assert!(launches(RestartPolicy::Never, paused));
}

#[test]
fn a_damaged_vm_is_reported_and_not_launched() {
    let (mut state, id) = with_vm(RestartPolicy::Always);
    state
        .apply(&by_user(6_000, Change::RestartVm { id, timeout_ms: 0 }))
        .unwrap();
    let long = "ä".repeat(limits::REASON_BYTES_MAX);
    let damaged = plan(&state, Some(local(LocalVmState::Damaged { reason: long })));
    assert!(orders(&damaged).is_empty());
    report(&mut state, &damaged);
    assert_eq!(reported(&damaged).unwrap().run, 2);

    // An unreadable record does not show its placement, and the folder may hold the only disk of the vm.
    let unread = LocalVm {
        epoch: 0,
        run: 0,
        ..local(LocalVmState::Damaged {
            reason: "spec.json: torn".into(),
        })
    };
    let unread = plan(&state, Some(unread));
    assert!(orders(&unread).is_empty(), "{unread:?}");
    assert!(
        matches!(phase(&unread), Some(Phase::Failed { reason, .. }) if reason.starts_with("spec.json: torn. Its disk"))
    );
}

#[test]
fn a_deleted_vm_is_killed_then_removed_then_forgotten() {
    let (mut state, id) = with_vm(on_failure(5));
    state.apply(&by_user(6_000, Change::DeleteVm(id))).unwrap();
    assert_eq!(
        orders(&plan(&state, Some(local(running())))),
        vec![&AgentStep::Kill { vm: id }]
    );
    assert!(
        orders(&plan(
            &state,
            Some(local(LocalVmState::Busy {
                what: AgentStepKind::Kill
            }))
        ))
        .is_empty()
    );
    assert_eq!(
        orders(&plan(&state, Some(local(ended(false, NOW, 5))))),
        vec![&AgentStep::Remove { vm: id }]
    );
    let damaged = LocalVmState::Damaged {
        reason: "no record".into(),
    };
    assert_eq!(
        orders(&plan(&state, Some(local(damaged)))),
        vec![&AgentStep::Remove { vm: id }]
    );
    let forget = Change::ForgetVm {
        id,
        node: ME,
        epoch: 1,
    };
    assert_eq!(plan(&state, None).actions, vec![AgentStep::Propose(forget)]);
}

#[test]
fn guests_of_other_placements_are_killed() {
    let (mut state, id) = with_vm(on_failure(5));
    let old = LocalVm {
        epoch: 0,
        ..local(running())
    };
    assert_eq!(
        orders(&plan(&state, Some(old))),
        vec![&AgentStep::Kill { vm: id }]
    );
    let unknown = cluster(2);
    assert_eq!(
        orders(&plan(&unknown, Some(local(running())))),
        vec![&AgentStep::Kill { vm: id }]
    );
    state
        .apply(&by_user(
            6_000,
            Change::RemoveNode {
                node: ME,
                force: true,
            },
        ))
        .unwrap();
    assert_eq!(
        orders(&plan(&state, Some(local(running())))),
        vec![&AgentStep::Kill { vm: id }]
    );
    assert!(
        plan(&state, Some(local(ended(true, NOW, 5))))
            .actions
            .is_empty(),
        "files of a removed node are kept"
    );
}

#[test]
fn an_outdated_replica_gives_no_orders() {
    let (mut state, id) = with_vm(on_failure(5));
    assert_eq!(
        plan(&State::default(), Some(local(running()))),
        Plan::default(),
        "an empty replica knows nothing"
    );
    for ahead in [
        LocalVm {
            epoch: 2,
            ..local(running())
        },
        LocalVm {
            run: 2,
            ..local(running())
        },
    ] {
        assert_eq!(plan(&state, Some(ahead)), Plan::default());
    }
    state
        .apply(&by_user(6_000, Change::StopVm { id, timeout_ms: 0 }))
        .unwrap();
    assert_eq!(
        plan(
            &state,
            Some(LocalVm {
                run: 2,
                ..local(running())
            })
        ),
        Plan::default()
    );
}

#[test]
fn outdated_reports_are_not_proposed() {
    let (mut state, id) = with_vm(on_failure(5));
    state
        .apply(&by_user(
            6_000,
            Change::RestartVm {
                id,
                timeout_ms: 90_000,
            },
        ))
        .unwrap();
    let observed = Observed {
        epoch: 1,
        run: 2,
        phase: Phase::Preparing,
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
    let stopping = LocalVmState::Running {
        stopping: true,
        since: UnixMs(NOW),
    };
    assert_eq!(
        reported(&plan(&state, Some(local(stopping)))),
        None,
        "apply would reject it each time"
    );
}

#[test]
fn an_exit_that_the_host_cannot_record_is_reported_once() {
    let (mut state, id) = with_vm(RestartPolicy::Never);
    // Each look at the host finds the same end with a later date.
    let failed = plan(&state, Some(local(ended(false, NOW - 20, 5))));
    report(&mut state, &failed);
    assert_eq!(
        reported(&plan(&state, Some(local(ended(false, NOW - 10, 15))))),
        None
    );
    state
        .apply(&by_user(6_000, Change::StopVm { id, timeout_ms: 0 }))
        .unwrap();
    let stopped = plan(&state, Some(local(ended(false, NOW - 10, 15))));
    report(&mut state, &stopped);
    assert_eq!(
        reported(&plan(&state, Some(local(ended(false, NOW, 25))))),
        None
    );
}

#[test]
fn images_are_reported_fetched_and_dropped() {
    let mut state = cluster(2);
    let id = manifest(0).id();
    let see = |state: &State, me: u64, here: Option<LocalImage>| {
        let images = here.into_iter().map(|here| (id, here)).collect();
        let plan = reconcile(
            NodeId(me),
            state,
            &LocalView {
                images,
                ..LocalView::default()
            },
            UnixMs(NOW),
        );
        let is_about = |action: &AgentStep| match action {
            AgentStep::Propose(Change::ReportCopy { image, .. })
            | AgentStep::FetchImage { image, .. }
            | AgentStep::DropImage { image } => *image == id,
            _ => false,
        };
        plan.actions
            .into_iter()
            .filter(is_about)
            .collect::<Vec<_>>()
    };
    let copy = |node, present| {
        AgentStep::Propose(Change::ReportCopy {
            image: id,
            node: NodeId(node),
            present,
        })
    };
    assert_eq!(see(&state, 1, Some(LocalImage::Complete)), vec![]);
    assert_eq!(see(&state, 1, None), vec![copy(1, false)]);
    assert_eq!(
        see(&state, 2, Some(LocalImage::Complete)),
        vec![copy(2, true)]
    );
    assert_eq!(see(&state, 2, None), vec![]);
    state
        .apply(&by_node(
            1,
            Change::WantCopy {
                image: id,
                node: NodeId(2),
            },
        ))
        .unwrap();
    assert_eq!(
        see(&state, 2, None),
        vec![AgentStep::FetchImage {
            image: id,
            need: Need::Copy
        }]
    );
    assert_eq!(
        see(
            &state,
            2,
            Some(LocalImage::Fetching {
                need: Some(Need::Copy),
                failure: None
            })
        ),
        vec![]
    );
    state
        .apply(&by_user(6_000, Change::DeleteImage(id)))
        .unwrap();
    assert_eq!(
        see(
            &state,
            2,
            Some(LocalImage::Fetching {
                need: Some(Need::Copy),
                failure: None
            })
        ),
        vec![AgentStep::DropImage { image: id }]
    );
    assert_eq!(
        see(&state, 1, Some(LocalImage::Importing)),
        vec![],
        "its command is not applied yet"
    );
    state
        .apply(&by_node(
            1,
            Change::AddImage(image(0, 0, [NodeId(1)].into())),
        ))
        .unwrap();
    assert_eq!(see(&state, 1, Some(LocalImage::Complete)), vec![]);
}

#[test]
fn an_image_in_eviction_is_neither_reported_nor_used() {
    let (mut state, id) = with_vm(RestartPolicy::Never);
    let leaving = LocalView {
        images: [(manifest(0).id(), LocalImage::Evicting)].into(),
        ..LocalView::default()
    };
    let first = reconcile(ME, &state, &leaving, UnixMs(NOW));
    assert_eq!(
        (orders(&first), phase(&first)),
        (vec![], Some(&Phase::Preparing))
    );
    let copies = |plan: &Plan| {
        plan.actions
            .iter()
            .filter(|step| matches!(step, AgentStep::Propose(Change::ReportCopy { .. })))
            .count()
    };
    // The two other images of the pool are missing, and are reported as such.
    assert_eq!(copies(&first), 2);
    state.apply(&by_user(6_000, Change::DeleteVm(id))).unwrap();
    state
        .apply(&by_node(
            1,
            Change::ForgetVm {
                id,
                node: ME,
                epoch: 1,
            },
        ))
        .unwrap();
    state
        .images
        .get_mut(&manifest(0).id())
        .unwrap()
        .holders
        .clear();
    let gone = reconcile(ME, &state, &leaving, UnixMs(NOW));
    assert_eq!(
        (orders(&gone), copies(&gone)),
        (vec![], 2),
        "the cluster has released the copy"
    );
}

#[test]
fn no_image_is_dropped_while_an_unknown_vm_may_use_it() {
    let mut state = cluster(2);
    state
        .apply(&by_user(6_000, Change::DeleteImage(manifest(0).id())))
        .unwrap();
    let drops = |plan: &Plan| {
        orders(plan)
            .iter()
            .any(|action| matches!(action, AgentStep::DropImage { .. }))
    };
    assert!(!drops(&plan(&state, Some(local(ended(true, NOW, 5))))));
    assert!(drops(&plan(&state, None)));
}

#[test]
fn actions_that_free_resources_come_first() {
    let (state, id) = with_vm(on_failure(5));
    let stray = vm_id(9);
    let images = (0..3)
        .map(|index| (manifest(index).id(), LocalImage::Complete))
        .collect();
    let vms = [(stray, local(running()))].into();
    let plan = reconcile(
        ME,
        &state,
        &LocalView {
            vms,
            images,
            ..LocalView::default()
        },
        UnixMs(NOW),
    );
    let launch = AgentStep::Launch {
        vm: id,
        epoch: 1,
        run: 1,
        restarts: 0,
    };
    assert_eq!(orders(&plan), vec![&AgentStep::Kill { vm: stray }, &launch]);
}

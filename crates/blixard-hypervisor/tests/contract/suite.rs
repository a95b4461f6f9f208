//! Tests of the contract that every driver keeps.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_hypervisor::{
    ConsoleError, ExitReason, LaunchError, LogError, LogPosition, StopError, VmDriver, VmState,
};

use crate::Case;
use crate::bench::{
    Bench, FakeBench, QemuBench, READY, WAIT_TIMEOUT, await_exit, await_log, eventually, log_text,
    seen, state, with_empty_disk,
};

type Check = fn(&dyn Bench);

const CHECKS: &[(&str, Check)] = &[
    (
        "launches_are_listed_and_repeatable",
        launches_are_listed_and_repeatable,
    ),
    ("a_vm_outlives_its_driver", a_vm_outlives_its_driver),
    ("a_stop_shuts_the_guest_down", a_stop_shuts_the_guest_down),
    ("an_ignored_stop_is_forced", an_ignored_stop_is_forced),
    (
        "a_second_stop_shortens_the_timeout",
        a_second_stop_shortens_the_timeout,
    ),
    ("a_kill_ends_at_once", a_kill_ends_at_once),
    ("a_guest_can_shut_itself_down", a_guest_can_shut_itself_down),
    (
        "an_end_is_reported_after_another_caller_has_listed_it",
        an_end_is_reported_after_another_caller_has_listed_it,
    ),
    ("old_orders_are_refused", old_orders_are_refused),
    (
        "a_failed_launch_has_a_reason_and_can_be_repeated",
        a_failed_launch_has_a_reason_and_can_be_repeated,
    ),
    (
        "a_console_serves_several_viewers",
        a_console_serves_several_viewers,
    ),
    (
        "the_log_continues_across_runs",
        the_log_continues_across_runs,
    ),
    ("remove_deletes_all_files", remove_deletes_all_files),
    (
        "a_disk_that_was_made_is_not_created_again",
        a_disk_that_was_made_is_not_created_again,
    ),
    (
        "a_damaged_record_does_not_affect_other_vms",
        a_damaged_record_does_not_affect_other_vms,
    ),
    (
        "a_vm_that_returns_has_a_new_log",
        a_vm_that_returns_has_a_new_log,
    ),
    ("several_vms_start_at_once", several_vms_start_at_once),
    ("calls_for_unknown_vms_fail", calls_for_unknown_vms_fail),
    ("an_invalid_spec_is_rejected", an_invalid_spec_is_rejected),
];

pub(crate) fn cases() -> Vec<Case> {
    let mut cases: Vec<Case> = vec![];
    for &(name, check) in CHECKS {
        cases.push((
            format!("fake::{name}"),
            Box::new(move || check(&FakeBench::new())),
        ));
        cases.push((
            format!("qemu::{name}"),
            Box::new(move || check(&QemuBench::new())),
        ));
    }
    cases
}

fn is_running(state: &VmState) -> bool {
    matches!(state, VmState::Running(_))
}

fn launches_are_listed_and_repeatable(bench: &dyn Bench) {
    let driver = bench.open();
    assert_eq!(driver.list().unwrap(), []);
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    let first = seen(&*driver, &launch.vm).unwrap();
    assert_eq!(
        (first.name.as_str(), first.epoch, first.run),
        (launch.name.as_str(), 1, 1)
    );
    let VmState::Running(running) = &first.state else {
        panic!("{first:?}")
    };
    assert!(running.since_ms > 0 && !running.stopping);
    // The driver reports either the limits of the process or the reason why there are none.
    let confinement = &running.confinement;
    assert_eq!(confinement.privileges.is_some(), running.pid != 0);
    assert!(
        confinement.limits.is_some()
            || confinement
                .unlimited
                .as_ref()
                .is_some_and(|why| !why.is_empty())
    );
    driver.start(&launch).unwrap();
    assert_eq!(
        seen(&*driver, &launch.vm).unwrap(),
        first,
        "a repeated launch changed something"
    );
    await_log(&*driver, &launch.vm, READY);
}

fn a_vm_outlives_its_driver(bench: &dyn Bench) {
    let launch = bench.responsive();
    bench.open().start(&launch).unwrap();
    let driver = bench.open();
    let before = state(&*driver, &launch.vm);
    assert!(is_running(&before), "{before:?}");
    driver.start(&launch).unwrap();
    assert_eq!(state(&*driver, &launch.vm), before);
    await_log(&*driver, &launch.vm, READY);
    driver.kill(&launch.vm).unwrap();
    assert_eq!(await_exit(&*bench.open(), &launch.vm), ExitReason::Killed);
}

fn a_stop_shuts_the_guest_down(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&*driver, &launch.vm, READY);
    assert!(is_running(&state(&*driver, &launch.vm)));
    driver.stop(&launch.vm, WAIT_TIMEOUT).unwrap();
    let reason = await_exit(&*driver, &launch.vm);
    assert_eq!(
        reason,
        ExitReason::Stopped,
        "console output: {}",
        log_text(&*driver, &launch.vm)
    );
    driver.stop(&launch.vm, WAIT_TIMEOUT).unwrap();
}

fn an_ignored_stop_is_forced(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let ordered = Instant::now();
    driver.stop(&launch.vm, Duration::from_millis(700)).unwrap();
    match state(&*driver, &launch.vm) {
        VmState::Running(running) => assert!(running.stopping),
        state => panic!("{state:?}"),
    }
    assert_eq!(
        await_exit(&*driver, &launch.vm),
        ExitReason::Forced { timeout_ms: 700 }
    );
    assert!(
        ordered.elapsed() >= Duration::from_millis(700),
        "it was forced off before its timeout"
    );
}

fn a_second_stop_shortens_the_timeout(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    driver.stop(&launch.vm, Duration::from_secs(3600)).unwrap();
    driver.stop(&launch.vm, Duration::ZERO).unwrap();
    let reason = await_exit(&*driver, &launch.vm);
    assert!(
        matches!(
            reason,
            ExitReason::Forced {
                timeout_ms: 0..60_000
            }
        ),
        "{reason:?}"
    );
}

fn a_kill_ends_at_once(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    driver.kill(&launch.vm).unwrap();
    let state = state(&*driver, &launch.vm);
    assert!(
        matches!(
            state,
            VmState::Exited {
                reason: ExitReason::Killed,
                ..
            }
        ),
        "{state:?}"
    );
    driver.kill(&launch.vm).unwrap();
}

fn a_guest_can_shut_itself_down(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&*driver, &launch.vm, READY);
    // No list has shown this guest.
    assert!(is_running(&driver.find(&launch.vm).unwrap().state));
    // The launch is a change too.
    driver.wait_change(Duration::ZERO);
    driver
        .console(&launch.vm)
        .unwrap()
        .write_all(b"\npoweroff -f\n")
        .unwrap();
    assert_eq!(driver.wait_change(WAIT_TIMEOUT), [launch.vm.clone()].into());
    assert_eq!(await_exit(&*driver, &launch.vm), ExitReason::GuestShutdown);
}

fn an_end_is_reported_after_another_caller_has_listed_it(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    assert!(is_running(&state(&*driver, &launch.vm)));
    // The launch is a change too.
    driver.wait_change(Duration::ZERO);
    assert!(driver.wait_change(Duration::ZERO).is_empty());

    driver.kill(&launch.vm).unwrap();
    assert!(!is_running(&state(&*driver, &launch.vm)));
    assert!(
        driver.wait_change(Duration::ZERO).contains(&launch.vm),
        "the end was not reported"
    );
    assert!(
        driver.wait_change(Duration::ZERO).is_empty(),
        "the end was reported twice"
    );
}

fn old_orders_are_refused(bench: &dyn Bench) {
    let driver = bench.open();
    let mut launch = bench.unresponsive();
    launch.epoch = 5;
    launch.run = 2;
    driver.start(&launch).unwrap();
    let start = |epoch, run| {
        let mut launch = launch.clone();
        launch.epoch = epoch;
        launch.run = run;
        driver.start(&launch)
    };
    assert!(matches!(
        start(4, 9),
        Err(LaunchError::Stale { epoch: 5, run: 2 })
    ));
    assert!(matches!(
        start(5, 3),
        Err(LaunchError::AnotherRun { epoch: 5, run: 2 })
    ));
    driver.kill(&launch.vm).unwrap();
    assert!(matches!(
        start(5, 1),
        Err(LaunchError::Stale { epoch: 5, run: 2 })
    ));
    start(6, 1).unwrap();
    let seen = seen(&*driver, &launch.vm).unwrap();
    assert_eq!(
        (seen.epoch, seen.run, is_running(&seen.state)),
        (6, 1, true)
    );
    assert_eq!(seen.last_exit, Some(ExitReason::Killed));
}

fn a_failed_launch_has_a_reason_and_can_be_repeated(bench: &dyn Bench) {
    let driver = bench.open();
    let (launch, word) = bench.failing();
    for _ in 0..2 {
        let error = driver.start(&launch).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
    }
    match state(&*driver, &launch.vm) {
        VmState::Exited {
            reason: ExitReason::LaunchFailed { detail },
            ..
        } => {
            assert!(detail.contains(word), "{detail}");
        }
        state => panic!("{state:?}"),
    }
    assert!(matches!(
        driver.console(&launch.vm),
        Err(ConsoleError::NotRunning)
    ));
}

fn a_console_serves_several_viewers(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&*driver, &launch.vm, READY);
    let mut one = driver.console(&launch.vm).unwrap();
    let mut two = driver.console(&launch.vm).unwrap();
    // Both viewers receive the earlier output.
    expect(&mut one, READY);
    expect(&mut two, READY);
    one.write_all(b"echo abc-\"def\"\n").unwrap();
    expect(&mut one, "abc-");
    expect(&mut two, "abc-");
    drop(one);
    two.write_all(b"echo after\n").unwrap();
    expect(&mut two, "after");
    driver.kill(&launch.vm).unwrap();
    // The stream ends with the vm.
    two.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    two.read_to_end(&mut vec![]).unwrap();
    assert!(matches!(
        driver.console(&launch.vm),
        Err(ConsoleError::NotRunning)
    ));
}

/// Reads until the output contains a text.
fn expect(viewer: &mut UnixStream, text: &str) {
    viewer.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut shown = vec![];
    let mut byte = [0];
    while !String::from_utf8_lossy(&shown).contains(text) {
        let got = viewer
            .read(&mut byte)
            .unwrap_or_else(|error| panic!("waiting for `{text}`: {error}"));
        assert_eq!(
            got,
            1,
            "the console ended before `{text}`, after {}",
            String::from_utf8_lossy(&shown)
        );
        shown.push(byte[0]);
    }
}

fn the_log_continues_across_runs(bench: &dyn Bench) {
    let driver = bench.open();
    let mut launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&*driver, &launch.vm, READY);
    driver.kill(&launch.vm).unwrap();
    let first = log_text(&*driver, &launch.vm);
    let span = driver.log_span(&launch.vm).unwrap();
    assert_eq!(
        (span.oldest, span.end),
        (LogPosition(0), LogPosition(first.len() as u64))
    );
    launch.run = 2;
    driver.start(&launch).unwrap();
    let mut at = span.end;
    let mut second = vec![];
    eventually("the second run in the log", || {
        let chunk = driver.read_log(&launch.vm, at, 7).unwrap();
        assert_eq!(chunk.start, at);
        at = chunk.next;
        second.extend_from_slice(&chunk.bytes);
        while let Ok(chunk) = driver.read_log(&launch.vm, at, 4096)
            && !chunk.bytes.is_empty()
        {
            at = chunk.next;
            second.extend_from_slice(&chunk.bytes);
        }
        String::from_utf8_lossy(&second)
            .contains(READY)
            .then_some(())
    });
    assert_eq!(log_text(&*driver, &launch.vm).matches(READY).count(), 2);
}

fn a_vm_that_returns_has_a_new_log(bench: &dyn Bench) {
    let driver = bench.open();
    let mut launch = crate::bench::with_empty_disk(bench.responsive());
    driver.start(&launch).unwrap();
    await_log(&*driver, &launch.vm, READY);
    driver.kill(&launch.vm).unwrap();

    driver.demote(&launch.vm, true).unwrap();
    launch.epoch += 2;
    driver.promote(&launch.vm, Some(&launch)).unwrap();
    assert_eq!(log_text(&*driver, &launch.vm), "");
}

fn remove_deletes_all_files(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let dir = bench.root().join(&launch.vm);
    assert!(dir.is_dir());
    driver.remove(&launch.vm).unwrap();
    assert!(!dir.exists());
    assert_eq!(seen(&*driver, &launch.vm), None);
    driver.remove(&launch.vm).unwrap();
    // A new vm with the id of a removed one starts without any old state, even with a lower epoch.
    driver.start(&launch).unwrap();
    assert!(is_running(&state(&*driver, &launch.vm)));
}

fn a_disk_that_was_made_is_not_created_again(bench: &dyn Bench) {
    let driver = bench.open();
    let mut launch = with_empty_disk(bench.unresponsive());
    assert!(!driver.has_disk(&launch.vm));
    driver.start(&launch).unwrap();
    driver.kill(&launch.vm).unwrap();
    launch.run = 2;
    launch.disks[0].may_create = false;
    driver.start(&launch).unwrap();
    driver.kill(&launch.vm).unwrap();
    assert!(driver.has_disk(&launch.vm));

    std::fs::remove_dir_all(bench.root().join(&launch.vm)).unwrap();
    for _ in 0..2 {
        let error = driver.start(&launch).unwrap_err();
        assert!(
            matches!(&error, LaunchError::Unsuitable { detail } if detail.contains("is missing")),
            "{error}"
        );
        assert!(!driver.has_disk(&launch.vm));
    }
}

fn a_damaged_record_does_not_affect_other_vms(bench: &dyn Bench) {
    let driver = bench.open();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let damaged = "dddddddd";
    let dir = bench.root().join(damaged);
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("spec.json"), "{\"vm\": \"ddd").unwrap();
    let VmState::Damaged { detail } = state(&*driver, damaged) else {
        panic!("the vm is not listed as damaged")
    };
    assert!(detail.contains("spec.json"), "{detail}");
    assert!(is_running(&state(&*driver, &launch.vm)));
    let mut again = bench.unresponsive();
    again.vm = damaged.into();
    assert!(matches!(
        driver.start(&again),
        Err(LaunchError::Unsuitable { .. })
    ));
    driver.remove(damaged).unwrap();
    driver.start(&again).unwrap();
}

fn several_vms_start_at_once(bench: &dyn Bench) {
    let driver = bench.open();
    let launches = [10, 11, 12].map(|number| {
        let mut launch = bench.unresponsive();
        launch.vm = format!("{number}{}", &launch.vm[2..]);
        launch
    });
    let driver = &*driver;
    std::thread::scope(|scope| {
        for launch in &launches {
            // Each vm is launched twice: the second call finds it running.
            scope.spawn(move || driver.start(launch).unwrap());
            scope.spawn(move || driver.start(launch).unwrap());
        }
        // During the launches each vm is listed as starting or running, never as failed.
        while driver
            .list()
            .unwrap()
            .iter()
            .filter(|seen| is_running(&seen.state))
            .count()
            < launches.len()
        {
            for seen in driver.list().unwrap() {
                assert!(
                    matches!(seen.state, VmState::Starting | VmState::Running(_)),
                    "{seen:?}"
                );
            }
        }
    });
    for launch in &launches {
        driver.kill(&launch.vm).unwrap();
    }
}

fn calls_for_unknown_vms_fail(bench: &dyn Bench) {
    let driver = bench.open();
    for vm in ["abc", "../..", ""] {
        assert!(matches!(
            driver.stop(vm, Duration::ZERO),
            Err(StopError::Unknown { .. })
        ));
        assert!(matches!(driver.kill(vm), Err(StopError::Unknown { .. })));
        assert_eq!(driver.find(vm), None);
        assert!(matches!(
            driver.console(vm),
            Err(ConsoleError::Unknown { .. })
        ));
        assert!(matches!(
            driver.read_log(vm, LogPosition(0), 1),
            Err(LogError::Unknown { .. })
        ));
        driver.remove(vm).unwrap();
    }
    assert!(driver.wait_change(Duration::from_millis(1)).is_empty());
}

fn an_invalid_spec_is_rejected(bench: &dyn Bench) {
    let driver: Box<dyn VmDriver> = bench.open();
    let mut launch = bench.responsive();
    launch.vcpus = 0;
    assert!(matches!(driver.start(&launch), Err(LaunchError::Spec(_))));
    assert_eq!(driver.list().unwrap(), []);
}

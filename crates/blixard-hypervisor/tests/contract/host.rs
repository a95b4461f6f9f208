//! Tests of the host under QEMU: shutdown and restart, deleted folders, accelerators, and QEMU's features.

use blixard_hypervisor::control::RunControl;
use blixard_hypervisor::{Accelerator, AcceleratorChoice, ExitReason, VmState};
use nix::sys::signal::{Signal, kill};

use crate::Case;
use crate::bench::{Bench, QemuBench, READY, WAIT_TIMEOUT, await_exit, await_log, state};
use crate::qemu::{await_gone, processes};

type Check = fn(&QemuBench);

const CHECKS: &[(&str, Check)] = &[
    (
        "guests_shut_down_with_their_host",
        guests_shut_down_with_their_host,
    ),
    (
        "a_guest_ends_when_its_folder_is_deleted",
        a_guest_ends_when_its_folder_is_deleted,
    ),
    (
        "a_restart_of_the_host_is_detected",
        a_restart_of_the_host_is_detected,
    ),
    (
        "a_kernel_boots_without_the_microvm_machine",
        a_kernel_boots_without_the_microvm_machine,
    ),
    (
        "the_accelerator_is_selected_automatically",
        the_accelerator_is_selected_automatically,
    ),
];

pub(crate) fn cases() -> Vec<Case> {
    let case = |&(name, check): &(&str, Check)| -> Case {
        (
            format!("host::{name}"),
            Box::new(move || check(&QemuBench::new())),
        )
    };
    CHECKS.iter().map(case).collect()
}

/// A host that shuts down sends SIGTERM to every process, in any order.
fn guests_shut_down_with_their_host(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    let processes = processes(bench, &launch.vm);
    for process in [processes.hypervisor, processes.guard] {
        kill(process, Signal::SIGTERM).unwrap();
    }
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::Stopped);
}

fn a_guest_ends_when_its_folder_is_deleted(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let processes = processes(bench, &launch.vm);
    std::fs::remove_dir_all(bench.root()).unwrap();
    await_gone(processes.hypervisor);
    await_gone(processes.guard);
}

fn a_restart_of_the_host_is_detected(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let processes = processes(bench, &launch.vm);
    kill(processes.guard, Signal::SIGKILL).unwrap();
    await_gone(processes.guard);
    await_gone(processes.hypervisor);
    let record = bench.root().join(&launch.vm).join("guard.json");
    let text = std::fs::read_to_string(&record).unwrap();
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let changed = text.replace(boot_id.trim(), "another boot");
    assert_ne!(text, changed);
    std::fs::write(&record, changed).unwrap();
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::HostRestarted);
}

fn a_kernel_boots_without_the_microvm_machine(bench: &QemuBench) {
    let launch = bench.responsive();
    let driver = bench.driver();
    driver.start(&launch).unwrap();
    driver.remove(&launch.vm).unwrap();
    // The RHEL family's QEMU lacks this machine. If it is the one under test, the text is the same.
    let features_file = bench.root().join("qemu.json");
    let text = std::fs::read_to_string(&features_file).unwrap();
    let other = text.replace(r#""has_microvm": true"#, r#""has_microvm": false"#);
    assert!(other.contains(r#""has_microvm": false"#), "{text}");
    std::fs::write(&features_file, other).unwrap();
    let driver = bench.driver();
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    driver.stop(&launch.vm, WAIT_TIMEOUT).unwrap();
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::Stopped);
}

fn the_accelerator_is_selected_automatically(bench: &QemuBench) {
    let driver = bench.driver_with(AcceleratorChoice::Auto);
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    let VmState::Running(running) = state(&driver, &launch.vm) else {
        panic!("it does not run")
    };
    let expected = if driver.kvm().unwrap().is_ok() {
        Accelerator::Kvm
    } else {
        Accelerator::Tcg
    };
    assert_eq!(running.accelerator, expected);
    await_log(&driver, &launch.vm, READY);
    let Err(reason) = driver.kvm().unwrap() else {
        return;
    };
    assert!(!reason.is_empty());
    let with_kvm_only = bench.driver_with(AcceleratorChoice::Kvm);
    let other = bench.unresponsive();
    assert!(
        with_kvm_only
            .start(&other)
            .unwrap_err()
            .to_string()
            .contains(&reason)
    );
}

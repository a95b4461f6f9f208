//! Tests of the QEMU driver beyond the contract: processes, ports, disks, seeds.

use std::fs::Permissions;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_hypervisor::control::{GuestControl, RunControl};
use blixard_hypervisor::{
    AcceleratorChoice, BaseDisk, Disk, DiskFormat, ExitReason, Launch, LaunchError, PortForward,
    Protocol, QemuDriver, QemuOptions, Running, Seed, VmDriver, VmState, inspect_disk,
};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, geteuid};

use crate::Case;
use crate::bench::{
    Bench, GUARD_ARGUMENT, LAUNCH_ARGUMENT, QemuBench, READY, await_exit, await_log, eventually,
    from_disk, guest_dir, log_text, qemu_options, raw_image, state, test_guest, with_empty_disk,
};

type Check = fn(&QemuBench);

const CHECKS: &[(&str, Check)] = &[
    ("the_hypervisor_is_confined", the_hypervisor_is_confined),
    (
        "an_expired_watchdog_fails_the_run",
        an_expired_watchdog_fails_the_run,
    ),
    (
        "guests_cannot_reach_each_other",
        guests_cannot_reach_each_other,
    ),
    (
        "a_port_below_1024_needs_one_capability",
        a_port_below_1024_needs_one_capability,
    ),
    (
        "missing_confinement_is_reported_without_root",
        missing_confinement_is_reported_without_root,
    ),
    (
        "a_vm_outlives_the_process_group_that_launched_it",
        a_vm_outlives_the_process_group_that_launched_it,
    ),
    ("a_guest_ends_with_its_guard", a_guest_ends_with_its_guard),
    ("a_halt_ends_the_wait", a_halt_ends_the_wait),
    (
        "a_killed_hypervisor_is_reported",
        a_killed_hypervisor_is_reported,
    ),
    ("a_reboot_ends_the_run", a_reboot_ends_the_run),
    (
        "a_published_port_reaches_the_guest",
        a_published_port_reaches_the_guest,
    ),
    (
        "a_port_in_use_fails_the_launch",
        a_port_in_use_fails_the_launch,
    ),
    (
        "a_disk_keeps_its_data_across_runs",
        a_disk_keeps_its_data_across_runs,
    ),
    (
        "a_folder_shows_that_its_disk_was_lost",
        a_folder_shows_that_its_disk_was_lost,
    ),
    ("a_disk_image_boots", a_disk_image_boots),
    (
        "a_vm_with_a_damaged_guard_record_can_be_removed",
        a_vm_with_a_damaged_guard_record_can_be_removed,
    ),
    (
        "errors_of_the_hypervisor_are_reported",
        errors_of_the_hypervisor_are_reported,
    ),
    (
        "specs_that_do_not_fit_the_host_are_rejected",
        specs_that_do_not_fit_the_host_are_rejected,
    ),
];

pub(crate) fn cases() -> Vec<Case> {
    let case = |&(name, check): &(&str, Check)| -> Case {
        (
            format!("qemu::{name}"),
            Box::new(move || check(&QemuBench::new())),
        )
    };
    CHECKS.iter().map(case).collect()
}

/// Process ids of a vm, from its guard's record.
pub(crate) struct Processes {
    pub(crate) guard: Pid,
    pub(crate) hypervisor: Pid,
}

pub(crate) fn processes(bench: &QemuBench, vm: &str) -> Processes {
    let record = std::fs::read(bench.root().join(vm).join("guard.json")).unwrap();
    let record: serde_json::Value = serde_json::from_slice(&record).unwrap();
    let pid = |key: &str| Pid::from_raw(record[key]["pid"].as_i64().unwrap() as i32);
    Processes {
        guard: pid("guard"),
        hypervisor: pid("hypervisor"),
    }
}

/// Waits until a process has ended, even if it is not reaped yet.
pub(crate) fn await_gone(pid: Pid) {
    eventually(&format!("the end of process {pid}"), || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok();
        stat.is_none_or(|stat| stat.contains(") Z ")).then_some(())
    });
}

fn status_field(pid: Pid, field: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .unwrap();
    line.trim_start_matches(':').trim().to_owned()
}

/// Types a line and waits until the guest prints a text.
pub(crate) fn type_line(driver: &dyn VmDriver, vm: &str, line: &str, answer: &str) {
    driver
        .console(vm)
        .unwrap()
        .write_all(format!("{line}\n").as_bytes())
        .unwrap();
    await_log(driver, vm, answer);
}

fn the_hypervisor_is_confined(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    let processes = processes(bench, &launch.vm);
    // 2 means filter mode.
    assert_eq!(status_field(processes.hypervisor, "Seccomp"), "2");
    assert_eq!(status_field(processes.hypervisor, "NoNewPrivs"), "1");
    for set in ["CapInh", "CapPrm", "CapEff", "CapAmb"] {
        assert_eq!(
            status_field(processes.hypervisor, set),
            "0000000000000000",
            "{set}"
        );
    }
    let user = user_of(&processes);
    for field in ["Uid", "Gid"] {
        let ids = format!("{user}\t{user}\t{user}\t{user}");
        assert_eq!(status_field(processes.hypervisor, field), ids, "{field}");
    }
    if geteuid().is_root() {
        assert_eq!(status_field(processes.hypervisor, "Groups"), "");
    }
    let environment = std::fs::read(format!("/proc/{}/environ", processes.hypervisor)).unwrap();
    assert!(
        !String::from_utf8_lossy(&environment).contains("CARGO"),
        "the hypervisor inherited the environment"
    );
    let resident = status_field(processes.guard, "VmRSS");
    let resident_kib: u64 = resident.strip_suffix(" kB").unwrap().parse().unwrap();
    assert!(resident_kib < 16 * 1024, "a guard needs {resident}");
    // The hypervisor has not inherited the lock of the vm.
    let files = std::fs::read_dir(format!("/proc/{}/fd", processes.hypervisor)).unwrap();
    let targets: Vec<_> = files
        .filter_map(|file| std::fs::read_link(file.unwrap().path()).ok())
        .collect();
    assert!(
        !targets.iter().any(|target| target.ends_with("lock")),
        "{targets:?}"
    );
    let confinement = running(&driver, &launch.vm).confinement;
    let privileges = confinement.privileges.unwrap();
    assert_eq!((privileges.user, privileges.group), (user, user));
    assert!(
        privileges.no_new_privileges
            && privileges.system_call_filter
            && privileges.capabilities.is_empty()
    );
    assert_eq!(confinement.shared_user.is_none(), geteuid().is_root());
    assert_ne!(
        confinement.limits.is_none(),
        confinement.unlimited.is_none()
    );
}

fn running(driver: &dyn VmDriver, vm: &str) -> Running {
    match state(driver, vm) {
        VmState::Running(running) => running,
        state => panic!("{state:?}"),
    }
}

/// Returns the expected user of a vm's hypervisor: when the test runs as root, the id derived from the guard's process
/// id, otherwise the test's own user.
fn user_of(processes: &Processes) -> u32 {
    if geteuid().is_root() {
        2_100_000_000 + processes.guard.as_raw() as u32
    } else {
        geteuid().as_raw()
    }
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn guests_cannot_reach_each_other(bench: &QemuBench) {
    let driver = bench.driver();
    let [one, other] = [bench.unresponsive().vm, "0b".into()].map(|vm| {
        let mut launch = with_empty_disk(bench.unresponsive());
        launch.vm = vm;
        driver.start(&launch).unwrap();
        (
            processes(bench, &launch.vm),
            bench.root().join(&launch.vm).join("disk.qcow2"),
        )
    });
    // The hypervisor has a descriptor of its own disk, and none of another vm's disk.
    let files = std::fs::read_dir(format!("/proc/{}/fd", one.0.hypervisor)).unwrap();
    let targets: Vec<_> = files
        .filter_map(|file| std::fs::read_link(file.unwrap().path()).ok())
        .collect();
    assert!(
        targets.contains(&one.1) && !targets.contains(&other.1),
        "{targets:?}"
    );
    if !geteuid().is_root() {
        return;
    }
    // Opens the folders to all users, so that only the mode of the file protects it.
    for folder in [
        bench.scratch(),
        bench.root(),
        other.1.parent().unwrap(),
        one.1.parent().unwrap(),
    ] {
        set_mode(folder, 0o755);
    }
    let user = std::fs::metadata(format!("/proc/{}", one.0.hypervisor))
        .unwrap()
        .uid();
    let refused = |program: &str, arguments: &[&str]| {
        let output = Command::new(program)
            .args(arguments)
            .uid(user)
            .gid(user)
            .output()
            .unwrap();
        assert!(!output.status.success(), "{program} {arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let path = |path: &Path| path.to_str().unwrap().to_owned();
    // The guest's user can open no disk by path, not even its own, for which it has a descriptor.
    for disk in [&other.1, &one.1] {
        let output_text = refused("head", &["-c1", &path(disk)]);
        assert!(output_text.contains("Permission denied"), "{output_text}");
    }
    let output_text = refused("ls", &[&format!("/proc/{}/fd", other.0.hypervisor)]);
    assert!(output_text.contains("Permission denied"), "{output_text}");
    let output_text = refused("sh", &["-c", &format!("kill -9 {}", other.0.hypervisor)]);
    assert!(output_text.contains("not permitted"), "{output_text}");
}

fn a_port_below_1024_needs_one_capability(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.unresponsive();
    // The port is free when checked. No other program on this host is expected to take it before the launch.
    let Some(port) = (600..1024).find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
    else {
        assert!(!geteuid().is_root(), "root finds no free port below 1024");
        launch.network_cards[0].publish = vec![tcp(1023)];
        assert!(
            driver
                .start(&launch)
                .unwrap_err()
                .to_string()
                .contains("this user may not use it")
        );
        return;
    };
    launch.network_cards[0].publish = vec![tcp(port)];
    driver.start(&launch).unwrap();
    TcpStream::connect(("127.0.0.1", port)).unwrap();
    let privileges = running(&driver, &launch.vm).confinement.privileges.unwrap();
    assert_eq!(privileges.capabilities, ["net_bind_service"]);
    let hypervisor = processes(bench, &launch.vm).hypervisor;
    assert_eq!(
        status_field(hypervisor, "CapEff"),
        format!("{:016x}", 1 << 10)
    );
}

fn missing_confinement_is_reported_without_root(bench: &QemuBench) {
    // A folder that another user can enter, for this program, the test guest, and a root folder.
    let folder = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o755))
        .tempdir()
        .unwrap();
    let program = folder.path().join("contract");
    let root = folder.path().join("vms");
    std::fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
    for file in ["vmlinuz", "initrd.gz"] {
        std::fs::copy(guest_dir().join(file), folder.path().join(file)).unwrap();
    }
    std::fs::create_dir(&root).unwrap();
    let launch = bench.responsive();
    let mut launcher = Command::new(program);
    let user = if geteuid().is_root() {
        65_534
    } else {
        geteuid().as_raw()
    };
    if geteuid().is_root() {
        std::os::unix::fs::chown(&root, Some(user), Some(user)).unwrap();
        launcher.uid(user).gid(user);
    }
    launcher
        .arg(LAUNCH_ARGUMENT)
        .arg(&root)
        .arg(folder.path())
        .arg(&launch.vm);
    let mut launcher = launcher.stdout(Stdio::null()).spawn().unwrap();
    // The driver of this process only observes the vm and removes it at the end.
    let driver = QemuBench::driver_on(&root, AcceleratorChoice::Tcg);
    let seen = eventually("the vm of another user", || {
        match crate::bench::seen(&driver, &launch.vm)?.state {
            VmState::Running(running) => Some(running.confinement),
            _ => None,
        }
    });
    driver.remove(&launch.vm).unwrap();
    launcher.kill().unwrap();
    launcher.wait().unwrap();
    let privileges = seen.privileges.unwrap();
    assert_eq!(privileges.user, user);
    assert!(
        privileges.capabilities.is_empty()
            && privileges.system_call_filter
            && privileges.no_new_privileges
    );
    assert!(seen.shared_user.unwrap().contains("does not run as root"));
}

/// Launches the test guest from a folder and waits to be killed, when this program was started with
/// [`LAUNCH_ARGUMENT`].
pub(crate) fn launch_and_wait(root: &Path, guest: &Path, vm: &str) {
    let driver = QemuBench::driver_on(root, AcceleratorChoice::Tcg);
    let mut launch = with_empty_disk(test_guest(guest));
    launch.vm = vm.into();
    driver.start(&launch).unwrap();
    println!("launched");
    loop {
        std::thread::park();
    }
}

fn a_vm_outlives_the_process_group_that_launched_it(bench: &QemuBench) {
    let launch = bench.responsive();
    let mut launcher = Command::new(std::env::current_exe().unwrap())
        .arg(LAUNCH_ARGUMENT)
        .arg(bench.root())
        .arg(guest_dir())
        .arg(&launch.vm)
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()
        .unwrap();
    let mut output_text = String::new();
    std::io::BufRead::read_line(
        &mut std::io::BufReader::new(launcher.stdout.take().unwrap()),
        &mut output_text,
    )
    .unwrap();
    assert_eq!(output_text, "launched\n");
    killpg(Pid::from_raw(launcher.id() as i32), Signal::SIGKILL).unwrap();
    launcher.wait().unwrap();
    let driver = bench.driver();
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
    await_log(&driver, &launch.vm, READY);
    driver.stop(&launch.vm, crate::bench::WAIT_TIMEOUT).unwrap();
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::Stopped);
}

fn a_guest_ends_with_its_guard(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
    let processes = processes(bench, &launch.vm);
    kill(processes.guard, Signal::SIGKILL).unwrap();
    let changed = driver.wait_change(crate::bench::WAIT_TIMEOUT);
    assert!(changed.contains(&launch.vm));
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::GuardDied);
    await_gone(processes.hypervisor);
    launch.run = 2;
    driver.start(&launch).unwrap();
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
}

fn a_halt_ends_the_wait(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    eventually("a guest without changes", || {
        assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
        let changed = driver.wait_change(std::time::Duration::ZERO);
        changed.is_empty().then_some(())
    });

    crate::points::command_monitor(bench, &launch, r#"{"execute": "stop"}"#, "STOP");
    let changed = driver.wait_change(crate::bench::WAIT_TIMEOUT);
    assert!(changed.contains(&launch.vm));
    assert!(driver.halt(&launch.vm).is_some());
}

fn a_killed_hypervisor_is_reported(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    kill(processes(bench, &launch.vm).hypervisor, Signal::SIGKILL).unwrap();
    assert_eq!(
        await_exit(&driver, &launch.vm),
        ExitReason::Signal { signal: 9 }
    );
}

fn a_reboot_ends_the_run(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.responsive();
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    driver
        .console(&launch.vm)
        .unwrap()
        .write_all(b"\nreboot -f\n")
        .unwrap();
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::GuestRebooted);
}

fn an_expired_watchdog_fails_the_run(bench: &QemuBench) {
    // cli; hlt; jmp back
    let mut disk = [blixard_lab::START_WATCHDOG, &[0xfa, 0xf4, 0xeb, 0xfd]].concat();
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let image = bench.scratch().join("hangs.raw");
    std::fs::write(&image, disk).unwrap();

    let driver = bench.driver();
    let mut launch = from_disk(4, raw_image(image));
    launch.hardware.watchdog = true;
    driver.start(&launch).unwrap();
    let detail = "the guest hung, and its watchdog has expired".to_owned();
    assert_eq!(
        await_exit(&driver, &launch.vm),
        ExitReason::GuestFailed { detail }
    );
}

pub(crate) fn tcp(host_port: u16) -> PortForward {
    PortForward {
        host_addr: [127, 0, 0, 1].into(),
        host_port,
        guest_port: 80,
        protocol: Protocol::Tcp,
    }
}

fn a_published_port_reaches_the_guest(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.responsive();
    // The port is free when checked. No other program on this host is expected to take it before the launch.
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    launch.network_cards[0].publish = vec![tcp(port)];
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    eventually("an answer of the guest's web server", || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream
            .set_read_timeout(Some(std::time::Duration::from_secs(5)))
            .ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut answer = [0; 64];
        let got = std::io::Read::read(&mut stream, &mut answer).ok()?;
        (got > 0).then_some(())
    });
}

fn a_port_in_use_fails_the_launch(bench: &QemuBench) {
    let driver = bench.driver();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let mut launch = bench.responsive();
    launch.network_cards[0].publish = vec![tcp(port)];
    let error = driver.start(&launch).unwrap_err();
    let LaunchError::Hypervisor { detail } = &error else {
        panic!("{error:?}")
    };
    assert!(
        detail.contains(&format!("port tcp:127.0.0.1:{port}")),
        "{detail}"
    );
    let left = processes(bench, &launch.vm);
    await_gone(left.hypervisor);
    await_gone(left.guard);
    drop(taken);
    driver.start(&launch).unwrap();
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
}

fn a_disk_keeps_its_data_across_runs(bench: &QemuBench) {
    let driver = bench.driver();
    let base = bench.scratch().join("base, image.raw");
    let content = [&b"from-the-base"[..], &[0; (1 << 20) - 13]].concat();
    std::fs::write(&base, &content).unwrap();
    let mut launch = bench.responsive();
    launch
        .disks
        .push(Disk::new(Some(raw_image(&base)), Some(64 << 20)));
    launch.seed = Some(Seed {
        hostname: "seeded".into(),
        instance_id: "one".into(),
        ..Seed::default()
    });
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    let vm = &launch.vm.clone();
    // The quotes make the echoed input differ from the printed text.
    type_line(
        &driver,
        vm,
        "head -c 13 /dev/vda; echo ':'base",
        "from-the-base:base",
    );
    type_line(
        &driver,
        vm,
        "cat /sys/block/vda/size; echo ':'size",
        "131072\r\n:size",
    );
    type_line(
        &driver,
        vm,
        "dd if=/dev/vdb bs=1 skip=43 count=6 2>/dev/null; echo ':'label",
        "CIDATA:label",
    );
    type_line(
        &driver,
        vm,
        "cat /sys/block/vdb/ro; echo ':'read-only",
        "1\r\n:read-only",
    );
    type_line(
        &driver,
        vm,
        "echo from-the-guest | dd of=/dev/vda conv=fsync; echo ':'written",
        "\n:written",
    );
    driver.stop(vm, crate::bench::WAIT_TIMEOUT).unwrap();
    assert_eq!(await_exit(&driver, vm), ExitReason::Stopped);
    assert_eq!(
        std::fs::read(&base).unwrap(),
        content,
        "the base was written to"
    );
    launch.run = 2;
    driver.start(&launch).unwrap();
    eventually("the second ready line", || {
        (log_text(&driver, vm).matches(READY).count() == 2).then_some(())
    });
    type_line(
        &driver,
        vm,
        "head -c 14 /dev/vda; echo ':'again",
        "from-the-guest:again",
    );
    driver.kill(vm).unwrap();

    let mut other = launch.clone();
    other.run = 3;
    other.disks[0].bytes = Some(63 << 20);
    assert!(
        driver
            .start(&other)
            .unwrap_err()
            .to_string()
            .contains("cannot be changed")
    );
    other.disks[0].bytes = launch.disks[0].bytes;
    let path = bench.scratch().join("another.raw");
    std::fs::write(&path, &content).unwrap();
    other.disks[0].base = Some(raw_image(path));
    assert!(
        driver
            .start(&other)
            .unwrap_err()
            .to_string()
            .contains("on top of another.raw")
    );
}

fn a_folder_shows_that_its_disk_was_lost(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = with_empty_disk(bench.unresponsive());
    let folder = bench.root().join(&launch.vm);
    let backup = bench.scratch().join("backup");
    driver.start(&launch).unwrap();

    // The folder of an older release has a plan, but no mark.
    for absent in ["plan.json", "disk.made"] {
        driver.kill(&launch.vm).unwrap();
        std::fs::remove_file(folder.join(absent)).unwrap();
        std::fs::rename(folder.join("disk.qcow2"), &backup).unwrap();
        for _ in 0..2 {
            let error = driver.start(&launch).unwrap_err().to_string();
            assert!(
                error.contains("disk.qcow2 is missing") && error.contains("restore the file"),
                "{error}"
            );
        }
        std::fs::rename(&backup, folder.join("disk.qcow2")).unwrap();
        driver.start(&launch).unwrap();
    }
}

fn a_disk_image_boots(bench: &QemuBench) {
    let driver = bench.driver();
    let image = guest_dir().join("disk.qcow2");
    let facts = inspect_disk(&image, "qemu-img".as_ref()).unwrap();
    assert_eq!(facts.format, DiskFormat::Qcow2);
    let mut launch = from_disk(
        4,
        BaseDisk {
            path: image,
            format: facts.format,
            lazy: None,
        },
    );
    launch.memory_mib = 256;
    launch.disks[0].bytes = Some(facts.virtual_bytes + (64 << 20));
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    driver.stop(&launch.vm, crate::bench::WAIT_TIMEOUT).unwrap();
    assert_eq!(await_exit(&driver, &launch.vm), ExitReason::Stopped);
}

fn a_vm_with_a_damaged_guard_record_can_be_removed(bench: &QemuBench) {
    let driver = bench.driver();
    let launch = bench.unresponsive();
    driver.start(&launch).unwrap();
    let processes = processes(bench, &launch.vm);
    std::fs::write(
        bench.root().join(&launch.vm).join("guard.json"),
        "{\"epoch\": 1, \"ru",
    )
    .unwrap();
    assert!(matches!(
        state(&driver, &launch.vm),
        VmState::Damaged { .. }
    ));
    assert!(matches!(
        driver.start(&launch),
        Err(LaunchError::Unsuitable { .. })
    ));
    driver.remove(&launch.vm).unwrap();
    await_gone(processes.guard);
    await_gone(processes.hypervisor);
}

fn errors_of_the_hypervisor_are_reported(bench: &QemuBench) {
    let script = bench.scratch().join("qemu");
    std::fs::write(&script, "#!/bin/sh\necho 'test failure' >&2\nexit 3\n").unwrap();
    set_mode(&script, 0o755);
    let options = QemuOptions {
        qemu: script,
        accelerator: AcceleratorChoice::Tcg,
        ..QemuOptions::default()
    };
    let guard = vec![
        std::env::current_exe().unwrap().into(),
        GUARD_ARGUMENT.into(),
    ];
    let driver = QemuDriver::new(bench.root(), guard, options).unwrap();
    if geteuid().is_root() {
        // A folder without access for other users is also closed to the guest's user.
        set_mode(bench.scratch(), 0o700);
        let error = driver.start(&bench.responsive()).unwrap_err().to_string();
        assert!(error.contains("others must be allowed to run"), "{error}");
    }
    set_mode(bench.scratch(), 0o755);
    let error = driver.start(&bench.responsive()).unwrap_err();
    assert!(error.to_string().contains("test failure"), "{error}");
}

fn specs_that_do_not_fit_the_host_are_rejected(bench: &QemuBench) {
    let driver = bench.driver();
    let refused = |change: &dyn Fn(&mut Launch)| {
        let mut launch = bench.responsive();
        change(&mut launch);
        let error = driver.start(&launch).unwrap_err();
        driver.remove(&launch.vm).unwrap();
        error.to_string()
    };
    let image = bench.scratch().join("image.raw");
    std::fs::write(&image, vec![0; 1 << 20]).unwrap();
    let too_small = refused(&|launch| {
        launch
            .disks
            .push(Disk::new(Some(raw_image(&image)), Some(512)))
    });
    assert!(too_small.contains("smaller than its image"), "{too_small}");
    let missing = || BaseDisk {
        path: "/no/such/image".into(),
        format: DiskFormat::Qcow2,
        lazy: None,
    };
    assert!(
        refused(&|launch| launch.disks.push(Disk::new(Some(missing()), None)))
            .contains("/no/such/image")
    );
    let options = QemuOptions {
        qemu: "no-such-qemu".into(),
        ..QemuOptions::default()
    };
    let without_qemu =
        QemuDriver::new(bench.root(), vec!["no-such-guard".into()], options).unwrap();
    assert!(
        without_qemu
            .start(&bench.responsive())
            .unwrap_err()
            .to_string()
            .contains("install QEMU")
    );
    let other_root = bench.scratch().join("other");
    let options = qemu_options(AcceleratorChoice::Tcg);
    let without_guard =
        QemuDriver::new(&other_root, vec!["no-such-guard".into()], options).unwrap();
    without_guard.start(&bench.responsive()).unwrap_err();
    let seen = state(&without_guard, &bench.responsive().vm);
    assert!(
        matches!(
            &seen,
            VmState::Exited {
                reason: ExitReason::LaunchFailed { .. },
                ..
            }
        ),
        "{seen:?}"
    );
    let guard = |arguments: &[&str]| {
        let exe = std::env::current_exe().unwrap();
        let output = Command::new(exe)
            .arg(GUARD_ARGUMENT)
            .args(arguments)
            .output()
            .unwrap();
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert!(guard(&[]).contains("needs the folder"));
    assert!(guard(&["/no/such/folder"]).contains("enter the folder"));
}

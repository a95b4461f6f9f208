//! Tests of read-only disks that a running guest gets from servers. The server is `qemu-nbd`.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use blixard_hypervisor::control::{DiskControl, GuestControl, RunControl};
use blixard_hypervisor::{DiskFormat, GuestError, ServedDisk, ServedDisks, VmState};

use crate::Case;
use crate::bench::{Bench, QemuBench, READY, await_log, state, with_empty_disk};
use crate::lazy::serve_file;
use crate::points::hypervisor_pid;
use crate::qemu::type_line;

pub(crate) fn cases() -> Vec<Case> {
    vec![(
        "qemu::a_served_disk_is_read_only_and_outlives_its_server".to_owned(),
        Box::new(|| read_only_and_outlives_its_server(&QemuBench::new())),
    )]
}

fn read_only_and_outlives_its_server(bench: &QemuBench) {
    // The second MiB of the disk is its own, and the others are those of its base.
    let folder = tempfile::tempdir().unwrap();
    set_permissions(folder.path(), Permissions::from_mode(0o711)).unwrap();
    let [base, disk] = ["base", "disk"].map(|name| folder.path().join(name));
    std::fs::write(&base, vec![b'b'; 8 << 20]).unwrap();
    let make =
        "qemu-img create -q -f qcow2 disk 8M && qemu-io -f qcow2 -c 'write -q -P 100 1M 1M' disk";
    let mut shell = Command::new("sh");
    assert!(
        shell
            .args(["-c", make])
            .current_dir(&folder)
            .status()
            .unwrap()
            .success()
    );
    let serve = || [&base, &disk].map(|file| serve_file(&file.with_extension("sock"), file));
    let servers = serve();

    let driver = bench.driver();
    let launch = with_empty_disk(bench.responsive());
    let vm = &launch.vm;
    driver.start(&launch).unwrap();
    await_log(&driver, vm, READY);
    let VmState::Running(running) = state(&driver, vm) else {
        panic!("the guest does not run");
    };
    let served = |earlier_ms: u64| ServedDisks {
        since_ms: running.since_ms - earlier_ms,
        folder: folder.path().to_owned(),
        disks: vec![ServedDisk {
            serial: "old".to_owned(),
            socket: "disk.sock".to_owned(),
            base: Some(("base.sock".to_owned(), DiskFormat::Raw)),
        }],
    };
    let refused = driver.attach_served(vm, &served(1));
    assert!(
        matches!(refused, Err(GuestError::NotRunning)),
        "{refused:?}"
    );
    driver.attach_served(vm, &served(0)).unwrap();
    driver.attach_served(vm, &served(0)).unwrap();

    let read = |mib: u32, expected: &str| {
        let read = format!("dd if=/dev/sda bs=1M skip={mib} count=1 2>/dev/null | head -c 3");
        let line = format!("echo {mib}:$({read})");
        type_line(&driver, vm, &line, &format!("{mib}:{expected}"));
    };
    let line = "load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done; \
        echo ro:$(cat /sys/block/sd?/ro | tr -d '\\n').";
    type_line(&driver, vm, line, "ro:1.");
    read(0, "bbb");
    read(1, "ddd");

    // A point has only the guest's own disk. No other QEMU could continue the guest.
    driver.read_point(&launch, None, &mut |_| Ok(())).unwrap();
    let migrator = driver.migrator();
    for refused in [migrator.describe(vm).map(drop), migrator.suspend(vm)] {
        assert!(refused.unwrap_err().to_string().contains("attached"));
    }

    drop(servers);
    let _servers = serve();
    read(7, "bbb");

    let has_folder = || {
        let descriptors = format!("/proc/{}/fd", hypervisor_pid(bench, vm));
        let mut links = std::fs::read_dir(descriptors).unwrap().flatten();
        links.any(|fd| {
            fd.path()
                .read_link()
                .is_ok_and(|target| target == folder.path())
        })
    };
    driver.detach_served(vm, &["old".to_owned()]).unwrap();
    assert!(has_folder());
    driver.detach_served(vm, &[]).unwrap();
    assert!(!has_folder());
    let line = "while [ -b /dev/sda ]; do sleep 0.1; done; echo ':'gone.";
    type_line(&driver, vm, line, ":gone.");
    migrator.describe(vm).unwrap();

    driver.kill(vm).unwrap();
    driver.detach_served(vm, &[]).unwrap();
}

//! Tests of programs that were written for releases 0.1.0 and 0.2.0: callers and implementers of `Driver`.
#![allow(deprecated, reason = "the items are those of the releases")]

use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::Duration;

use blixard_hypervisor::{
    Boot, ConsoleError, Disk, Driver, Equipment, FakeDriver, Launch, LaunchError, LaunchSpec,
    ListError, LogChunk, LogError, LogPosition, LogSpan, ObservedVm, RemoveError, SettleError,
    StopError, VmState,
};

use crate::Case;
use crate::bench::{Bench, FakeBench, QemuBench, raw_image};
use crate::qemu::tcp;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        (
            "released::an_old_driver_gets_each_launch".into(),
            Box::new(an_old_driver_gets_each_launch),
        ),
        (
            "released::an_old_caller_launches_a_fake_guest".into(),
            Box::new(an_old_caller_launches_a_fake_guest),
        ),
        (
            "released::an_old_caller_gets_its_equipment".into(),
            Box::new(an_old_caller_gets_its_equipment),
        ),
    ]
}

fn old_spec(boot: Boot) -> LaunchSpec {
    LaunchSpec {
        vm: format!("{:08x}-01d", std::process::id()),
        name: "old".into(),
        epoch: 3,
        run: 2,
        restarts: 1,
        vcpus: 1,
        memory_mib: 128,
        boot,
        disk_bytes: Some(1 << 20),
        seed: None,
        publish: vec![],
        mac: [0x52, 0x54, 0, 0, 0, 9],
    }
}

/// Driver of release 0.2.0 that only keeps its last launch.
#[derive(Default)]
struct OldDriver(Mutex<Option<(LaunchSpec, Equipment)>>);

impl Driver for OldDriver {
    fn launch(&self, spec: &LaunchSpec) -> Result<(), LaunchError> {
        self.launch_with(spec, &Equipment::default())
    }

    fn launch_with(&self, spec: &LaunchSpec, equipment: &Equipment) -> Result<(), LaunchError> {
        *self.0.lock().unwrap() = Some((spec.clone(), equipment.clone()));
        Ok(())
    }

    fn stop(&self, _: &str, _: Duration) -> Result<(), StopError> {
        Ok(())
    }

    fn kill(&self, _: &str) -> Result<(), StopError> {
        Ok(())
    }

    fn settle(&self, _: &str) -> Result<(), SettleError> {
        Ok(())
    }

    fn list(&self) -> Result<Vec<ObservedVm>, ListError> {
        Ok(vec![])
    }

    fn remove(&self, _: &str) -> Result<(), RemoveError> {
        Ok(())
    }

    fn wait_change(&self, _: Duration) -> bool {
        false
    }

    fn console(&self, _: &str) -> Result<UnixStream, ConsoleError> {
        Err(ConsoleError::NotRunning)
    }

    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError> {
        Err(LogError::Unknown { vm: vm.into() })
    }

    fn read_log(&self, vm: &str, _: LogPosition, _: usize) -> Result<LogChunk, LogError> {
        Err(LogError::Unknown { vm: vm.into() })
    }
}

fn an_old_driver_gets_each_launch() {
    let driver = OldDriver::default();
    let received = |launch: &Launch| {
        driver
            .start(launch)
            .map(|()| driver.0.lock().unwrap().take().unwrap())
    };
    let root = Some(raw_image("/root"));
    let boot = Boot::Kernel {
        kernel: "/kernel".into(),
        initrd: Some("/initrd".into()),
        cmdline: "quiet".into(),
        root,
    };
    let spec = LaunchSpec {
        publish: vec![tcp(8080)],
        ..old_spec(boot)
    };
    assert_eq!(
        received(&Launch::from(&spec)).unwrap(),
        (spec, Equipment::default())
    );

    let spec = old_spec(Boot::Disk(raw_image("/installer")));
    let mut launch = Launch::from(&spec);
    launch.cdrom = launch.disks[0].base.take();
    launch.uefi = true;
    launch.screen = true;
    launch.uuid = Some([7; 16]);
    launch.login_authority = Some("key".into());
    let mut equipment = Equipment::default();
    equipment.cdrom = true;
    equipment.uefi = true;
    equipment.screen = true;
    equipment.uuid = Some([7; 16]);
    equipment.login_authority = Some("key".into());
    assert_eq!(received(&launch).unwrap(), (spec, equipment));

    launch.disks.push(Disk::new(None, Some(512)));
    assert!(
        matches!(received(&launch), Err(LaunchError::Spec(_))),
        "the second disk would be lost"
    );
}

fn an_old_caller_launches_a_fake_guest() {
    let bench = FakeBench::new();
    let driver: Box<dyn Driver> = Box::new(FakeDriver::new(bench.root()).unwrap());
    let spec = old_spec(Boot::Disk(raw_image("/image")));
    driver.launch(&spec).unwrap();
    let found = driver.list().unwrap();
    assert!(matches!(found[0].state, VmState::Running(_)));

    // A node can return to an older release, which reads this file.
    let stored = std::fs::read(bench.root().join(&spec.vm).join("spec.json")).unwrap();
    assert_eq!(serde_json::from_slice::<LaunchSpec>(&stored).unwrap(), spec);
}

fn an_old_caller_gets_its_equipment() {
    let bench = QemuBench::new();
    let image = bench.scratch().join("cd");
    std::fs::write(&image, [0; 4096]).unwrap();
    let spec = old_spec(Boot::Disk(raw_image(image)));
    let mut equipment = Equipment::default();
    equipment.cdrom = true;
    equipment.uefi = true;
    bench.driver().launch_with(&spec, &equipment).unwrap();

    let machine =
        std::fs::read_to_string(bench.root().join(&spec.vm).join("machine.json")).unwrap();
    assert!(
        machine.contains(r#""device": "cdrom""#) && machine.contains(r#""has_uefi": true"#),
        "{machine}"
    );
}

//! Checks that the driver knows whether a guest has written since the point of a replica. A test of `points.rs` lends
//! its guest.

use blixard_hypervisor::{Launch, VmDriver};

use crate::bench::{QemuBench, eventually};
use crate::points::{command_monitor, read_for_replica};
use crate::qemu::type_line;

/// Writes to the disk of a guest whose replica has the point 8, and then kills the guest.
pub(crate) fn every_kind_of_write_is_announced(
    bench: &QemuBench,
    driver: &dyn VmDriver,
    launch: &Launch,
) {
    let is_unchanged = |mark: u32| driver.is_unchanged(&launch.vm, "replica2", &mark.to_string());
    let mut mark = 8;
    let mut await_idle = || {
        eventually("a watched point", || {
            mark += 1;
            read_for_replica(bench, driver, launch, mark);
            is_unchanged(mark).then_some(mark)
        })
    };

    let query = r#"{"execute": "query-block", "id": "devices"}"#;
    let devices = command_monitor(bench, launch, query, "devices");
    let devices: serde_json::Value = serde_json::from_str(&devices).unwrap();
    let mut devices = devices["return"].as_array().unwrap().iter();
    let disk = devices.find(|device| device["inserted"]["node-name"] == "disk0");
    let disk = disk.unwrap()["qdev"].as_str().unwrap();

    // Until a flush, the last two change only the tables in QEMU's memory, and not the file.
    for write in ["write 4M 512", "write -z 5M 64k", "discard 6M 64k"] {
        let idle = await_idle();
        let command = serde_json::json!({
            "execute": "human-monitor-command",
            "arguments": { "command-line": format!("qemu-io -d {disk} \"{write}\"") },
            "id": "written",
        });
        command_monitor(bench, launch, &command.to_string(), "written");
        assert!(!is_unchanged(idle), "{write}");
    }

    let idle = await_idle();
    type_line(
        driver,
        &launch.vm,
        "cksum /dev/vda; echo ':'read.",
        ":read.",
    );
    assert!(is_unchanged(idle), "a read is no write");
    driver.kill(&launch.vm).unwrap();
    assert!(!is_unchanged(idle), "another QEMU may follow");
}

//! Pools that fail under a VM, and pools that a restore no longer finds.

use std::fs;
use std::path::PathBuf;

use super::bench::{Bench, FIRST_COUNT};

impl Bench {
    /// Takes the files of a pool away. Returns their new folder.
    pub(super) fn unmount_pool(&self, host: usize) -> PathBuf {
        let elsewhere = self.cluster.env.path(&format!("unmounted{host}"));
        fs::rename(self.pool_path(host), &elsewhere).unwrap();
        elsewhere
    }

    pub(super) fn mount_pool(&self, host: usize) {
        let elsewhere = self.cluster.env.path(&format!("unmounted{host}"));
        fs::rename(elsewhere, self.pool_path(host)).unwrap();
    }
}

#[test]
fn a_vm_with_ha_leaves_a_failed_pool_only_if_a_replica_can_take_over() {
    let bench = Bench::with_pools("--ha");
    bench.await_protection("db");
    bench.await_vm("db", "copied with its writes", |vm| {
        vm["replica_status"][0]["age_ms"]
            .as_u64()
            .is_some_and(|ms| ms < 2000)
    });
    let pid =
        || bench.await_vm("db", "known", |vm| vm["live"]["pid"].is_number())["live"]["pid"].clone();
    let first_pid = pid();

    // The guest still has its open file, so it is better off where it is.
    bench.unmount_pool(2);
    bench.await_output("pool list", "unavailable");
    bench.unmount_pool(1);
    bench.await_output("events", "the pool of VM db on node 1 is unavailable");
    bench.await_output("events", "VM db cannot fail over from node 1");
    assert_eq!(pid(), first_pid);

    bench.mount_pool(2);
    bench.await_vm("db", "running on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    bench.await_output("events", "after the failure of its pool on node 1");
    assert!(bench.count("db") > FIRST_COUNT);
    let first_pid = nix::unistd::Pid::from_raw(first_pid.as_i64().unwrap() as i32);
    assert!(!crate::guests::is_alive(first_pid));

    bench.mount_pool(1);
    bench.await_output("vm snapshot list db", "before-failover-1");
}

#[test]
fn a_restore_keeps_the_pool_of_each_volume_and_goes_on_without_a_missing_one() {
    let bench = Bench::with_pools("--replicas 0");
    bench.add_target();
    bench.ok("vm stop db --force");
    bench.ok("volume create data --size 1M");
    bench.ok("vm set db --volume data");
    bench.write_past(bench.count("db"));
    bench.ok("vm stop db --force");
    let count = bench.count("db");
    let backup = bench.ok("backup create db -o name");

    bench.ok(&format!("backup restore {backup} --name twin"));
    let twin = bench.await_vm("twin", "restored", |_| true);
    assert_eq!(twin["options"]["pool"]["name"], "tank");
    let volumes = bench.run("volume list -o json").succeeds().json();
    let mut volumes = volumes.as_array().unwrap().iter();
    let volume = volumes.find(|volume| volume["vm"] == "twin").unwrap();
    assert_ne!(volume["pool"]["name"], "tank", "{volume}");

    bench.ok("vm delete twin --purge --yes");
    bench.ok("vm delete db --yes");
    bench.await_trash(&["deleted"]);
    bench.ok("pool remove tank --host 1 --force");
    let answer = bench.run("trash restore db --yes").succeeds().stderr;
    assert!(answer.contains("pool tank is gone"), "{answer}");
    assert_eq!(bench.count("db"), count);
    let events = bench.ok("events");
    assert!(events.contains("VM db is back from the trash"), "{events}");
    assert!(!events.contains("failed over"), "{events}");

    bench.await_output("pool remove tank --host 2", "removed");
    let restore = format!("backup restore {backup} --name other");
    let answer = bench.run(&restore).succeeds().stderr;
    assert!(answer.contains("pool tank is gone"), "{answer}");
    assert_eq!(bench.count("other"), count);
}

//! Sequences of commands and lost hosts after which no copy of a disk may be gone. The guests are boot sectors that count.

mod bench;
mod faults;
mod missing_pools;
mod old_pools;
mod operations;
mod policies;
mod power_cuts;
mod recovery;
mod sequence;
mod series;
mod streams;
mod streams_in_pools;
mod trash;
mod work_in_upgrades;

use std::fs;
use std::time::{Duration, Instant};

use blixard_core::ErrorCode;
use nix::sys::signal::Signal;

use crate::full_disk::SmallDisk;
use crate::guests::{stop_process, wait_for_process_end};
use crate::program::{eventually, eventually_within};
use bench::{Bench, FIRST_COUNT};

#[test]
fn a_vm_returns_to_its_first_host_when_the_second_is_lost_too() {
    let mut bench = Bench::start();
    bench.create("db", "--ha");
    bench.await_protection("db");
    bench.ok("vm snapshot create db early");
    bench.await_vm("db", "copied", |vm| {
        vm["replica_status"][0]["lacking_snapshots"] == 0
    });
    bench.ok("vm snapshot create db late");

    bench.kill_host(1);
    let left = bench.count_on(1, "db");
    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    bench.await_output("events", "HA of VM db is no longer active");
    bench.kill_host(2);
    bench.start_host(1);

    bench.await_output(
        "vm status db",
        "`blixard vm recover db` continues from the replica on node 1",
    );
    bench.await_output("doctor", "`blixard vm recover db` continues");
    bench.follow_manual("See what is left");
    assert!(
        bench
            .rejection("cluster remove 1", ErrorCode::InUse)
            .contains("the only copy within reach of VM db")
    );
    assert!(
        bench
            .refusal("vm snapshot restore db early")
            .contains("node 2 does not answer")
    );

    bench.await_output("vm failover db", "lacks what VM db has written in the last");
    bench.follow_manual("The second host is lost too");
    bench.await_vm("db", "on node 1", |vm| {
        vm["node"] == 1 && vm["phase"] == "running"
    });
    let count = bench.count("db");
    assert!(left > FIRST_COUNT && count >= left, "{count} after {left}");

    bench.start_host(2);
    for snapshot in ["early", "late", "before-failover-1", "before-failover-2"] {
        bench.await_output("vm snapshot list db", snapshot);
    }
}

#[test]
fn the_last_replica_outlasts_all_commands_during_an_outage() {
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1");
    bench.create("other", "--replicas 1");

    // The leader does not know of the loss yet, and may order the deletion.
    bench.kill_host(1);
    bench.ok("vm set db --replicas 0");
    bench.await_output("vm status db", "`blixard vm recover db` continues");
    bench.ok("vm set other --replicas 0");
    let refusal = bench.refusal("vm suspend db --no-wait");
    assert!(refusal.contains("node 1 does not answer"), "{refusal}");
    bench.follow_manual("One host is lost");
    assert!(bench.count("db") >= FIRST_COUNT);

    let mut removal = bench
        .cluster
        .session(3, &["cluster", "remove", "1", "--force"]);
    removal.sees("VM other loses what its copy on node 2 lacks.");
    removal.sees("Remove node 1? [y/N]");
    removal.press(b"n\n");
    removal.sees("nothing was changed");
    bench.follow_manual("A host is gone for good");

    assert!(bench.ok("vm status other").contains("waits for a failover"));
    assert!(bench.refusal("cluster remove 2").contains("VM other"));
    bench.ok("vm failover other --yes");
    bench.ok("vm start other");
    assert!(bench.count("other") >= FIRST_COUNT);
}

#[test]
fn a_replica_becomes_whole_without_the_host_of_its_vm() {
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1");
    bench.kill_host(1);

    // The state is now the same as after a first copy whose report was lost.
    let folder = bench.cluster.data_dir(2).join("vms/replicas");
    let elsewhere = bench.cluster.env.path("replicas");
    bench.kill_host(2);
    fs::rename(&folder, &elsewhere).unwrap();
    bench.start_host(2);
    bench.await_vm("db", "without a whole replica", |vm| {
        vm["replica_status"][0]["state"] == "copying"
    });

    bench.kill_host(2);
    if folder.exists() {
        fs::remove_dir_all(&folder).unwrap();
    }
    fs::rename(&elsewhere, &folder).unwrap();
    bench.start_host(2);
    bench.await_output("vm status db", "`blixard vm recover db` continues");
    bench.ok("vm failover db --yes");
    assert!(bench.count("db") >= FIRST_COUNT);
}

#[test]
fn a_volume_that_is_being_detached_outlasts_its_host() {
    let mut bench = Bench::start();
    bench.ok("volume create data --size 4M");
    bench.create("db", "--replicas 1 --volume data");

    // A guest without an agent keeps its volume.
    let without_volume = "vms: [{name: db, image: counter, memory: 64M, replicas: 1}]";
    let file = bench.cluster.env.write("db.yaml", without_volume);
    bench.ok(&format!("apply -f {file}"));
    bench.await_output("volume status data", "detaching");
    bench.kill_host(1);
    bench.await_output("vm status db", "`blixard vm recover db` continues");
    bench.ok("vm failover db --yes");
    bench.await_output("doctor", "`blixard volume failover data`");

    bench.ok("vm stop db --force");
    bench.ok("volume attach data db --no-wait");
    bench.await_output(
        "vm status db",
        "volume data is on node 1, which does not answer",
    );
    bench.ok("volume failover data --yes");
    bench.ok("vm start db");
    let volume = bench.run("volume status data -o json").json();
    assert!(
        volume["node"] == 2 && volume["state"] == "attached",
        "{volume}"
    );
}

#[test]
fn nothing_that_a_guest_prints_or_a_guard_suffers_ends_its_protection() {
    let mut bench = Bench::start();
    bench.import("panic", "---[ end Kernel panic - not syncing: x ]---\r\n");
    bench.create("calm", "--ha --restart never");
    bench.create_from("panic", "db", "--ha");
    bench.await_vm("db", "failed", |vm| {
        vm["phase"] == "failed" && vm["retrying"] == false
    });
    bench.await_protection("calm");

    // The timer of the lease kills a stopped guard, and with it the guest.
    let before = bench.cluster.vm(3, "calm").unwrap();
    let processes = bench.cluster.processes(1, &before);
    stop_process(processes.guard);
    wait_for_process_end(processes.hypervisor);
    let after = bench.await_vm("calm", "started again", |vm| {
        vm["phase"] == "running" && vm["since"] != before["since"]
    });
    assert_eq!(after["restarts"], 0);

    // The guest that has printed a panic has counted on all the time.
    let count = bench.count("db");
    let counted_at = Instant::now();
    bench.await_protection("db");
    bench.await_vm("db", "copied after its panic", |vm| {
        let age_ms = vm["replica_status"][0]["age_ms"].as_u64();
        age_ms.is_some_and(|ms| ms > 0 && Duration::from_millis(ms + 500) < counted_at.elapsed())
    });
    bench.kill_host(1);
    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] != "preparing"
    });
    assert!(bench.count("db") >= count);
}

#[test]
fn a_failover_keeps_snapshots_and_memory_and_the_status_tells_the_truth() {
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1 --restart never");

    bench.ok("vm suspend db");
    assert!(
        bench
            .refusal("vm failover db --yes")
            .contains("only node 1 has its memory")
    );
    bench.ok("vm resume db");

    // A guest that its policy starts again writes under the number of the same run.
    let processes = bench
        .cluster
        .processes(1, &bench.cluster.vm(3, "db").unwrap());
    nix::sys::signal::kill(processes.hypervisor, Signal::SIGKILL).unwrap();
    bench.await_output("vm status db", "has all data");
    let copied = bench.count("db");
    bench.cluster.kill(&[2]);
    bench.ok("vm set db --restart always");
    eventually("more writes", || {
        (bench.try_count("db")? > copied).then_some(())
    });
    bench.ok("vm stop db --force");
    assert!(!bench.ok("vm status db").contains("has all data"));
    bench.start_host(2);
    bench.await_output("vm status db", "has all data");
    assert_eq!(bench.count_on(2, "db"), bench.count("db"));

    // One chunk of the snapshot takes longer than the time between two points.
    bench.ok("vm set db --rpo 1s --disk 4M");
    bench.ok("vm start db");
    bench.ok("vm stop db --force");
    bench.write_noise("db", 2);
    bench.ok("vm start db");
    bench.ok("vm stop db --force");
    bench.await_output("vm status db", "has all data");
    bench.ok("transfer limit --node 1 --up 256KiB/s");
    bench.ok("vm snapshot create db slow");
    bench.await_output("vm status db", "has all writes, lacks 1 snapshot");
    bench.await_output("vm status db", "has all data");

    bench.write_noise("db", 1);
    bench.ok("vm snapshot create db fresh");
    let failover = bench.run("vm failover db --yes").succeeds();
    assert!(!failover.stderr.contains("has all data"), "{failover:?}");
    bench.await_vm("db", "stopped on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "stopped"
    });
    bench.await_output("vm snapshot list db", "fresh");
    bench.ok("vm snapshot restore db fresh");
}

#[test]
fn a_replica_keeps_its_point_and_its_reserve_and_fails_alone() {
    const RESERVE_BYTES: u64 = 256 << 20;
    let mut bench = Bench::planned();
    let folder = bench.cluster.data_dir(2).join("vms");
    let _disk = SmallDisk::of_mib(&folder, 300);
    bench.start_hosts();
    bench.create("db", "--replicas 1 --disk 128M");
    bench.create("other", "--replicas 1");

    // A journal that cannot be read belongs to one replica, which is then compared anew.
    let damaged = format!(
        "replicas/journals/{}.0123456789abcdef.ready",
        bench.id("db")
    );
    fs::write(folder.join(&damaged), "?").unwrap();
    eventually("the end of the journal", || {
        (!folder.join(&damaged).exists()).then_some(())
    });
    bench.ok("vm stop db other --force");
    bench.await_output("vm status db", "has all data");
    assert!(
        !bench
            .cluster
            .log(2)
            .lines()
            .any(|line| line.contains("VM other") && line.contains(".ready"))
    );

    // These writes make a journal of a few KiB.
    bench.qemu_io("db", "write -P 7 16M 100M");
    bench.ok("vm start db");
    bench.await_output("vm status db", "of free space");
    let space = nix::sys::statvfs::statvfs(&folder).unwrap();
    assert!(space.blocks_available() * space.fragment_size() >= RESERVE_BYTES);

    bench.kill_host(1);
    bench.ok("vm failover db --yes");
    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    assert!(bench.count("db") >= FIRST_COUNT);
    // The cluster would not find the guest once the small disk is unmounted.
    bench.kill_host(2);
}

#[test]
fn a_short_loss_of_the_majority_costs_no_failover() {
    let mut bench = Bench::start();
    // The last leader gets its grace only after a longer stall, so node 2 has to lead for a while.
    eventually("another leader than the node of db", || {
        bench
            .run("cluster transfer-leader 2")
            .is_success()
            .then_some(())
    });
    bench.create("db", "--ha");
    bench.await_protection("db");

    // The guest's own node returns long after the majority.
    let lasts = |seconds| {
        let end = Instant::now() + Duration::from_secs(seconds);
        eventually_within(Duration::from_secs(30), "the end of a stall", || {
            (Instant::now() >= end).then_some(())
        });
    };
    for node in [1, 3] {
        bench.cluster.signal(node, Signal::SIGSTOP);
    }
    lasts(3);
    bench.cluster.signal(3, Signal::SIGCONT);
    lasts(8);
    bench.cluster.signal(1, Signal::SIGCONT);

    let vm = bench.await_vm("db", "running", |vm| {
        vm["phase"] == "running" && vm["live"]["accelerator"].is_string()
    });
    assert_eq!(vm["epoch"], 1);
    assert!(!bench.ok("events").contains("is fenced"));
    bench.kill_host(1);
    bench.await_vm("db", "on node 2", |vm| vm["node"] == 2);
}

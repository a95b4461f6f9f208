//! All hosts go down at once, and come back.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::bench::{Bench, WITNESS};
use crate::cluster::{Cluster, Plan};
use crate::guests::kill_guests;
use crate::program::{
    CommandResult, Exit, TestEnv, as_text, eventually, free_address, with_own_mounts,
};

const ALL: [usize; 3] = [1, 2, WITNESS];

/// Three times the length of a lease.
const SECONDS: u32 = 10;

/// Starts hosts whose service manager says that the host shuts down. `programs` gets that `systemctl`.
fn hosts_that_shut_down(programs: &Path) -> Bench {
    let systemctl = programs.join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\necho stopping; exit 1\n").unwrap();
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let usual = std::env::var("PATH").unwrap();
    let path = format!("{}:{usual}", as_text(programs));
    let plan = Plan {
        environment: vec![("PATH", &*path.leak())].leak(),
        ..Plan::qemu(3)
    };

    let mut bench = Bench {
        cluster: Cluster::planned(plan),
    };
    bench.start_hosts();
    bench
}

#[test]
fn a_node_outlasts_its_guests_when_its_host_shuts_down() {
    let programs = tempfile::tempdir().unwrap();
    let mut bench = hosts_that_shut_down(programs.path());
    bench.create("db", "");
    let folder = bench.cluster.data_dir(1).join("vms").join(bench.id("db"));
    let count = |bench: &Bench| bench.count_in(&folder.join("disk.qcow2"), "db");
    let before = count(&bench).unwrap();

    bench.cluster.signal(1, Signal::SIGTERM);

    // The guest ignores the order to shut down. The host unmounts its pools only after the node has ended.
    eventually("a guest that executes on", || {
        count(&bench).filter(|seconds| *seconds >= before + SECONDS)
    });
    assert_eq!(bench.cluster.has_ended(1), None);
    kill_guests(&bench.cluster.data_dir(1));
    assert_eq!(bench.cluster.ends(1), Some(Exit::Success));
}

#[test]
fn a_guest_with_ha_gets_its_time_when_all_hosts_shut_down() {
    let programs = tempfile::tempdir().unwrap();
    let mut bench = hosts_that_shut_down(programs.path());
    bench.create("db", "--ha");
    bench.await_protection("db");

    for host in ALL {
        bench.cluster.signal(host, Signal::SIGTERM);
    }

    // The guest ignores the order to shut down, and counts the seconds for which it executes.
    let count = bench.count("db");
    eventually("a guest that executes on", || {
        (bench.count("db") >= count + SECONDS).then_some(())
    });
    kill_guests(&bench.cluster.data_dir(1));
    for host in ALL {
        assert_eq!(bench.cluster.ends(host), Some(Exit::Success));
    }
}

#[test]
fn a_guest_waits_for_its_delay_after_a_boot_unless_a_user_restarts_it() {
    const DELAY: Duration = Duration::from_secs(8);
    let mut bench = Bench::start();
    bench.create("app", &format!("--start-delay {}s", DELAY.as_secs()));
    bench.create("late", "--start-delay 1h");
    bench.kill_host(1);

    let booted_at = Instant::now();
    bench.start_host(1);
    bench.await_vm("late", "waiting", |vm| vm["phase"] == "preparing");
    bench.await_vm("app", "running", |vm| vm["live"]["pid"].is_number());
    assert!(booted_at.elapsed() >= DELAY);

    assert_eq!(
        bench.await_vm("late", "known", |_| true)["phase"],
        "preparing"
    );
    bench.ok("vm restart late");
    bench.await_vm("late", "running", |vm| vm["phase"] == "running");
}

#[test]
fn hosts_that_all_have_new_addresses_find_each_other_by_one_peer() {
    let plan = Plan {
        environment: &[("BLIXARD_ENABLE_MDNS_DISCOVERY", "false")],
        ..Plan::fake(3)
    };
    let mut cluster = Cluster::in_lab(plan);
    cluster.kill(&ALL);
    for host in ALL {
        cluster.renumber(host);
    }

    // Their peer is node 1, which boots last.
    cluster.spawn(2);
    cluster.spawn(3);
    eventually("the advice of doctor", || {
        let findings = cluster.run(2, &["doctor"]).stdout;
        findings.contains("--peers").then_some(())
    });
    cluster.spawn(1);
    cluster.wait_complete();
}

#[test]
fn a_node_creates_no_cluster_in_a_mount_point_without_its_disk() {
    let env = TestEnv::new();
    let point = env.path("disk");
    fs::create_dir(&point).unwrap();
    let line = format!("UUID=1 {} ext4 nofail 0 2\n", as_text(&point));
    let table = env.write("fstab", line);
    let data = point.join("blixard");
    let address = free_address();
    let node = env.command(&["node", "--data-dir", as_text(&data), "--bind", &address]);

    let script = format!("mount --bind {table} /etc/fstab && exec timeout 60 \"$@\"");
    let result = CommandResult::of(with_own_mounts(&script, &node).output().unwrap());

    assert!(
        !result.is_success() && result.stderr.contains("is not mounted"),
        "{result:?}"
    );
    assert!(!data.exists());
}

#[test]
fn a_watchdog_that_cannot_be_opened_puts_ha_at_risk() {
    let mut bench = Bench::planned();
    let device = bench.cluster.env.path("no-watchdog");
    bench
        .cluster
        .spawn_with(1, &[], &[("BLIXARD_WATCHDOG", as_text(&device))]);
    bench.cluster.wait_ready(1);
    bench.start_other_hosts();
    bench.create("db", "--ha");

    bench.await_vm("db", "at risk", |vm| {
        let protection = &vm["options"]["protection"];
        protection["is_protected"] == false && protection.to_string().contains("no-watchdog")
    });

    bench.cluster.signal(1, Signal::SIGTERM);
    bench.cluster.ends(1);
    bench.start_host(1);
    bench.await_protection("db");
}

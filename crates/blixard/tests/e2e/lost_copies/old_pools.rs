//! Pools that return with old content, late, at another mount point, or without their host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_core::ErrorCode;

use super::bench::{Bench, FIRST_COUNT};
use crate::program::{Exit, as_text, eventually};

impl Bench {
    pub(super) fn pool_path(&self, host: usize) -> PathBuf {
        self.cluster.env.path(&format!("tank{host}"))
    }

    pub(super) fn add_pool(&self, host: usize, path: &Path) -> String {
        self.ok(&format!("pool add tank {} --host {host}", as_text(path)))
    }

    /// Starts hosts with the pool `tank`, and a VM `db` whose copies are all in that pool.
    pub(super) fn with_pools(flags: &str) -> Self {
        let bench = Self::start();
        for host in [1, 2] {
            bench.add_pool(host, &bench.pool_path(host));
        }
        bench.create("db", flags);
        bench.ok("vm set db --pool tank");
        bench.await_vm("db", "in its pool", |vm| {
            let pool = &vm["options"]["pool"];
            pool["name"] == "tank" && pool["moves"] == serde_json::json!([])
        });
        bench
    }

    /// Stops the VM, and waits until its replica has all data. Returns its count.
    fn stop_and_copy(&self) -> u32 {
        self.ok("vm stop db --force");
        self.await_output("vm status db", "has all data");
        self.count("db")
    }

    /// Lets the stopped guest write on. Returns its new count.
    pub(super) fn write_past(&self, count: u32) -> u32 {
        self.ok("vm start db");
        eventually("later writes", || (self.count("db") > count).then_some(()));
        self.count("db")
    }

    /// Copies a pool, as a nightly backup of the host does.
    pub(super) fn save_pool(&self, host: usize) -> PathBuf {
        let saved = self.cluster.env.path(&format!("last-night{host}"));
        eventually("a copy of the pool", || {
            let _ = fs::remove_dir_all(&saved);
            let mut copy = Command::new("cp");
            // The node's test of the pool creates and deletes a file.
            let output = copy
                .arg("-a")
                .arg(self.pool_path(host))
                .arg(&saved)
                .output();
            output.unwrap().status.success().then_some(())
        });
        saved
    }

    /// Puts other content in the place of a pool.
    pub(super) fn replace_pool(&self, host: usize, content: &Path) {
        let broken = self.cluster.env.path(&format!("broken{host}"));
        fs::rename(self.pool_path(host), broken).unwrap();
        fs::rename(content, self.pool_path(host)).unwrap();
    }

    fn await_description(&self, host: usize, text: &str) {
        eventually("the description of the disk", || {
            let files = crate::disk_model::files(&self.pool_path(host));
            let mut owners = files.iter().filter(|file| file.ends_with("owner.json"));
            let has_text = |file| fs::read_to_string(file).is_ok_and(|json| json.contains(text));
            owners.any(has_text).then_some(())
        });
    }
}

#[test]
fn a_replica_that_returns_old_is_known_to_be_old() {
    let mut bench = Bench::with_pools("--replicas 1");
    let old = bench.stop_and_copy();
    let saved = bench.save_pool(2);
    bench.write_past(old);
    let newest = bench.stop_and_copy();

    // Without its source, the replica cannot catch up before the question.
    bench.kill_host(1);
    bench.replace_pool(2, &saved);
    let refusal = bench.run("vm failover db").ends_with(Exit::Usage).stderr;
    assert!(
        refusal.contains("lacks what VM db has written"),
        "{refusal}"
    );
    let plan = bench
        .run("vm recover db --dry-run -o json")
        .succeeds()
        .json();
    assert_eq!(plan["chosen"]["id"], "replica:2");
    assert_eq!(plan["chosen"]["is_complete"], false);

    // The user accepts the loss, and still gets the newest writes back.
    bench.ok("vm recover db --yes --no-start");
    assert_eq!(bench.count("db"), old);
    bench.start_host(1);
    bench.await_output("vm snapshot list db", "before-failover-1");
    bench.ok("vm snapshot restore db before-failover-1");
    assert_eq!(bench.count("db"), newest);
}

#[test]
fn a_replica_that_returns_old_leaves_its_pool_only_after_an_update() {
    let mut bench = Bench::with_pools("--replicas 1");
    let old = bench.stop_and_copy();
    let saved = bench.save_pool(2);
    bench.write_past(old);
    bench.stop_and_copy();
    bench.kill_host(1);
    bench.replace_pool(2, &saved);

    bench.ok("vm set db --pool default");
    bench.await_vm("db", "with a replica that waits", |vm| {
        let moves = vm["options"]["pool"]["moves"].to_string();
        moves.contains("the replica waits for its next update")
    });

    bench.start_host(1);
    bench.await_vm("db", "out of its pool", |vm| {
        vm["options"]["pool"]["moves"] == serde_json::json!([])
    });
    bench.await_output("vm status db", "has all data");
}

#[test]
fn no_changes_are_applied_to_a_replica_that_returns_old() {
    let bench = Bench::with_pools("--replicas 1");
    bench.stop_and_copy();
    let saved = bench.save_pool(2);
    // The guest never writes there, so no later point has this change.
    bench.qemu_io("db", "write -P 7 768k 512");
    bench.write_past(FIRST_COUNT);
    let old = bench.stop_and_copy();
    bench.write_past(old);
    bench.await_vm("db", "copied while it runs", |vm| {
        let age_ms = vm["replica_status"][0]["age_ms"].as_u64();
        age_ms.is_some_and(|ms| (1..2000).contains(&ms))
    });

    bench.replace_pool(2, &saved);
    bench.stop_and_copy();

    let [disk, replica] = [(1, ""), (2, "replicas/")].map(|(host, folder)| {
        let file = format!("vms/{folder}{}/disk.qcow2", bench.id("db"));
        bench.cluster.data_dir(host).join(file)
    });
    let mut compare = Command::new("qemu-img");
    let output = compare
        .args(["compare", "-U"])
        .arg(disk)
        .arg(replica)
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_disk_that_returns_old_does_not_start_and_spares_its_replica() {
    let bench = Bench::with_pools("--replicas 1");
    let old = bench.stop_and_copy();
    let saved = bench.save_pool(1);
    bench.write_past(old);
    let newest = bench.stop_and_copy();

    bench.replace_pool(1, &saved);
    let start = bench.run("vm start db");
    assert!(
        !start.is_success() && start.stderr.contains("is an old copy"),
        "{start:?}"
    );
    bench.await_output(
        "vm status db",
        "`blixard vm recover db` continues from the replica on node 2",
    );
    let refusal = bench.rejection("vm start db", ErrorCode::Conflict);
    assert!(refusal.contains("the replica on node 2"), "{refusal}");

    let plan = bench
        .run("vm recover db --dry-run -o json")
        .succeeds()
        .json();
    assert_eq!(plan["copies"][0]["id"], "replica:2");
    assert_eq!(plan["copies"][0]["is_complete"], true);
    assert_eq!(plan["copies"][1]["id"], "disk:1");
    bench.ok("vm recover db --yes --no-start");
    assert_eq!(bench.count("db"), newest);
}

#[test]
fn a_user_may_continue_from_an_old_disk_and_the_newer_replica_stays() {
    let bench = Bench::with_pools("--replicas 1");
    let old = bench.stop_and_copy();
    let saved = bench.save_pool(1);
    bench.write_past(old);
    let newest = bench.stop_and_copy();
    bench.replace_pool(1, &saved);
    assert!(!bench.run("vm start db").is_success());
    bench.await_output("vm status db", "blixard vm recover db");

    bench.ok("vm recover db --from disk --yes --no-start");
    assert_eq!(bench.count("db"), old);

    let entry = &bench.await_trash(&["dropped"])[0];
    assert!(entry["expires_at"].is_null(), "{entry}");
    bench.await_output("vm status db", "has all data");
    bench.ok("trash restore db --yes");
    assert_eq!(bench.count("db"), newest);
}

#[test]
fn a_replica_in_a_pool_that_is_mounted_late_is_not_given_up() {
    let mut bench = Bench::with_pools("--replicas 1");
    let newest = bench.stop_and_copy();
    bench.kill_host(1);
    bench.kill_host(2);
    let elsewhere = bench.cluster.env.path("not-mounted");
    fs::rename(bench.pool_path(2), &elsewhere).unwrap();
    bench.start_host(2);

    bench.await_output(
        "vm recover db --dry-run",
        "The replica on node 2 cannot be read",
    );
    bench.await_output("cluster remove 1 --force", "removed");
    let refusal = bench.refusal("vm recover db --yes");
    assert!(
        refusal.contains("no copy of VM db can be used now"),
        "{refusal}"
    );

    fs::rename(&elsewhere, bench.pool_path(2)).unwrap();
    bench.await_output("vm status db", "continues from the replica on node 2");
    bench.ok("vm recover db --yes --no-start");
    assert_eq!(bench.count("db"), newest);
}

#[test]
fn a_vm_waits_for_its_pool_and_finds_it_at_another_mount_point() {
    let bench = Bench::with_pools("--replicas 0");
    bench.ok("vm stop db --force");
    let count = bench.count("db");
    let elsewhere = bench.cluster.env.path("elsewhere");
    fs::rename(bench.pool_path(1), &elsewhere).unwrap();
    bench.await_output("pool list", "unavailable");
    bench.ok("vm start db --no-wait");
    bench.await_output("vm status db", "a disk cannot be used");

    bench.add_pool(1, &elsewhere);

    bench.await_vm("db", "running", |vm| vm["phase"] == "running");
    assert!(bench.count("db") >= count && count > FIRST_COUNT);
}

#[test]
fn the_pool_of_a_lost_host_brings_its_vm_back_on_another_host() {
    let mut bench = Bench::with_pools("--replicas 0");
    bench.ok("vm snapshot create db early");
    bench.ok("vm stop db --force");
    let count = bench.count("db");
    bench.await_description(1, "early");
    let id = bench.id("db");
    bench.kill_host(1);
    bench.ok("pool remove tank --host 2");

    // Two hosts may share a folder, so the disks stay where they are while their host is a member.
    let answer = bench.add_pool(2, &bench.pool_path(1));
    assert!(
        answer.contains("node 1 has a pool in this folder"),
        "{answer}"
    );
    bench.await_output("cluster remove 1 --force", "removed");
    let answer = bench.add_pool(2, &bench.pool_path(1));
    assert!(answer.contains("has found VM db"), "{answer}");

    bench.ok("vm recover db --yes --no-start");
    assert_eq!((bench.count("db"), bench.id("db")), (count, id));
    bench.await_output("vm snapshot list db", "early");
    bench.write_past(count);
}

#[test]
fn a_new_cluster_takes_the_disks_of_a_pool_only_on_request() {
    let mut first = Bench::with_pools("--replicas 0");
    first.ok("volume create data --size 1M --pool tank");
    first.ok("volume attach data db");
    first.ok("vm stop db --force");
    let count = first.count("db");
    first.await_description(1, r#""volumes":["data"]"#);
    first.await_description(1, r#""volume":"#);
    first.kill_host(1);

    let second = Bench::start();
    let answer = second.add_pool(1, &first.pool_path(1));
    assert!(answer.contains("--adopt"), "{answer}");
    assert!(second.trash().is_empty());

    let path = first.pool_path(1);
    second.ok(&format!(
        "pool add tank {} --host 1 --adopt",
        as_text(&path)
    ));
    second.run("vm recover db").ends_with(Exit::Usage);
    second.ok("vm recover db --yes");
    assert!(second.count("db") >= count);
    let volume = second.run("volume show data -o json").succeeds().json();
    assert_eq!(volume["vm"], "db");
}

//! Disks that come back from the trash.

use std::fs;

use blixard_core::ErrorCode;
use serde_json::{Value, json};

use super::bench::{Bench, FIRST_COUNT, WITNESS};
use crate::disk_model::files;
use crate::full_disk::SmallDisk;
use crate::program::{Exit, eventually};

impl Bench {
    pub(super) fn trash(&self) -> Vec<Value> {
        let view = self.run("trash list -o json").succeeds().json();
        view["entries"].as_array().unwrap().clone()
    }

    /// Waits until the trash has entries with these reasons, in any order.
    #[track_caller]
    pub(super) fn await_trash(&self, reasons: &[&str]) -> Vec<Value> {
        eventually(&format!("{reasons:?} in the trash"), || {
            let mut entries = self.trash();
            entries.sort_by_key(|entry| entry["reason"].to_string());
            let found = entries
                .iter()
                .map(|entry| entry["reason"].as_str().unwrap());
            found.eq(reasons.iter().copied()).then_some(entries)
        })
    }
}

#[test]
fn a_replaced_disk_a_deleted_vm_and_a_dropped_replica_come_back() {
    let mut bench = Bench::start();
    bench.create("db", "");
    bench.ok("vm snapshot create db early");
    let early = bench.count("db");
    eventually("later writes", || (bench.count("db") > early).then_some(()));
    bench.ok("vm stop db --force");
    let last = bench.count("db");

    bench.ok("vm snapshot restore db early");
    assert!(bench.count("db") <= early);
    assert!(
        bench
            .run("trash restore db")
            .ends_with(Exit::Usage)
            .stderr
            .contains("--yes")
    );
    bench.ok("trash restore db --yes");
    assert_eq!(bench.count("db"), last);
    bench.await_trash(&["replaced"]);
    bench.ok("trash empty db");
    assert!(
        bench
            .run("trash restore db")
            .ends_with(Exit::NotFound)
            .stderr
            .contains("nothing named")
    );

    // Another VM takes its name. It keeps its id, its snapshot and its replica.
    bench.ok("vm set db --replicas 1");
    bench.await_output("vm status db", "has all data");
    let id = bench.id("db");
    bench.ok("vm delete db");
    bench.await_trash(&["deleted", "dropped"]);
    bench.ok("vm create db --image counter --no-start");
    assert!(bench.refusal("trash restore db").contains("--name"));
    bench.ok("vm delete db");
    bench.ok("trash restore db --name old");
    bench.ok("vm rename old db");
    assert_eq!((bench.id("db"), bench.count("db")), (id, last));
    assert!(bench.ok("vm snapshot list db").contains("early"));
    bench.ok("trash empty");

    bench.ok("vm start db");
    bench.await_output("vm status db", "node 2: in sync");
    bench.ok("vm set db --replicas 0");
    assert!(bench.await_trash(&["dropped"])[0]["expires_at"].is_u64());
    assert!(
        bench
            .refusal("trash restore db --yes")
            .contains("stop it first")
    );
    bench.kill_host(1);
    eventually("a last copy", || {
        bench.trash()[0]["expires_at"].is_null().then_some(())
    });
    bench.await_output("vm status db", "`blixard vm recover db --dry-run`");
    assert!(
        bench
            .rejection("cluster remove 2", ErrorCode::InUse)
            .contains("in its trash what may be the newest copy of VM db")
    );
    check_removal_with_an_unreadable_trash(&bench);
    bench.follow_manual("Only the trash has a copy");
    assert!(bench.count("db") >= last.max(FIRST_COUNT));

    bench.start_host(1);
    bench.await_output("vm snapshot list db", "before-failover");
    bench.await_trash(&["dropped"]);
    bench.ok("vm delete db --purge");
    for host in [1, 2] {
        let found = files(&bench.cluster.data_dir(host).join("vms"));
        assert!(
            !found.iter().any(|file| file.ends_with("disk.qcow2")),
            "{found:?}"
        );
    }
}

fn check_removal_with_an_unreadable_trash(bench: &Bench) {
    let trash = bench.cluster.data_dir(2).join("vms/trash");
    let aside = bench.cluster.env.path("trash");
    std::fs::rename(&trash, &aside).unwrap();
    std::fs::write(&trash, "no folder").unwrap();

    let refusal = bench.refusal("cluster remove 2");
    let expected = "node 2 does not list its files, which may have the last copy of VM db";
    assert!(refusal.contains(expected), "{refusal}");

    std::fs::remove_file(&trash).unwrap();
    std::fs::rename(&aside, &trash).unwrap();
}

#[test]
fn the_trash_makes_way_for_guests_but_keeps_what_no_user_has_deleted() {
    let mut bench = Bench::planned();
    let vms = bench.cluster.data_dir(1).join("vms");
    let disk = SmallDisk::of_mib(&vms, 1100);
    bench.start_hosts();
    bench.ok("volume create data --size 4M");
    bench.ok("vm create db --image counter --node 1 --no-start");
    bench.ok("volume attach data db");
    bench.ok("volume detach data");
    let id = bench.run("volume status data -o json").json()["id"].clone();
    let file = vms
        .join("volumes")
        .join(id.as_str().unwrap())
        .join("disk.qcow2");
    let content = fs::read(&file).unwrap();

    bench.ok("volume delete data");
    bench.await_trash(&["deleted"]);
    bench.ok("trash restore data");
    assert_eq!(fs::read(&file).unwrap(), content);

    let stray = vms.join("ab".repeat(16));
    let arriving = vms.join("arriving");
    fs::create_dir(&arriving).unwrap();
    fs::write(arriving.join("disk.qcow2"), "stray").unwrap();
    fs::rename(arriving, &stray).unwrap();
    bench.ok("volume delete data");
    bench.await_trash(&["deleted", "forgotten"]);
    disk.fill(1000 << 20);
    bench.await_trash(&["forgotten"]);
    eventually("the warning about the space", || {
        let warning = "ends early, because the disk is nearly full";
        bench.cluster.log(1).contains(warning).then_some(())
    });
    let findings = bench.cluster.run(1, &["doctor"]).stdout;
    assert!(
        findings.contains("belongs to no VM of this host"),
        "{findings}"
    );

    bench.cluster.kill(&[2]);
    bench
        .cluster
        .spawn_with(2, &[], &[("BLIXARD_TRASH_KEEP_HOURS", "0")]);
    bench.cluster.wait_complete();
    bench.ok("vm create brief --image counter --memory 64M --node 2");
    bench.ok("vm delete brief");
    bench.await_trash(&["forgotten"]);
}

/// Fails a VM over from host 1, which then returns to a cluster without host 2. Returns the count that host 1 has.
fn return_to_a_full_first_host(bench: &mut Bench, disk: &SmallDisk) -> u32 {
    bench.start_hosts();
    bench.create("db", "--replicas 1");
    bench.kill_host(1);
    let left = bench.count_on(1, "db");
    bench.await_output("vm failover db --yes", "The replica on node 2");
    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });

    // Host 1 has no space for the snapshot of its last writes, and is the only place that is left for the VM.
    disk.fill(100 << 20);
    bench.kill_host(2);
    bench.start_host(1);
    left
}

#[test]
fn a_restore_by_name_does_not_pass_over_a_newer_replica() {
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1");
    bench.ok("vm set db --replicas 0");
    let entry = bench.await_trash(&["dropped"]).remove(0);
    let id = entry["id"].as_str().unwrap();
    bench.ok("vm set db --replicas 1");
    bench.await_vm("db", "with a new replica", |vm| {
        vm["options"]["replicas"][0]["state"] == "whole"
    });

    bench.kill_host(1);
    let refusal = bench.refusal("trash restore db --yes");
    assert!(refusal.contains("`blixard vm failover db`"), "{refusal}");
    assert!(refusal.contains(id), "{refusal}");
    bench.ok(&format!("trash restore {id} --yes"));
}

#[test]
fn a_removal_spares_the_replica_of_a_host_that_has_just_died() {
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1");
    eventually("node 2 to lead", || {
        let transfer = ["cluster", "transfer-leader", "2"];
        bench.cluster.ask(WITNESS, &transfer)
    });

    // The leader counts node 1 as healthy for another three seconds.
    bench.kill_host(1);
    let refusal = bench.rejection("cluster remove 2", ErrorCode::InUse);
    assert!(refusal.contains("`blixard vm failover db`"), "{refusal}");
}

#[test]
fn a_removal_spares_a_forgotten_folder_on_its_way_to_the_trash() {
    let mut bench = Bench::planned();
    let disk = SmallDisk::of_mib(&bench.cluster.data_dir(1).join("vms"), 300);
    return_to_a_full_first_host(&mut bench, &disk);

    // The state forgets the folder at once, and the node looks for such folders only every ten seconds.
    eventually("the folder in the trash", || {
        let removal = bench.run("cluster remove 1");
        assert!(!removal.is_success(), "{removal:?}");
        (removal.has_exit(Exit::Conflict) && !bench.trash().is_empty()).then_some(())
    });
    let refusal = bench.rejection("cluster remove 1", ErrorCode::InUse);
    assert!(refusal.contains("`blixard trash restore db`"), "{refusal}");
}

#[test]
fn the_disk_of_a_full_first_host_comes_back_after_the_second_is_removed() {
    let mut bench = Bench::planned();
    let disk = SmallDisk::of_mib(&bench.cluster.data_dir(1).join("vms"), 300);
    let left = return_to_a_full_first_host(&mut bench, &disk);
    bench.await_output("cluster remove 2 --force", "removed");
    bench.await_vm("db", "on node 1", |vm| vm["node"] == 1);
    bench.await_output("vm status db", "`blixard vm recover db --dry-run`");
    bench.await_trash(&["forgotten"]);
    bench.ok("trash restore db --yes");
    assert_eq!(bench.count_on(1, "db"), left);
}

#[test]
fn a_dropped_replica_with_an_unapplied_journal_goes_to_the_trash() {
    const COUNT_IN_JOURNAL: u32 = 0x7070_7070;
    let mut bench = Bench::start();
    bench.create("db", "--replicas 1");
    let id = bench.id("db");
    let vms = bench.cluster.data_dir(2).join("vms");
    bench.ok("vm stop db --force");
    bench.await_output("vm status db", "has all data");
    bench.kill_host(2);

    // The node has died after it had received a point, and before it had applied that.
    let record = fs::read(vms.join(format!("replicas/{id}/stamp.json"))).unwrap();
    let record: Value = serde_json::from_slice(&record).unwrap();
    let head = json!({ "point": record["point"], "disks": [[id, null]] }).to_string();
    let counted = |content: &[u8]| [&(content.len() as u32).to_be_bytes(), content].concat();
    let frame = |kind: u8, number: u64, content: &[u8]| {
        [&[kind][..], &number.to_be_bytes(), &counted(content)].concat()
    };
    let journal = [
        counted(head.as_bytes()),
        frame(6, 1 << 20, &1_u64.to_be_bytes()),
        frame(7, 512, &COUNT_IN_JOURNAL.to_le_bytes().repeat(128)),
        frame(0, 0, &[]),
    ];
    let name = format!("replicas/journals/{id}.0123456789abcdef.ready");
    fs::write(vms.join(name), journal.concat()).unwrap();

    bench.ok("vm set db --replicas 0");
    bench.await_vm("db", "without a replica", |vm| {
        vm["options"]["replicas"][0].is_null()
    });
    bench.start_host(2);
    let entry = &bench.await_trash(&["dropped"])[0]["id"];
    let disk = format!("trash/{}/{id}/disk.qcow2", entry.as_str().unwrap());
    let count = bench.count_in(&vms.join(disk), "db");
    assert_eq!(count, Some(COUNT_IN_JOURNAL));
}

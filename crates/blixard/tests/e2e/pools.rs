//! Disks of real guests in pools: moves under writes and kills, replicas, and pools that fail.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_core::ErrorCode;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};

use crate::disk_model::{Guest, MIB, files};
use crate::full_disk::SmallDisk;
use crate::guests::{kill_guests, wait_for_process_end};
use crate::program::{Exit, as_text, eventually};
use crate::random::{Random, number_in};

/// The guest writes the numbers from 1 on, each into the next of this many blocks, from this MiB on.
const BLOCKS: u64 = 64;
const BLOCKS_AT_MIB: u64 = 40;

/// A mount point that shows a folder, until the test takes it away.
struct Mount {
    source: PathBuf,
    point: PathBuf,
}

impl Mount {
    fn new(guest: &Guest, name: &str) -> Self {
        let source = guest.cluster.env.path(&format!("{name}-disk"));
        let point = guest.cluster.env.path(name);
        fs::create_dir(&source).unwrap();
        fs::create_dir(&point).unwrap();
        let mount = Self { source, point };
        mount.attach();
        mount
    }

    fn attach(&self) {
        let none = None::<&str>;
        mount(
            Some(&self.source),
            &self.point,
            none,
            MsFlags::MS_BIND,
            none,
        )
        .unwrap();
    }

    fn detach(&self) {
        let _ = umount2(&self.point, MntFlags::MNT_DETACH);
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.detach();
    }
}

/// Returns the number of disk files below a folder.
fn disks_in(folder: &Path) -> usize {
    let is_disk = |file: &&PathBuf| file.extension().is_some_and(|it| it == "qcow2");
    files(folder).iter().filter(is_disk).count()
}

impl Guest {
    fn add_pool(&self, name: &str, node: usize, folder: &Path) {
        let line = format!("pool add {name} {} --host {node}", as_text(folder));
        self.run(&line).succeeds();
    }

    fn pool(&self) -> Value {
        let status = self.run("vm status db -o json");
        if status.is_success() {
            return status.json()["options"]["pool"].clone();
        }
        Value::Null
    }

    /// Waits until all copies of the disk are in a pool.
    #[track_caller]
    fn await_pool(&self, name: &str) {
        let expected = json!({ "name": name, "moves": [], "problem": null });
        eventually(&format!("the disk in pool {name}"), || {
            (self.pool() == expected).then_some(())
        });
    }

    #[track_caller]
    fn await_status(&self, text: &str) {
        eventually(text, || {
            self.run("vm status db").stdout.contains(text).then_some(())
        });
    }

    /// Has the guest write numbers without a pause, and print each one that is on its disk.
    fn start_writing(&self, first: u64) {
        let start = BLOCKS_AT_MIB * MIB as u64 / 4096;
        self.output(&format!(
            "n={first}; while printf %-8d $n | dd of=/dev/vda bs=4k seek=$(({start} + n % {BLOCKS})) \
             conv=sync,fsync oflag=direct 2>/dev/null; do echo \"wrote $n.\" >/dev/console; n=$((n + 1)); done >/dev/null &"
        ));
    }

    fn last_acknowledged(&self) -> u64 {
        let log = self.cluster.vm_log(1, "db");
        let numbers = log
            .split("wrote ")
            .filter_map(|it| it.split_once('.')?.0.parse().ok());
        numbers.max().unwrap_or(0)
    }

    /// Checks that the disk has the last number for each block, and that the rest of it is unchanged.
    fn check_numbers(&mut self, last: u64) {
        let [export, raw] = ["export.qcow2", "export.raw"].map(|it| self.cluster.env.path(it));
        self.run(&format!("vm export-disk db {}", as_text(&export)))
            .succeeds();
        crate::disk_model::convert(&export, &raw, "raw");
        fs::remove_file(export).unwrap();
        let disk = fs::read(raw).unwrap();

        let start = BLOCKS_AT_MIB as usize * MIB;
        for number in last.saturating_sub(BLOCKS) + 1..=last {
            let block = &disk[start + (number % BLOCKS) as usize * 4096..][..8];
            let found = String::from_utf8_lossy(block).trim().parse::<u64>();
            // The guest may have written further numbers that it has not printed yet.
            assert!(
                found.as_ref().is_ok_and(|it| *it >= number),
                "{found:?} in place of {number}"
            );
        }
        assert!(
            disk[..start] == self.model[..start],
            "the disk differs from the model"
        );
    }
}

#[test]
fn no_kill_during_a_change_of_pool_loses_a_write() {
    let mut random = Random::seeded(61);
    let mut guest = Guest::start(2);
    let folders = ["a", "b"].map(|name| guest.cluster.env.path(name));
    guest.add_pool("a", 2, &folders[0]);
    guest.add_pool("b", 2, &folders[1]);
    let fill = "tr '\\0' f </dev/zero | dd of=/dev/vda bs=1M seek=8 count=32 iflag=fullblock conv=fsync 2>/dev/null; echo $?";
    assert_eq!(guest.output(fill), "0");
    guest.model[8 * MIB..40 * MIB].fill(b'f');
    guest.write(2, "over-the-image");
    guest.run("vm snapshot create db saved").succeeds();
    let saved = guest.model.clone();
    guest.start_writing(1);

    let rounds = number_in("BLIXARD_E2E_ROUNDS").unwrap_or(4);
    let victims = random.series_of(&["node", "QEMU", "guard", "nothing"], rounds);
    let mut pool = "default";
    for (victim, next) in victims
        .into_iter()
        .zip(["a", "b", "default"].into_iter().cycle())
    {
        let before = guest.last_acknowledged();
        eventually("further writes", || {
            (guest.last_acknowledged() > before).then_some(())
        });
        let status = guest.json("vm status db");
        let processes = guest.cluster.processes(2, &status);
        let record = guest.cluster.vm_dir(2, &status).join("mirror.json");
        let disk = record.with_file_name("disk.qcow2");
        let old_link = fs::read_link(&disk).ok();

        // The kill comes at a random moment after the copy has begun.
        let delay = Duration::from_millis(random.below(500));
        std::thread::scope(|scope| {
            scope.spawn(|| guest.run(&format!("vm set db --pool {next}")));
            let deadline = std::time::Instant::now() + Duration::from_secs(60);
            while !record.exists() && fs::read_link(&disk).ok() == old_link {
                assert!(std::time::Instant::now() < deadline, "no copy has begun");
                std::thread::yield_now();
            }
            std::thread::sleep(delay);
            let has_switched = fs::read_link(&disk).ok() != old_link;
            println!(
                "{pool} to {next}: {victim} is killed after {delay:?}; switched: {has_switched}"
            );
            match victim {
                "node" => guest.cluster.signal(2, Signal::SIGKILL),
                "QEMU" => kill(processes.hypervisor, Signal::SIGKILL).unwrap(),
                "guard" => kill(processes.guard, Signal::SIGKILL).unwrap(),
                _ => {}
            }
        });
        pool = next;

        if victim == "node" {
            guest.cluster.kill(&[2]);
            guest.cluster.spawn(2);
            guest.cluster.wait_ready(2);
        }
        if ["node", "nothing"].contains(&victim) {
            guest.await_pool(pool);
            assert_eq!(guest.cluster.processes(2, &status), processes);
            guest.check_numbers(guest.last_acknowledged());
            continue;
        }
        wait_for_process_end(processes.hypervisor);
        guest.await_pool(pool);
        guest.run("vm stop db --force").succeeds();
        let last = guest.last_acknowledged();
        guest.check_numbers(last);
        guest.boot();
        guest.start_writing(last + 1);
    }

    eventually("the deletion of the old files", || {
        let expected = [pool == "a", pool == "b"].map(usize::from);
        (folders.each_ref().map(|it| disks_in(it)) == expected).then_some(())
    });
    guest.check_export("db --snapshot saved", &saved);
}

#[test]
fn replicas_and_snapshots_get_only_the_writes_around_a_change_of_pool() {
    let mut guest = Guest::start(2);
    for node in [1, 2] {
        guest.add_pool(
            "fast",
            node,
            &guest.cluster.env.path(&format!("fast{node}")),
        );
    }
    let await_replica = |guest: &Guest, condition: &str| {
        eventually(condition, || {
            let status = guest.run("vm status db").stdout;
            status.contains(condition).then_some(())
        });
    };
    guest.write(10, "unchanged");
    guest.run("vm set db --replicas 1 --rpo 24h").succeeds();
    await_replica(&guest, "node 1: in sync");
    guest.run("vm snapshot create db first").succeeds();

    // Only the records of the old file know the first of these writes.
    guest.write(20, "before");
    guest.run("vm set db --pool fast").succeeds();
    guest.await_pool("fast");
    guest.write(30, "after");

    guest.run("vm snapshot create db second").succeeds();
    guest.check_export("db --snapshot second", &guest.model);
    assert_eq!(guest.read_bytes(), 2 * MIB as u64);
    guest.run("vm stop db --force").succeeds();
    guest.run("vm set db --unset node --rpo 1s").succeeds();
    await_replica(&guest, "node 1: in sync, has all data");
    assert_eq!(guest.json("vm failover db --yes")["node"], 1);
    guest.check_export("db", &guest.model);
}

#[test]
fn a_failed_pool_takes_down_only_its_own_vms() {
    let mut guest = Guest::start(3);
    let mounts = [2, 3].map(|node| Mount::new(&guest, &format!("fast{node}")));
    guest.add_pool("fast", 3, &mounts[1].point);
    guest
        .run("vm create other --image tiny --memory 128M --disk 8M --node 3")
        .succeeds();
    a_volume_moves_while_its_guest_runs(&guest);

    // The replica goes to the one other host that has the pool.
    guest.write(2, "first");
    guest.run("vm set db --pool fast --unset node").succeeds();
    guest.add_pool("fast", 2, &mounts[0].point);
    guest.run("vm set db --replicas 1 --rpo 2s").succeeds();
    guest.await_pool("fast");
    guest.run("vm snapshot create db saved").succeeds();
    let saved = guest.model.clone();
    guest.write(20, "last");
    let refusal = guest.refusal("vm migrate db --to 1", Exit::Conflict);
    assert!(refusal.contains("has no pool fast"), "{refusal}");
    let refusal = guest.rejection("pool remove fast --host 3", ErrorCode::InUse);
    assert!(refusal.contains("VM db"), "{refusal}");
    guest.run("vm stop db --force").succeeds();
    guest.await_status("node 2: in sync, has all data");
    assert_eq!(mounts.each_ref().map(|it| disks_in(&it.source)), [1, 1]);
    guest.cluster.wait_for_boots(1, "other", 1);

    // The host restarts without the file system of its pool.
    guest.cluster.kill(&[3]);
    kill_guests(&guest.cluster.data_dir(3));
    mounts[1].detach();
    guest.cluster.spawn(3);
    guest.cluster.wait_ready(3);
    eventually("the report of the pool", || {
        guest.pool()["problem"].as_str().map(drop)
    });
    guest.run("vm start other").succeeds();
    guest.cluster.wait_for_boots(1, "other", 2);
    for line in ["vm start db --wait 5s", "vm snapshot create db none"] {
        let refused = guest.run(line);
        assert!(
            !refused.is_success() && refused.stderr.contains("pool fast"),
            "{refused:?}"
        );
    }
    let findings = guest.cluster.run(3, &["doctor"]).stdout;
    assert!(findings.contains("not mounted"), "{findings}");

    guest.run("vm stop db --force").succeeds();
    assert_eq!(guest.json("vm failover db --yes")["node"], 2);
    guest.check_export("db", &guest.model);
    guest.check_export("db --snapshot saved", &saved);
    assert_eq!(fs::read_dir(&mounts[1].point).unwrap().count(), 0);

    // With its pool, the old host becomes a replica again, and takes the guest.
    mounts[1].attach();
    guest.boots = 0;
    guest.boot();
    guest.await_status("node 3: in sync");
    guest.run("vm migrate db --to 3").succeeds();
    guest.write(21, "moved");
    guest.await_pool("fast");
    let disk = guest.folder().join("disk.qcow2").canonicalize().unwrap();
    assert!(disk.starts_with(&mounts[1].point), "{disk:?}");

    guest.run("vm stop db --force").succeeds();
    guest.run("vm delete db --yes").succeeds();
    guest.run("trash restore db").succeeds();
    guest.await_pool("fast");
    guest.check_export("db", &guest.model);
    guest.run("vm delete db --yes").succeeds();
    eventually("empty pools", || {
        guest.run("trash empty --yes");
        mounts
            .iter()
            .all(|it| files(&it.source).is_empty())
            .then_some(())
    });
    guest.run("pool remove fast --host 3").succeeds();
}

#[test]
fn the_advice_for_a_volume_in_a_failed_pool_brings_its_vm_back() {
    let mut guest = Guest::start(3);
    let mounts = [2, 3].map(|node| Mount::new(&guest, &format!("fast{node}")));
    guest.add_pool("fast", 2, &mounts[0].point);
    guest.add_pool("fast", 3, &mounts[1].point);
    guest.write(2, "first");
    for line in [
        "volume create data --size 8M --pool fast",
        "volume attach data db",
        "vm set db --replicas 1 --rpo 2s --unset node",
    ] {
        guest.run(line).succeeds();
    }
    guest.output("load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done");
    guest.output("printf rows | dd of=/dev/sda conv=fsync 2>/dev/null");
    guest.run("vm stop db --force").succeeds();
    guest.await_status("node 2: in sync, has all data");

    // The replica has the only copy of the volume within reach, so it stays although nobody wants it.
    mounts[1].detach();
    guest.await_status("`blixard vm recover db` continues from the replica on node 2");
    guest.run("vm set db --replicas 0").succeeds();
    assert_eq!(guest.json("vm failover db --yes")["node"], 2);
    let mut volume = vec![0; 8 * MIB];
    volume[..4].copy_from_slice(b"rows");
    guest.check_export("db --volume data", &volume);

    mounts[0].detach();
    guest.await_status("its volume data is on node 2, where pool");
    guest.run("volume detach data").succeeds();
    guest.boots = 0;
    guest.boot();
    guest.check_export("db", &guest.model);
}

fn a_volume_moves_while_its_guest_runs(guest: &Guest) {
    let folder = guest.cluster.env.path("small");
    let small = SmallDisk::of_mib(&folder, 300);
    guest.add_pool("small", 3, &folder);
    guest.run("volume create data --size 8M").succeeds();
    guest.run("volume attach data db").succeeds();
    let write = |mib: usize| {
        let write = format!("printf rows | dd of=/dev/sda bs=1M seek={mib} conv=fsync 2>/dev/null");
        assert_eq!(guest.output(&format!("{write}; echo $?")), "0");
    };
    guest.output("load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done");
    write(1);

    // A full pool leaves the volume where it is. The node continues when there is space.
    small.fill(1 << 20);
    let refused = guest.run("volume move data --pool small");
    assert!(
        !refused.is_success() && refused.stderr.contains("free space"),
        "{refused:?}"
    );
    write(2);
    small.delete_filler();
    eventually("the volume in its pool", || {
        (guest.json("volume show data")["pool"]["moves"] == json!([])).then_some(())
    });
    assert_eq!(disks_in(&folder), 1);
    write(3);
    guest.run("volume move data --pool fast").succeeds();
    write(4);

    let mut expected = vec![0; 8 * MIB];
    for mib in 1..=4 {
        expected[mib * MIB..][..4].copy_from_slice(b"rows");
    }
    guest.check_export("db --volume data", &expected);
    guest.run("volume detach data --force").succeeds();
    guest.run("volume delete data --yes --purge").succeeds();
    eventually("the deletion of the old file", || {
        (disks_in(&folder) == 0).then_some(())
    });
    guest.run("pool remove small --host 3").succeeds();
}

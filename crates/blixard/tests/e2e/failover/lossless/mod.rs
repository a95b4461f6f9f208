//! A guest with `--rpo 0` appends numbered records to two disks, and reports each number once both disks have flushed
//! it. After any fault, its next boot must find all reported records, without a gap.

mod catching_up;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use blixard_lab::{Cut, Family, Link};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use super::{PAUSE, PROTECTION_TIMEOUT, Watched};
use crate::cluster::{Cluster, Plan};
use crate::disk_model::files;
use crate::nat::new_lab;
use crate::observer::{Boot, Observer};
use crate::program::{Exit, as_text, eventually, eventually_within};
use crate::random::{Random, number_in};

/// The records are in the first 24 MiB of a disk. Behind them, the guest writes, zeroes and discards without a flush.
/// The SCSI disk has no write cache, so its writes carry FUA. After an I/O error, the guest reports nothing more.
/// A migration ends the connection to the observer, which takes the next connection for a boot.
const SCRIPT: &str = r#"load-volumes
fail() { touch /failed; exit; }
until [ -e /failed ]; do (
    until [ -e /dev/sda ]; do sleep 0.1; done
    echo 'write through' >/sys/block/sda/device/scsi_disk/*/cache_type
    records() { awk '$1 + 0 != NR { exit } { last = NR } END { print last + 0 }' $1; }
    echo $name $(records /dev/vda) $(records /dev/sda)
    count=$(records /dev/sda)
    while :; do
        for disk in /dev/vda /dev/sda; do
            printf '%511d\n' $((count + 1)) | dd of=$disk bs=512 seek=$count iflag=fullblock conv=notrunc,fsync 2>/dev/null || fail
        done
        count=$((count + 1))
        echo $count
        mib=$((24 + RANDOM % 6))
        case $((count % 8)) in
        0) dd if=/bin/busybox of=/dev/vda bs=1M seek=$mib conv=notrunc 2>/dev/null || fail ;;
        3) dd if=/dev/zero of=/dev/vda bs=1k seek=$((mib * 1024 + 3)) count=9 conv=notrunc 2>/dev/null || fail ;;
        5) blkdiscard -o $((mib * 1048576 + 4096)) -l 300k /dev/vda ;;
        esac
        sleep 0.05
    done
) | nc 10.0.2.2 7777; done &
"#;

/// The hosts of a VM that is in sync.
#[derive(Debug, Clone, Copy)]
struct Hosts {
    own: usize,
    replica: usize,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KilledHost,
    CutHost,
    KilledNode,
    StoppedNode,
    KilledQemu,
    KilledReplica,
    StoppedReplica,
    CutReplica,
    /// The guest goes on alone before its host dies, so the replica must not take over.
    ReplicaAndThenHost,
    BothHosts,
}

const FAULTS: [Fault; 10] = [
    Fault::KilledHost,
    Fault::CutHost,
    Fault::KilledNode,
    Fault::StoppedNode,
    Fault::KilledQemu,
    Fault::KilledReplica,
    Fault::StoppedReplica,
    Fault::CutReplica,
    Fault::ReplicaAndThenHost,
    Fault::BothHosts,
];

impl Watched {
    /// Starts three hosts, and the VM `db` with some flags.
    fn appending(flags: &str) -> Self {
        Self::appending_with(SCRIPT, flags)
    }

    fn appending_with(script: &str, flags: &str) -> Self {
        let (mut lab, lan) = new_lab(Family::V4);
        let hosts = [(); 3].map(|()| lab.host(lan, Link::default()).unwrap());
        let cluster = Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started();
        let watched = Self {
            observer: Observer::with_script(&cluster, script),
            cluster,
        };
        watched.run(1, "volume create data --size 32M");
        let create = "vm create db --image beat --memory 128M --disk 32M --volume data";
        watched.run(1, &format!("{create} --restart always {flags}"));
        watched
    }

    /// Waits until `db` is in sync, and its guest has flushed a write since then. Asks this node.
    #[track_caller]
    fn in_sync(&self, via: usize) -> Hosts {
        eventually_within(PROTECTION_TIMEOUT, "a replica in sync", || {
            let before = self.checked_boots().pop()?;
            let view = self.cluster.vm(via, "db")?;
            let mut replicas = view["replica_status"].as_array()?.iter();
            let replica = replicas.find(|replica| replica["sync"]["wait_us"].is_u64())?;

            let boot = self.checked_boots().pop()?;
            let executes = boot.first_at == before.first_at && boot.count > before.count;
            let is_recorded = view["options"]["protection"]["is_protected"] == true;
            let hosts = Hosts {
                own: boot.host,
                replica: replica["node"].as_u64()? as usize,
            };
            (executes && is_recorded && view["node"] == boot.host).then_some(hosts)
        })
    }

    /// Returns the boots of `db`. Fails if one of them lacks a record that an earlier one has reported.
    #[track_caller]
    fn checked_boots(&self) -> Vec<Boot> {
        let boots = self.observer.boots_of("db");
        let mut reported = 0;
        for boot in &boots {
            assert!(
                boot.found.len() == 2 && boot.found.iter().all(|found| *found >= reported),
                "flushed writes up to {reported} are lost: {boots:?}"
            );
            reported = reported.max(boot.count);
        }
        boots
    }

    /// Waits until the guest has flushed this many further records.
    #[track_caller]
    fn write_records(&self, count: u64) {
        let goal = self.observer.running("db").count + count;
        eventually_within(PROTECTION_TIMEOUT, "further records", || {
            self.checked_boots().pop().filter(|boot| boot.count >= goal)
        });
    }

    #[track_caller]
    fn await_text(&self, via: usize, command: &str, text: &str) {
        let words = Vec::from_iter(command.split(' '));
        eventually_within(PROTECTION_TIMEOUT, text, || {
            let printed = self.cluster.run(via, &words).stdout;
            printed.contains(text).then_some(())
        });
    }

    /// Stops `db`, and checks that a replica has the same bytes as its disks. The last point has only the changes since
    /// the last checkpoint, so all earlier bytes have come by streams.
    fn stop_and_compare(&self) {
        let hosts = self.in_sync(1);
        self.run(1, "vm stop db --force");
        self.await_text(1, "vm show db", "has all data");

        let replicas = self.cluster.data_dir(hosts.replica).join("vms/replicas");
        let own = files(&self.cluster.data_dir(hosts.own).join("vms"));
        let mut compared = 0;
        for replica in files(&replicas) {
            if !replica.ends_with("disk.qcow2") {
                continue;
            }
            let name = replica.strip_prefix(&replicas).unwrap();
            let mut same_disk = own.iter().filter(|file| file.ends_with(name));
            let disk = same_disk.find(|file| !as_text(file).contains("/trash/"));
            assert_equal_disks(disk.unwrap(), &replica);
            compared += 1;
        }
        assert_eq!(compared, 2);
    }

    fn suffer(&mut self, fault: Fault, Hosts { own, replica }: Hosts, time: Duration) {
        let host = match fault {
            Fault::KilledReplica | Fault::StoppedReplica | Fault::CutReplica => replica,
            _ => own,
        };
        match fault {
            Fault::KilledHost | Fault::KilledReplica => {
                self.kill_host(host);
                self.watch_for(time);
                self.restart(host);
            }
            Fault::KilledNode => {
                self.cluster.kill(&[host]);
                self.watch_for(time);
                self.restart(host);
            }
            Fault::CutHost | Fault::CutReplica => {
                self.cluster.cut(host, Cut::BothWays);
                self.watch_for(time);
                self.cluster.heal(host);
            }
            Fault::StoppedNode | Fault::StoppedReplica => {
                self.cluster.signal(host, Signal::SIGSTOP);
                self.watch_for(time);
                self.cluster.signal(host, Signal::SIGCONT);
            }
            Fault::KilledQemu => {
                let view: Value = eventually("the VM", || self.cluster.vm(own, "db"));
                let _ = kill(
                    self.cluster.processes(own, &view).hypervisor,
                    Signal::SIGKILL,
                );
                self.watch_for(time);
            }
            Fault::ReplicaAndThenHost => {
                self.kill_host(replica);
                self.write_records(10);
                self.kill_host(own);
                self.restart(replica);
                self.watch_for(time);
                self.restart(own);
            }
            Fault::BothHosts => {
                self.kill_host(own);
                self.kill_host(replica);
                self.restart(replica);
                self.watch_for(time);
                self.restart(own);
            }
        }
    }
}

fn assert_equal_disks(first: &Path, second: &Path) {
    let mut compare = Command::new("qemu-img");
    let output = compare.arg("compare").args([first, second]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{first:?}: {output:?}");
}

#[test]
fn a_failover_loses_no_flushed_write() {
    let mut watched = Watched::appending("");
    let first = watched.observer.running("db");
    let refused = watched.cluster.run(1, &["vm", "set", "db", "--rpo", "0"]);
    assert!(refused.stderr.contains("add --ha"), "{}", refused.stderr);

    // The running guest needs no restart.
    let words = ["vm", "set", "db", "--ha", "--rpo", "0"];
    let changed = watched.cluster.run(1, &words).stdout;
    assert!(changed.contains(" ms away: each flush"), "{changed}");
    let hosts = watched.in_sync(1);
    watched.write_records(20);
    assert_eq!(watched.checked_boots().len(), 1);
    watched.await_text(1, "vm show db", "in sync, flushes wait ");

    // The guest goes on without a replica that hangs, and that replica then gets all that it has missed.
    watched.cluster.signal(hosts.replica, Signal::SIGSTOP);
    watched.write_records(10);
    watched.await_text(
        hosts.own,
        "events",
        "VM db is degraded, and goes on without",
    );
    watched.cluster.signal(hosts.replica, Signal::SIGCONT);
    let hosts = watched.in_sync(1);
    watched.write_records(20);

    watched.kill_host(hosts.own);
    let second = watched.boot_after(&first);
    assert_eq!(second.host, hosts.replica);
    assert!(second.found[1] >= 50, "{second:?}");
    watched.checked_boots();
    watched.await_text(hosts.replica, "events", "with every flushed write");

    watched.restart(hosts.own);
    watched.stop_and_compare();
}

#[test]
fn without_replica_and_majority_the_guest_pauses_and_sees_no_error() {
    let mut watched = Watched::appending("--ha --rpo 0");
    let hosts = watched.in_sync(1);
    let others = Vec::from_iter((1..=3).filter(|host| *host != hosts.own));
    for host in &others {
        watched.cluster.cut(*host, Cut::BothWays);
    }
    eventually("the pause", || {
        let boot = watched.checked_boots().pop()?;
        (boot.last_at.elapsed() > PAUSE * 3).then_some(())
    });
    let view = watched.cluster.run(hosts.own, &["vm", "show", "db"]).stdout;
    assert!(!view.contains("is full"), "{view}");

    for host in &others {
        watched.cluster.heal(*host);
    }
    let hosts = watched.in_sync(1);
    assert_eq!(watched.checked_boots().len(), 1, "the guest was killed");

    // A node that stops in order lets its guest go on, also for longer than a lease.
    watched.cluster.signal(hosts.own, Signal::SIGTERM);
    assert_eq!(watched.cluster.ends(hosts.own), Some(Exit::Success));
    watched.write_records(20);
    watched.restart(hosts.own);
    watched.in_sync(1);
    assert_eq!(watched.checked_boots().len(), 1);
    watched.stop_and_compare();
}

#[test]
fn the_vm_gets_in_sync_again_after_each_operation() {
    let mut watched = Watched::appending("--ha --rpo 0");
    for host in 1..=3 {
        let folder = watched.cluster.env.path(&format!("fast-{host}"));
        std::fs::create_dir(&folder).unwrap();
        let folder = as_text(&folder);
        watched.run(1, &format!("pool add fast {folder} --host {host}"));
    }
    watched.run(1, "volume create extra --size 4M");
    let backups = watched.cluster.env.path("backups");
    std::fs::create_dir(&backups).unwrap();
    let backups = as_text(&backups);
    watched.run(
        1,
        &format!("backup target add nas {backups} --no-encryption"),
    );

    for line in [
        "vm snapshot create db early",
        "backup create db --target nas",
        "vm set db --disk 40M",
        "volume grow data --size 40M",
        "volume attach extra db",
        "volume detach extra --force",
        "vm set db --replicas 2",
        "vm set db --rpo 30s",
        "vm set db --rpo 0",
        "vm migrate db",
        "vm migrate db",
        "volume move data --pool fast",
        "vm set db --replicas 1",
    ] {
        println!("{line}");
        watched.run(1, line);
        if line.ends_with("30s") {
            watched.await_text(1, "events", "its RPO is no longer 0");
        } else {
            watched.in_sync(1);
        }
        watched.write_records(10);
    }
    let drained = watched.in_sync(1).own;
    watched.run(1, &format!("host drain {drained}"));
    watched.run(1, &format!("host uncordon {drained}"));
    assert_ne!(watched.in_sync(1).own, drained);

    let boots = watched.checked_boots();
    let migrations = 3;
    assert_eq!(boots.len(), 1 + migrations, "a restart: {boots:?}");

    let hosts = watched.in_sync(1);
    watched.kill_host(hosts.own);
    assert_eq!(watched.boot_after(&boots[migrations]).host, hosts.replica);
    watched.checked_boots();
    watched.await_text(hosts.replica, "vm snapshot list db", "early");
}

#[test]
fn no_random_fault_loses_a_flushed_write() {
    let mut watched = Watched::appending("--ha --rpo 0");
    let mut random = Random::seeded(1);
    let rounds = number_in("BLIXARD_E2E_ROUNDS").map_or(FAULTS.len() as u64, |rounds| 2 * rounds);

    for (round, fault) in random.series_of(&FAULTS, rounds).into_iter().enumerate() {
        let hosts = watched.in_sync(1);
        watched.write_records(1 + random.below(20));
        let time = Duration::from_millis(500 + random.below(7_000));
        println!("round {round}: {fault:?} with {hosts:?} for {time:?}");
        watched.suffer(fault, hosts, time);
    }
    watched.stop_and_compare();
    println!("{rounds} faults, {} boots", watched.checked_boots().len());
}

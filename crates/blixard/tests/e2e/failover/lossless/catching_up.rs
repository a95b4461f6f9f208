//! A replica that was away gets in sync again. The cases are faults that users of DRBD, Longhorn and Crucible have
//! reported; `docs/internals/tested.md` names them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::super::{PROTECTION_TIMEOUT, Watched};
use super::{Hosts, SCRIPT};
use crate::disk_model::files;
use crate::program::{Exit, as_text, eventually, eventually_within};

/// The guest writes as fast as it can, behind the records.
const FULL_LOAD: &str = "head -c 4M /dev/urandom >/noise
while :; do dd if=/noise of=/dev/vda bs=1M seek=25 oflag=direct conv=notrunc 2>/dev/null; done &
";
/// Block of the volume that the guest never writes, with a content that the guest's disks never have.
const FOREIGN_BLOCK: &str = "-P 0x5a 30M 4k";
/// Interval at which the files of a replica are watched. A step lasts some milliseconds.
const STEP_POLL: Duration = Duration::from_micros(500);

/// Step of a replica that catches up, as the names of its journals show it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Step {
    /// A point arrives, and there is no stream yet.
    FirstPoint,
    /// The stream has begun, and its entries do not count yet.
    Stream,
    /// The point arrives from which the stream continues.
    LastPoint,
    /// The first checkpoint has arrived.
    Checkpoint,
}

impl Step {
    const ALL: [Self; 4] = [
        Self::FirstPoint,
        Self::Stream,
        Self::LastPoint,
        Self::Checkpoint,
    ];

    fn shown_by(journals: &Path) -> Option<Self> {
        let entries = std::fs::read_dir(journals).ok()?.flatten();
        let names =
            Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
        let has = |ending: &str| names.iter().any(|name| name.ends_with(ending));
        // Only the names of segments have a dash.
        let has_point = names.iter().any(|name| !name.contains('-'));

        match (has("-0.partial"), has_point) {
            (false, true) => Some(Self::FirstPoint),
            (true, false) => Some(Self::Stream),
            (true, true) => Some(Self::LastPoint),
            (false, false) => has("-00000000000000000000.ready").then_some(Self::Checkpoint),
        }
    }
}

impl Watched {
    /// Lets a replica miss some writes, and stops its node with a signal at a step of catching up.
    fn stop_replica_at(&mut self, replica: usize, step: Step) {
        let journals = self.cluster.data_dir(replica).join("vms/replicas/journals");
        eventually_within(PROTECTION_TIMEOUT * 2, "a replica at its step", || {
            self.cluster.kill(&[replica]);
            self.write_records(10);
            let left = Step::shown_by(&journals);
            self.cluster.spawn(replica);

            // The killed node has left files, which its successor removes first.
            let deadline = Instant::now() + Duration::from_secs(45);
            let mut has_changed = left != Some(step);
            while Instant::now() < deadline {
                let is_at_step = Step::shown_by(&journals) == Some(step);
                if is_at_step && has_changed {
                    self.cluster.signal(replica, Signal::SIGSTOP);
                    return (Step::shown_by(&journals) == Some(step)).then_some(());
                }
                has_changed |= !is_at_step;
                std::thread::sleep(STEP_POLL);
            }
            None
        });
    }

    /// Returns the file in which a host has the replica of the volume.
    fn replica_of_volume(&self, host: usize) -> PathBuf {
        let vm = eventually("the VM", || self.cluster.vm(1, "db"));
        let own_disk = vm["id"].as_str().unwrap();
        let mut found = files(&self.cluster.data_dir(host).join("vms/replicas"));
        found.retain(|file| file.ends_with("disk.qcow2") && !as_text(file).contains(own_disk));
        found.pop().unwrap()
    }
}

fn qemu_io(flags: &[&str], command: &str, file: &Path) -> bool {
    let mut io = Command::new("qemu-io");
    io.args(flags)
        .args(["-f", "qcow2", "-c", command])
        .arg(file);
    io.output().unwrap().status.success()
}

#[test]
fn a_replica_that_was_shut_down_counts_only_with_all_writes_and_a_killed_host_returns_as_one() {
    let mut watched = Watched::appending("--ha --rpo 0");
    let Hosts { own, replica } = watched.in_sync(1);
    // The third host only votes, as a witness would.
    let third = (1..=3).find(|host| ![own, replica].contains(host)).unwrap();
    watched.run(1, &format!("host cordon {third}"));
    let first = watched.observer.running("db");
    watched.cluster.signal(replica, Signal::SIGTERM);
    assert_eq!(watched.cluster.ends(replica), Some(Exit::Success));
    watched.write_records(30);

    // Each place that reports on HA says that the VM is degraded.
    watched.await_text(own, "vm show db", "degraded for ");
    watched.await_text(own, "doctor", "no replica is in sync");
    watched.await_text(own, "events", "has fallen behind");
    let metrics = watched.cluster.http(own, "/metrics").unwrap().body;
    assert!(metrics.contains("\nblixard_vms_degraded 1"), "{metrics}");

    // The host dies as soon as the cluster counts on the replica.
    watched.restart(replica);
    let what_if = format!("cluster what-if --lose {own}");
    watched.await_text(own, &what_if, "no flushed write");
    watched.kill_host(own);
    assert_eq!(watched.boot_after(&first).host, replica);
    watched.checked_boots();

    watched.restart(own);
    assert_eq!(watched.in_sync(1).replica, own);
    watched.stop_and_compare();
}

#[test]
fn a_stall_of_ten_seconds_causes_no_comparison_of_whole_disks() {
    let mut watched = Watched::appending("--ha --rpo 0");
    let hosts = watched.in_sync(1);
    // Only a full copy or a comparison would repair this block.
    let file = watched.replica_of_volume(hosts.replica);
    eventually("a replica that is not in use", || {
        qemu_io(&[], &format!("write {FOREIGN_BLOCK}"), &file).then_some(())
    });

    watched.suffer(super::Fault::StoppedReplica, hosts, Duration::from_secs(10));
    watched.await_text(hosts.own, "events", "VM db is degraded");
    assert_eq!(watched.in_sync(1).replica, hosts.replica);
    assert!(qemu_io(
        &["-r", "-U"],
        &format!("read {FOREIGN_BLOCK}"),
        &file
    ));

    // A killed QEMU has lost its bitmaps, and the comparison that follows shows that the block can be repaired.
    watched.suffer(super::Fault::KilledQemu, hosts, Duration::ZERO);
    watched.stop_and_compare();
}

#[test]
fn catching_up_ends_under_full_load_after_a_kill_at_each_step() {
    let mut watched = Watched::appending_with(&format!("{SCRIPT}{FULL_LOAD}"), "--ha --rpo 0");
    let replica = watched.in_sync(1).replica;

    for step in Step::ALL {
        println!("{step:?}");
        watched.stop_replica_at(replica, step);
        watched.cluster.kill(&[replica]);
        watched.restart(replica);
        assert_eq!(watched.in_sync(1).replica, replica);
    }
    watched.stop_and_compare();
}

#[test]
fn an_interrupted_catch_up_leaves_the_older_whole_point() {
    let mut watched = Watched::appending("--ha --rpo 0");
    let Hosts { own, replica } = watched.in_sync(1);
    watched.write_records(10);
    let confirmed = watched.observer.running("db");

    // The replica has entries of a new stream, but not the point to which they belong.
    watched.stop_replica_at(replica, Step::Stream);
    watched.write_records(10);
    watched.kill_host(own);
    watched.cluster.kill(&[replica]);
    watched.restart(replica);

    watched.await_text(replica, "vm show db", "its replica is not in sync");
    watched.run(replica, "vm failover db --yes");
    // The observer checks that both disks are of one instant.
    let boot = watched.boot_after(&confirmed);
    assert!(
        boot.found[1] >= confirmed.count,
        "{boot:?} after {confirmed:?}"
    );
}

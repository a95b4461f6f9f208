//! VMs with `--rpo 0` on two hosts and a witness: many at once, with other hardware, and on each QEMU.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_core::ErrorCode;
use blixard_hypervisor::{PermitFile, boot_time_ms};
use serde_json::Value;

use super::bench::{Bench, FIRST_COUNT, WITNESS};
use crate::cluster::{Cluster, Plan};
use crate::program::{eventually, eventually_within};
use crate::random::number_in;

const TICKS_PER_SECOND: u16 = 18;
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which all guests write in sync between two faults. The node backs off after shorter streams.
const WRITE_TIME: Duration = Duration::from_secs(5);
/// A guard pauses its guest when less than this is left of the lease.
const PAUSE_MARGIN_MS: u64 = 500;
const LEASE_POLL: Duration = Duration::from_millis(20);

/// Returns the code of a guest that writes a rising number to sector 1, and then rests for this many seconds.
///
/// It reads nothing, and writes to no page with code, which an emulated CPU would have to translate again.
fn counter_code(rest_s: u16) -> Vec<u8> {
    let [low, high] = (rest_s * TICKS_PER_SECOND).to_le_bytes();
    let lines: &[&[u8]] = &[
        &[0x31, 0xc0],                   // xor ax, ax
        &[0x8e, 0xd8, 0x8e, 0xc0],       // mov ds, ax; mov es, ax
        &[0x8e, 0xd0, 0xbc, 0x00, 0xb0], // mov ss, ax; mov sp, 0xb000
        &[0xfb],                         // sti
        &[0x66, 0xff, 0x06, 0x00, 0x90], // count: inc dword [0x9000]
        &[0xb8, 0x01, 0x03],             // mov ax, write one sector
        &[0xbb, 0x00, 0x90],             // mov bx, 0x9000
        &[0xb9, 0x02, 0x00],             // mov cx, sector 1
        &[0xba, 0x80, 0x00],             // mov dx, first disk
        &[0xcd, 0x13],                   // int 0x13
        &[0xb9, low, high],              // mov cx, ticks
        &[0xf4, 0xe2, 0xfd],             // rest: hlt; loop rest
        &[0xeb, 0xe5],                   // jmp count
    ];
    lines.concat()
}

fn is_in_sync(vm: &Value) -> bool {
    vm["phase"] == "running" && vm["options"]["protection"]["is_protected"] == true
}

impl Bench {
    fn count_in_sync(&self) -> Option<usize> {
        let vms = self.cluster.ask(1, &["vm", "list"])?;
        Some(vms.as_array()?.iter().filter(|vm| is_in_sync(vm)).count())
    }

    pub(super) fn await_in_sync(&self, count: usize) {
        eventually_within(SYNC_TIMEOUT, &format!("{count} VMs in sync"), || {
            (self.count_in_sync()? == count).then_some(())
        });
    }

    fn term(&self) -> String {
        let metrics = self.cluster.http(1, "/metrics").unwrap().body;
        let line = metrics
            .lines()
            .find(|line| line.starts_with("blixard_raft_term "));
        line.unwrap().to_owned()
    }

    /// Kills the node of all replicas, and waits until they are in sync again.
    fn reconnect_all(&mut self, vms: usize) {
        self.cluster.kill(&[2]);
        self.await_in_sync(0);
        self.start_host(2);
        self.await_in_sync(vms);
    }

    /// Starts guests on node 1 that are in sync with node 2. Returns their names.
    fn with_counters(vms: usize, rest_s: u16) -> (Self, Vec<String>) {
        let plan = Plan {
            environment: &[
                ("BLIXARD_CAPACITY_VCPUS", "100"),
                ("BLIXARD_CAPACITY_MEMORY_MIB", "16000"),
            ],
            ..Plan::qemu(3)
        };
        let bench = Self {
            cluster: Cluster::start(plan),
        };
        // A witness refuses these settings, so the third host only votes because it is cordoned.
        bench.ok(&format!("host cordon {WITNESS}"));
        bench.import_code("counter", counter_code(rest_s));

        let names = Vec::from_iter((0..vms).map(|number| format!("db{number}")));
        for name in &names {
            bench.ok(&format!(
                "vm create {name} --image counter --memory 64M --node 1 --net user"
            ));
            bench.ok(&format!("vm set {name} --unset node"));
        }
        bench.ok("policy add all --all --ha --rpo 0");
        bench.await_in_sync(vms);
        (bench, names)
    }

    /// Stops the guests, and checks that each replica has the count of its disk.
    pub(super) fn stop_and_compare(&self, names: &[String]) {
        for name in names {
            self.ok(&format!("vm stop {name} --force"));
        }
        for name in names {
            self.await_output(&format!("vm show {name}"), "has all data");
            let count = self.count_on(1, name);
            assert!(count > 0);
            // A complete journal counts before it is applied.
            eventually("equal copies", || {
                (self.count_on(2, name) == count).then_some(())
            });
        }
    }
}

/// Returns the shortest time that was left of a lease until `has_ended` is set.
fn least_rest_of_lease_ms(permit: &PermitFile, has_ended: &AtomicBool) -> u64 {
    let mut least_ms = u64::MAX;
    while !has_ended.load(Ordering::Relaxed) {
        let now_ms = boot_time_ms();
        least_ms = least_ms.min(permit.read().unwrap().end_ms.saturating_sub(now_ms));
        std::thread::sleep(LEASE_POLL);
    }
    least_ms
}

/// A deep run has 100 rounds, which are 1,000 reconnections.
#[test]
fn the_copies_are_equal_after_many_reconnections_under_writes() {
    let (mut bench, names) = Bench::with_counters(10, 2);
    for _ in 0..number_in("BLIXARD_E2E_ROUNDS").unwrap_or(2) {
        bench.reconnect_all(names.len());
        let end = Instant::now() + WRITE_TIME;
        eventually("some writes", || (Instant::now() >= end).then_some(()));
    }
    bench.stop_and_compare(&names);
}

#[test]
fn fifty_vms_catch_up_without_an_election_or_a_pause() {
    // The BIOS spins while a flush waits. With more writes, the guests would take both processors from the nodes.
    let (mut bench, names) = Bench::with_counters(50, 30);
    eventually("node 1 as the leader", || {
        bench
            .cluster
            .ask(WITNESS, &["cluster", "transfer-leader", "1"]);
        (bench.cluster.leader_seen_by(1)? == 1).then_some(())
    });

    let term = bench.term();
    let permit = PermitFile::of(&bench.cluster.data_dir(1)).unwrap();
    let has_ended = std::sync::Arc::new(AtomicBool::new(false));
    let watch = std::thread::spawn({
        let has_ended = has_ended.clone();
        move || least_rest_of_lease_ms(&permit, &has_ended)
    });
    bench.reconnect_all(names.len());
    has_ended.store(true, Ordering::Relaxed);
    let least_ms = watch.join().unwrap();
    assert!(
        least_ms > PAUSE_MARGIN_MS,
        "{least_ms} ms were left of the lease"
    );
    assert_eq!(bench.term(), term);

    bench.stop_and_compare(&names);
}

/// The matrix of QEMUs runs this test also with 5.2.
#[test]
fn each_disk_bus_fails_over_in_sync_unless_qemu_is_too_old() {
    let mut bench = Bench::start();
    let version = Command::new("qemu-system-x86_64").arg("--version").output();
    if String::from_utf8_lossy(&version.unwrap().stdout).contains("version 5.") {
        bench.create("db", "--ha");
        let refusal = bench.rejection("vm set db --rpo 0", ErrorCode::Conflict);
        assert!(
            refusal.contains("its QEMU is 5.2, and that needs 6.2"),
            "{refusal}"
        );
        let findings = bench.cluster.run(1, &["doctor"]).stdout;
        assert!(findings.contains("cannot keep an RPO of 0"), "{findings}");
        return;
    }

    let buses = ["virtio", "scsi", "sata"];
    for bus in buses {
        bench.create(bus, &format!("--disk-bus {bus}"));
    }
    // The boot sector does not run under UEFI, but the firmware writes its variables.
    bench.ok("vm create uefi --image counter --memory 128M --node 1 --net user --firmware uefi");
    let file = bench.cluster.env.write(
        "policy.yaml",
        "policies:\n  - name: all\n    labels: {}\n    ha: true\n    rpo: 0\n",
    );
    bench.ok("vm set uefi --unset node");
    for bus in buses {
        bench.ok(&format!("vm set {bus} --rpo 0 --ha"));
    }
    bench.ok(&format!("apply -f {file}"));
    bench.await_in_sync(buses.len() + 1);

    let counts = buses.map(|bus| bench.count(bus));
    bench.kill_host(1);
    for name in buses.into_iter().chain(["uefi"]) {
        let event = format!("VM {name} restarts on node 2 with every flushed write");
        bench.await_output("events", &event);
    }
    for (bus, before) in buses.into_iter().zip(counts) {
        // The guest may not have seen the end of its last write.
        assert!(before > FIRST_COUNT && bench.count(bus) + 1 >= before);
    }
}

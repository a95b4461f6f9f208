//! Real guests that move between hosts, and into files.

mod faults;
mod nodes;

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use blixard_lab::{Family, Link, Nat};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::disk_model::files;
use crate::guest_network::bench::{Guest, connect, echoes};
use crate::guests::wait_for_process_end;
use crate::nat::{ANY_ADDRESS, new_lab, start_cluster};
use crate::program::{Exit, eventually};

const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
/// Writes a counter to both disks without pause, each time to another place, after it has read the last one back.
const WRITER: &str = "(n=0; while :; do for d in /dev/vda /dev/sda; do \
    [ $n = 0 ] || dd if=$d bs=4k skip=$((n % 900)) count=1 iflag=direct | grep -q ^x${n}x || echo $d $n >>/tmp/lost; \
    echo x$((n + 1))x | dd of=$d bs=4k seek=$(((n + 1) % 900)) conv=sync oflag=direct; done; \
    n=$((n + 1)); echo $n >/tmp/count; done) </dev/null >/dev/null 2>&1 &\n:";
/// Prints what the writer has not found on the disks, once it has gone on.
const LOST_WRITES: &str = "for i in 1 2; do rm /tmp/count; until [ -e /tmp/count ]; do sleep 0.1; done; done; touch /tmp/lost; cat /tmp/lost";
/// Turns off the write caches of both disks. The guest then sends no flushes.
const TURN_OFF_CACHES: &str =
    "echo 'write through' | tee /sys/block/vda/cache_type /sys/class/scsi_disk/*/cache_type";
/// Asks both devices, and prints how many of them have no write cache.
const UNCACHED_DISKS: &str = "echo 1 >/sys/block/sda/device/rescan; \
    cat /sys/block/vda/cache_type /sys/class/scsi_disk/*/cache_type | grep -c 'write through'";

impl Cluster {
    /// Starts the VM `web` on node 2, with a disk, a volume and a port on node 1. Its guest writes all the time.
    fn start_writing_guest(&self) -> (Guest, TcpStream) {
        self.line("volume create data --size 8M").succeeds();
        let [mut web] = Guest::start(
            self,
            ["web --node 2 --disk 8M --volume data --publish 7007:7@1"],
        );
        self.line("vm set web --unset node").succeeds();
        web.run("load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done");
        web.run(WRITER);
        let published = SocketAddr::new(self.ip(1), 7007);
        (
            web,
            eventually("the published port", || {
                self.on_host(1, || connect(published)).ok()
            })
            .0,
        )
    }

    #[track_caller]
    fn migrate(&self, arguments: &str) -> Value {
        let moved = self
            .line(&format!("vm migrate {arguments} -o json"))
            .succeeds()
            .json();
        println!(
            "{arguments}: {} ms, with a pause of {} ms",
            moved["duration_ms"], moved["pause_ms"]
        );
        moved
    }

    /// Returns what shows that a VM without replicas is not on just this node.
    fn leftovers(&self, vm: &Value, node: usize) -> Vec<PathBuf> {
        let id = vm["id"].as_str().unwrap();
        let own = self.vm_dir(node, vm);
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let folders =
            processes.filter_map(|process| std::fs::read_link(process.path().join("cwd")).ok());
        let others = (1..=self.size()).filter(|other| *other != node);
        let marks = ["arrival", "departure", "memory.img"].map(|file| own.join(file));
        let found =
            folders.filter(|folder| folder.to_string_lossy().contains(id) && *folder != own);
        let has_data = |file: &PathBuf| {
            let path = file.to_string_lossy();
            (path.ends_with(".qcow2") || path.contains(id)) && !path.contains("/vms/trash/")
        };
        let found = found.chain(
            others
                .flat_map(|other| files(&self.data_dir(other).join("vms")))
                .filter(has_data),
        );
        found
            .chain(marks.into_iter().filter(|mark| mark.exists()))
            .collect()
    }

    /// Waits until `web` runs and has nothing on other nodes. Returns its node.
    #[track_caller]
    fn settled_node(&self) -> usize {
        let mut last = Vec::new();
        let settled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually("the end of the move", || {
                let vm = self.vm(1, "web").filter(|vm| {
                    vm["phase"] == "running" && vm["options"]["moving_to"].is_null()
                })?;
                let node = vm["node"].as_u64()? as usize;
                last = self.leftovers(&vm, node);
                last.is_empty().then_some(node)
            })
        }));
        settled.unwrap_or_else(|_| panic!("left over: {last:?}"))
    }
}

#[test]
fn a_guest_moves_between_nats_with_its_disks_connections_and_console() {
    let (mut lab, internet) = new_lab(Family::V4);
    let mut hosts = vec![lab.host(internet, Link::default()).unwrap()];
    for _ in 0..2 {
        let home = lab.home(internet, Nat::Symmetric).unwrap();
        hosts.push(lab.host(home.inside, Link::default()).unwrap());
    }
    let cluster = start_cluster(Plan::qemu(3), ANY_ADDRESS, lab, &hosts);
    let (mut web, client) = cluster.start_writing_guest();
    let write = |text| format!("printf {text} | dd of=/dev/vda bs=1M seek=7 conv=fsync");
    let boot = web.run(BOOT_ID);
    let read = "dd if=/dev/vda bs=1M skip=7 count=1 2>/dev/null | head -c 3";
    web.run(&write("old"));
    cluster.line("vm snapshot create web first").succeeds();
    web.run(&write("new"));
    web.run(TURN_OFF_CACHES);

    let plan = cluster
        .line("vm migrate web --to 3 --dry-run")
        .succeeds()
        .stdout;
    assert!(
        plan.contains("would move from node 2 to node 3 live, with a pause of about"),
        "{plan}"
    );
    assert!(
        cluster
            .line("vm migrate web --to 2")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("on node 2 already")
    );
    assert!(cluster.migrate("web --to 3")["pause_ms"].is_u64());
    assert_eq!(
        (
            cluster.settled_node(),
            web.run(BOOT_ID),
            web.run(LOST_WRITES)
        ),
        (3, boot.clone(), String::new())
    );
    assert!(echoes(&client));
    assert_eq!(web.run(UNCACHED_DISKS), "2");

    cluster.line("vm suspend web").succeeds();
    assert!(
        cluster
            .line("vm migrate web")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("vm resume web")
    );
    cluster.line("vm resume web").succeeds();
    web = Guest::attach(&cluster, "web");
    assert_eq!(
        (
            cluster.settled_node(),
            web.run(BOOT_ID),
            web.run(LOST_WRITES)
        ),
        (3, boot.clone(), String::new())
    );
    assert!(echoes(&client));
    assert_eq!(web.run(UNCACHED_DISKS), "2");

    assert_eq!(cluster.migrate("web --to 2 --cold")["mode"], "cold");
    web = Guest::open(&cluster, "web", 1);
    assert!(web.run(BOOT_ID) != boot && web.run(read) == "new" && cluster.settled_node() == 2);
    web.says(
        "load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done; head -c 8192 /dev/sda | tail -c 4096 | head -c 1",
        "x",
    );
    cluster.line("vm stop web --force").succeeds();
    assert_eq!(cluster.migrate("web --to 1")["mode"], "stopped");
    cluster
        .line("vm snapshot restore web first --yes")
        .succeeds();
    cluster.line("vm start web").succeeds();
    assert_eq!(Guest::open(&cluster, "web", 1).run(read), "old");
}

#[test]
fn a_guest_keeps_its_memory_through_a_reboot_of_its_host() {
    let mut cluster = Cluster::in_lab(Plan::qemu(1));
    let [mut web] = Guest::start(&cluster, ["web --disk 8M --on-host-shutdown suspend"]);
    let boot = web.run(BOOT_ID);
    let vm = cluster.vm(1, "web").unwrap();
    let guard = cluster.processes(1, &vm).guard;
    cluster.kill(&[1]);
    kill(guard, Signal::SIGTERM).unwrap();
    wait_for_process_end(guard);
    assert!(cluster.vm_dir(1, &vm).join("memory.img").exists());

    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.settled_node();
    assert_eq!(Guest::attach(&cluster, "web").run(BOOT_ID), boot);
}

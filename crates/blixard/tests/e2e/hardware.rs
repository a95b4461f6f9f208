//! Hardware that real guests see: buses, CDs, a TPM, a balloon and limits, and that of imported VMs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use blixard_core::ErrorCode;
use serde_json::json;

use crate::cluster::{Cluster, Plan};
use crate::disk_model::{Guest, MIB};
use crate::firmware::{installed_disk, installer};
use crate::guests::kill_guests;
use crate::program::{Exit, GUEST_TIMEOUT, TIMEOUT, eventually, eventually_within};

/// The owner, the index of four bytes in the TPM's memory, and an empty password.
const OWNER: &str = "40000001";
const INDEX: &str = "01000001";
const PASSWORD: &str = "00000009400000090000000000";

impl Guest {
    /// Sends a command to the TPM, and returns the answer after its header. Both are hexadecimal.
    #[track_caller]
    fn ask_tpm(&self, command: &str) -> String {
        let whole = format!("8002{:08x}{command}", command.len() / 2 + 6);
        let exchange = "(dd if=/tmp/c >&3; dd bs=4k count=1 <&3) 3<>/dev/tpm0 2>/dev/null | xxd -p";
        let answer = self.output(&format!("echo {whole} | xxd -r -p >/tmp/c; {exchange}"));
        assert_eq!(
            answer.get(12..20),
            Some("00000000"),
            "the TPM answers {answer}"
        );
        answer[20..].to_owned()
    }

    fn keep_secret(&self, secret: &str) {
        self.ask_tpm(&format!("00000137{OWNER}{INDEX}{PASSWORD}0004{secret}0000"));
    }

    #[track_caller]
    fn secret(&self) -> String {
        self.ask_tpm(&format!("0000014e{OWNER}{INDEX}{PASSWORD}00040000"))[12..20].to_owned()
    }

    fn restart_with(&mut self, flags: &str) {
        self.run(&format!("vm set db {flags}")).succeeds();
        self.run("vm stop db --force").succeeds();
        self.boot();
    }

    fn usage(&self, field: &str) -> u64 {
        let (runtime, client) = self.cluster.client(1);
        let read = || json!(runtime.block_on(client.usage()).ok()?)[0][field].as_u64();
        eventually("the use of resources", read)
    }
}

#[test]
fn the_state_of_a_tpm_follows_its_vm() {
    let mut guest = Guest::start(3);
    guest.restart_with("--tpm --unset node");
    guest.ask_tpm(&format!(
        "0000012a{OWNER}{PASSWORD}0000000e{INDEX}000b0002000200000004"
    ));
    guest.keep_secret("11111111");
    guest.run("vm snapshot create db first").succeeds();
    guest.keep_secret("22222222");
    let folder = guest.folder();
    let disk = guest.folder().join("disk.qcow2");
    let qemu = format!("/proc/{}", guest.json("vm status db")["live"]["pid"]);
    assert_eq!(
        folder.join("tpm").metadata().unwrap().uid(),
        fs::metadata(qemu).unwrap().uid()
    );
    assert_eq!(
        folder.join("tpm-state").metadata().unwrap().uid(),
        disk.metadata().unwrap().uid()
    );

    assert_eq!(guest.json("vm migrate db --to 2")["mode"], "live");
    assert_eq!(guest.secret(), "22222222");

    // Only the TPM changes after the first copy.
    guest.run("vm set db --replicas 1 --rpo 1s").succeeds();
    let vm = guest.cluster.wait_for_vm(1, "db", "a replica", |vm| {
        vm["options"]["replicas"][0]["state"] == "whole"
    });
    let spare = vm["options"]["replicas"][0]["node"].as_u64().unwrap() as usize;
    guest.keep_secret("33333333");
    let copy = guest
        .cluster
        .data_dir(spare)
        .join("vms/replicas")
        .join(vm["id"].as_str().unwrap())
        .join("tpm-state");
    eventually("the copy", || {
        fs::read(&copy)
            .ok()?
            .windows(4)
            .any(|bytes| bytes == [0x33; 4])
            .then_some(())
    });
    guest.cluster.kill(&[2]);
    kill_guests(&guest.cluster.data_dir(2));
    eventually("the failover", || {
        guest.cluster.ask(1, &["vm", "failover", "db", "--yes"])
    });
    guest.cluster.wait_for_boots(1, "db", 1);
    assert_eq!(guest.secret(), "33333333");

    guest.run("vm stop db --force").succeeds();
    guest.run("vm snapshot restore db first").succeeds();
    guest.boots = 1;
    guest.boot();
    assert_eq!(guest.secret(), "11111111");
}

#[test]
fn a_guest_returns_what_it_frees_and_keeps_its_limits() {
    let mut guest = Guest::start(1);
    let uuid = "8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13";
    guest.restart_with(&format!(
        "--memory 512M --screen --uuid {uuid} --mac 00:50:56:01:02:03"
    ));
    assert_eq!(guest.output("cat /sys/class/dmi/id/product_uuid"), uuid);
    assert_eq!(
        guest.output("cat /sys/class/net/eth0/address"),
        "00:50:56:01:02:03"
    );
    assert!(guest.output("ip -o -4 addr show eth0").contains("inet "));

    let status = format!("/proc/{}/status", guest.json("vm status db")["live"]["pid"]);
    let mib = MIB as u64;
    let resident = || {
        let status = fs::read_to_string(&status).unwrap();
        status
            .split("VmRSS:")
            .nth(1)
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap()
            .parse::<u64>()
            .unwrap()
            << 10
    };
    let before = resident();
    guest.output("dd if=/dev/zero of=/tmp/used bs=1M count=200");
    assert!(resident() > before + 150 * mib);
    guest.output("rm /tmp/used");
    eventually("the return of the memory", || {
        (resident() < before + 80 * mib).then_some(())
    });
    eventually("its report", || {
        (guest.usage("memory_bytes").abs_diff(resident()) < 40 * mib).then_some(())
    });

    let disk = guest.folder().join("disk.qcow2");
    for free in [
        "blkdiscard /dev/vda",
        "dd if=/dev/zero of=/dev/vda bs=1M count=16 oflag=direct",
    ] {
        guest.output("dd if=/dev/urandom of=/dev/vda bs=1M count=16 conv=fsync");
        assert!(guest.usage("disk_bytes") >= 16 * mib);
        guest.output(&format!(
            "{free}; dd if=/dev/zero of=/dev/vda count=1 conv=fsync"
        ));
        assert!(disk.metadata().unwrap().blocks() * 512 < 2 * mib, "{free}");
    }
    assert!(
        guest
            .run("vm list")
            .succeeds()
            .stdout
            .contains("MEMORY   MEM-USE")
    );

    for (limit, reads) in [
        ("--disk-iops 10", "bs=4k count=40"),
        ("--unset disk-iops --disk-bandwidth 1M", "bs=64k count=64"),
    ] {
        guest.run(&format!("vm set db {limit}")).succeeds();
        let started = Instant::now();
        guest.output(&format!("dd if=/dev/vda of=/dev/null {reads} iflag=direct"));
        assert!(started.elapsed() > Duration::from_secs(3), "{limit}");
    }

    // The same disk on another bus, with a volume that begins as a copy of a file.
    guest.write(3, "kept");
    guest.cluster.env.write(
        "old.raw",
        [installed_disk(), b"copy".repeat(MIB / 4)].concat(),
    );
    guest.run("image import old.raw --data").succeeds();
    guest.run("volume create data --image old").succeeds();
    assert!(
        guest
            .rejection("image delete old", ErrorCode::InUse)
            .contains("not yet copied")
    );
    guest.restart_with("--unset disk-bandwidth --disk-bus nvme --volume data");
    for (serial, mib, text) in [("DISK0", 3, "kept"), ("data", 1, "copy")] {
        let device =
            format!("/dev/$(grep -l {serial} /sys/block/nvme?n1/device/serial | cut -d/ -f4)");
        assert_eq!(
            guest.output(&format!(
                "dd if={device} bs=1M skip={mib} count=1 2>/dev/null | head -c 4"
            )),
            text
        );
    }
    guest.run("image delete old").succeeds();
    assert!(
        guest
            .rejection("vm suspend db", ErrorCode::Conflict)
            .contains("NVMe")
    );
}

#[test]
fn imported_vms_boot_from_each_bus_and_from_their_cds() {
    let cluster = Cluster::start(Plan::qemu(1));
    let last_boot = |vm: &str, times: usize| {
        let boots = || Vec::from_iter(cluster.vm_log(1, vm).match_indices("D!").map(|(at, _)| at));
        let at = eventually_within(GUEST_TIMEOUT, "the boot", || {
            boots().get(times - 1).copied()
        });
        cluster.vm_log(1, vm)[at - 1..at + 2].to_owned()
    };
    cluster.env.write("vm-100-disk-0", installed_disk());
    cluster.env.write("vm-100-disk-1.raw", vec![7; MIB]);
    cluster.env.write("tools.iso", installer());
    let configuration = "name: Old.Shop\nmemory: 64\nsata0: lvm:vm-100-disk-0\nsata1: lvm:vm-100-disk-1\n\
                         net0: vmxnet3=00:50:56:01:02:03\nnet1: vmxnet3=00:50:56:01:02:04\n";
    cluster.env.write("100.conf", configuration);

    let plan = cluster
        .run_without_node(1, &["vm", "import", "100.conf", "--dry-run"])
        .succeeds()
        .stdout;
    assert!(
        plan.contains("not kept: network card 2 (00:50:56:01:02:04)"),
        "{plan}"
    );
    assert_eq!(cluster.line("image list -o name").succeeds().stdout, "");
    cluster
        .line("vm import 100.conf --require no=such --node 7")
        .ends_with(Exit::NotFound);
    assert_eq!(
        cluster.line("volume list -o name").succeeds().stdout,
        "",
        "a failed import leaves no volume"
    );

    let imported = cluster
        .line("vm import 100.conf --start -o json")
        .succeeds()
        .json();
    assert_eq!(
        imported["definition"]["network_cards"],
        json!([{ "mac": "00:50:56:01:02:03", "model": "e1000e" }])
    );
    assert_eq!(last_boot("old-shop", 1), "HD!");
    assert_eq!(
        cluster.line("image list -o name").succeeds().stdout,
        "old-shop\n"
    );
    cluster
        .line("vm export-disk old-shop data.qcow2 --volume old-shop-disk1")
        .succeeds();
    crate::disk_model::check_file(&cluster.env.path("data.qcow2"), &vec![7; MIB]);
    assert!(
        cluster
            .line("vm import 100.conf")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("--name")
    );

    assert!(
        cluster
            .line("vm cd eject old-shop")
            .ends_with(Exit::Usage)
            .stderr
            .contains("no CD drive 1")
    );
    assert!(
        cluster
            .line("vm cd insert old-shop tools.iso")
            .succeeds()
            .stdout
            .contains("at its next start")
    );
    let changes = [
        ("--disk-bus nvme", "HD!"),
        ("--disk-bus scsi", "HD!"),
        ("--boot cd", "CD!"),
    ];
    for (times, (flags, expected)) in (2..).zip(changes) {
        cluster.line(&format!("vm set old-shop {flags}")).succeeds();
        cluster.line("vm restart old-shop --force").succeeds();
        assert_eq!(last_boot("old-shop", times), expected, "{flags}");
    }
    assert_eq!(
        cluster.line("vm cd eject old-shop").succeeds().stdout,
        "VM old-shop: CD drive 1 is empty\n"
    );
    cluster.line("vm restart old-shop --force").succeeds();
    assert_eq!(last_boot("old-shop", 5), "HD!");

    cluster
        .line("vm create office --os windows --cdrom tools.iso --cd none --memory 256M --disk 1G --restart never")
        .succeeds();
    // Two emulated processors wait for each other at each entry into SMM, which is slow on a busy host.
    eventually_within(4 * TIMEOUT, "the firmware", || {
        cluster.vm_log(1, "office").contains("BdsDxe").then_some(())
    });
    let exported = cluster.line("export office").succeeds().stdout;
    for line in [
        "vcpus: 2",
        "disk_bus: sata",
        "tpm: true",
        "secure_boot: true",
        "model: e1000e",
        "- image: tools",
    ] {
        assert!(exported.contains(line), "{line}: {exported}");
    }
}

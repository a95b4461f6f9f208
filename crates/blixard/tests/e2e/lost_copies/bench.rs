//! Two hosts and a witness, with guests that count up on their disks. Commands go through the witness.

use std::fs;
use std::path::Path;
use std::process::Command;

use blixard_core::ErrorCode;
use blixard_hypervisor::PermitFile;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::guests::kill_guests;
use crate::program::{CommandResult, DOCTOR_FOUND_FAILURE, Exit, as_text, eventually};

/// Count with which the disk of a VM begins. A guest on an empty disk does not get that far.
pub(super) const FIRST_COUNT: u32 = 0x0101_0101;
pub(super) const WITNESS: usize = 3;
const SECTOR_BYTES: usize = 512;
const TEXT_AT: usize = 0x100;

/// Prints the text at [`TEXT_AT`], and then adds 1 to the number in sector 1, once a second.
///
/// The BIOS spins while it waits for the disk. On a busy host, more writes would take the processor from the nodes.
const BOOT_CODE: &[&[u8]] = &[
    &[0x31, 0xc0],                   // xor ax, ax
    &[0x8e, 0xd8, 0x8e, 0xc0],       // mov ds, ax; mov es, ax
    &[0x8e, 0xd0, 0xbc, 0x00, 0x7c], // mov ss, ax; mov sp, 0x7c00
    &[0xfb, 0xfc],                   // sti; cld
    &[0xf4, 0xf4], // hlt; hlt, because the BIOS ends its own text in a timer interrupt
    &[0xbe, 0x00, 0x7d], // mov si, text
    &[0xba, 0xf8, 0x03], // mov dx, serial port
    &[0xac, 0x84, 0xc0, 0x74, 0x03], // print: lodsb; test al, al; jz count
    &[0xee, 0xeb, 0xf8], // out dx, al; jmp print
    &[0xb8, 0x01, 0x02], // count: mov ax, read one sector
    &[0xe8, 0x13, 0x00], // call disk
    &[0x66, 0xff, 0x06, 0x00, 0x7e], // inc dword [0x7e00]
    &[0xb8, 0x01, 0x03], // mov ax, write one sector
    &[0xe8, 0x08, 0x00], // call disk
    &[0xb9, 0x12, 0x00], // mov cx, 18 ticks
    &[0xf4, 0xe2, 0xfd], // rest: hlt; loop rest
    &[0xeb, 0xe7], // jmp count
    &[0xbb, 0x00, 0x7e], // disk: mov bx, 0x7e00
    &[0xb9, 0x02, 0x00], // mov cx, sector 1
    &[0xba, 0x80, 0x00], // mov dx, first disk
    &[0xcd, 0x13, 0xc3], // int 0x13; ret
];

pub(super) struct Bench {
    pub(super) cluster: Cluster,
}

impl Bench {
    pub(super) fn planned() -> Self {
        Self {
            cluster: Cluster::planned(Plan::qemu(3)),
        }
    }

    pub(super) fn start() -> Self {
        let mut bench = Self::planned();
        bench.start_hosts();
        bench
    }

    pub(super) fn start_hosts(&mut self) {
        self.start_host(1);
        self.start_other_hosts();
    }

    pub(super) fn start_other_hosts(&mut self) {
        self.cluster.spawn(2);
        self.cluster.spawn_with(WITNESS, &["--witness"], &[]);
        self.cluster.wait_complete();
        self.import("counter", "");
    }

    pub(super) fn import(&self, name: &str, text: &str) {
        let mut disk = BOOT_CODE.concat();
        disk.resize(TEXT_AT, 0);
        disk.extend(text.as_bytes());
        self.import_code(name, disk);
    }

    /// Imports a disk that begins with this code.
    pub(super) fn import_code(&self, name: &str, mut disk: Vec<u8>) {
        disk.resize(1 << 20, 0);
        disk[SECTOR_BYTES - 2..SECTOR_BYTES].copy_from_slice(&[0x55, 0xaa]);
        let file = self.cluster.env.write("counter.raw", disk);
        let import = ["image", "import", "--name", name, &file];
        self.cluster.run(1, &import).succeeds();
    }

    /// Creates a running VM on node 1, and waits for its replica on node 2 if it has one.
    pub(super) fn create(&self, name: &str, flags: &str) {
        self.create_from("counter", name, flags);
    }

    pub(super) fn create_from(&self, image: &str, name: &str, flags: &str) {
        self.ok(&format!(
            "vm create {name} --image {image} --memory 64M --node 1 --net user"
        ));
        self.ok(&format!("vm stop {name} --force"));
        self.qemu_io(name, "write -P 1 512 4");
        let rpo = if flags.contains("--rpo") {
            ""
        } else {
            "--rpo 2s"
        };
        self.ok(&format!("vm set {name} --unset node {rpo} {flags}"));
        self.ok(&format!("vm start {name} --no-wait"));
        eventually("the first writes", || {
            (self.try_count(name)? > FIRST_COUNT).then_some(())
        });
        self.await_vm(name, "copied", |vm| {
            vm["options"]["replicas_wanted"] == 0
                || vm["options"]["replicas"][0]["state"] == "whole"
        });
    }

    pub(super) fn run(&self, line: &str) -> CommandResult {
        self.cluster
            .run(WITNESS, &Vec::from_iter(line.split_whitespace()))
    }

    #[track_caller]
    pub(super) fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().stdout
    }

    #[track_caller]
    pub(super) fn refusal(&self, line: &str) -> String {
        self.run(line).ends_with(Exit::Conflict).stderr
    }

    /// Asserts that the cluster's state rejects a command with this code. Returns the message.
    #[track_caller]
    pub(super) fn rejection(&self, line: &str, code: ErrorCode) -> String {
        let result = self.run(&format!("{line} -o json"));
        result.ends_with(Exit::Conflict).with_code(code).stderr
    }

    /// Repeats a command until it prints a text.
    #[track_caller]
    pub(super) fn await_output(&self, line: &str, text: &str) {
        eventually(&format!("{text:?} from `{line}`"), || {
            let result = self.run(line);
            (result.stdout.contains(text) || result.stderr.contains(text)).then_some(())
        });
    }

    #[track_caller]
    pub(super) fn await_vm(&self, name: &str, what: &str, is: impl Fn(&Value) -> bool) -> Value {
        self.cluster.wait_for_vm(WITNESS, name, what, is)
    }

    #[track_caller]
    pub(super) fn await_protection(&self, name: &str) {
        self.await_vm(name, "protected", |vm| {
            vm["options"]["protection"]["is_protected"] == true
        });
    }

    /// Runs the commands under a heading of the manual's page on recovery, and answers their questions with yes.
    #[track_caller]
    pub(super) fn follow_manual(&self, heading: &str) {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/recovery.md");
        let page = fs::read_to_string(page).unwrap();
        let (_, section) = page.split_once(&format!("## {heading}\n")).unwrap();
        let block = section.split("```").nth(1).unwrap();
        // A block with output has a prompt before each command.
        let commands: Vec<&str> = block
            .lines()
            .filter_map(|line| line.trim_start_matches("$ ").strip_prefix("blixard "))
            .collect();
        assert!(!commands.is_empty(), "no command under {heading}");
        if commands.iter().any(|line| line.contains(" rack ")) {
            self.ok("host label 1 name=rack");
        }
        for line in commands {
            let asks = line.starts_with("vm recover");
            let result = self.run(&format!("{line} {}", if asks { "--yes" } else { "" }));
            // `doctor` has exit codes for warnings and failures.
            let has_findings = line == "doctor" && result.code <= DOCTOR_FOUND_FAILURE;
            assert!(result.is_success() || has_findings, "{result:?}");
        }
    }

    /// Kills the node, the guards and the guests of a host.
    pub(super) fn kill_host(&mut self, host: usize) {
        let data = self.cluster.data_dir(host);
        self.cluster.kill(&[host]);
        kill_guests(&data);
        let _ = fs::remove_file(PermitFile::of(&data).unwrap().path());
    }

    pub(super) fn start_host(&mut self, host: usize) {
        self.cluster.spawn(host);
        self.cluster.wait_ready(host);
    }

    pub(super) fn id(&self, name: &str) -> String {
        let name = name.parse().unwrap();
        let look = || {
            self.cluster
                .look(WITNESS, async |client| client.vm(&name).await)
        };
        eventually("the VM", look).id.to_string()
    }

    /// Changes the disk of a VM that is stopped on node 1.
    pub(super) fn qemu_io(&self, name: &str, command: &str) {
        let disk = format!("vms/{}/disk.qcow2", self.id(name));
        let disk = self.cluster.data_dir(1).join(disk);
        // A replica may be reading the disk.
        eventually("a disk that is not in use", || {
            let mut io = Command::new("qemu-io");
            let output = io
                .args(["-f", "qcow2", "-c", command, as_text(&disk)])
                .output();
            output.unwrap().status.success().then_some(())
        });
    }

    /// Writes content that cannot be compressed to such a disk, from its second MiB on.
    pub(super) fn write_noise(&self, name: &str, mib: usize) {
        let mut noise = vec![0; mib << 20];
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&mib.to_le_bytes())
            .finalize_xof()
            .fill(&mut noise);
        let file = self.cluster.env.write("noise", noise);
        self.qemu_io(name, &format!("write -s {file} 1M {mib}M"));
    }

    /// Returns the count in a file of a VM, unless the file is gone.
    pub(super) fn count_in(&self, disk: &Path, name: &str) -> Option<u32> {
        let raw = self.cluster.env.path(&format!("{name}.raw"));
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-U", "-O", "raw", as_text(disk), as_text(&raw)]);
        let output = convert.output().unwrap();
        if !output.status.success() {
            assert!(!disk.exists(), "{output:?}");
            return None;
        }
        let content = fs::read(raw).unwrap();
        Some(u32::from_le_bytes(*content[SECTOR_BYTES..].first_chunk()?))
    }

    /// Returns the count in the disk or replica that a host has of a VM. Nothing may write to it.
    pub(super) fn count_on(&self, host: usize, name: &str) -> u32 {
        let vms = self.cluster.data_dir(host).join("vms");
        let id = self.id(name);
        let folders = [vms.join(&id), vms.join("replicas").join(&id)];
        let folder = folders.iter().find(|folder| folder.exists()).unwrap();
        self.count_in(&folder.join("disk.qcow2"), name).unwrap()
    }

    pub(super) fn try_count(&self, name: &str) -> Option<u32> {
        let file = self.cluster.env.path(&format!("{name}.qcow2"));
        let _ = fs::remove_file(&file);
        let export = self.run(&format!("vm export-disk {name} {}", as_text(&file)));
        (export.is_success()).then(|| self.count_in(&file, name).unwrap())
    }

    /// Returns the count in the present disk of a VM.
    #[track_caller]
    pub(super) fn count(&self, name: &str) -> u32 {
        eventually("an export of the disk", || self.try_count(name))
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for line in ["events", "vm list", "vm status db", "trash list"] {
                println!("{}", self.run(line).stdout);
            }
        }
    }
}

//! A guest whose disk a test follows with a model. Commands go through a node that does not run it, and `qemu-img` reads
//! what the product has written.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use blixard_core::ErrorCode;
use blixard_lab::QUICK_BOOT;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::guests::{guest_file, run_in_guest};
use crate::program::{CommandResult, Exit, as_text};

pub(crate) const MIB: usize = 1 << 20;
const DISK_MIB: usize = 48;

/// A cluster with the VM `db` on its last node, and what the disk of that VM must contain.
pub(crate) struct Guest {
    pub(crate) cluster: Cluster,
    pub(crate) model: Vec<u8>,
    pub(crate) boots: usize,
}

pub(crate) fn convert(from: &Path, to: &Path, format: &str) {
    assert!(
        Command::new("qemu-img")
            .args(["convert", "-O", format])
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

#[track_caller]
pub(crate) fn check_file(qcow2: &Path, expected: &[u8]) {
    let raw = qcow2.with_extension("raw");
    convert(qcow2, &raw, "raw");
    assert!(
        fs::read(&raw).unwrap() == expected,
        "{} differs from the model",
        qcow2.display()
    );
    fs::remove_file(raw).unwrap();
}

/// Returns the files below a folder.
pub(crate) fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

impl Guest {
    pub(crate) fn start(nodes: usize) -> Self {
        let cluster = Cluster::start(Plan::qemu(nodes));
        let raw = cluster.env.path("root.raw");
        let root = cluster.env.path("root.qcow2");
        let mut model = vec![b'i'; 4 * MIB];
        fs::write(&raw, &model).unwrap();
        convert(&raw, &root, "qcow2");
        model.resize(DISK_MIB * MIB, 0);

        let guest = Self {
            cluster,
            model,
            boots: 1,
        };
        let kernel = guest_file("vmlinuz");
        let initrd = guest_file("initrd.gz");
        let import = format!(
            "image import --name tiny --kernel {kernel} --initrd {initrd} --root {}",
            as_text(&root)
        );
        guest
            .cluster
            .run(
                1,
                &import
                    .split(' ')
                    .chain(["--cmdline", QUICK_BOOT])
                    .collect::<Vec<_>>(),
            )
            .succeeds();
        let create = format!(
            "vm create db --image tiny --memory 128M --disk {DISK_MIB}M --node {nodes} --label blixard.project=a"
        );
        guest.run(&create).succeeds();
        guest.cluster.wait_for_boots(1, "db", 1);
        guest
    }

    pub(crate) fn run(&self, line: &str) -> CommandResult {
        self.cluster.run(1, &line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        self.run(&format!("{line} -o json")).succeeds().json()
    }

    /// Asserts the exit code of a command whose error has no code of its own. Returns the message.
    #[track_caller]
    pub(crate) fn refusal(&self, line: &str, exit: Exit) -> String {
        self.run(line).ends_with(exit).stderr
    }

    /// Asserts that the cluster's state rejects a command with this code. Returns the message.
    #[track_caller]
    pub(crate) fn rejection(&self, line: &str, code: ErrorCode) -> String {
        let result = self.run(&format!("{line} -o json"));
        result.ends_with(Exit::Conflict).with_code(code).stderr
    }

    #[track_caller]
    pub(crate) fn output(&self, command: &str) -> String {
        self.output_in("db", command)
    }

    #[track_caller]
    pub(crate) fn output_in(&self, vm: &str, command: &str) -> String {
        // A console begins with earlier output, so each command needs its own marker.
        static COMMANDS: AtomicU32 = AtomicU32::new(0);
        run_in_guest(
            &mut self.cluster.console(1, vm),
            &format!("m{}", COMMANDS.fetch_add(1, Ordering::Relaxed)),
            command,
        )
    }

    /// Has the guest write a text at the start of a MiB.
    pub(crate) fn write(&mut self, mib: usize, text: &str) {
        self.model[mib * MIB..][..text.len()].copy_from_slice(text.as_bytes());
        assert_eq!(
            self.output(&format!(
                "printf {text} | dd of=/dev/vda bs=1M seek={mib} conv=fsync 2>/dev/null; echo $?"
            )),
            "0"
        );
    }

    pub(crate) fn read(&self, mib: usize) -> String {
        self.output(&format!(
            "dd if=/dev/vda bs=1M skip={mib} count=1 2>/dev/null | head -c 4 | tr '\\0' ."
        ))
    }

    pub(crate) fn boot(&mut self) {
        self.run("vm start db").succeeds();
        self.boots += 1;
        self.cluster.wait_for_boots(1, "db", self.boots);
    }

    #[track_caller]
    pub(crate) fn check_export(&self, vm_and_flags: &str, expected: &[u8]) {
        let file = self.cluster.env.path("export.qcow2");
        self.run(&format!("vm export-disk {vm_and_flags} {}", as_text(&file)))
            .succeeds();
        check_file(&file, expected);
        fs::remove_file(file).unwrap();
    }

    pub(crate) fn folder(&self) -> PathBuf {
        self.cluster
            .vm_dir(self.cluster.size(), &self.json("vm status db"))
    }

    /// Returns the bytes that the VM's node has read for its last point.
    pub(crate) fn read_bytes(&self) -> u64 {
        let log = self.cluster.log(self.cluster.size());
        let line = log
            .lines()
            .rfind(|line| line.contains("made a point"))
            .unwrap();
        let digits = line
            .split("read_bytes")
            .nth(1)
            .unwrap()
            .split(|c: char| !c.is_ascii_digit());
        digits
            .filter_map(|digits| digits.parse().ok())
            .next()
            .unwrap()
    }
}

//! Guests under QEMU: their images, their processes, and commands in their shells.

use std::path::{Path, PathBuf};

use blixard_lab::QUICK_BOOT;
use blixard_lab::cluster::{Pace, Wait, processes};
use blixard_node::api::LogStart;
use futures::TryStreamExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::program::session::Session;
use crate::program::{GUEST_TIMEOUT, as_text, eventually};

/// Output of the test guest when its shell is ready.
pub(crate) const READY: &str = "blixard-guest: ready";

/// Returns the path of one of the test guest's files.
pub(crate) fn guest_file(name: &str) -> String {
    let folder = match std::env::var_os("BLIXARD_GUEST_DIR") {
        Some(folder) => PathBuf::from(folder),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/guest"),
    };
    let path = folder.join(name);
    assert!(
        path.is_file(),
        "{} is missing: run `cargo xtask guest` first",
        path.display()
    );
    as_text(&path.canonicalize().unwrap()).to_owned()
}

/// Returns an archive of executable files in the format `newc`.
fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (path, content) in files.iter().copied().chain([("TRAILER!!!", &[][..])]) {
        let fields = [
            1,
            0o100_755,
            0,
            0,
            1,
            0,
            content.len(),
            0,
            0,
            0,
            0,
            path.len() + 1,
            0,
        ];
        let header = format!(
            "070701{}{path}\0",
            fields.map(|field| format!("{field:08x}")).concat()
        );
        for part in [header.as_bytes(), content] {
            bytes.extend(part);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

impl Cluster {
    /// Imports the test guest as image `tiny`.
    pub(crate) fn import_tiny(&self, id: usize) {
        self.import_guest(id, "initrd.gz");
    }

    /// Imports the test guest as image `tiny`, with one of its initial ramdisks.
    pub(crate) fn import_guest(&self, id: usize, initrd: &str) {
        let kernel = guest_file("vmlinuz");
        let initrd = guest_file(initrd);
        let import = [
            "image", "import", "--name", "tiny", "--kernel", &kernel, "--initrd", &initrd,
        ];
        self.run(id, &[&import[..], &["--cmdline", QUICK_BOOT]].concat())
            .succeeds();
    }

    /// Imports the test guest with further files.
    pub(crate) fn import_with_files(&self, name: &str, cmdline: &str, files: &[(&str, &[u8])]) {
        // The kernel creates no folders, so the files come after the archive that has them.
        let mut whole = std::fs::read(guest_file("initrd.gz")).unwrap();
        whole.resize(whole.len().next_multiple_of(4), 0);
        whole.extend(archive(files));
        let kernel = guest_file("vmlinuz");
        let initrd = self.env.write(&format!("{name}.initrd"), whole);
        let import = [
            "image",
            "import",
            "--name",
            name,
            "--kernel",
            &kernel,
            "--initrd",
            &initrd,
            "--cmdline",
            cmdline,
        ];
        self.run(1, &import).succeeds();
    }

    /// Returns the console log of a VM so far.
    pub(crate) fn vm_log(&self, id: usize, name: &str) -> String {
        self.run(id, &["vm", "logs", name]).stdout
    }

    /// Waits until the guest has booted this many times.
    #[track_caller]
    pub(crate) fn wait_for_boots(&self, id: usize, name: &str, times: usize) {
        let mut wait = Wait::begin(GUEST_TIMEOUT, Pace::Sparing);
        loop {
            let log = self.look(id, async |client| {
                let log = client
                    .vm_logs(&name.parse().unwrap(), false, LogStart::At(0))
                    .await?;
                // A log that is cut off counts as empty, and the next look gets it again.
                Ok(log
                    .content
                    .try_collect::<Vec<_>>()
                    .await
                    .unwrap_or_default()
                    .concat())
            });
            let log = String::from_utf8_lossy(&log.unwrap_or_default()).into_owned();
            if log.matches(READY).count() >= times {
                return;
            }
            assert!(wait.pause(), "{name} has not booted {times} times: {log}");
        }
    }

    /// Opens the console of a VM through a node.
    pub(crate) fn console(&self, id: usize, name: &str) -> Session {
        let mut console = self.session(id, &["vm", "console", name]);
        console.sees("Ctrl-]");
        console.becomes_raw();
        console
    }

    /// Starts a command that contacts this node, in a terminal.
    pub(crate) fn session(&self, id: usize, arguments: &[&str]) -> Session {
        let env = &self.env;
        let registry = self.registry(id);
        self.on_host(id, || {
            Session::start(env, &[arguments, &["--addr", &registry]].concat())
        })
    }

    /// Returns the processes of a VM on its node, from the guard's record.
    pub(crate) fn processes(&self, id: usize, vm: &Value) -> Processes {
        let record = self.vm_dir(id, vm).join("guard.json");
        Processes::read(&record)
            .unwrap_or_else(|| panic!("{} is not a record of a guard", record.display()))
    }

    /// Returns the folder of a VM on its node.
    pub(crate) fn vm_dir(&self, id: usize, vm: &Value) -> PathBuf {
        self.data_dir(id)
            .join("vms")
            .join(vm["id"].as_str().unwrap())
    }
}

/// Processes of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Processes {
    pub(crate) guard: Pid,
    pub(crate) hypervisor: Pid,
}

impl Processes {
    pub(crate) fn read(record: &Path) -> Option<Self> {
        let record: Value = serde_json::from_slice(&std::fs::read(record).ok()?).ok()?;
        Some(Self {
            guard: pid_of(&record["guard"])?,
            hypervisor: pid_of(&record["hypervisor"])?,
        })
    }
}

fn pid_of(process: &Value) -> Option<Pid> {
    Some(Pid::from_raw(process["pid"].as_i64()? as i32))
}

/// Waits until a process has ended. A zombie counts as ended.
#[track_caller]
pub(crate) fn wait_for_process_end(pid: Pid) {
    eventually(&format!("the end of process {pid}"), || {
        (!is_alive(pid)).then_some(())
    });
}

/// Stops a process, and waits until the signal has taken effect. Returns false if the process has ended.
pub(crate) fn stop_process(pid: Pid) -> bool {
    let _ = kill(pid, Signal::SIGSTOP);
    eventually(&format!("the stop of process {pid}"), || {
        let is_stopped = std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| stat.contains(") T "));
        (is_stopped || !is_alive(pid)).then_some(is_stopped)
    })
}

pub(crate) fn is_alive(pid: Pid) -> bool {
    processes::is_alive(pid.as_raw())
}

/// Kills all guests that run in a data directory.
pub(crate) fn kill_guests(data_dir: &Path) {
    let folders = ["vms", "vms/replicas"]
        .into_iter()
        .flat_map(|folder| std::fs::read_dir(data_dir.join(folder)));
    for vm in folders.flatten().flatten() {
        let Some(processes) = Processes::read(&vm.path().join("guard.json")) else {
            continue;
        };
        // Kills only the guard of this folder. Its process id may belong to another process meanwhile.
        let folder = std::fs::read_link(format!("/proc/{}/cwd", processes.guard));
        if folder.is_ok_and(|folder| folder == vm.path()) {
            // The guest ends with its guard.
            let _ = kill(processes.guard, Signal::SIGKILL);
        }
    }
}

/// Runs a command in the guest's shell, and returns its output.
#[track_caller]
pub(crate) fn run_in_guest(console: &mut Session, marker: &str, command: &str) -> String {
    // The quotes distinguish the echo of the typed command from its output.
    console.press(format!("echo \"<\"'{marker}:'\"$({command})\"':{marker}'\">\"\r").as_bytes());
    let begin = format!("<{marker}:");
    let end = format!(":{marker}>");
    console.finds(command, |seen| {
        let answer = seen.split(&begin).nth(1)?;
        Some(answer.split_once(&end)?.0.trim().to_owned())
    })
}

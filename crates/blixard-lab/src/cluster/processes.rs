//! Finds the processes of a cluster by its folder, and ends them by their pid.
//!
//! A guest's hypervisor and its guard outlive their node on purpose, so they are not children of this program. They are
//! identified by their folder, which belongs to only one cluster.

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Pace, Wait};

/// Longest time until killed processes have ended.
const END_TIMEOUT: Duration = Duration::from_secs(20);
const PACE: Pace = Pace::Fixed(Duration::from_millis(20));

/// A process of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Process {
    pid: i32,
    /// Role of the process: `node`, `guard`, `dashboard` or `hypervisor`.
    role: &'static str,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.pid)
    }
}

/// Returns the nodes, guards and hypervisors of the cluster in `dir`. Other programs in that folder, such as shells and
/// editors, are ignored.
fn of(dir: &Path) -> Result<Vec<Process>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").context("list the processes in /proc")? {
        let name = entry.context("list the processes in /proc")?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // A process may end in the meantime, and processes of other users do not show everything. Neither belongs to
        // the cluster.
        let Ok(line) = fs::read(format!("/proc/{pid}/cmdline")) else {
            continue;
        };
        let words: Vec<String> = line
            .split(|&byte| byte == 0)
            .map(|word| String::from_utf8_lossy(word).into())
            .collect();
        let working_dir = fs::read_link(format!("/proc/{pid}/cwd")).ok();
        if let Some(role) = role(dir, &words, working_dir) {
            found.push(Process { pid, role });
        }
    }
    Ok(found)
}

fn role(dir: &Path, words: &[String], working_dir: Option<PathBuf>) -> Option<&'static str> {
    let program = Path::new(words.first()?).file_name()?.to_str()?;
    if program.starts_with("qemu-system") {
        return working_dir?.starts_with(dir).then_some("hypervisor");
    }

    let names_dir = words.iter().any(|word| Path::new(word).starts_with(dir));
    if program != "blixard" || !names_dir {
        return None;
    }
    match words.get(1)?.as_str() {
        "node" => Some("node"),
        "guard" => Some("guard"),
        "ui" => Some("dashboard"),
        _ => None,
    }
}

/// Returns true while the process exists and has not ended.
pub fn is_alive(pid: i32) -> bool {
    // A zombie has ended and only waits for its parent. The state follows the name, which can contain any character.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.trim_start().chars().next())
        .is_some_and(|state| !"ZX".contains(state))
}

/// Sends a signal to a process. A process that has already ended is not an error.
fn send(pid: i32, signal: Signal) -> Result<()> {
    match kill(Pid::from_raw(pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("send {signal} to process {pid}")),
    }
}

/// Kills all processes of the cluster in `dir`, including those that they were just starting.
///
/// # Errors
/// Fails when a process outlasts the time limit.
pub fn kill_all(dir: &Path) -> Result<()> {
    let mut wait = Wait::begin(END_TIMEOUT, PACE);
    loop {
        let left = of(dir)?;
        if left.is_empty() {
            return Ok(());
        }
        for process in &left {
            send(process.pid, Signal::SIGKILL)?;
        }
        ensure!(
            wait.pause(),
            "processes still run {END_TIMEOUT:?} after SIGKILL: {}",
            shown(&left)
        );
    }
}

/// Checks that no process of the cluster in `dir` runs.
///
/// # Errors
/// Names the processes that run.
pub fn check_none_left(dir: &Path) -> Result<()> {
    let left = of(dir)?;
    ensure!(
        left.is_empty(),
        "processes still run after all nodes have ended: {}",
        shown(&left)
    );
    Ok(())
}

/// Formats the roles and pids of processes.
fn shown(processes: &[Process]) -> String {
    processes
        .iter()
        .map(Process::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::KillOnDrop;
    use std::process::Command;

    #[test]
    fn only_processes_of_the_cluster_are_found() {
        let dir = Path::new("/tmp/demo-1");
        let role = |line: &str, working_dir: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            role(dir, &words, Some(working_dir.into()))
        };
        assert_eq!(
            role(
                "/b/blixard node --id 1 --data-dir /tmp/demo-1/node-1",
                "/home"
            ),
            Some("node")
        );
        assert_eq!(
            role("/b/blixard guard /tmp/demo-1/node-1/vms/ab", "/"),
            Some("guard")
        );
        assert_eq!(
            role(
                "/usr/bin/qemu-system-x86_64 -name web",
                "/tmp/demo-1/node-1/vms/ab"
            ),
            Some("hypervisor")
        );
        assert_eq!(
            role(
                "/usr/bin/qemu-system-x86_64 -name web",
                "/tmp/demo-12/node-1/vms/ab"
            ),
            None
        );
        assert_eq!(
            role(
                "/b/blixard node --id 1 --data-dir /tmp/demo-12/node-1",
                "/tmp/demo-1"
            ),
            None
        );
        assert_eq!(
            role("/b/blixard ui --addr /tmp/demo-1/node-1/registry.json", "/"),
            Some("dashboard")
        );
        assert_eq!(role("/b/blixard vm console web", "/tmp/demo-1"), None);
        assert_eq!(role("tail -f /tmp/demo-1/node-1.log", "/tmp/demo-1"), None);
        assert_eq!(role("", "/tmp/demo-1"), None);
    }

    #[test]
    fn a_process_is_found_by_its_folder_and_killed() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("qemu-system-x86_64");
        command
            .args(["-machine", "none", "-nodefaults", "-display", "none"])
            .current_dir(dir.path());
        // Without this, a failed test would leave a process that keeps its output open and blocks the reader.
        let mut child = KillOnDrop(
            command
                .spawn()
                .expect("QEMU is installed: see `cargo xtask setup`"),
        );
        let pid = i32::try_from(child.0.id()).unwrap();
        // The kernel shows the arguments of a new program only shortly after its start.
        let mut wait = Wait::begin(END_TIMEOUT, PACE);
        while of(dir.path()).unwrap()
            != [Process {
                pid,
                role: "hypervisor",
            }]
        {
            assert!(wait.pause(), "{:?}", of(dir.path()).unwrap());
        }
        assert!(is_alive(pid));
        kill_all(dir.path()).unwrap();
        assert!(!is_alive(pid), "a zombie is not alive");
        assert!(!child.0.wait().unwrap().success());
        assert!(!is_alive(pid));
        send(pid, Signal::SIGTERM).unwrap();
    }
}

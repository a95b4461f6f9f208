//! Counts the system calls of a running node with strace.

use super::counters::threads;
use anyhow::{Context, Result, ensure};
use blixard_lab::{KillOnDrop, child};
use nix::sys::signal::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use xtask::cluster::Cluster;

const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);

/// A strace that is attached to all threads of a process.
pub(super) struct Strace {
    process: KillOnDrop,
    summary: PathBuf,
}

impl Strace {
    /// Begins to count.
    pub(super) fn attach(cluster: &mut Cluster, pid: u32) -> Result<Self> {
        let summary = cluster.dir().join(format!("strace.{pid}"));
        let mut command = Command::new("strace");
        command.args(["-qq", "--summary-only", "--summary-columns=calls,name"]);
        // Strace follows new threads, and leaves each program that the node starts.
        command.args(["--follow-forks", "--detach-on=execve"]);
        command.arg(format!("--attach={pid}"));
        command.arg("--output").arg(&summary).stdin(Stdio::null());
        let process = KillOnDrop(command.spawn().context("start strace")?);

        let what = "strace to attach, which may need root";
        cluster.wait_at_most(ATTACH_TIMEOUT, what, |_| {
            for thread in threads(pid)? {
                let status = fs::read_to_string(format!("/proc/{pid}/task/{thread}/status"))?;
                let is_traced = !status.contains("TracerPid:\t0\n");
                ensure!(is_traced, "thread {thread} is not traced");
            }
            Ok(())
        })?;
        Ok(Self { process, summary })
    }

    /// Detaches, and returns the number of calls. Writes the number of each kind to `report`.
    pub(super) fn end(mut self, report: &Path) -> Result<u64> {
        child::signal(&self.process.0, Signal::SIGINT)?;
        self.process.0.wait().context("wait for strace")?;

        let summary = fs::read_to_string(&self.summary).context("read strace's summary")?;
        fs::write(report, &summary).with_context(|| format!("write {}", report.display()))?;
        total_calls(&summary).with_context(|| format!("{} has no total", report.display()))
    }
}

/// Reads the last line of a summary that has the columns `calls` and `name`.
fn total_calls(summary: &str) -> Option<u64> {
    let last = summary.lines().next_back()?;
    last.strip_suffix(" total")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_read_only_from_a_complete_summary() {
        let rule = "--------- ----------------\n";
        let rows = format!("    calls syscall\n{rule}       21 sendmsg\n        8 futex\n");
        let summary = format!("{rows}{rule}       29 total\n");
        assert_eq!(total_calls(&summary), Some(29));
        assert_eq!(total_calls(&rows), None);
        assert_eq!(total_calls(""), None);
        assert_eq!(total_calls("100.00    0.000120    4    29 total\n"), None);
    }
}

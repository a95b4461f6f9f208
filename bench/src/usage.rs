//! Resource usage of processes, as the kernel counts it.

use anyhow::{Context, Result};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use std::fs;
use std::time::Instant;

/// Memory of a process and its processor time so far, at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    at: Instant,
    pub(super) cpu_seconds: f64,
    /// Resident memory, in MiB.
    pub(super) memory_mib: f64,
}

/// Returns the most memory that a running process has had, in MiB.
pub(super) fn peak_memory_mib(pid: u32) -> Result<f64> {
    let kib = status_number(&read(pid, "status")?, "VmHWM:").context("read /proc/PID/status")?;
    Ok(kib as f64 / 1024.0)
}

/// Returns the processor time of all commands that have ended.
pub(super) fn cpu_seconds_of_commands() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).context("read the processor time")?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

/// Returns the parent of a running process.
pub(super) fn parent_of(pid: u32) -> Result<u32> {
    let parent = status_number(&read(pid, "status")?, "PPid:").context("read /proc/PID/status")?;
    Ok(parent.try_into()?)
}

/// Returns the time since the start of a running process.
pub(super) fn age_seconds(pid: u32) -> Result<f64> {
    let started = stat_field(&read(pid, "stat")?, 22).context("read /proc/PID/stat")?;
    let uptime = fs::read_to_string("/proc/uptime").context("read /proc/uptime")?;
    let now: f64 = uptime.split(' ').next().unwrap_or_default().parse()?;
    Ok(now - started as f64 / ticks_per_second()?)
}

fn ticks_per_second() -> Result<f64> {
    let ticks = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)?;
    Ok(ticks.context("no clock ticks")? as f64)
}

impl Usage {
    /// Reads the usage of a running process.
    pub(super) fn of(pid: u32) -> Result<Self> {
        let stat = read(pid, "stat")?;
        let status = read(pid, "status")?;
        Ok(Self {
            at: Instant::now(),
            cpu_seconds: cpu_ticks(&stat).context("read /proc/PID/stat")? as f64
                / ticks_per_second()?,
            memory_mib: status_number(&status, "VmRSS:").context("read /proc/PID/status")? as f64
                / 1024.0,
        })
    }

    /// Returns the processor time since an earlier reading, in seconds.
    pub(super) fn cpu_seconds_since(&self, earlier: &Self) -> f64 {
        self.cpu_seconds - earlier.cpu_seconds
    }

    /// Returns the processor time since an earlier reading, as a percentage of one processor.
    pub(super) fn cpu_percent_since(&self, earlier: &Self) -> f64 {
        self.cpu_seconds_since(earlier) / (self.at - earlier.at).as_secs_f64() * 100.0
    }
}

/// Returns user and system time.
fn cpu_ticks(stat: &str) -> Option<u64> {
    Some(stat_field(stat, 14)? + stat_field(stat, 15)?)
}

/// Returns a field by its number in proc(5). The second field may contain spaces, and ends with the last parenthesis.
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    let mut later_fields = stat.rsplit_once(')')?.1.split_whitespace();
    later_fields.nth(number - 3)?.parse().ok()
}

fn read(pid: u32, file: &str) -> Result<String> {
    fs::read_to_string(format!("/proc/{pid}/{file}"))
        .context("read the resource usage of a process")
}

/// Returns the number after a label in the status of a process.
fn status_number(status: &str, label: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_read_from_proc_files() {
        let stat = "77 (a (b) c) S 1 77 77 0 -1 4194560 900 0 1 0 120 30 0 0 20 0 5 0 100";
        assert_eq!(cpu_ticks(stat), Some(150));
        assert_eq!(cpu_ticks("77 (cut"), None);
        assert_eq!(
            status_number("Name:\tx\nVmRSS:\t   2048 kB\n", "VmRSS:"),
            Some(2048)
        );
        assert_eq!(status_number("Name:\tx\n", "VmRSS:"), None);
    }
}

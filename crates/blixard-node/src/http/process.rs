//! Metrics of this process from the kernel, under the standard names of Prometheus.

use std::time::{SystemTime, UNIX_EPOCH};

use nix::sys::resource::{UsageWho, getrusage};
use nix::unistd::{SysconfVar, sysconf};

/// Current values. Those that the kernel does not provide are `None`.
#[derive(Debug)]
pub(super) struct Process {
    /// CPU time in user and kernel mode.
    pub(super) cpu_seconds: Option<f64>,
    /// Resident memory.
    pub(super) resident_bytes: Option<i64>,
    /// Open files, including sockets.
    pub(super) open_fds: Option<i64>,
    /// Start time of the process, in seconds since 1970.
    pub(super) start_seconds: Option<f64>,
}

impl Process {
    pub(super) fn read() -> Self {
        // The fields follow the command's name, which is in parentheses and may contain any character.
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        // proc(5) numbers the fields from 1. The first field here is the state, which has number 3.
        let field = |place: usize| fields.get(place - 3)?.parse::<i64>().ok();
        let page = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
        Self {
            cpu_seconds: cpu_seconds(),
            resident_bytes: field(24)
                .zip(page)
                .map(|(pages, bytes)| pages.saturating_mul(bytes)),
            open_fds: std::fs::read_dir("/proc/self/fd")
                .ok()
                .and_then(|fds| i64::try_from(fds.count()).ok()),
            start_seconds: field(22).and_then(started),
        }
    }
}

fn cpu_seconds() -> Option<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let seconds =
        |time: nix::sys::time::TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
    Some(seconds(usage.user_time()) + seconds(usage.system_time()))
}

/// Converts ticks since the host's boot to seconds since 1970.
fn started(ticks: i64) -> Option<f64> {
    let per_second = sysconf(SysconfVar::CLK_TCK).ok().flatten()?;
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime: f64 = uptime.split_whitespace().next()?.parse().ok()?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_secs_f64();
    Some(now - uptime + ticks as f64 / per_second as f64)
}

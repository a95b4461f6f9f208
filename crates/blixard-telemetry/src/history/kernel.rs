//! Reads the use of CPU, memory and disk from the kernel. A value that cannot be read is `None`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{SysconfVar, sysconf};

/// Time of all CPUs of the host since its boot, in ticks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct HostTicks {
    pub(super) busy: u64,
    pub(super) all: u64,
}

pub(super) fn host_ticks() -> Option<HostTicks> {
    ticks_in(&fs::read_to_string("/proc/stat").ok()?)
}

fn ticks_in(stat: &str) -> Option<HostTicks> {
    // The time of guests follows these eight columns, and is already part of the first two.
    let columns = stat.lines().next()?.split_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = columns
        .map(|column| column.parse().ok())
        .collect::<Option<_>>()?;
    let all = ticks.iter().sum::<u64>();
    let idle = ticks.get(3)? + ticks.get(4)?;
    Some(HostTicks {
        busy: all - idle,
        all,
    })
}

/// Returns the host's memory that is not available for new programs.
pub(super) fn host_memory_bytes() -> Option<u64> {
    used_memory_in(&fs::read_to_string("/proc/meminfo").ok()?)
}

fn used_memory_in(meminfo: &str) -> Option<u64> {
    let total_kib = number_after(meminfo, "MemTotal:")?;
    let available_kib = number_after(meminfo, "MemAvailable:")?;
    Some(total_kib.saturating_sub(available_kib) << 10)
}

/// Returns the number that follows a label at the start of a line.
fn number_after(text: &str, label: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let rest = line.strip_prefix(label)?;
        rest.split_whitespace().next()?.parse().ok()
    })
}

fn system_constant(name: SysconfVar) -> Option<u64> {
    u64::try_from(sysconf(name).ok()??).ok()
}

/// Returns the space in use on the file system of a folder.
pub(super) fn file_system_bytes(folder: &Path) -> Option<u64> {
    let disk = nix::sys::statvfs::statvfs(folder).ok()?;
    Some(
        disk.blocks()
            .saturating_sub(disk.blocks_free())
            .saturating_mul(disk.fragment_size()),
    )
}

/// Returns the space of the files directly in a folder, without their holes.
pub(super) fn folder_bytes(folder: &Path) -> Option<u64> {
    let files = fs::read_dir(folder)
        .ok()?
        .filter_map(|entry| entry.ok()?.metadata().ok());
    Some(files.map(|file| file.blocks() * 512).sum())
}

/// Use of a process.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProcessUse {
    /// CPU time since its start.
    pub(super) cpu_ms: u64,
    pub(super) resident_bytes: u64,
}

pub(super) fn process_use(pid: u32) -> Option<ProcessUse> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The fields follow the command's name, which may contain any character. proc(5) gives the first the number 3.
    let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let cpu_ticks = field(14)? + field(15)?;
    let resident_pages = field(24)?;
    // The kernel does not count huge pages as resident.
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let huge_kib = number_after(&status, "HugetlbPages:").unwrap_or(0);
    Some(ProcessUse {
        cpu_ms: (cpu_ticks * 1000).checked_div(system_constant(SysconfVar::CLK_TCK)?)?,
        resident_bytes: resident_pages * system_constant(SysconfVar::PAGE_SIZE)? + (huge_kib << 10),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_is_not_busy_and_guests_count_once() {
        let stat = "cpu  100 10 50 800 30 4 5 1 70 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(
            ticks_in(stat),
            Some(HostTicks {
                busy: 170,
                all: 1000
            })
        );
        assert_eq!(ticks_in("cpu 1 2"), None);
    }

    #[test]
    fn caches_are_not_used_memory() {
        let meminfo =
            "MemTotal:        8000 kB\nMemFree:          500 kB\nMemAvailable:    6000 kB\n";
        assert_eq!(used_memory_in(meminfo), Some(2_048_000));
    }
}

//! Reads the use of CPU, memory, disk and network from the kernel. A value that cannot be read is `None`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use blixard_runtime::traffic::{self, Traffic};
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

pub(super) fn host_cpus() -> Option<u64> {
    system_constant(SysconfVar::_NPROCESSORS_ONLN)
}

/// Returns the busy time of all CPUs since the host's boot.
pub(super) fn host_cpu_time() -> Option<Duration> {
    Some(Duration::from_millis(ticks_as_ms(host_ticks()?.busy)?))
}

fn ticks_as_ms(ticks: u64) -> Option<u64> {
    (ticks * 1000).checked_div(system_constant(SysconfVar::CLK_TCK)?)
}

/// Size and use of the memory or of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Whole size.
    pub size_bytes: u64,
    /// Part that is in use.
    pub used_bytes: u64,
}

/// Returns the host's memory. The part in use is that which is not available for new programs.
pub(super) fn host_memory() -> Option<Space> {
    memory_in(&fs::read_to_string("/proc/meminfo").ok()?)
}

fn memory_in(meminfo: &str) -> Option<Space> {
    let total_kib = number_after(meminfo, "MemTotal:")?;
    let available_kib = number_after(meminfo, "MemAvailable:")?;
    Some(Space {
        size_bytes: total_kib << 10,
        used_bytes: total_kib.saturating_sub(available_kib) << 10,
    })
}

/// Bytes that all disks of a host have transferred.
#[derive(Debug, Clone, Copy)]
pub struct DiskTransfers {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

pub(super) fn disk_transfers() -> Option<DiskTransfers> {
    // Despite their names, these two counters are in KiB.
    let vmstat = fs::read_to_string("/proc/vmstat").ok()?;
    Some(DiskTransfers {
        read_bytes: number_after(&vmstat, "pgpgin ")? << 10,
        written_bytes: number_after(&vmstat, "pgpgout ")? << 10,
    })
}

/// Returns the traffic of the host's network cards. Bridges, bonds, VLANs and taps would count the same packets again.
pub(super) fn host_traffic() -> Traffic {
    let mut devices = traffic::of_devices(std::process::id());
    devices.remove("lo");
    // A host in a container has only virtual devices, so there all of them count.
    if devices.keys().any(|name| is_card(name)) {
        devices.retain(|name, _| is_card(name));
    }
    devices.values().sum()
}

fn is_card(device: &str) -> bool {
    Path::new(&format!("/sys/class/net/{device}/device")).exists()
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

/// Returns the space of the file system of a folder.
pub(super) fn file_system(folder: &Path) -> Option<Space> {
    let disk = nix::sys::statvfs::statvfs(folder).ok()?;
    let used_blocks = disk.blocks().saturating_sub(disk.blocks_free());
    Some(Space {
        size_bytes: disk.blocks().saturating_mul(disk.fragment_size()),
        used_bytes: used_blocks.saturating_mul(disk.fragment_size()),
    })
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
        cpu_ms: ticks_as_ms(cpu_ticks)?,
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
        let memory = Space {
            size_bytes: 8_192_000,
            used_bytes: 2_048_000,
        };
        assert_eq!(memory_in(meminfo), Some(memory));
    }
}

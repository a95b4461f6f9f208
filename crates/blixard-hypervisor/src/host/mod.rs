//! Facts about this host: sizes, clock, accelerator, control groups.

pub(crate) mod cgroup;
pub(crate) mod cores;
pub(crate) mod kvm;
#[cfg(target_arch = "x86_64")]
mod tsc;
pub(crate) mod watchdog;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::folder::{Folder, read_record, write_record};
use crate::identity::boot_id;

/// Time in which guests shut down or are saved with their host. Each guard has a shorter limit for a shutdown.
const GUESTS_STOP_TIME_MAX: Duration = Duration::from_secs(150);

/// Time for which a failed KVM test stays valid. The cause may pass, such as a lack of memory.
const FAILURE_COUNTS: Duration = Duration::from_secs(600);

/// Facts that are valid until the host restarts. Probing them takes a second or two.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Probed {
    boot_id: String,
    /// Device file that the guests were tested on.
    #[serde(default)]
    device: Option<kvm::Device>,
    /// Result of that test: `Ok` when KVM runs guests, otherwise the reason.
    pub(crate) kvm: Result<(), String>,
    /// Time until which a failed test counts.
    #[serde(skip)]
    expires: Option<Instant>,
    /// Frequency of the time stamp counter in kHz.
    pub(crate) tsc_khz: Option<u64>,
}

impl Probed {
    /// Returns true when the test result applies to this device for a caller that asked at `asked`.
    fn is_about(&self, device: kvm::Device, asked: Instant) -> bool {
        self.device == Some(device)
            && (self.kvm.is_ok() || self.expires.is_some_and(|expires| asked < expires))
    }
}

/// Sizes of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFacts {
    /// Number of CPUs that this process may use.
    pub cores: u32,
    /// Memory in MiB that this process and its guests may use. It excludes huge pages, which are reserved for other
    /// programs, and respects the limits of the parent control groups.
    pub memory_mib: u64,
    /// Size of the file system that holds the given path, in bytes.
    pub disk_bytes: u64,
    /// Free space there for this process's user, in bytes.
    pub disk_free_bytes: u64,
}

/// Returns the sizes of this host, and of the file system that holds `path`.
pub fn probe(path: &Path) -> io::Result<HostFacts> {
    let disk = nix::sys::statvfs::statvfs(path)?;
    let cores = std::thread::available_parallelism()?.get();
    Ok(HostFacts {
        cores: u32::try_from(cores).unwrap_or(u32::MAX),
        memory_mib: memory_mib(&std::fs::read_to_string("/proc/meminfo")?)
            .ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))?
            .min(cgroup::memory_allowed_mib().unwrap_or(u64::MAX)),
        disk_bytes: disk.blocks() * disk.fragment_size(),
        disk_free_bytes: disk.blocks_available() * disk.fragment_size(),
    })
}

/// Tests whether KVM runs guests on this host, and returns the reason if it does not. A failed test takes a second or
/// two. `guard_command` is the same as for [`QemuDriver::new`](crate::QemuDriver::new).
pub fn probe_kvm(guard_command: &[OsString]) -> Result<(), String> {
    kvm::open()?;
    kvm::probe(guard_command).map_err(|error| format!("the test could not run: {error}"))?
}

/// Checks whether memory and CPUs of vms can be limited here, and returns the reason if they cannot.
pub fn probe_limits() -> Result<(), String> {
    cgroup::delegated_parent().and_then(|parent| cgroup::enable_controllers(&parent))
}

/// Returns advice for the admin on how to enable limits for VMs, for a host on which [`probe_limits`] fails.
pub fn limits_advice() -> &'static str {
    cgroup::advice()
}

/// Sets the limits of the running VMs of a [`QemuDriver`](crate::QemuDriver) with this `root` again. Before systemd
/// 254, the packaged unit turns off the controllers below its group after each stop, which deletes all limits there.
///
/// # Errors
/// Returns the reason of the first failure, after it has tried all VMs.
pub fn restore_limits(root: &Path) -> Result<(), String> {
    // A new node has no such folder. The driver reports folders and records that cannot be read.
    let folders = std::fs::read_dir(root)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| Folder::new(entry.path()));

    let mut restored = Ok(());
    for folder in folders {
        if let Ok(Some(plan)) = folder.plan()
            && let Ok(group) = plan.group
            && let Ok(Some(launch)) = folder.launch()
        {
            restored = restored.and(cgroup::restore(&group, &folder.with_flash(launch)));
        }
    }
    restored
}

/// Ends the guests of a [`QemuDriver`](crate::QemuDriver) with this `root` if the host shuts down, and waits for them.
///
/// The service manager would send their guards the same signal, but only after it has stopped the network and unmounted
/// the pools on it.
pub fn stop_guests_with_host(root: &Path) {
    let folders = std::fs::read_dir(root).into_iter().flatten().flatten();
    let records = folders.filter_map(|entry| Folder::new(entry.path()).guard().ok()?);
    let guards = Vec::from_iter(records.filter_map(|record| record.guard.open()));
    if guards.is_empty() || !watchdog::is_shutting_down() {
        return;
    }

    // Errors are ignored, because the service manager sends its own signals later.
    for guard in &guards {
        let _ = guard.terminate();
    }
    let deadline = Instant::now() + GUESTS_STOP_TIME_MAX;
    for guard in &guards {
        let _ = guard.wait(deadline.saturating_duration_since(Instant::now()));
    }
}

fn memory_mib(meminfo: &str) -> Option<u64> {
    let total_kib = kib_of(meminfo, "MemTotal:")?;
    // Reserved huge pages cannot serve as ordinary memory, so they are subtracted.
    let huge_kib = kib_of(meminfo, "Hugetlb:").unwrap_or(0);
    Some(total_kib.saturating_sub(huge_kib) / 1024)
}

fn kib_of(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// Measures the time stamp counter, which only x86-64 has.
fn measure_tsc_khz() -> Option<u64> {
    #[cfg(target_arch = "x86_64")]
    return tsc::measure_khz();
    #[cfg(not(target_arch = "x86_64"))]
    None
}

/// Probes the accelerator and the clock. Results from `known`, or from the file `cache` if it was written since the
/// host started, are reused. Access to the KVM device is always checked again, because modules and permissions change
/// while a host runs. `asked` is the time at which the caller began to wait for the result.
pub(crate) fn probe_accelerator(
    guard_command: &[OsString],
    cache: &Path,
    known: Option<Probed>,
    asked: Instant,
) -> io::Result<Probed> {
    let boot_id = boot_id()?;
    // An unreadable cache counts as none.
    let known = known.or_else(|| read_record::<Probed>(cache).ok().flatten());
    let known = known.filter(|known| known.boot_id == boot_id);
    let tsc_khz = match &known {
        Some(known) => known.tsc_khz,
        None => measure_tsc_khz(),
    };

    let found = match kvm::open() {
        Err(why) => Probed {
            boot_id,
            device: None,
            kvm: Err(why),
            expires: None,
            tsc_khz,
        },
        Ok(device) => {
            if let Some(known) = &known
                && known.is_about(device, asked)
            {
                return Ok(known.clone());
            }
            let kvm = kvm::probe(guard_command)?;
            let expires = kvm.is_err().then(|| Instant::now() + FAILURE_COUNTS);
            Probed {
                boot_id,
                device: Some(device),
                kvm,
                expires,
                tsc_khz,
            }
        }
    };
    if known.as_ref() != Some(&found) {
        write_record(cache, &found)?;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sizes_are_read() {
        assert_eq!(
            memory_mib("MemFree: 1 kB\nMemTotal:       24689152 kB\n"),
            Some(24110)
        );
        assert_eq!(
            memory_mib("MemTotal:       24689152 kB\nHugetlb:         2097152 kB\n"),
            Some(22062)
        );
        assert_eq!(memory_mib("MemTotal: many kB\n"), None);
        let facts = probe(Path::new("/")).unwrap();
        assert!(facts.cores >= 1 && facts.memory_mib >= 64);
        assert!(facts.disk_bytes >= facts.disk_free_bytes && facts.disk_bytes > 0);
    }

    #[test]
    fn a_test_result_applies_to_its_device_and_failures_expire() {
        let device = |inode| {
            serde_json::from_value(
                serde_json::json!({ "inode": inode, "changed_s": 1, "changed_ns": 2 }),
            )
        };
        let tested_device: kvm::Device = device(1).unwrap();
        let other: kvm::Device = device(2).unwrap();
        let works = Probed {
            boot_id: String::new(),
            device: Some(tested_device),
            kvm: Ok(()),
            expires: None,
            tsc_khz: None,
        };
        let now = Instant::now();
        assert!(works.is_about(tested_device, now));
        assert!(
            !works.is_about(other, now),
            "the module was loaded again, or the permissions changed"
        );
        let fails = Probed {
            expires: Some(now + FAILURE_COUNTS),
            kvm: Err("too slow".into()),
            ..works
        };
        assert!(fails.is_about(tested_device, now));
        assert!(!fails.is_about(tested_device, now + FAILURE_COUNTS));
        // A result that was read from the cache.
        assert!(
            !Probed {
                expires: None,
                ..fails
            }
            .is_about(tested_device, now)
        );
    }
}

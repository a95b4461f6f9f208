//! Checks of a host: running guests, limiting them, and the speed and space of its disk.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_core::{Hypervisor, VmName};
use nix::sys::resource::{Resource, getrlimit};

use super::{Finding, abilities};

/// Number of flushes to measure, and the time limit for all of them. Enough to include slow ones, and little load for a
/// disk that others use.
const FLUSHES: usize = 100;
const FLUSHES_TIME_MAX: Duration = Duration::from_millis(500);
/// Data written before each flush, as much as for a small log entry.
const BLOCK: [u8; 4096] = [0x5a; 4096];
/// Flush time from which a disk is slow. It delays every write of the cluster on which this node votes.
const FLUSH_SLOW: Duration = Duration::from_millis(25);
/// Flush time from which a disk causes elections.
const FLUSH_TOO_SLOW: Duration = Duration::from_millis(500);
/// Free space below which the disk counts as full. A node that cannot write its log ends.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Free space below which another image does not fit.
const FREE_BYTES_LOW: u64 = 1 << 30;
/// Open files that a node needs at least. It has a few for each peer, vm and image, so these are enough for hundreds.
const OPEN_FILES_LOW: u64 = 4096;

/// Measured facts about a host.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    /// What the host can give to guests, or the reason why that is unknown.
    pub(crate) hypervisor: Result<Hypervisor, String>,
    /// VMs of the node whose guests are emulated.
    pub(crate) emulated: Vec<VmName>,
    /// Success if the resources of VMs can be limited, or the reason why not, with advice. `None` if no real guests are
    /// to run, or no node was asked.
    pub(crate) limits: Option<Result<(), (String, &'static str)>>,
    /// 99th percentile of the disk's flush times.
    pub(crate) flush: Result<Duration, String>,
    /// Free bytes on the disk, and its size.
    pub(crate) space: Result<(u64, u64), String>,
    /// Maximum number of open files of the node. `None` if no node was asked.
    pub(crate) open_files_max: Option<u64>,
}

impl Host {
    /// Checks this host. Blocks, for some seconds at worst.
    pub(crate) fn probe(
        data_dir: &Path,
        hypervisor: io::Result<Hypervisor>,
        is_node: bool,
    ) -> Self {
        let sizes = blixard_hypervisor::probe(data_dir);
        let is_fake = hypervisor
            .as_ref()
            .is_ok_and(|known| known.abilities.is_none());
        let mut limits = None;
        if is_node && !is_fake {
            let probed = blixard_hypervisor::probe_limits();
            limits = Some(probed.map_err(|why| (why, blixard_hypervisor::limits_advice())));
        }
        let open_files_max = match getrlimit(Resource::RLIMIT_NOFILE) {
            Ok((soft, _)) if is_node => Some(soft),
            _ => None,
        };

        Self {
            hypervisor: hypervisor.map_err(|error| error.to_string()),
            emulated: Vec::new(),
            limits,
            flush: flush_time(data_dir).map_err(|error| error.to_string()),
            space: sizes
                .map(|host| (host.disk_free_bytes, host.disk_bytes))
                .map_err(|error| error.to_string()),
            open_files_max,
        }
    }

    /// Returns the findings.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut found = match &self.hypervisor {
            Ok(hypervisor) => abilities::findings(hypervisor),
            Err(why) => vec![Finding::warning(
                "qemu",
                format!("the test of QEMU and KVM has no result: {why}"),
                "try again when the host is less busy, and its disk has space",
            )],
        };
        if self
            .hypervisor
            .as_ref()
            .is_ok_and(|known| known.accelerator == "kvm")
        {
            for name in &self.emulated {
                let says = format!("VM {name} was started without KVM, and is still emulated");
                found.push(Finding::warning(
                    "kvm",
                    says,
                    format!("`blixard vm restart {name}`"),
                ));
            }
        }
        found.extend(self.limits.as_ref().map(|limits| match limits {
            Ok(()) => Finding::ok(
                "limits",
                "VMs that start here get limits for memory and CPU",
            ),
            Err((why, advice)) => Finding::warning(
                "limits",
                format!("memory and CPU of VMs are not limited: {why}"),
                *advice,
            ),
        }));
        found.push(self.space_finding());
        found.push(self.flush_finding());
        found.extend(self.open_files_max.map(|max| match max {
            0..OPEN_FILES_LOW => Finding::warning(
                "files",
                format!("the node may open {max} files, too few for many VMs and peers"),
                "raise the limit: LimitNOFILE= in the systemd unit, or `ulimit -n` in the shell that starts the node",
            ),
            _ => Finding::ok("files", format!("the node may open {max} files")),
        }));
        found
    }

    fn space_finding(&self) -> Finding {
        let advice = "free some space: `blixard image cache` shows the space that images use, and cache.max limits it";
        match &self.space {
            Err(why) => Finding::failure(
                "space",
                format!("the free space of the data directory is unknown: {why}"),
                "mount its disk, or name another data directory with --data-dir",
            ),
            Ok((free, size)) => {
                let says = format!(
                    "{} MiB of {} MiB are free on the disk of the data directory",
                    free >> 20,
                    size >> 20
                );
                match free {
                    0..FREE_BYTES_MIN => {
                        Finding::failure("space", format!("the disk is full: {says}"), advice)
                    }
                    0..FREE_BYTES_LOW => Finding::warning("space", says, advice),
                    _ => Finding::ok("space", says),
                }
            }
        }
    }

    fn flush_finding(&self) -> Finding {
        let advice = "writes of the cluster wait for flushes: use a faster disk, or stop other programs that write to this one";
        match &self.flush {
            Err(why) => Finding::failure(
                "disk",
                format!("nothing can be written to the data directory: {why}"),
                "check that the disk has free space and is writable, and that the node's user owns the directory",
            ),
            Ok(time) => {
                let tenths = time.as_micros() / 100;
                let says = format!(
                    "99 of 100 flushes of the disk take at most {}.{} ms",
                    tenths / 10,
                    tenths % 10
                );
                match time {
                    time if *time >= FLUSH_TOO_SLOW => {
                        Finding::failure("disk", format!("{says}: this causes elections"), advice)
                    }
                    time if *time >= FLUSH_SLOW => Finding::warning("disk", says, advice),
                    _ => Finding::ok("disk", says),
                }
            }
        }
    }
}

/// Writes and flushes a small file repeatedly. Returns the 99th percentile of the times.
fn flush_time(dir: &Path) -> io::Result<Duration> {
    let mut number = [0; 8];
    getrandom::fill(&mut number).map_err(io::Error::other)?;
    let path = dir.join(format!("flush-{:016x}", u64::from_le_bytes(number)));
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&path)?;
    // The kernel deletes the unlinked file when this process ends, however it ends.
    std::fs::remove_file(&path)?;
    let begun = Instant::now();
    let mut times = Vec::with_capacity(FLUSHES);
    // Measures at least once, even if the process was paused for longer than the time limit.
    loop {
        let start = Instant::now();
        file.write_all(&BLOCK)?;
        file.sync_data()?;
        times.push(start.elapsed());
        if times.len() >= FLUSHES || begun.elapsed() >= FLUSHES_TIME_MAX {
            break;
        }
    }
    times.sort();
    Ok(times[(times.len() * 99 / 100).min(times.len() - 1)])
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::Severity;
    use super::*;

    fn hypervisor(accelerator: &str) -> Hypervisor {
        let mut hypervisor = Hypervisor::default();
        hypervisor.accelerator = accelerator.to_owned();
        let host = hypervisor.abilities.get_or_insert_default();
        if accelerator != "kvm" {
            host.add_lack(blixard_core::HostFeature::Kvm, "no device", "turn it on");
        }
        hypervisor
    }

    fn fine() -> Host {
        Host {
            hypervisor: Ok(hypervisor("kvm")),
            emulated: Vec::new(),
            limits: Some(Ok(())),
            flush: Ok(Duration::from_micros(130)),
            space: Ok((100 << 30, 400 << 30)),
            open_files_max: Some(1 << 20),
        }
    }

    /// Returns the findings that are not ok.
    fn faults(host: &Host) -> Vec<(String, Severity)> {
        let findings = host
            .findings()
            .into_iter()
            .filter(|finding| finding.severity != Severity::Ok);
        findings
            .inspect(|finding| assert!(finding.advice.is_some()))
            .map(|f| (f.about, f.severity))
            .collect()
    }

    #[test]
    fn each_problem_of_a_host_is_found() {
        use Severity::{Failure, Warning};
        assert_eq!(faults(&fine()), []);
        let broken = [
            (
                Host {
                    emulated: vec!["web".parse().unwrap()],
                    ..fine()
                },
                "kvm",
                Warning,
            ),
            (
                Host {
                    hypervisor: Ok(hypervisor("tcg")),
                    ..fine()
                },
                "kvm",
                Warning,
            ),
            (
                Host {
                    limits: Some(Err(("no control group".into(), "delegate one"))),
                    ..fine()
                },
                "limits",
                Warning,
            ),
            (
                Host {
                    space: Ok((1 << 20, 400 << 20)),
                    ..fine()
                },
                "space",
                Failure,
            ),
            (
                Host {
                    space: Ok((500 << 20, 400 << 30)),
                    ..fine()
                },
                "space",
                Warning,
            ),
            (
                Host {
                    flush: Ok(Duration::from_millis(80)),
                    ..fine()
                },
                "disk",
                Warning,
            ),
            (
                Host {
                    flush: Ok(Duration::from_secs(1)),
                    ..fine()
                },
                "disk",
                Failure,
            ),
            (
                Host {
                    flush: Err("No space left on device".into()),
                    ..fine()
                },
                "disk",
                Failure,
            ),
            (
                Host {
                    open_files_max: Some(1024),
                    ..fine()
                },
                "files",
                Warning,
            ),
        ];
        for (host, about, severity) in broken {
            assert_eq!(faults(&host), [(about.to_owned(), severity)]);
        }
    }

    #[test]
    fn measuring_flushes_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(flush_time(dir.path()).unwrap() > Duration::ZERO);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(flush_time(&dir.path().join("missing")).is_err());
    }
}

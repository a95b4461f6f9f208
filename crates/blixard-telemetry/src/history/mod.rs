//! Resource metrics of this node and its VMs: measures them at intervals, and keeps two days of them on disk.
//!
//! The folder has the file `node`, and one file for each VM that is named by its id. The metrics serve only graphs, so
//! a failure to store them is logged once and leaves a gap.

mod kernel;
mod readings;
mod ring;
mod usage;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use blixard_api::{HistoryView, SampleView};
use blixard_consensus::Raft;
use blixard_core::{UnixMs, VmId};
use blixard_hypervisor::{ObservedVm, VmDriver, VmState};
use blixard_runtime::traffic::Traffic;
use blixard_runtime::{clock, tasks};
use blixard_transport::Transport;
use parking_lot::Mutex;
use tokio::sync::watch;

use kernel::HostTicks;
pub use kernel::{DiskTransfers, Space};
pub use readings::{HostReading, Readings, VmReading};
use ring::{KEPT_S, STEP_S};

const NODE_FILE: &str = "node";
/// Time from the start of a node to its first sample.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// Most samples of an answer. A graph shows no more.
const SAMPLES_MAX: u32 = 360;

/// Stored metrics. Cheap to clone.
#[derive(Debug, Clone)]
pub struct History {
    folder: Arc<Path>,
    recorded: watch::Sender<()>,
    /// Alive while the metrics are being recorded.
    measured: Arc<Mutex<Weak<Measured>>>,
    /// Counters of the step before the last one, so that a rate covers at least one step.
    baselines: Arc<Mutex<usage::Baselines>>,
    /// Last answer to a monitoring system.
    readings: Arc<Mutex<Option<Arc<Readings>>>>,
}

/// Sources of the metrics.
#[derive(Clone)]
pub struct Measured {
    /// State of the cluster, which lists the VMs of this node.
    pub raft: Raft,
    /// Endpoint that counts the traffic.
    pub transport: Transport,
    /// Driver that runs the guests.
    pub driver: Arc<dyn VmDriver>,
    /// Root folder of the driver, with one folder for each VM.
    pub vms: PathBuf,
    /// Reads the traffic of the guests that have counters. It may block.
    pub traffic_of_guests: Arc<dyn Fn() -> BTreeMap<VmId, Traffic> + Send + Sync>,
}

/// Counters at one moment. A sample has the rates between two such moments.
struct Counters {
    at: Instant,
    host: HostTicks,
    sent_bytes: u64,
    received_bytes: u64,
    /// CPU time of each hypervisor, by process id and start time.
    cpu_ms: BTreeMap<(u32, u64), u64>,
    guests: BTreeMap<VmId, Traffic>,
}

impl History {
    /// Creates a history that keeps its files in `folder`.
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.into(),
            recorded: watch::Sender::new(()),
            measured: Arc::default(),
            baselines: Arc::default(),
            readings: Arc::default(),
        }
    }

    /// Notifies when samples have been stored.
    pub fn recorded(&self) -> watch::Receiver<()> {
        self.recorded.subscribe()
    }

    /// Returns the metrics of a VM over the last seconds, or without a VM those of the node.
    pub async fn read(&self, vm: Option<VmId>, span_s: u32) -> io::Result<HistoryView> {
        let path = match vm {
            Some(vm) => self.folder.join(vm.to_string()),
            None => self.folder.join(NODE_FILE),
        };
        let now = clock::now();
        let span_s = span_s.clamp(STEP_S, KEPT_S);
        let from = UnixMs(now.0.saturating_sub(u64::from(span_s) * 1000));
        let samples = tasks::blocking(move || ring::read(&path, from, now)).await??;
        let step_s = span_s.div_ceil(SAMPLES_MAX).next_multiple_of(STEP_S);
        Ok(HistoryView {
            step_s,
            now,
            samples: averages(&samples, step_s),
        })
    }

    /// Measures and stores the metrics. Never returns.
    pub async fn record(self, measured: Measured) {
        let measured = Arc::new(measured);
        *self.measured.lock() = Arc::downgrade(&measured);
        let mut earlier = None;
        let mut is_failing = false;
        loop {
            let history = self.clone();
            let measured = measured.clone();
            let is_first = earlier.is_none();
            let step = tasks::blocking(move || history.step(&measured, earlier.as_ref()));
            let Ok((counters, stored)) = step.await else {
                return;
            };
            if !is_failing && let Err(error) = &stored {
                tracing::warn!(%error, "failed to store the figures of this node; its graphs will have a gap");
            }
            earlier = Some(counters);
            is_failing = stored.is_err();
            self.recorded.send_replace(());
            let wait = if is_first {
                FIRST_WAIT
            } else {
                until_next_step(clock::now())
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Reads the counters, and stores the samples since the earlier ones.
    fn step(&self, measured: &Measured, earlier: Option<&Counters>) -> (Counters, io::Result<()>) {
        let traffic = measured.transport.traffic();
        let at = clock::now();
        let mut now = Counters {
            at: Instant::now(),
            host: kernel::host_ticks().unwrap_or_default(),
            sent_bytes: traffic.sent_bytes.values().sum(),
            received_bytes: traffic.received_bytes.values().sum(),
            cpu_ms: BTreeMap::new(),
            guests: (measured.traffic_of_guests)(),
        };
        if let Some(earlier) = earlier {
            let earlier_ms = at.0.saturating_sub(elapsed_ms(earlier, &now));
            let baselines = earlier
                .cpu_ms
                .iter()
                .map(|(process, cpu_ms)| (*process, (earlier_ms, *cpu_ms)))
                .collect();
            *self.baselines.lock() = baselines;
        }

        let vms = measured.driver.list();
        let mut samples = Vec::new();
        for vm in vms.iter().flatten() {
            if let Some(sample) = vm_sample(measured, vm, at, earlier, &mut now) {
                samples.push((vm.vm.as_str(), sample));
            }
        }
        if let Some(earlier) = earlier {
            samples.push((NODE_FILE, node_sample(&measured.vms, at, earlier, &now)));
        }
        (now, self.store(&samples, vms.as_deref().ok()))
    }

    /// Writes each sample to the file of its name. `vms` has all VMs of this host, if the driver could list them.
    fn store(&self, samples: &[(&str, SampleView)], vms: Option<&[ObservedVm]>) -> io::Result<()> {
        std::fs::create_dir_all(&self.folder)?;
        // This also closes a folder that release 0.2.0 has left open to all users.
        std::fs::set_permissions(&self.folder, std::fs::Permissions::from_mode(0o700))?;
        if let Some(vms) = vms {
            self.remove_others(vms)?;
        }
        for (name, sample) in samples {
            ring::write(&self.folder.join(name), sample)?;
        }
        Ok(())
    }

    /// Removes the files of VMs that are no longer on this host.
    fn remove_others(&self, vms: &[ObservedVm]) -> io::Result<()> {
        for entry in std::fs::read_dir(&self.folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // A driver lists its VMs in the order of their ids.
            if name.parse::<VmId>().is_ok() && vms.binary_search_by(|vm| vm.vm.cmp(&name)).is_err()
            {
                std::fs::remove_file(self.folder.join(name))?;
            }
        }
        Ok(())
    }
}

/// Returns the wait until the middle of the next step. A timer that is a little early or late still meets that step.
fn until_next_step(now: UnixMs) -> Duration {
    let step_ms = u64::from(STEP_S) * 1000;
    Duration::from_millis(step_ms - now.0 % step_ms + step_ms / 2)
}

fn elapsed_ms(earlier: &Counters, now: &Counters) -> u64 {
    u64::try_from(now.at.duration_since(earlier.at).as_millis()).unwrap_or(u64::MAX)
}

/// Returns `part` in thousandths of `whole`, which is also an amount per second if `whole` is in milliseconds.
fn per_thousand(part: u64, whole: u64) -> u64 {
    part.saturating_mul(1000) / whole.max(1)
}

fn node_sample(folder: &Path, at: UnixMs, earlier: &Counters, now: &Counters) -> SampleView {
    let span_ms = elapsed_ms(earlier, now);
    let sent_bytes = now.sent_bytes.saturating_sub(earlier.sent_bytes);
    let received_bytes = now.received_bytes.saturating_sub(earlier.received_bytes);
    let busy = now.host.busy.saturating_sub(earlier.host.busy);
    let all = now.host.all.saturating_sub(earlier.host.all);
    SampleView {
        at,
        cpu_permille: per_thousand(busy, all).min(1000),
        memory_bytes: kernel::host_memory().unwrap_or_default().used_bytes,
        disk_bytes: kernel::file_system(folder).unwrap_or_default().used_bytes,
        sent_bytes_per_s: Some(per_thousand(sent_bytes, span_ms)),
        received_bytes_per_s: Some(per_thousand(received_bytes, span_ms)),
    }
}

/// Adds the counter of a running VM to `now`, and returns its sample.
fn vm_sample(
    measured: &Measured,
    vm: &ObservedVm,
    at: UnixMs,
    earlier: Option<&Counters>,
    now: &mut Counters,
) -> Option<SampleView> {
    let VmState::Running(running) = &vm.state else {
        return None;
    };
    // The fake driver has no processes.
    let used = if running.pid == 0 {
        kernel::ProcessUse::default()
    } else {
        kernel::process_use(running.pid)?
    };
    let process = (running.pid, running.since_ms);
    now.cpu_ms.insert(process, used.cpu_ms);
    let earlier = earlier?;
    let (cpu_ms, span_ms) = match earlier.cpu_ms.get(&process) {
        Some(before) => (
            used.cpu_ms.saturating_sub(*before),
            elapsed_ms(earlier, now),
        ),
        None => (used.cpu_ms, at.0.saturating_sub(running.since_ms)),
    };
    let id: VmId = vm.vm.parse().ok()?;
    let vcpus = measured
        .raft
        .read(|state| state.vms.get(&id).map(|vm| vm.reserved().vcpus))?;
    let traffic = traffic_between(earlier, now, id);
    let step_ms = elapsed_ms(earlier, now);
    Some(SampleView {
        at,
        // The hypervisor's own threads add to those of the guest's vCPUs.
        cpu_permille: per_thousand(cpu_ms, span_ms.saturating_mul(vcpus)).min(1000),
        memory_bytes: used.resident_bytes,
        disk_bytes: kernel::folder_bytes(&measured.vms.join(&vm.vm)).unwrap_or(0),
        sent_bytes_per_s: traffic.map(|traffic| per_thousand(traffic.sent_bytes, step_ms)),
        received_bytes_per_s: traffic.map(|traffic| per_thousand(traffic.received_bytes, step_ms)),
    })
}

/// Returns the traffic of a guest between two moments, if that guest has counters.
fn traffic_between(earlier: &Counters, now: &Counters, vm: VmId) -> Option<Traffic> {
    let now = now.guests.get(&vm)?;
    // Without earlier counters, the total may be that of many steps: a router keeps them while its node restarts.
    let earlier = earlier.guests.get(&vm)?;
    // The counters begin at 0 with each new tap.
    Some(Traffic {
        sent_bytes: now.sent_bytes.checked_sub(earlier.sent_bytes)?,
        received_bytes: now.received_bytes.checked_sub(earlier.received_bytes)?,
    })
}

/// Returns one sample for each step that has any.
fn averages(samples: &[SampleView], step_s: u32) -> Vec<SampleView> {
    let step_ms = u64::from(step_s) * 1000;
    let groups = samples.chunk_by(|one, other| one.at.0 / step_ms == other.at.0 / step_ms);
    groups.filter_map(average).collect()
}

fn average(group: &[SampleView]) -> Option<SampleView> {
    Some(SampleView {
        at: group.last()?.at,
        cpu_permille: mean(group, |sample| Some(sample.cpu_permille))?,
        memory_bytes: mean(group, |sample| Some(sample.memory_bytes))?,
        disk_bytes: mean(group, |sample| Some(sample.disk_bytes))?,
        sent_bytes_per_s: mean(group, |sample| sample.sent_bytes_per_s),
        received_bytes_per_s: mean(group, |sample| sample.received_bytes_per_s),
    })
}

/// Returns the mean of a metric, unless a sample lacks that metric. The group must not be empty.
fn mean(group: &[SampleView], metric: fn(&SampleView) -> Option<u64>) -> Option<u64> {
    let mut sum: u64 = 0;
    for sample in group {
        sum = sum.saturating_add(metric(sample)?);
    }
    Some(sum / group.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_one_step_are_averaged_and_gaps_stay() {
        let sample = |second: u64, value| SampleView {
            at: UnixMs(second * 1000),
            cpu_permille: value,
            memory_bytes: 2 * value,
            disk_bytes: 3 * value,
            sent_bytes_per_s: Some(4 * value),
            received_bytes_per_s: None,
        };
        let samples = [sample(15, 100), sample(45, 300), sample(195, 50)];
        assert_eq!(averages(&samples, 60), [sample(45, 200), sample(195, 50)]);
        assert_eq!(averages(&samples, 30), samples);
    }

    #[test]
    fn each_step_gets_one_sample() {
        for (now, wait_ms) in [
            (0, 45_000),
            (14_990, 30_010),
            (15_010, 29_990),
            (29_999, 15_001),
        ] {
            assert_eq!(until_next_step(UnixMs(now)), Duration::from_millis(wait_ms));
        }
    }
}

//! Reads the counters and levels of this host and of its running VMs, for a monitoring system.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{VmId, VmName};
use blixard_hypervisor::{ObservedVm, VmState};
use blixard_runtime::traffic::Traffic;

use super::kernel::{self, DiskTransfers, Space};
use super::{History, Measured};

/// Time for which readings are reused. Their readers need no key, and must not be able to keep a host busy.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// Use of a host and of its VMs at one moment.
#[derive(Debug)]
pub struct Readings {
    taken_at: Instant,
    /// Use of the whole host.
    pub host: HostReading,
    /// Use of each running VM.
    pub vms: Vec<VmReading>,
}

/// Use of a host. A value that the kernel does not give is `None`.
#[derive(Debug)]
pub struct HostReading {
    /// Number of CPUs.
    pub cpus: Option<u64>,
    /// Busy time of all CPUs since the host's boot.
    pub cpu_time: Option<Duration>,
    /// Memory. Caches do not count as used.
    pub memory: Option<Space>,
    /// File system of the data directory.
    pub disk: Option<Space>,
    /// Transfers of all disks since the host's boot.
    pub disk_transfers: Option<DiskTransfers>,
    /// Traffic of the network cards since the host's boot.
    pub network: Traffic,
}

/// Use of a running VM.
#[derive(Debug)]
pub struct VmReading {
    /// Name of the VM.
    pub name: VmName,
    /// Number of virtual CPUs.
    pub cpus: u64,
    /// CPU time of the hypervisor since its start.
    pub cpu_time: Duration,
    /// Memory of the host that the hypervisor uses.
    pub memory_bytes: u64,
    /// Space of the VM's own files.
    pub disk_bytes: u64,
    /// Traffic of the guest's cards; `None` on the user-mode network.
    pub network: Option<Traffic>,
}

impl History {
    /// Returns the present use, or `None` until the node has started to measure. It blocks.
    pub fn readings(&self) -> Option<Arc<Readings>> {
        let measured = self.measured.lock().upgrade()?;
        // The lock is held during a measurement, so that concurrent readers share that measurement.
        let mut last = self.readings.lock();
        match &*last {
            Some(readings) if readings.taken_at.elapsed() < FRESH_FOR => {}
            _ => *last = Some(Arc::new(read(&measured))),
        }
        last.clone()
    }
}

fn read(measured: &Measured) -> Readings {
    let traffic = (measured.traffic_of_guests)();
    let mut vms = Vec::new();
    for vm in measured.driver.list().unwrap_or_default() {
        if let Ok(id) = vm.vm.parse() {
            vms.extend(read_vm(measured, id, &vm, traffic.get(&id).copied()));
        }
    }

    let host = HostReading {
        cpus: kernel::host_cpus(),
        cpu_time: kernel::host_cpu_time(),
        memory: kernel::host_memory(),
        disk: kernel::file_system(&measured.vms),
        disk_transfers: kernel::disk_transfers(),
        network: kernel::host_traffic(),
    };
    Readings {
        taken_at: Instant::now(),
        host,
        vms,
    }
}

/// Returns `None` for a VM that does not run.
fn read_vm(
    measured: &Measured,
    id: VmId,
    observed: &ObservedVm,
    mut network: Option<Traffic>,
) -> Option<VmReading> {
    let VmState::Running(running) = &observed.state else {
        return None;
    };
    // A guest of the fake driver has no process, and uses nothing.
    let process = if running.pid == 0 {
        network = Some(Traffic::default());
        kernel::ProcessUse::default()
    } else {
        kernel::process_use(running.pid)?
    };
    let (name, cpus) = measured.raft.read(|state| {
        let vm = state.vms.get(&id)?;
        Some((vm.name.clone(), vm.reserved().vcpus))
    })?;

    Some(VmReading {
        name,
        cpus,
        cpu_time: Duration::from_millis(process.cpu_ms),
        memory_bytes: process.resident_bytes,
        disk_bytes: kernel::folder_bytes(&measured.vms.join(&observed.vm)).unwrap_or(0),
        network,
    })
}

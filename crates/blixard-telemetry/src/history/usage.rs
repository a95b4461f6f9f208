//! Measures the resources that the VMs of this host use now.

use std::collections::BTreeMap;

use blixard_api::UsageView;
use blixard_hypervisor::{ObservedVm, VmState};
use blixard_runtime::clock;

use super::{History, Measured, kernel, per_thousand};

/// For each hypervisor, by process id and start time: a time and the CPU time until then, both in milliseconds.
pub(super) type Baselines = BTreeMap<(u32, u64), (u64, u64)>;

impl History {
    /// Returns the use of each VM that has a process or a disk here. It blocks.
    pub fn usage(&self) -> Vec<UsageView> {
        let measured = self.measured.lock().upgrade();
        let Some(measured) = measured else {
            return Vec::new();
        };
        let baselines = self.baselines.lock().clone();
        measured
            .driver
            .list()
            .unwrap_or_default()
            .iter()
            .filter_map(|vm| usage(&measured, &baselines, vm))
            .collect()
    }
}

fn usage(measured: &Measured, baselines: &Baselines, vm: &ObservedVm) -> Option<UsageView> {
    let id = vm.vm.parse().ok()?;
    let folder = measured.vms.join(&vm.vm);
    let mut view = UsageView::new(id, kernel::folder_bytes(&folder)?);
    let VmState::Running(running) = &vm.state else {
        return folder.join("disk.qcow2").exists().then_some(view);
    };

    let used = kernel::process_use(running.pid)?;
    let (since_ms, cpu_ms) = baselines
        .get(&(running.pid, running.since_ms))
        .copied()
        .unwrap_or((running.since_ms, 0));
    let vcpus = measured
        .raft
        .read(|state| state.vms.get(&id).map(|vm| vm.reserved().vcpus))?;
    let available_ms = clock::now()
        .0
        .saturating_sub(since_ms)
        .saturating_mul(vcpus);
    view.cpu_permille =
        Some(per_thousand(used.cpu_ms.saturating_sub(cpu_ms), available_ms).min(1000));
    view.memory_bytes = Some(used.resident_bytes);
    Some(view)
}

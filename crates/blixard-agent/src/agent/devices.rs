//! Gives guests the USB devices that come back, gives unused PCI devices back to the host, and reports on both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::limits::REASON_BYTES_MAX;
use blixard_core::{
    Change, Device, DeviceChange, DeviceDefinition, DeviceName, NodeId, PciAddress, PciGroup,
    State, Vm, VmDefinition, VmId,
};
use blixard_hypervisor::GuestError;
use blixard_hypervisor::passthrough::HostDevices;

use super::Agent;

/// Interval at which the devices are checked, while the host has named ones.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Interval without them. A guest may still have a PCI device whose name was removed.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(60);

/// Interval at which a guest is offered a USB device that it could not get.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// Returns the PCI devices of a VM on a node.
pub(super) fn pci_groups(
    state: &State,
    me: NodeId,
    definition: &VmDefinition,
) -> anyhow::Result<Vec<PciGroup>> {
    let mut groups = Vec::new();
    for name in &definition.hardware.devices {
        let device = state.devices.get(me, name);
        let device = device.with_context(|| format!("node {me} has no device {name}"))?;
        groups.extend(device.is_pci().then(|| device.group.clone()));
    }
    Ok(groups)
}

fn usb_devices(state: &State, me: NodeId, vm: &Vm) -> Vec<DeviceDefinition> {
    let definition = state.definition(vm);
    let named = definition
        .hardware
        .devices
        .iter()
        .filter_map(|name| state.devices.get(me, name));
    named
        .filter(|it| !it.is_pci())
        .map(|it| it.definition.clone())
        .collect()
}

/// Returns the named devices of a node, each with the VM that lists it and has a guest, or is to get one.
fn named_devices(state: &State, me: NodeId) -> Vec<(Device, Option<VmId>)> {
    let with_user = |device: &Device| {
        let vm = state.vm_with_device(me, &device.definition.name);
        let active = vm.filter(|vm| vm.should_run() || vm.may_have_guest());
        (device.clone(), active.map(|vm| vm.id))
    };
    state.devices.of(me).map(with_user).collect()
}

impl Agent {
    /// Gives a running guest the USB devices of its VM, as far as they are plugged in.
    pub(super) async fn plug_usb_devices(&self, vm: VmId) -> Result<(), GuestError> {
        let read = |state: &State| Some(usb_devices(state, self.inner.me, state.vms.get(&vm)?));
        let devices = self.inner.raft.read(read).ok_or(GuestError::NotRunning)?;
        let names = Vec::from_iter(devices.iter().map(|it| it.name.clone()));
        let result = self
            .blocking(move |driver| driver.set_usb_devices(&vm.to_string(), &devices))
            .await;

        let known = &mut self.agent_state().usb_failures;
        for name in names {
            let failure = match &result {
                Ok(failures) => failures.get(&name).cloned(),
                Err(GuestError::NotRunning) => None,
                Err(error @ GuestError::NeedsRestart(_)) => {
                    Some(format!("{error}: restart the VM"))
                }
                Err(error) => Some(error.to_string()),
            };
            match failure {
                Some(reason) => known.insert(name, reason),
                None => known.remove(&name),
            };
        }
        result.map(drop)
    }

    /// Looks after the named devices of this host. Never returns.
    pub async fn watch_devices(self) {
        let raft = &self.inner.raft;
        let me = self.inner.me;
        // An older state would take devices from guests that have them.
        while raft.barrier().await.is_err() {
            tokio::time::sleep(CHECK_EVERY).await;
        }

        let mut applied = raft.watch();
        let mut plugged = (Vec::new(), Vec::new());
        let mut plugged_at = Instant::now();
        let mut last_failure = None;
        loop {
            let named = raft.read(|state| named_devices(state, me));
            let failure = self
                .return_pci_devices(&named)
                .await
                .err()
                .map(|it| it.to_string());
            if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(error, "cannot give a PCI device back to the host; retrying");
            }
            last_failure = failure;

            if named.is_empty() {
                let is_named = async {
                    applied.notice();
                    while raft.read(|state| state.devices.of(me).next().is_none()) {
                        applied.changed().await;
                        applied.notice();
                    }
                };
                let _ = tokio::time::timeout(IDLE_CHECK_EVERY, is_named).await;
                continue;
            }

            let used = named.iter().filter(|(device, _)| !device.is_pci());
            let used =
                Vec::from_iter(used.filter_map(|(it, vm)| Some((it.definition.clone(), (*vm)?))));
            let present = (
                used,
                self.blocking(|_| HostDevices::default().usb_numbers())
                    .await,
            );
            let has_failed = !self.agent_state().usb_failures.is_empty();
            if present != plugged || has_failed && plugged_at.elapsed() > RETRY_EVERY {
                for vm in BTreeSet::from_iter(present.0.iter().map(|(_, vm)| *vm)) {
                    // The report below has the reason of a failure.
                    let _ = self.plug_usb_devices(vm).await;
                }
                plugged = present;
                plugged_at = Instant::now();
            }
            self.report_devices(named).await;
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// A device stays with VFIO between two boots of its guest, or the host would find the guest's disks on it.
    async fn return_pci_devices(&self, named: &[(Device, Option<VmId>)]) -> std::io::Result<()> {
        let used = named.iter().filter(|(_, vm)| vm.is_some());
        let kept: BTreeSet<PciAddress> =
            used.flat_map(|(it, _)| it.group.keys().cloned()).collect();
        self.blocking(move |driver| driver.return_pci_devices(&kept))
            .await
    }

    async fn report_devices(&self, named: Vec<(Device, Option<VmId>)>) {
        let failures = {
            let is_used = |name: &DeviceName| {
                named
                    .iter()
                    .any(|(it, vm)| it.definition.name == *name && vm.is_some())
            };
            let failures = &mut self.agent_state().usb_failures;
            failures.retain(|name, _| is_used(name));
            failures.clone()
        };
        let changed = move |driver: &dyn blixard_hypervisor::VmDriver| {
            let has_usb = named.iter().any(|(device, _)| !device.is_pci());
            let usb_obstacle = if has_usb { driver.usb_obstacle() } else { None };
            let mut problems = BTreeMap::new();
            let mut has_changed = false;
            for (device, _) in &named {
                let name = &device.definition.name;
                let problem = usb_obstacle
                    .clone()
                    .filter(|_| !device.is_pci())
                    .or_else(|| HostDevices::default().problem_of(device))
                    .or(failures.get(name).cloned());
                let problem =
                    problem.map(|it| it[..it.floor_char_boundary(REASON_BYTES_MAX)].to_owned());
                has_changed |= problem != device.problem;
                problems.extend(problem.map(|it| (name.clone(), it)));
            }
            has_changed.then_some(problems)
        };

        if let Some(problems) = self.blocking(changed).await {
            let node = self.inner.me;
            let change = Change::Device(DeviceChange::Report(node, problems));
            // After a failure, the next round reports again.
            let _ = self.propose(change).await;
        }
    }
}

//! Gives guests the USB devices that come back, gives unused PCI devices back to the host, and reports on both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::limits::REASON_BYTES_MAX;
use blixard_core::{
    Change, Device, DeviceChange, DeviceDefinition, DeviceName, NodeId, PciAddress, PciGroup,
    State, Vm, VmDefinition, VmId,
};
use blixard_hypervisor::passthrough::HostDevices;
use blixard_hypervisor::{GuestError, VmDriver};

use super::Agent;

/// Interval at which the devices are checked, while the host has named ones.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Interval of the checks while the host has no named devices. A guest may still have a PCI device whose name was
/// removed.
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
        if device.is_pci() {
            groups.push(device.group.clone());
        }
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
        .filter(|device| !device.is_pci())
        .map(|device| device.definition.clone())
        .collect()
}

/// Device of this host that has a name in the cluster.
struct NamedDevice {
    device: Device,
    /// VM that lists the device, if that VM has a guest or is to get one.
    user: Option<VmId>,
}

fn named_devices(state: &State, me: NodeId) -> Vec<NamedDevice> {
    let mut named = Vec::new();
    for device in state.devices.of(me) {
        let user = match state.vm_with_device(me, &device.definition.name) {
            Some(vm) if vm.should_run() || vm.may_have_guest() => Some(vm.id),
            _ => None,
        };
        named.push(NamedDevice {
            device: device.clone(),
            user,
        });
    }
    named
}

/// Returns the USB devices that guests should have, each with its VM.
fn used_usb_devices(named: &[NamedDevice]) -> Vec<(DeviceDefinition, VmId)> {
    let mut used = Vec::new();
    for NamedDevice { device, user } in named {
        if !device.is_pci()
            && let Some(vm) = user
        {
            used.push((device.definition.clone(), *vm));
        }
    }
    used
}

/// Returns the problems of all named devices, or `None` if the state already has exactly these problems. Blocks.
fn changed_problems(
    driver: &dyn VmDriver,
    named: &[NamedDevice],
    usb_failures: &BTreeMap<DeviceName, String>,
) -> Option<BTreeMap<DeviceName, String>> {
    let has_usb = named.iter().any(|named| !named.device.is_pci());
    let usb_obstacle = if has_usb { driver.usb_obstacle() } else { None };

    let mut problems = BTreeMap::new();
    let mut has_changed = false;
    for NamedDevice { device, .. } in named {
        let name = &device.definition.name;
        let mut problem = if !device.is_pci() && usb_obstacle.is_some() {
            usb_obstacle.clone()
        } else {
            let of_host = HostDevices::default().problem_of(device);
            of_host.or(usb_failures.get(name).cloned())
        };
        if let Some(text) = &mut problem {
            text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
            problems.insert(name.clone(), text.clone());
        }
        has_changed |= problem != device.problem;
    }
    has_changed.then_some(problems)
}

impl Agent {
    /// Gives a running guest the USB devices of its VM, as far as they are plugged in.
    pub(super) async fn plug_usb_devices(&self, vm: VmId) -> Result<(), GuestError> {
        let devices = self
            .inner
            .raft
            .read(|state| Some(usb_devices(state, self.inner.me, state.vms.get(&vm)?)));
        let devices = devices.ok_or(GuestError::NotRunning)?;
        let names = Vec::from_iter(devices.iter().map(|device| device.name.clone()));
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

    /// Watches the named devices of this host. Never returns.
    pub async fn watch_devices(self) {
        let raft = &self.inner.raft;
        let me = self.inner.me;
        // Catch up with the cluster first. With an outdated state, this loop would take devices away from their guests.
        while raft.barrier().await.is_err() {
            tokio::time::sleep(CHECK_EVERY).await;
        }

        // The assignments of USB devices to VMs, and the host's USB devices, when the guests last got their devices.
        let mut plugged = (Vec::new(), Vec::new());
        let mut plugged_at = Instant::now();
        let mut last_failure = None;
        loop {
            let named = raft.read(|state| named_devices(state, me));
            let returned = self.return_pci_devices(&named).await;
            let failure = returned.err().map(|error| error.to_string());
            if failure != last_failure
                && let Some(error) = &failure
            {
                tracing::warn!(error, "cannot give a PCI device back to the host; retrying");
            }
            last_failure = failure;

            if named.is_empty() {
                let first_device = self.await_state(|state| state.devices.of(me).next().is_some());
                let _ = tokio::time::timeout(IDLE_CHECK_EVERY, first_device).await;
                continue;
            }

            // The guests get their devices again when either the assignments or the host's USB devices have changed.
            let usb_numbers = self.blocking(|_| HostDevices::default().usb_numbers());
            let present = (used_usb_devices(&named), usb_numbers.await);
            let has_failed = !self.agent_state().usb_failures.is_empty();
            let is_retry_due = has_failed && plugged_at.elapsed() > RETRY_EVERY;
            if present != plugged || is_retry_due {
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

    /// Gives the PCI devices that no VM uses back to the host. A device stays with VFIO between two boots of its guest,
    /// because the host would otherwise find the guest's disks on it.
    async fn return_pci_devices(&self, named: &[NamedDevice]) -> std::io::Result<()> {
        let used = named.iter().filter(|named| named.user.is_some());
        let kept: BTreeSet<PciAddress> = used
            .flat_map(|named| named.device.group.keys().cloned())
            .collect();
        self.blocking(move |driver| driver.return_pci_devices(&kept))
            .await
    }

    async fn report_devices(&self, named: Vec<NamedDevice>) {
        let failures = {
            let failures = &mut self.agent_state().usb_failures;
            failures.retain(|name, _| {
                named
                    .iter()
                    .any(|named| named.device.definition.name == *name && named.user.is_some())
            });
            failures.clone()
        };
        let changed = self.blocking(move |driver| changed_problems(driver, &named, &failures));
        if let Some(problems) = changed.await {
            let node = self.inner.me;
            let change = Change::Device(DeviceChange::Report(node, problems));
            // After a failure, the next round reports again.
            let _ = self.propose(change).await;
        }
    }
}

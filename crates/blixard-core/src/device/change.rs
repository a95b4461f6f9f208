//! Names the devices of hosts, records their problems, and checks the devices that definitions name.

use std::collections::BTreeSet;

use super::record::{Device, DeviceChange, DeviceDefinition, SERIAL_CHARS_MAX};
use super::refusal::DeviceRefusal;
use crate::cluster::Actor;
use crate::limits::{self, Checked, DEVICES_PER_NODE_MAX};
use crate::state::check_reporter;
use crate::vm::{Vm, VmDefinition};
use crate::{Answer, DeviceName, NodeId, Outcome, Rejection, State};

/// Functions of one IOMMU group. A guest needs a root port for each of their slots.
const GROUP_FUNCTIONS_MAX: usize = 16;

/// Returns true if two named devices of one host certainly share hardware.
fn overlap(one: &Device, other: &Device) -> bool {
    // Compare the definitions apart from their names.
    let mut renamed = other.definition.clone();
    renamed.name = one.definition.name.clone();
    renamed == one.definition
        || one
            .group
            .keys()
            .any(|address| other.group.contains_key(address))
}

impl DeviceDefinition {
    /// Checks that it selects a device of one kind.
    ///
    /// # Errors
    /// The fields that are missing, or too many.
    pub fn check(&self) -> Checked {
        let is_usb = self.usb.is_some() || self.serial.is_some() || self.port.is_some();
        if is_usb == self.pci.is_some() {
            return Err(DeviceRefusal::NeitherPciNorUsb.into());
        }
        match &self.serial {
            Some(serial) => limits::word("the serial number", serial, SERIAL_CHARS_MAX),
            None => Ok(()),
        }
    }
}

impl State {
    /// Checks that a device can get its name.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_device(&self, device: &Device) -> Checked {
        let DeviceDefinition { name, node, .. } = &device.definition;
        device.definition.check()?;
        device.problem.as_deref().map_or(Ok(()), limits::reason)?;
        limits::at_most(
            "functions in an IOMMU group",
            device.group.len(),
            GROUP_FUNCTIONS_MAX,
        )?;
        self.nodes.get(node).ok_or(Rejection::UnknownNode(*node))?;

        if let Some(other) = self
            .devices
            .named(name)
            .find(|other| other.is_pci() != device.is_pci())
        {
            let other = &other.definition;
            return Err(DeviceRefusal::OtherKind {
                device: name.clone(),
                other: other.to_string(),
                node: other.node,
            }
            .into());
        }
        let others = || {
            self.devices
                .of(*node)
                .filter(|other| other.definition.name != *name)
        };
        if let Some(other) = others().find(|other| overlap(device, other)) {
            return Err(DeviceRefusal::HasAnotherName {
                device: other.definition.name.clone(),
            }
            .into());
        }
        limits::check_limit(
            others().count(),
            DEVICES_PER_NODE_MAX,
            "devices of one host",
        )
    }

    /// Returns the VM on a node that lists a device.
    pub fn vm_with_device(&self, node: NodeId, name: &DeviceName) -> Option<&Vm> {
        let lists_it = |vm: &&Vm| self.definition(vm).hardware.devices.contains(name);
        self.vms_on(node)
            .chain(self.vms_moving_to(node))
            .find(lists_it)
    }

    /// Checks that a host has each of the devices that a VM or project gains.
    pub(crate) fn check_added_devices(
        &self,
        wanted: &BTreeSet<DeviceName>,
        present: Option<&BTreeSet<DeviceName>>,
    ) -> Checked {
        let is_added = |name: &&DeviceName| present.is_none_or(|devices| !devices.contains(*name));
        let mut added = wanted.iter().filter(is_added);
        match added.find(|name| self.devices.named(name).next().is_none()) {
            None => Ok(()),
            Some(name) => Err(DeviceRefusal::NotFound {
                device: name.clone(),
            }
            .into()),
        }
    }
}

pub(crate) fn change_devices(state: &mut State, by: Actor, change: &DeviceChange) -> Outcome {
    match change {
        DeviceChange::Define(device) => {
            state.check_device(device)?;
            let own = state
                .devices
                .by_node
                .entry(device.definition.node)
                .or_default();
            own.insert(device.definition.name.clone(), (**device).clone());
        }
        DeviceChange::Remove(node, name) => remove_device(state, *node, name)?,
        DeviceChange::Report(node, problems) => {
            check_reporter(by, *node)?;
            limits::at_most("devices", problems.len(), DEVICES_PER_NODE_MAX)?;
            problems
                .values()
                .try_for_each(|problem| limits::reason(problem))?;
            for (name, device) in state.devices.by_node.get_mut(node).into_iter().flatten() {
                device.problem = problems.get(name).cloned();
            }
        }
    }
    Ok(Answer::Done)
}

fn remove_device(state: &mut State, node: NodeId, name: &DeviceName) -> Checked {
    let unknown = || Rejection::UnknownDevice(node, name.clone());
    state.devices.get(node, name).ok_or_else(unknown)?;
    let is_last = state.devices.named(name).count() == 1;
    let lists_it = |vm: &&Vm| state.definition(vm).hardware.devices.contains(name);
    let user = match is_last {
        true => state.vms.values().find(lists_it),
        false => state.vm_with_device(node, name),
    };
    if let Some(Vm { name: vm, .. }) = user {
        return Err(DeviceRefusal::InUse {
            vm: vm.clone(),
            device: name.clone(),
        }
        .into());
    }

    state.devices.by_node.entry(node).or_default().remove(name);
    state
        .devices
        .by_node
        .retain(|_, devices| !devices.is_empty());
    // A device that gets this name later may be other hardware, so projects lose their right to the name.
    if is_last {
        for project in state.teams.projects.values_mut() {
            project.devices.remove(name);
        }
    }
    Ok(())
}

/// Returns the reason why the guest of a VM cannot be saved, if its devices prevent that.
pub(crate) fn device_obstacle(state: &State, vm: &Vm) -> Option<String> {
    let definition = state.definition(vm);
    let name = definition.hardware.devices.first()?;
    Some(format!("its guest has the device {name}: stop it instead"))
}

/// Returns true if the new definition adds or removes a PCI device. A running guest cannot follow such a change.
pub(crate) fn changes_pci_devices(state: &State, vm: &Vm, new: &VmDefinition) -> bool {
    let old = state.definition(vm);
    let mut changed = old
        .hardware
        .devices
        .symmetric_difference(&new.hardware.devices);
    changed.any(|name| state.devices.named(name).any(Device::is_pci))
}

impl DeviceChange {
    /// Describes a change that an admin has asked for.
    pub(crate) fn audit_object(&self) -> Option<String> {
        match self {
            Self::Define(device) => {
                let definition = &device.definition;
                Some(format!(
                    "device {} node={} {definition}",
                    definition.name, definition.node
                ))
            }
            Self::Remove(node, name) => Some(format!("remove device {name} node={node}")),
            Self::Report(..) => None,
        }
    }
}

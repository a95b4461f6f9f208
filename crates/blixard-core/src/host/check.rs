//! Decides whether a VM can run on a host, and how well.

use super::accelerators::KVM;
use super::record::{HostAbilities, HostFeature, Hypervisor};
use crate::vm::{CardModel, DiskBus, Firmware, Network, Vm, VmDefinition};
use crate::{NodeId, PoolName, State};

/// Reason why a host cannot run a VM, however much room it has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// The node is new, and has not reported its abilities yet.
    Unreported,
    CpuModel(String),
    /// A node below feature level 4 lacks this package.
    Package(&'static str),
    /// The text names the feature and the cause.
    Feature(String),
    Network(Network),
    /// A pool is full or has failed, as the text says. That may pass.
    Pool(String),
}

/// Substitutes that a guest would get on a host. Hosts with a lower value come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Fallbacks {
    is_emulated: bool,
    lacks_private_network: bool,
    /// A VM with an RPO of zero would stay degraded.
    lacks_write_log: bool,
}

impl State {
    /// Returns the abilities that a node has reported.
    pub fn abilities_of(&self, node: NodeId) -> Option<&HostAbilities> {
        self.moves.hypervisors.get(&node)?.abilities.as_deref()
    }

    /// Returns true if a node has reported that it lacks a feature.
    pub(crate) fn host_lacks(&self, node: NodeId, feature: HostFeature) -> bool {
        let hypervisor = self.moves.hypervisors.get(&node);
        hypervisor.is_some_and(|hypervisor| hypervisor.lacks(feature))
    }

    /// Checks that a host has all that a VM needs with this definition.
    pub(crate) fn check_host(
        &self,
        node: NodeId,
        vm: &Vm,
        definition: &VmDefinition,
    ) -> Result<(), Unfit> {
        if is_unreported(self, node) {
            return Err(Unfit::Unreported);
        }
        if let Some(unfit) = self
            .missing_hardware(node, vm, definition)
            .into_iter()
            .next()
        {
            return Err(unfit);
        }
        match self.lans.missing(node, definition) {
            Some(network) => Err(Unfit::Network(network.clone())),
            None => Ok(()),
        }
    }

    /// Returns the substitutes that the guest of a VM would get on a host.
    pub(crate) fn fallbacks_on(&self, node: NodeId, definition: &VmDefinition) -> Fallbacks {
        let hypervisor = self.moves.hypervisors.get(&node);
        Fallbacks {
            is_emulated: hypervisor.is_none_or(|hypervisor| hypervisor.accelerator != KVM),
            lacks_private_network: self.host_lacks(node, HostFeature::Router)
                && definition.card().is_private(),
            lacks_write_log: self.host_lacks(node, HostFeature::WriteLog)
                && self.policies.rpo(definition).is_zero(),
        }
    }

    /// Returns the reason why a node cannot keep disks in a pool, however small they are.
    pub(crate) fn missing_pool(&self, node: NodeId, name: &PoolName) -> Option<Unfit> {
        if name.is_default() {
            return None;
        }
        let Some(pool) = self.pools.get(node, name) else {
            return Some(Unfit::Feature(format!("has no pool {name}")));
        };
        let problem = pool.status.problem.as_ref()?;
        Some(Unfit::Pool(format!("cannot use pool {name} ({problem})")))
    }

    /// Lists the virtual hardware, the pools and the devices of a definition that a host lacks.
    pub(crate) fn missing_hardware(
        &self,
        node: NodeId,
        vm: &Vm,
        definition: &VmDefinition,
    ) -> Vec<Unfit> {
        let needed = self.architecture_of_image(vm.image());
        let offered = self.architecture_of_node(node);
        if needed != offered {
            let text = format!("runs {offered} guests, and the VM's image is for {needed}");
            return vec![Unfit::Feature(text)];
        }
        let mut missing = missing_pools_and_devices(self, node, vm, definition);
        let Some(hypervisor) = self.moves.hypervisors.get(&node) else {
            return missing;
        };
        if let Some(model) = definition.cpu.as_ref().and_then(|cpu| cpu.name())
            && !hypervisor.cpu_models.is_empty()
            && !hypervisor.cpu_models.contains(model)
        {
            missing.push(Unfit::CpuModel(model.to_owned()));
        }
        let Some(host) = &hypervisor.abilities else {
            missing.extend(missing_package(hypervisor, definition).map(Unfit::Package));
            return missing;
        };

        let has_uefi = self.boot_mode_as(vm, definition).firmware == Firmware::Uefi;
        for (feature, lack) in &host.lacking {
            if is_needed(*feature, definition, has_uefi) {
                let text = format!("{} ({})", feature.absence(), lack.reason);
                missing.push(Unfit::Feature(text));
            }
        }

        // A host converts the VM's UEFI variables to the format of its own firmware. That fails if they need more space
        // than its largest firmware has.
        let sizes = host.firmware_sizes(definition.hardware.needs_secure_firmware());
        if has_uefi
            && let Some(run) = self.runs.reports.get(&vm.id)
            && run.needs_large_uefi
            && sizes.last().copied() < run.uefi_bytes
        {
            let text = "has no UEFI firmware of 4 MiB, which the VM's variables need";
            missing.push(Unfit::Feature(text.to_owned()));
        }
        missing
    }
}

/// Returns true if a node has not reported its hypervisor yet, although other nodes have reported abilities. Below
/// feature level 4, and with the fake driver, no node reports abilities, so every node counts as able.
fn is_unreported(state: &State, node: NodeId) -> bool {
    let hypervisors = &state.moves.hypervisors;
    !hypervisors.contains_key(&node)
        && hypervisors.values().any(|other| other.abilities.is_some())
        && state
            .nodes
            .get(&node)
            .is_some_and(|node| !node.is_witness())
}

fn missing_pools_and_devices(
    state: &State,
    node: NodeId,
    vm: &Vm,
    definition: &VmDefinition,
) -> Vec<Unfit> {
    let of_volumes = state
        .volumes_of(vm.id)
        .filter(|(_, volume)| !state.is_detaching(volume))
        .map(|(_, volume)| &volume.definition.pool);
    let pools = [&definition.pool].into_iter().chain(of_volumes);
    let mut missing = Vec::from_iter(pools.filter_map(|pool| state.missing_pool(node, pool)));

    for name in &definition.hardware.devices {
        let text = match state.devices.get(node, name) {
            None => format!("has no device {name}"),
            // A guest starts without a USB device, and gets it when it is plugged in.
            Some(device) => match &device.problem {
                Some(problem) if device.is_pci() => format!("cannot use device {name} ({problem})"),
                _ => continue,
            },
        };
        missing.push(Unfit::Feature(text));
    }
    missing
}

/// Returns true if a VM cannot run without a feature.
fn is_needed(feature: HostFeature, definition: &VmDefinition, has_uefi: bool) -> bool {
    let hardware = &definition.hardware;
    let is_secure = hardware.needs_secure_firmware();
    match feature {
        HostFeature::Guests => true,
        // Emulation replaces KVM, and the user-mode network replaces the router. For a card that cannot do without the
        // router, `check_host` separately requires the network `private`.
        HostFeature::Kvm | HostFeature::Router => false,
        // After the loss of its host, a VM that runs degraded is better than none.
        HostFeature::WriteLog => false,
        HostFeature::Uefi => has_uefi && !is_secure,
        HostFeature::SecureBoot => is_secure,
        HostFeature::Tpm => hardware.tpm,
        HostFeature::Nvme => hardware.disk_bus == DiskBus::Nvme,
        HostFeature::Sata => hardware.disk_bus == DiskBus::Sata,
        HostFeature::E1000e => {
            let mut cards = definition.network_cards.iter();
            cards.any(|card| card.model == CardModel::E1000e)
        }
        HostFeature::Nested => hardware.nested == Some(true),
    }
}

fn missing_package(hypervisor: &Hypervisor, definition: &VmDefinition) -> Option<&'static str> {
    let hardware = &definition.hardware;
    if hardware.tpm && hypervisor.lacks_tpm {
        Some("swtpm")
    } else if hardware.needs_secure_firmware() && hypervisor.lacks_secure_boot {
        Some("ovmf with Secure Boot")
    } else {
        None
    }
}

//! Chooses the machine type and the CPU of a guest so that all hosts can continue it.

use std::collections::BTreeMap;

use super::accelerators::{KVM, LATE_EMULATED, MICROVM, TCG};
use super::record::Hypervisor;
use crate::cluster::{Architecture, FeatureLevel};
use crate::vm::{Vm, VmDefinition};
use crate::{NodeId, State};

/// QEMU's CPU models from which `--cpu cluster` chooses, best first. Both Intel and AMD can run the last ones.
const SHARED_MODELS: [&str; 18] = [
    "GraniteRapids",
    "SapphireRapids",
    "EPYC-Genoa",
    "Icelake-Server-noTSX",
    "Cascadelake-Server-noTSX",
    "Skylake-Server-noTSX-IBRS",
    "EPYC-Milan",
    "EPYC-Rome",
    "EPYC",
    "Skylake-Client-noTSX-IBRS",
    "Broadwell-noTSX",
    "Haswell-noTSX",
    "IvyBridge",
    "SandyBridge",
    "Westmere",
    "Nehalem",
    "Penryn",
    "kvm64",
];
/// CPU features that mitigate attacks on speculative execution. Many of QEMU's CPU models lack them.
const DEFENCES: [&str; 14] = [
    "amd-ssbd",
    "amd-stibp",
    "auto-ibrs",
    "bhi-ctrl",
    "flush-l1d",
    "ibpb",
    "ibrs",
    "md-clear",
    "pcid",
    "spec-ctrl",
    "ssbd",
    "stibp",
    "verw-clear",
    "virt-ssbd",
];
/// Features that let a guest run VMs, and those that make them fast on AMD.
const NESTING: [&str; 2] = ["svm", "vmx"];
const FAST_NESTING: [&str; 2] = ["npt", "nrip-save"];

impl State {
    /// Returns the newest machine type that all hypervisors for x86-64 have, if they share one.
    pub fn shared_machine_type(&self) -> Option<&String> {
        self.shared_machine_type_for(Architecture::Amd64)
    }

    /// Returns the newest machine type that all hypervisors for an architecture have, if they share one.
    pub fn shared_machine_type_for(&self, architecture: Architecture) -> Option<&String> {
        let lists: Vec<_> = hypervisors_for(self, architecture)
            .map(|hypervisor| &hypervisor.machine_types)
            .filter(|types| !types.is_empty())
            .collect();
        lists
            .first()?
            .iter()
            .find(|name| *name != MICROVM && lists.iter().all(|types| types.contains(name)))
    }

    /// Returns the named CPU model with which a VM starts on a node, or `None` for the default of its accelerator.
    pub fn cpu_model_on(&self, node: NodeId, definition: &VmDefinition) -> Option<String> {
        let model = definition.cpu.as_ref()?;
        if !model.is_cluster() {
            return model.name().map(str::to_owned);
        }

        // All emulated guests have the same model. On ARM, KVM offers only the host's processor.
        let own = self.moves.hypervisors.get(&node)?;
        if own.accelerator != KVM || own.architecture.is_arm() {
            return None;
        }

        let with_kvm: Vec<&Hypervisor> = hypervisors_for(self, Architecture::Amd64)
            .filter(|hypervisor| hypervisor.accelerator == KVM)
            .collect();
        SHARED_MODELS
            .into_iter()
            .find(|name| {
                with_kvm
                    .iter()
                    .all(|hypervisor| hypervisor.cpu_models.contains(*name))
            })
            .map(str::to_owned)
    }

    /// Returns the processor features that a VM's guest gets (true) or loses (false) on a node.
    pub fn cpu_features_on(&self, node: NodeId, vm: &Vm) -> BTreeMap<String, bool> {
        match self.moves.hypervisors.get(&node) {
            Some(own) if own.architecture.is_arm() => BTreeMap::new(),
            Some(own) if own.accelerator == TCG => features_for_emulation(self),
            _ => features_for_kvm(self, node, vm),
        }
    }
}

fn hypervisors_for(state: &State, architecture: Architecture) -> impl Iterator<Item = &Hypervisor> {
    let all = state.moves.hypervisors.values();
    all.filter(move |hypervisor| hypervisor.architecture == architecture)
}

/// Turns off what one of the hosts without KVM cannot emulate.
fn features_for_emulation(state: &State) -> BTreeMap<String, bool> {
    let mut features = BTreeMap::new();
    for other in hypervisors_for(state, Architecture::Amd64) {
        if let Some(host) = &other.abilities
            && other.accelerator == TCG
        {
            let lacked = LATE_EMULATED
                .into_iter()
                .filter(|name| !host.cpu_features.contains(*name));
            features.extend(lacked.map(|name| (name.to_owned(), false)));
        }
    }
    features
}

fn features_for_kvm(state: &State, node: NodeId, vm: &Vm) -> BTreeMap<String, bool> {
    let definition = state.definition(vm);
    let mut features = BTreeMap::new();
    let keeps_nesting =
        state.level < FeatureLevel::FOURTH || state.runs.nested_by_default.contains(&vm.id);
    if !definition.hardware.nested.unwrap_or(keeps_nesting) {
        features.extend(NESTING.map(|name| (name.to_owned(), false)));
    }

    // Without a named CPU model, the guest gets the host's processor with all its features, so nothing is added.
    let (Some(own), Some(model)) = (
        state.abilities_of(node),
        state.cpu_model_on(node, &definition),
    ) else {
        return features;
    };
    // Add only the mitigations that every host of this vendor with this model has, so that the guest can migrate.
    let mut added = Vec::from(DEFENCES);
    for other in hypervisors_for(state, Architecture::Amd64) {
        if let Some(host) = &other.abilities
            && host.cpu_vendor == own.cpu_vendor
            && other.cpu_models.contains(&model)
        {
            added.retain(|name| host.cpu_features.contains(*name));
        }
    }
    if definition.hardware.nested == Some(true) {
        added.extend(NESTING.into_iter().chain(FAST_NESTING));
    }
    added.retain(|name| own.cpu_features.contains(*name));
    features.extend(added.into_iter().map(|name| (name.to_owned(), true)));
    features
}

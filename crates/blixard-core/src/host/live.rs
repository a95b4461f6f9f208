//! Says why a running guest cannot continue on a host that could boot it.

use serde::{Deserialize, Serialize};

use super::accelerators::{KVM, LATE_EMULATED, MICROVM, TCG};
use super::record::{HostAbilities, HostFeature, Hypervisor};
use crate::image::ImageKind;
use crate::limits::listed;
use crate::vm::Vm;
use crate::{NodeId, State};

/// What a running guest needs of another host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunHardware {
    /// Its accelerator, as in [`Hypervisor`].
    pub accelerator: String,
    /// Version of the QEMU that runs it, in the same form.
    pub version: String,
    /// Its machine type, if that is known.
    pub machine_type: Option<String>,
    /// Its CPU model, or `host`. Without a value, the default of the accelerator.
    pub cpu_model: Option<String>,
}

impl State {
    /// Checks that a node can continue the running guest of a VM.
    ///
    /// # Errors
    /// The reason why it cannot, and the way to avoid that next time.
    pub fn check_hardware(&self, vm: &Vm, run: &RunHardware, to: NodeId) -> Result<(), String> {
        let there = self
            .moves
            .hypervisors
            .get(&to)
            .ok_or("has not reported its hypervisor yet")?;
        let here = vm
            .placement
            .and_then(|at| self.moves.hypervisors.get(&at.node));
        let set_cpu = format!(
            "`blixard vm set {} --cpu cluster` and a restart give it a CPU that all hosts have",
            vm.name
        );
        if run.accelerator != there.accelerator {
            return Err(format!(
                "runs guests with {}, and this one has {}",
                there.accelerator, run.accelerator
            ));
        }

        // At boot, Linux chooses its system call instruction and its CPU mitigations by the CPU vendor.
        if let Some(own) = here.and_then(|here| here.abilities.as_ref())
            && let Some(host) = &there.abilities
            && run.accelerator == KVM
            && own.cpu_vendor != host.cpu_vendor
        {
            return Err(format!(
                "has a processor of another vendor ({})",
                host.cpu_vendor
            ));
        }

        match run.machine_type.as_ref() {
            Some(name) if !there.machine_types.contains(name) => {
                return Err(format!(
                    "has QEMU {}, which lacks the guest's machine type {name}",
                    there.version
                ));
            }
            Some(name) if name == MICROVM && run.version != there.version => {
                return Err(format!(
                    "has QEMU {}, and a microvm of QEMU {} cannot continue there",
                    there.version, run.version
                ));
            }
            _ => {}
        }

        if there.architecture.is_arm() {
            check_arm_registers(run, here, there)?;
        }

        match run.cpu_model.as_deref() {
            Some("host") | None if run.accelerator == KVM => {
                check_processor(here, there).map_err(|reason| format!("{reason}; {set_cpu}"))?;
            }
            Some(name) if name != "host" && !there.cpu_models.contains(name) => {
                return Err(format!("cannot run the CPU model {name}; {set_cpu}"));
            }
            // The details of nested virtualisation are those of the host, whatever the model.
            Some(_) if self.definition(vm).hardware.nested == Some(true) => {
                check_processor(here, there)?
            }
            _ => {}
        }
        match &there.abilities {
            Some(host) => check_run(self, vm, host, run.accelerator == TCG),
            None => Ok(()),
        }
    }
}

/// Returns the hardware that a guest has if it was started with its present definition and QEMU.
pub(crate) fn likely_hardware(state: &State, vm: &Vm) -> Option<RunHardware> {
    let node = vm.placement?.node;
    let definition = state.definition(vm);
    let Hypervisor {
        accelerator,
        version,
        machine_types,
        architecture,
        ..
    } = state.moves.hypervisors.get(&node)?.clone();
    let is_kernel = state.images.get(&vm.image())?.manifest.kind() != ImageKind::Disk;
    let machine_type = match is_kernel && !definition.needs_pc() && !architecture.is_arm() {
        true => machine_types.into_iter().find(|name| name == MICROVM),
        false => state
            .shared_machine_type_for(architecture)
            .or(machine_types.first())
            .cloned(),
    };
    Some(RunHardware {
        accelerator,
        version,
        machine_type,
        cpu_model: state.cpu_model_on(node, &definition),
    })
}

/// Checks that a host has what the guest of a VM has got at its boot.
fn check_run(
    state: &State,
    vm: &Vm,
    host: &HostAbilities,
    is_emulated: bool,
) -> Result<(), String> {
    let definition = state.definition(vm);
    let run = state.runs.reports.get(&vm.id).cloned().unwrap_or_default();
    let mut needed = run.cpu_features.clone();
    if is_emulated && let Some(own) = vm.placement.and_then(|at| state.abilities_of(at.node)) {
        let enabled = own.cpu_features.difference(&run.disabled_features);
        needed.extend(
            enabled
                .filter(|name| LATE_EMULATED.contains(&name.as_str()))
                .cloned(),
        );
    }
    let lacked = Vec::from_iter(needed.difference(&host.cpu_features));
    if !lacked.is_empty() {
        return Err(format!(
            "lacks the processor features {}; a restart gives the guest those that all hosts have",
            listed(lacked.into_iter())
        ));
    }

    let sizes = host.firmware_sizes(definition.hardware.needs_secure_firmware());
    if run.uefi_bytes.is_some_and(|bytes| !sizes.contains(&bytes)) {
        return Err("has UEFI firmware of another size than the guest".to_owned());
    }

    if definition.card().is_private()
        && !run.has_user_network
        && host.lacking.contains_key(&HostFeature::Router)
    {
        return Err("has no router for the guest's private network".to_owned());
    }
    Ok(())
}

/// Checks that the registers of an ARM guest exist on another host. They are those of the core under KVM, and otherwise
/// those that this version of QEMU emulates.
fn check_arm_registers(
    run: &RunHardware,
    here: Option<&Hypervisor>,
    there: &Hypervisor,
) -> Result<(), String> {
    if run.accelerator == KVM && here.is_none_or(|here| here.processor != there.processor) {
        return Err(format!("has another processor ({})", there.processor));
    }
    if run.accelerator == TCG && run.version != there.version {
        return Err(format!(
            "has QEMU {}, and an emulated ARM guest of QEMU {} cannot continue there",
            there.version, run.version
        ));
    }
    Ok(())
}

/// Checks that a guest with the processor of one host can continue with that of another.
fn check_processor(here: Option<&Hypervisor>, there: &Hypervisor) -> Result<(), String> {
    let other = format!("has another processor ({})", there.processor);
    let has_same_name = here.is_some_and(|here| here.processor == there.processor);
    let own = here.and_then(|here| here.abilities.as_ref());
    let (Some(own), Some(host)) = (own, &there.abilities) else {
        return if has_same_name { Ok(()) } else { Err(other) };
    };

    // Even processors of one model can differ in features, because microcode, firmware and kernel disable some.
    let lacked = Vec::from_iter(own.cpu_features.difference(&host.cpu_features));
    if !lacked.is_empty() {
        return Err(format!(
            "lacks the processor features {}",
            listed(lacked.into_iter())
        ));
    }
    // The target may list more features. With the same processor name, that only means that its QEMU is newer and knows
    // more of them. With another processor, the extra features would appear in the running guest.
    let is_equal = own.cpu_features == host.cpu_features;
    if own.address_bits == host.address_bits && (has_same_name || is_equal) {
        Ok(())
    } else {
        Err(other)
    }
}

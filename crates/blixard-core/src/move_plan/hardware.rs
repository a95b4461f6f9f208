//! Chooses virtual hardware that all hosts have, and says why a running guest cannot continue on a host.

use serde::{Deserialize, Serialize};

use crate::{Hypervisor, ImageKind, NodeId, State, Vm, VmDefinition};

const KVM: &str = "kvm";
const MICROVM: &str = "microvm";
/// QEMU's models for `cluster`, best first. Processors of either maker can run the last ones.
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
    /// Returns the newest version of the PC that all hypervisors have, if they share one.
    pub fn shared_machine_type(&self) -> Option<&String> {
        let all = || {
            self.moves
                .hypervisors
                .values()
                .filter(|it| !it.machine_types.is_empty())
        };
        let is_shared =
            |name: &&String| *name != MICROVM && all().all(|it| it.machine_types.contains(name));
        all().next()?.machine_types.iter().find(is_shared)
    }

    /// Returns the named CPU model with which a VM starts on a node, or none for the default of its accelerator.
    pub fn cpu_model_on(&self, node: NodeId, definition: &VmDefinition) -> Option<String> {
        let model = definition.cpu.as_ref()?;
        if !model.is_cluster() {
            return model.name().map(str::to_owned);
        }

        // All emulated guests have the same model.
        self.moves
            .hypervisors
            .get(&node)
            .filter(|own| own.accelerator == KVM)?;
        let with_kvm = || {
            self.moves
                .hypervisors
                .values()
                .filter(|it| it.accelerator == KVM)
        };
        SHARED_MODELS
            .into_iter()
            .find(|name| with_kvm().all(|it| it.cpu_models.contains(*name)))
            .map(str::to_owned)
    }

    /// Returns the model of a definition if a node has reported that it lacks it.
    pub(crate) fn missing_cpu_model<'a>(
        &self,
        node: NodeId,
        definition: &'a VmDefinition,
    ) -> Option<&'a str> {
        let (name, known) = (
            definition.cpu.as_ref()?.name()?,
            &self.moves.hypervisors.get(&node)?.cpu_models,
        );
        (!known.is_empty() && !known.contains(name)).then_some(name)
    }

    /// Returns the package that a node has reported to lack, and that a definition needs.
    pub(crate) fn missing_package(
        &self,
        node: NodeId,
        definition: &VmDefinition,
    ) -> Option<&'static str> {
        let (known, hardware) = (self.moves.hypervisors.get(&node)?, &definition.hardware);
        let for_tpm = (hardware.tpm && known.lacks_tpm).then_some("swtpm");
        for_tpm.or(
            (hardware.secure_boot == Some(true) && known.lacks_secure_boot)
                .then_some("ovmf with Secure Boot"),
        )
    }

    /// Returns the hardware that a guest has if it was started with its present definition and QEMU.
    pub(crate) fn likely_hardware(&self, vm: &Vm) -> Option<RunHardware> {
        let (node, definition) = (vm.placement?.node, self.definition(vm));
        let Hypervisor {
            accelerator,
            version,
            machine_types,
            ..
        } = self.moves.hypervisors.get(&node)?.clone();
        let is_kernel = self.images.get(&vm.image())?.manifest.kind() != ImageKind::Disk;
        let machine_type = match is_kernel && !definition.needs_pc() {
            true => machine_types.into_iter().find(|name| name == MICROVM),
            false => self
                .shared_machine_type()
                .or(machine_types.first())
                .cloned(),
        };
        Some(RunHardware {
            accelerator,
            version,
            machine_type,
            cpu_model: self.cpu_model_on(node, &definition),
        })
    }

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

        match run.cpu_model.as_deref() {
            Some("host") | None
                if run.accelerator == KVM
                    && here.is_none_or(|it| it.processor != there.processor) =>
            {
                Err(format!(
                    "has another processor ({}); {set_cpu}",
                    there.processor
                ))
            }
            Some(name) if name != "host" && !there.cpu_models.contains(name) => {
                Err(format!("cannot run the CPU model {name}; {set_cpu}"))
            }
            _ => Ok(()),
        }
    }
}

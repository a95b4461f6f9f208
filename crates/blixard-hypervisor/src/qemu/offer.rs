//! Finds what this host can give to guests, by asking QEMU and by trying KVM and `swtpm`.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use blixard_core::{Architecture, HostAbilities, HostFeature, Hypervisor};

use super::features::{Program, ask};
use super::machine::is_type_for;
use super::{AcceleratorChoice, QemuDriver, cpu, log_probe, uefi};
use crate::host::kvm;
use crate::qmp::commands::{QomListTypes, QueryMachines};
use crate::qmp::migration::{ExpandCpuModel, ModelName, QueryCpuDefinitions, QueryVersion};
use crate::qmp::{Request, answer_in};
use crate::{Accelerator, apparmor, tpm};

/// Devices that only some VMs need, and that a distribution may leave out. The RHEL family has no NVMe.
const OPTIONAL_DEVICES: [(HostFeature, &[&str]); 4] = [
    (HostFeature::Nvme, &["nvme"]),
    (HostFeature::Sata, &["ich9-ahci"]),
    (HostFeature::E1000e, &["e1000e"]),
    (HostFeature::Tpm, &["tpm-tis", "tpm-tis-device"]),
];
/// Features that no ARM guest gets, each with the reason.
const NOT_ON_ARM: [(HostFeature, &str); 3] = [
    (
        HostFeature::Sata,
        "the firmware of ARM guests has no driver for it",
    ),
    (
        HostFeature::SecureBoot,
        "the firmware of ARM guests cannot protect its keys",
    ),
    (HostFeature::Nested, "ARM guests get none"),
];
const QEMU_ADVICE: &str = "install QEMU, or correct the setting `qemu`";
const NEXT_TEST_ADVICE: &str = "wait for the next test, in a minute";

/// Describes a host on which no guest can start.
fn without_guests(reason: &str, advice: &str) -> Hypervisor {
    let mut hypervisor = Hypervisor::default();
    let host = hypervisor.abilities.get_or_insert_default();
    host.add_lack(HostFeature::Guests, reason, advice);
    hypervisor
}

impl QemuDriver {
    /// Fails only if the test of QEMU or KVM has ended without a result, as on a host that stalls.
    pub(super) fn query_hypervisor(&self) -> io::Result<Hypervisor> {
        let mut hypervisor = self.try_host()?;
        hypervisor.architecture = self.architecture;
        Ok(hypervisor)
    }

    fn try_host(&self) -> io::Result<Hypervisor> {
        let Some(program) = self.options.program() else {
            let reason = format!("there is no {} on this host", self.options.qemu.display());
            return Ok(without_guests(&reason, QEMU_ADVICE));
        };
        let probed = self.probed()?;
        let accelerator = match self.accelerator(&probed) {
            Ok(accelerator) => accelerator,
            Err(error) => return Ok(without_guests(&error.to_string(), kvm::advice())),
        };
        let mut hypervisor = match self.query_qemu(&program, accelerator) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied
                ) =>
            {
                return Ok(without_guests(&error.to_string(), QEMU_ADVICE));
            }
            answer => answer?,
        };
        if hypervisor.machine_types.is_empty() {
            let reason = format!(
                "{} is no QEMU for {} guests",
                program.display(),
                self.architecture
            );
            return Ok(without_guests(&reason, QEMU_ADVICE));
        }

        let host = hypervisor.abilities.get_or_insert_default();
        if self.options.accelerator == AcceleratorChoice::Tcg {
            host.add_lack(
                HostFeature::Kvm,
                "the setting `accelerator` is tcg",
                "remove that setting",
            );
        } else if let Err(reason) = &probed.kvm {
            let is_native = self.architecture == Architecture::NATIVE;
            let advice = if is_native {
                kvm::advice()
            } else {
                "remove the setting `architecture`"
            };
            host.add_lack(HostFeature::Kvm, reason, advice);
        }
        self.add_firmwares(&program, host);
        // Most VMs need no TPM, so its test must not hold back the report.
        if let Err(error) = self.try_tpm(host) {
            let reason = format!("the test of swtpm has no result: {error}");
            host.add_lack(HostFeature::Tpm, &reason, NEXT_TEST_ADVICE);
        }
        if self.architecture.is_arm() {
            for (feature, reason) in NOT_ON_ARM {
                host.add_lack(feature, reason, "use an image for amd64");
            }
        }
        hypervisor.lacks_tpm = host.lacking.contains_key(&HostFeature::Tpm);
        hypervisor.lacks_secure_boot = host.secure_boot_sizes.is_empty();
        Ok(hypervisor)
    }

    fn add_firmwares(&self, program: &Path, host: &mut HostAbilities) {
        for firmware in self.firmwares(program) {
            if firmware.is_secure {
                host.secure_boot_sizes.insert(firmware.variables_bytes);
            } else {
                host.uefi_sizes.insert(firmware.variables_bytes);
            }
        }
        if host.uefi_sizes.is_empty() {
            let name = if self.architecture.is_arm() {
                "AAVMF"
            } else {
                "ovmf"
            };
            host.add_lack(
                HostFeature::Uefi,
                &format!("{name} was not found"),
                uefi::ADVICE,
            );
        }
        if host.secure_boot_sizes.is_empty() {
            host.add_lack(
                HostFeature::SecureBoot,
                "no ovmf with Microsoft's keys was found",
                uefi::ADVICE,
            );
        }
    }

    /// Tries `swtpm`, unless the same program has worked.
    fn try_tpm(&self, host: &mut HostAbilities) -> io::Result<()> {
        let Some(path) = tpm::program() else {
            host.add_lack(
                HostFeature::Tpm,
                "swtpm is not installed",
                "install the package swtpm",
            );
            return Ok(());
        };
        let program = Some(Program::at(&path)?);
        let mut tested = self.tested_tpm.lock();
        if *tested == program {
            return Ok(());
        }

        let root = self.root.path();
        match tpm::probe(&path, root)? {
            Ok(()) => *tested = program,
            Err(reason) => {
                let advice = apparmor::tpm_advice(root.parent().unwrap_or(root));
                let other = "see the host's audit log, or install the package swtpm again";
                host.add_lack(
                    HostFeature::Tpm,
                    &reason,
                    advice.as_deref().unwrap_or(other),
                );
            }
        }
        Ok(())
    }

    /// Asks QEMU, unless the same binary has answered for the same accelerator.
    fn query_qemu(&self, program: &Path, accelerator: Accelerator) -> io::Result<Hypervisor> {
        let features = self.features(program)?;
        let mut offered = self.offered.lock();
        if let Some((known_features, known)) = offered.as_ref()
            && *known_features == features
            && known.accelerator == accelerator.to_string()
        {
            return Ok(known.clone());
        }

        let requests = [
            Request::named(&QueryVersion {}),
            Request::named(&QueryMachines {}),
            Request::named(&QueryCpuDefinitions {}),
            Request::named(&QomListTypes {
                implements: "device",
            }),
            Request::named(&ExpandCpuModel {
                kind: "static",
                // Under KVM, this is the host's CPU.
                model: ModelName { name: "max" },
            }),
        ];
        // QEMU for ARM answers the last request with an error. Without a machine, it may fail to open KVM.
        let mut options = Vec::new();
        if !self.architecture.is_arm() {
            options.extend(["-accel".into(), OsString::from(accelerator.to_string())]);
        }
        let mut hypervisor = ask(program, &options, &requests, |output| {
            read(output, self.architecture, accelerator)
        })?;

        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo")?;
        hypervisor.processor = cpu::processor(&cpuinfo);
        let host = hypervisor.abilities.get_or_insert_default();
        host.address_bits = cpu::address_bits(&cpuinfo);

        match log_probe::find_lack(program) {
            Ok(None) => {}
            Ok(Some(reason)) => {
                host.add_lack(HostFeature::WriteLog, &reason, "install another QEMU")
            }
            // Most VMs need no log, so its test must not hold back the report. The next call repeats the test.
            Err(error) => {
                let reason = format!("the test of its QEMU has no result: {error}");
                host.add_lack(HostFeature::WriteLog, &reason, NEXT_TEST_ADVICE);
                return Ok(hypervisor);
            }
        }
        *offered = Some((features, hypervisor.clone()));
        Ok(hypervisor)
    }
}

/// Returns the numbers in the name of a machine type, by which newer types sort after older types.
fn numbers_in(name: &str) -> Vec<u32> {
    name.split(|c: char| !c.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok())
        .collect()
}

fn read(output: &[u8], architecture: Architecture, accelerator: Accelerator) -> Option<Hypervisor> {
    let mut hypervisor = Hypervisor::default();
    hypervisor.version = answer_in::<QueryVersion>(output)?.series();
    hypervisor.accelerator = accelerator.to_string();

    let names = answer_in::<QueryMachines>(output)?
        .into_iter()
        .map(|machine| machine.name);
    hypervisor.machine_types = names
        .filter(|name| is_type_for(architecture, name))
        .collect();
    hypervisor
        .machine_types
        .sort_by_key(|name| std::cmp::Reverse(numbers_in(name)));

    if architecture.is_arm() {
        let models = answer_in::<QueryCpuDefinitions>(output)?.into_iter();
        hypervisor.cpu_models = match accelerator {
            Accelerator::Kvm => [cpu::HOST.to_owned()].into(),
            _ => models
                .map(|model| model.name)
                .filter(|name| name != cpu::HOST)
                .collect(),
        };
        // QEMU before 6.0 has no device through which an ARM guest reports a panic.
        hypervisor.abilities = Some(Box::new(read_devices(output, (6, 0))?));
        return Some(hypervisor);
    }

    // Under KVM, a model is usable only if the host has all its features. Without KVM, any model is usable, because an
    // emulated CPU leaves out the features that QEMU lacks.
    let models = answer_in::<QueryCpuDefinitions>(output)?
        .into_iter()
        .filter(|model| model.migration_safe);
    let usable = models
        .filter(|model| accelerator != Accelerator::Kvm || model.unavailable_features.is_empty());
    hypervisor.cpu_models = usable.map(|model| model.name).collect();
    hypervisor.abilities = Some(Box::new(read_abilities(output, accelerator)?));
    Some(hypervisor)
}

/// Reads the devices of a QEMU, which must have at least this version.
fn read_devices(output: &[u8], oldest: (u32, u32)) -> Option<HostAbilities> {
    let mut host = HostAbilities::default();
    let version = answer_in::<QueryVersion>(output)?;
    if !version.is_at_least(oldest) {
        let (major, minor) = oldest;
        let reason = format!(
            "its QEMU is {}, and guests need {major}.{minor}",
            version.series()
        );
        host.add_lack(HostFeature::Guests, &reason, "upgrade QEMU");
    }
    let devices = answer_in::<QomListTypes>(output)?;
    for (feature, names) in OPTIONAL_DEVICES {
        if !devices
            .iter()
            .any(|device| names.contains(&device.name.as_str()))
        {
            let reason = format!("its QEMU was built without the device {}", names[0]);
            host.add_lack(feature, &reason, "install another build of QEMU");
        }
    }
    Some(host)
}

/// Reads the devices of a QEMU for x86-64, and the CPU that its accelerator offers.
fn read_abilities(output: &[u8], accelerator: Accelerator) -> Option<HostAbilities> {
    let mut host = read_devices(output, (5, 2))?;
    let properties = answer_in::<ExpandCpuModel>(output)?.model.props;
    // QEMU has some 80 names for the details of VMX, which only guests with VMs of their own see.
    host.cpu_features = properties
        .iter()
        .filter(|(name, value)| **value == true && !name.starts_with("vmx-"))
        .map(|(name, _)| name.clone())
        .collect();
    if accelerator != Accelerator::Kvm {
        host.add_lack(
            HostFeature::Nested,
            "its guests are emulated",
            "use a host with KVM",
        );
        return Some(host);
    }
    host.cpu_vendor = properties.get("vendor")?.as_str()?.to_owned();
    if !host.cpu_features.contains("vmx") && !host.cpu_features.contains("svm") {
        let advice = "load kvm_intel or kvm_amd with nested=1, and restart the node";
        host.add_lack(HostFeature::Nested, "its KVM does not offer it", advice);
    }
    Some(host)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_devices_and_an_old_version_are_named() {
        let properties = json!({ "vendor": "GenuineIntel", "ssbd": true, "svm": false, "vmx": true, "vmx-ept": true });
        let lines = [
            json!({ "id": "query-version", "return": { "qemu": { "major": 4, "minor": 2 } } }),
            json!({ "id": "qom-list-types", "return": [{ "name": "e1000e" }, { "name": "ich9-ahci" }, { "name": "tpm-tis" }] }),
            json!({ "id": "query-cpu-model-expansion", "return": { "model": { "props": properties } } }),
        ];
        let output = lines.map(|line| format!("{line}\n")).concat();
        let host = read_abilities(output.as_bytes(), Accelerator::Kvm).unwrap();
        assert_eq!(
            Vec::from_iter(host.lacking.values().map(|lack| &lack.reason)),
            [
                "its QEMU is 4.2, and guests need 5.2",
                "its QEMU was built without the device nvme"
            ]
        );
        assert_eq!(Vec::from_iter(host.cpu_features), ["ssbd", "vmx"]);
    }
}

//! Describes the CPU of a guest to QEMU, and reads facts about the host's CPU.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Accelerator, Launch};

/// QEMU's name for the host's own CPU.
pub(super) const HOST: &str = "host";
/// Emulated CPU of level x86-64-v3, which the RHEL family requires since version 10. QEMU before version 7.2 lacks the
/// features that this level adds. On a model of Intel, Linux would isolate its page tables, which doubles the time of an
/// emulated boot. `check=off` silences the warnings about features that QEMU cannot emulate.
const EMULATED_CPU: &str = "EPYC-v1,svm=off,check=off";
/// Emulated CPUs of ARM guests, the best first. Newer models sign pointers, which is slow to emulate. The QEMU of the RHEL
/// family lacks the first.
pub(super) const EMULATED_ARM_CPUS: [&str; 3] = ["cortex-a72", "cortex-a57", "max"];

/// Features by which KVM presents itself to Windows as Hyper-V. All of them can move to another host.
const HYPERV: &str = ",hv-relaxed=on,hv-vapic=on,hv-spinlocks=0x1fff,hv-vpindex=on,hv-runtime=on,hv-time=on,hv-synic=on,\
                      hv-stimer=on,hv-reset=on,hv-tlbflush=on,hv-ipi=on";
/// Most memory that fits the 40 bits of physical address that named CPU models have.
const MEMORY_MIB_OF_40_BITS: u64 = 512 << 10;
/// Addresses that a larger guest needs beside its memory: those of devices, and on AMD the first TiB, which QEMU skips.
const RESERVED_MIB: u64 = 2 << 20;

/// Returns the value of `-cpu`. `aliases` has the versioned names of models.
pub(super) fn argument(
    launch: &Launch,
    accelerator: Accelerator,
    aliases: &BTreeMap<String, String>,
) -> String {
    // The versioned name is used because on a microvm, a plain name means the model's newest version. No host was asked
    // whether it supports that version.
    let model = launch
        .cpu_model
        .as_ref()
        .map(|name| aliases.get(name).unwrap_or(name));
    let has_kvm = accelerator == Accelerator::Kvm;
    // With `vmx`, QEMU also turns on the model's VMX sub-features. Many hosts lack some of them, so such a model is not
    // enforced.
    let has_vmx = launch.hardware.cpu_features.get("vmx") == Some(&true);
    let mut argument = match model {
        // Without `enforce`, QEMU silently omits a feature that this host lacks. The feature would then appear when the
        // guest migrates to a host that has it.
        Some(model) if has_kvm && !has_vmx => format!("{model},enforce=on"),
        Some(model) => format!("{model},check=off"),
        None if has_kvm => HOST.to_owned(),
        None => EMULATED_CPU.to_owned(),
    };
    for (name, is_on) in &launch.hardware.cpu_features {
        argument += &format!(",{name}={}", if *is_on { "on" } else { "off" });
    }
    if has_kvm && model.is_some() && launch.memory_mib > MEMORY_MIB_OF_40_BITS {
        // This is log2 of the needed addresses in MiB, rounded up, plus the 20 bits of a MiB.
        let bits = launch.memory_mib.saturating_add(RESERVED_MIB - 1).ilog2() + 21;
        argument += &format!(",host-phys-bits=on,host-phys-bits-limit={bits}");
    }
    if has_kvm && launch.hardware.hyperv {
        argument += HYPERV;
    }
    argument
}

/// Returns the value of `-cpu` for an ARM guest.
pub(super) fn argument_for_arm(
    launch: &Launch,
    accelerator: Accelerator,
    emulated: Option<&str>,
) -> String {
    let default = if accelerator == Accelerator::Kvm {
        HOST
    } else {
        emulated.unwrap_or(EMULATED_ARM_CPUS[0])
    };
    launch.cpu_model.as_deref().unwrap_or(default).to_owned()
}

/// Returns the model in a value of `-cpu`.
pub(super) fn model_in(argument: &str) -> &str {
    argument.split(',').next().unwrap_or(argument)
}

/// Returns the features of a CPU that a value of `-cpu` turns on, or those that it turns off.
pub(super) fn features_in(argument: &str, is_on: bool) -> BTreeSet<String> {
    let suffix = if is_on { "=on" } else { "=off" };
    argument
        .split(',')
        .filter_map(|property| property.strip_suffix(suffix))
        .filter(|name| is_feature(name))
        .map(str::to_owned)
        .collect()
}

/// Returns false for a property of `-cpu` that only configures QEMU or KVM.
fn is_feature(name: &str) -> bool {
    !["check", "enforce", "host-phys-bits"].contains(&name) && !name.starts_with("hv-")
}

/// Returns the first value of a field of `/proc/cpuinfo`.
fn field<'a>(cpuinfo: &'a str, name: &str) -> &'a str {
    let mut pairs = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    pairs
        .find(|(key, _)| key.trim() == name)
        .map_or("", |(_, value)| value.trim())
}

/// Returns the name of the host's CPU, with its family, model and stepping. ARM has only numbers for them.
pub(super) fn processor(cpuinfo: &str) -> String {
    let [maker, part, variant, revision] =
        ["CPU implementer", "CPU part", "CPU variant", "CPU revision"]
            .map(|name| field(cpuinfo, name));
    if !maker.is_empty() {
        return format!("ARM64 {maker:.8}/{part:.8}/{variant:.8}/{revision:.8}");
    }
    let [name, family, model, stepping] =
        ["model name", "cpu family", "model", "stepping"].map(|name| field(cpuinfo, name));
    format!("{name:.64} {family:.8}/{model:.8}/{stepping:.8}")
}

/// Returns the width of the host's physical addresses, or 0 if it is unknown.
pub(super) fn address_bits(cpuinfo: &str) -> u32 {
    let bits = field(cpuinfo, "address sizes").split(' ').next();
    bits.and_then(|bits| bits.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_model_gets_its_version_its_features_and_enough_addresses() {
        let mut launch = Launch::new("1", "big", 1, 2 << 20);
        launch.cpu_model = Some("EPYC".into());
        launch.hardware.cpu_features = [("ibpb".into(), true), ("svm".into(), false)].into();
        let aliases = [("EPYC".into(), "EPYC-v1".into())].into();

        let with_kvm = argument(&launch, Accelerator::Kvm, &aliases);
        assert_eq!(
            with_kvm,
            "EPYC-v1,enforce=on,ibpb=on,svm=off,host-phys-bits=on,host-phys-bits-limit=42"
        );
        assert_eq!(
            features_in(&(with_kvm + HYPERV), true),
            ["ibpb".to_owned()].into()
        );
        assert_eq!(
            argument(&launch, Accelerator::Tcg, &aliases),
            "EPYC-v1,check=off,ibpb=on,svm=off"
        );
        launch.hardware.cpu_features = [("vmx".into(), true)].into();
        assert!(!argument(&launch, Accelerator::Kvm, &aliases).contains("enforce"));
    }
}

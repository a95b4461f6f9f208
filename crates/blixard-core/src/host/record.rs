//! Records of what each host can do, and of what each guest has got from its host.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::network::Subnet;
use crate::{VmId, limits};

/// Abilities of a host, which nodes report from feature level 4 on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HostAbilities {
    /// Features that the host lacks, each with the cause.
    pub lacking: BTreeMap<HostFeature, Lack>,
    /// Sizes of the variables of its UEFI firmwares, in bytes.
    pub uefi_sizes: BTreeSet<u64>,
    /// The same for its firmwares with Secure Boot and keys.
    pub secure_boot_sizes: BTreeSet<u64>,
    /// Vendor id of its processor, if it has KVM.
    pub cpu_vendor: String,
    /// QEMU's names of the processor features that its accelerator can give to guests.
    pub cpu_features: BTreeSet<String>,
    /// Width of the processor's physical addresses.
    pub address_bits: u32,
    /// Subnets that the private network could use, and into which the host already has a route.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub routed_subnets: BTreeSet<Subnet>,
}

/// Something that a host may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HostFeature {
    /// Guests of any kind.
    Guests,
    /// KVM. Without it, guests are emulated.
    Kvm,
    /// The router of the private network.
    Router,
    /// UEFI firmware.
    Uefi,
    /// UEFI firmware with Secure Boot and Microsoft's keys.
    SecureBoot,
    /// A TPM.
    Tpm,
    /// Disks on NVMe.
    Nvme,
    /// Disks on SATA.
    Sata,
    /// The network card e1000e.
    E1000e,
    /// KVM inside of guests.
    Nested,
    /// The log of a guest's writes, which an RPO of zero needs. Nodes report its lack from feature level 5 on.
    WriteLog,
}

/// Cause of a missing feature.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lack {
    /// The cause.
    pub reason: String,
    /// The next step for an admin.
    pub advice: String,
}

/// What the last guest of a VM has got from its host. The default describes a guest under KVM with a BIOS.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RunReport {
    /// True if the guest runs without KVM.
    pub is_emulated: bool,
    /// True if its main card is in the user-mode network.
    pub has_user_network: bool,
    /// QEMU's name of its CPU model; `null` for the host's processor.
    pub cpu_model: Option<String>,
    /// Features that were added to that model.
    pub cpu_features: BTreeSet<String>,
    /// Features that an emulated guest was started without.
    pub disabled_features: BTreeSet<String>,
    /// Size of the file of its UEFI variables, in bytes.
    pub uefi_bytes: Option<u64>,
    /// True if these variables do not fit into smaller firmware.
    pub needs_large_uefi: bool,
    /// Result of the health check of a running container; missing if its image has no check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<WorkloadHealth>,
}

/// Result of a container's health check. The guest chooses it, so no decision may rely on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WorkloadHealth {
    /// No check has passed yet, and too few have failed.
    Starting,
    /// A recent check has passed.
    Healthy,
    /// The check has failed several times in a row, or the guest no longer answers.
    Unhealthy,
    /// A result that only a newer release knows.
    #[serde(other)]
    Unknown,
}

impl WorkloadHealth {
    /// Returns the result in one word.
    pub fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Unknown => "unknown",
        }
    }
}

/// Facts about the hardware of guests, from feature level 4 on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Runs {
    /// Last report about each VM, unless it is the default.
    pub reports: BTreeMap<VmId, RunReport>,
    /// VMs that are older than feature level 4. Unless their definition decides, they keep nested virtualisation.
    pub(crate) nested_by_default: BTreeSet<VmId>,
}

impl HostAbilities {
    /// Records that the host lacks a feature. Texts are cut to the limit of the state.
    pub fn add_lack(&mut self, feature: HostFeature, reason: &str, advice: &str) {
        let lack = Lack {
            reason: short_line(reason),
            advice: short_line(advice),
        };
        self.lacking.insert(feature, lack);
    }

    pub(crate) fn firmware_sizes(&self, is_secure: bool) -> &BTreeSet<u64> {
        if is_secure {
            &self.secure_boot_sizes
        } else {
            &self.uefi_sizes
        }
    }
}

impl HostFeature {
    /// Returns the words for a host without this feature.
    pub fn absence(self) -> &'static str {
        match self {
            Self::Guests => "cannot run guests",
            Self::Kvm => "has no KVM",
            Self::Router => "has no router",
            Self::Uefi => "has no UEFI firmware",
            Self::SecureBoot => "has no firmware for Secure Boot",
            Self::Tpm => "has no TPM",
            Self::Nvme => "has no NVMe",
            Self::Sata => "has no SATA",
            Self::E1000e => "has no e1000e",
            Self::Nested => "has no nested virtualisation",
            Self::WriteLog => "cannot keep an RPO of 0",
        }
    }
}

/// What the hypervisor of a node can run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hypervisor {
    /// `kvm`, `tcg` or `fake`.
    pub accelerator: String,
    /// First two numbers of QEMU's version.
    pub version: String,
    /// Name of the host's processor, with its family, model and stepping.
    pub processor: String,
    /// QEMU's machine types for guests, the newest first.
    pub machine_types: Vec<String>,
    /// Named CPU models that guests can have.
    pub cpu_models: BTreeSet<String>,
    /// True if the host has no `swtpm`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_tpm: bool,
    /// True if the host has no UEFI firmware with Secure Boot and its keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_secure_boot: bool,
    /// All else that the host can do, from feature level 4 on. `None` for a node with the fake driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abilities: Option<Box<HostAbilities>>,
    /// Architecture of its guests.
    #[serde(default, skip_serializing_if = "crate::Architecture::is_default")]
    pub architecture: Architecture,
}

impl Hypervisor {
    /// Returns true if the host has reported that it lacks a feature.
    pub(crate) fn lacks(&self, feature: HostFeature) -> bool {
        let abilities = self.abilities.as_ref();
        abilities.is_some_and(|host| host.lacking.contains_key(&feature))
    }
}

/// Cuts a text to the length of a reason, and replaces its control characters.
fn short_line(text: &str) -> String {
    let end = text.floor_char_boundary(limits::REASON_BYTES_MAX);
    text[..end].replace(char::is_control, " ")
}

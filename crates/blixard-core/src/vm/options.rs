//! Properties of VMs and images that need feature level 2, changes of a VM, and reports from inside its guest.
#![allow(deprecated, reason = "this module defines a deprecated form")]

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::record::{PublishedPort, RestartPolicy, VmName};
use crate::limits;

/// Firmware that boots a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Firmware {
    /// The firmware of older PCs.
    #[default]
    Bios,
    /// UEFI, without Secure Boot.
    Uefi,
}

impl fmt::Display for Firmware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Bios => "bios",
            Self::Uefi => "uefi",
        })
    }
}

/// Way in which a disk image boots. The default is a hard disk with a BIOS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
pub struct BootMode {
    /// The firmware.
    pub firmware: Firmware,
    /// True if the image is a CD. The vm's own disk then begins empty.
    pub cdrom: bool,
}

/// Processors and memory of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct GuestSize {
    /// Virtual processors.
    pub vcpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
}

/// Change of size that the next run starts with. Until then the VM reserves the largest size that was asked for,
/// because the running guest may have grown to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resize {
    /// Last run that has the old size.
    pub last_run: u64,
    /// The old size.
    pub from: GuestSize,
    /// The new size.
    pub to: GuestSize,
}

/// Properties that release 0.2.0 added to a VM, in the form that snapshots have.
#[deprecated(since = "0.3.0", note = "use `VmDefinition`")]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VmOptions {
    /// Labels, for users and their tools.
    pub labels: BTreeMap<String, String>,
    /// Description, for people.
    pub description: String,
    /// Firmware, if the user has chosen one.
    pub firmware: Option<Firmware>,
    /// True if the user has chosen to boot the image as a CD.
    pub cdrom: bool,
    /// True if the user has chosen a screen. A VM that boots from a disk or CD always has one.
    pub screen: bool,
    /// True if the first boot does not prepare the guest for `blixard vm ssh`.
    pub no_login: bool,
    /// Change of size that waits for the next run.
    pub resize: Option<Resize>,
}

/// Change of the properties that release 0.2.0 can change. Missing fields keep their values.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VmChange {
    /// New name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<VmName>,
    /// Number of virtual processors. A running guest gets more at once if it can, and otherwise at its next start.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = limits::NEW_VCPUS_MAX))]
    pub vcpus: Option<u32>,
    /// Memory in MiB. It changes at the same time as the processors.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = limits::MEMORY_MIB_MIN, max = limits::MEMORY_MIB_MAX))]
    pub memory_mib: Option<u64>,
    /// Size of the disk in MiB. A disk cannot shrink.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = limits::DISK_MIB_MAX))]
    pub disk_mib: Option<u64>,
    /// Ports to publish. Each replaces those that it collides with.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = limits::PUBLISH_MAX))]
    pub publish: Vec<PublishedPort>,
    /// Ports of the host that are no longer published.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = limits::PUBLISH_MAX))]
    pub unpublish: Vec<u16>,
    /// Restart policy for a guest that ends by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartPolicy>,
    /// Labels to set. `null` removes a label.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// Description in one line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Firmware, from the next start on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// True to boot the image as a CD. Possible only before the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cdrom: Option<bool>,
    /// True for a screen, from the next start on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<bool>,
    /// False to leave the guest unprepared for `blixard vm ssh`. Possible only before the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login: Option<bool>,
}

impl VmChange {
    /// Describes the change for the audit trail.
    pub(crate) fn summary(&self) -> String {
        let fields = serde_json::to_value(self).expect("plain data always encodes into memory");
        let words = fields
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, value)| match name.as_str() {
                "publish" => format!(" publish={}", limits::listed(self.publish.iter())),
                _ => format!(" {name}={value}"),
            });
        words.collect()
    }
}

/// Progress of cloud-init in a guest.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CloudInitReport {
    /// True if all its stages have ended.
    pub is_finished: bool,
    /// Its first error; `null` if it had none.
    pub error: Option<String>,
}

/// Facts from the agent in a running guest. The guest chooses them, so no decision may rely on them.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
pub struct GuestReport {
    /// Addresses of the guest, without loopback and link-local ones.
    pub addresses: Vec<IpAddr>,
    /// Progress of cloud-init; `null` if the agent cannot read it.
    pub cloud_init: Option<CloudInitReport>,
    /// Size of the guest, with the processors and memory that it has taken since its start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<GuestSize>,
}

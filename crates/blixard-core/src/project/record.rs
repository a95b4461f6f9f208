//! The definition of a project: its quota, and the shared resources that its VMs may use.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::Architecture;
use crate::image::Image;
use crate::vm::{BootMode, DomainGrant, Mebibytes, Outbound};
use crate::{DeviceName, LanName, PoolName, ProjectName, TargetName, limits};

/// Definition of a project. A limit without a value does not apply.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Project {
    /// Name of the project. The names of its VMs and volumes end with it.
    pub name: ProjectName,
    /// Most VMs, stopped ones included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<u32>,
    /// Most virtual processors of all its VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Most memory of all its VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Mebibytes>,
    /// Most space of its disks and volumes. Each counts once more for each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Mebibytes>,
    /// LANs in which its VMs may have cards.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(length(max = limits::LANS_MAX), !skip_serializing_if)]
    pub lans: BTreeSet<LanName>,
    /// Targets that it may use for backups.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(length(max = limits::TARGETS_MAX), !skip_serializing_if)]
    pub targets: BTreeSet<TargetName>,
    /// Ports of hosts at which its VMs may publish, each as `PORT` or `FIRST-LAST`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(length(max = limits::PUBLISH_MAX), !skip_serializing_if)]
    pub ports: BTreeSet<PortRange>,
    /// Most that its guests reach outside: `none`, `internet`, or `all` for the networks of their hosts too. Only `all`
    /// allows the network `user`.
    #[serde(default = "default_outbound")]
    #[schemars(with = "String", regex(pattern = "^(all|internet|none)$"))]
    pub outbound: Outbound,
    /// Named devices of hosts that its VMs may get.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(length(max = limits::DEVICES_PER_NODE_MAX), !skip_serializing_if)]
    pub devices: BTreeSet<DeviceName>,
    /// Pools that it is granted. A pool that any project is granted takes no new disks of the other projects.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(length(max = limits::POOLS_PER_NODE_MAX), !skip_serializing_if)]
    pub pools: BTreeSet<PoolName>,
    /// Domains that its VMs may have, each as `NAME@NODE`, `NAME@KEY=VALUE` or `NAME@all`. A grant includes the names
    /// below it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = limits::DOMAINS_PER_VM_MAX), !skip_serializing_if)]
    pub domains: Vec<DomainGrant>,
}

fn default_outbound() -> Outbound {
    Outbound::Internet
}

impl Project {
    /// Creates a project without limits, whose guests reach only each other and the internet.
    pub fn new(name: ProjectName) -> Self {
        Self {
            name,
            vms: None,
            vcpus: None,
            memory: None,
            disk: None,
            lans: BTreeSet::new(),
            targets: BTreeSet::new(),
            ports: BTreeSet::new(),
            outbound: default_outbound(),
            devices: BTreeSet::new(),
            pools: BTreeSet::new(),
            domains: Vec::new(),
        }
    }

    /// Returns true if it has a limit.
    pub fn has_quota(&self) -> bool {
        self.vms.is_some() || self.vcpus.is_some() || self.memory.is_some() || self.disk.is_some()
    }

    /// Returns the lesser of what a guest asks for and what the project allows.
    pub(crate) fn capped(&self, wanted: Outbound) -> Outbound {
        match (self.outbound, wanted) {
            (Outbound::All, _) | (_, Outbound::None) => wanted,
            (allowed, _) => allowed,
        }
    }
}

impl fmt::Display for Project {
    /// Writes the properties that it has, each as `KEY=VALUE`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
            Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(",")
        }

        let properties = [
            ("vms", list(self.vms)),
            ("vcpus", list(self.vcpus)),
            ("memory", list(self.memory)),
            ("disk", list(self.disk)),
            ("lans", list(&self.lans)),
            ("targets", list(&self.targets)),
            ("ports", list(&self.ports)),
            ("devices", list(&self.devices)),
            ("pools", list(&self.pools)),
            ("domains", list(&self.domains)),
        ];
        for (key, value) in properties.iter().filter(|(_, value)| !value.is_empty()) {
            write!(f, "{key}={value} ")?;
        }
        write!(f, "outbound={}", self.outbound)
    }
}

/// Sums that count against the limits of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProjectUse {
    /// Number of VMs.
    pub vms: u64,
    /// Virtual processors.
    pub vcpus: u64,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Space of disks, volumes and their replicas, in MiB.
    pub disk_mib: u64,
}

/// Range of ports, of TCP and of UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "WrittenRange", into = "String")]
pub struct PortRange {
    first: u16,
    last: u16,
}

/// Range as a file has it. YAML reads a single port as a number.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a port, or a range such as 8000-8099")]
enum WrittenRange {
    Number(u64),
    Text(String),
}

impl PortRange {
    pub(crate) fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.trim().parse(), last.trim().parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self { first, last }),
            _ => Err("expected a port from 1 to 65535, or a range such as 8000-8099".to_owned()),
        }
    }
}

impl TryFrom<WrittenRange> for PortRange {
    type Error = String;

    fn try_from(written: WrittenRange) -> Result<Self, String> {
        match written {
            WrittenRange::Number(port) => port.to_string().parse(),
            WrittenRange::Text(text) => text.parse(),
        }
    }
}

impl From<PortRange> for String {
    fn from(range: PortRange) -> Self {
        range.to_string()
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            return write!(f, "{}", self.first);
        }
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl JsonSchema for PortRange {
    fn schema_name() -> Cow<'static, str> {
        "PortRange".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": ["string", "integer"],
            "pattern": "^[0-9]{1,5}(-[0-9]{1,5})?$",
            "minimum": 1,
            "maximum": 65535,
        })
    }
}

/// Image that a project imports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProjectImage {
    /// The project.
    pub project: ProjectName,
    /// The image.
    pub image: Image,
    /// Its boot mode.
    pub mode: BootMode,
    /// Its architecture.
    pub architecture: Architecture,
}

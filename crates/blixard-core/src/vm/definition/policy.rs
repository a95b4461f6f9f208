//! Policies: settings for all VMs of a project that have certain labels.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::BackupPolicy;
use super::cpu::OnHostShutdown;
use super::rpo::{PATTERN, Rpo};
use super::snapshots::SnapshotPolicy;
use super::text::{self, Text, traits_from_text};
use super::{VmDefinition, is_default, revision_of};
use crate::limits::{self, Checked};
use crate::vm::VmRefusal;
use crate::{PolicyName, Revision};

/// Settings for all VMs of one project that have certain labels. A VM's own setting wins.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Policy {
    /// Name of the policy.
    pub name: PolicyName,
    /// Labels that a VM must all have. Without any, the policy applies to each VM of its project.
    #[schemars(schema_with = "limits::labels_schema")]
    pub labels: BTreeMap<String, String>,
    /// True to restart the VMs on other nodes when their host is lost.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub ha: bool,
    /// Number of other nodes that keep a copy of each VM's disk and volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, range(max = limits::REPLICAS_MAX))]
    pub replicas: u8,
    /// Age that these copies should not exceed, from `0s` to `24h`. `0s` needs `ha`.
    #[serde(default, skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub rpo: Option<Rpo>,
    /// Scheduled backups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<BackupPolicy>,
    /// Scheduled snapshots, as a schedule and a retention such as `hourly:24`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Option<SnapshotPolicy>,
}

/// Setting of a VM that a policy can give.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PolicySetting {
    /// Restart on another node.
    Ha,
    /// Number of replicas.
    Replicas,
    /// Highest age of the replicas.
    Rpo,
    /// Scheduled backups.
    Backup,
    /// Scheduled snapshots.
    Snapshots,
}

impl PolicySetting {
    /// All settings.
    pub const ALL: [Self; 5] = [
        Self::Ha,
        Self::Replicas,
        Self::Rpo,
        Self::Backup,
        Self::Snapshots,
    ];
}

impl Policy {
    /// Creates a policy that gives nothing yet.
    pub fn new(name: PolicyName, labels: BTreeMap<String, String>) -> Self {
        Self {
            name,
            labels,
            ha: false,
            replicas: 0,
            rpo: None,
            backup: None,
            snapshots: None,
        }
    }

    /// Returns a value that differs between any two versions of a policy.
    pub fn revision(&self) -> Revision {
        revision_of(self)
    }

    /// Returns true if a VM of the policy's project has all its labels.
    pub fn selects(&self, vm: &VmDefinition) -> bool {
        let has_label = |(key, value)| vm.labels.get(key) == Some(value);
        self.labels.iter().all(has_label)
    }

    /// Returns true if the policy has a value for a setting.
    pub fn gives(&self, setting: PolicySetting) -> bool {
        match setting {
            PolicySetting::Ha => self.ha,
            PolicySetting::Replicas => self.replicas > 0,
            PolicySetting::Rpo => self.rpo.is_some(),
            PolicySetting::Backup => self.backup.is_some(),
            PolicySetting::Snapshots => self.snapshots.is_some(),
        }
    }

    /// Returns the policy's value for a setting as text, or `None` if the policy does not give the setting.
    pub fn value_of(&self, setting: PolicySetting) -> Option<String> {
        match setting {
            PolicySetting::Ha => self.ha.then(|| "on".to_owned()),
            PolicySetting::Replicas => (self.replicas > 0).then(|| self.replicas.to_string()),
            PolicySetting::Rpo => self.rpo.map(|rpo| rpo.to_string()),
            PolicySetting::Backup => self.backup.as_ref().map(ToString::to_string),
            PolicySetting::Snapshots => self.snapshots.map(|schedule| schedule.to_string()),
        }
    }

    /// Checks that this release knows the time zones, as [`BackupPolicy::check_zones`] does.
    ///
    /// # Errors
    /// The unknown zone, with an example.
    pub fn check_zones(&self) -> Result<(), String> {
        self.backup.iter().try_for_each(BackupPolicy::check_zones)?;
        self.snapshots.map_or(Ok(()), SnapshotPolicy::check_zone)
    }

    pub(crate) fn check(&self) -> Checked {
        limits::labels(&self.labels)?;
        limits::at_most("replicas", self.replicas.into(), limits::REPLICAS_MAX)?;
        if !PolicySetting::ALL
            .into_iter()
            .any(|setting| self.gives(setting))
        {
            return Err(VmRefusal::PolicyGivesNothing {
                policy: self.name.to_string(),
            }
            .into());
        }
        if self.rpo == Some(Rpo::ZERO) && !self.ha {
            return Err(VmRefusal::LosslessNeedsHa.into());
        }
        self.snapshots.map_or(Ok(()), SnapshotPolicy::check)
    }
}

/// Lists the settings that the policy gives.
impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let described = |setting| Some(format!("{setting} {}", self.value_of(setting)?));
        let settings = PolicySetting::ALL.into_iter().filter_map(described);
        f.write_str(&Vec::from_iter(settings).join(", "))
    }
}

impl VmDefinition {
    /// Returns true if a policy may give a setting to the VM.
    pub(crate) fn leaves_open(&self, setting: PolicySetting) -> bool {
        let is_own = match setting {
            // A guest that is suspended when its host shuts down has to stay on that host, so no policy may give it HA.
            PolicySetting::Ha => self.ha || self.on_host_shutdown == OnHostShutdown::Suspend,
            PolicySetting::Replicas => self.replicas > 0,
            PolicySetting::Rpo => self.rpo != Rpo::default(),
            PolicySetting::Backup => self.backup.is_some(),
            PolicySetting::Snapshots => self.snapshots.is_some(),
        };
        !is_own && !self.ignore_policies.contains(&setting)
    }
}

impl Text for PolicySetting {
    const EXPECTED: &str = "ha, replicas, rpo, backup or snapshots";

    fn parse(text: &str) -> Result<Self, String> {
        text::one_of(Self::ALL, text)
    }

    fn text(&self) -> String {
        match self {
            Self::Ha => "ha",
            Self::Replicas => "replicas",
            Self::Rpo => "rpo",
            Self::Backup => "backup",
            Self::Snapshots => "snapshots",
        }
        .to_owned()
    }
}

traits_from_text!(PolicySetting);

//! The policies of a cluster, and which of them gives a setting to a VM. From feature level 4 on.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::definition::{BackupPolicy, Policy, PolicySetting, Rpo, VmDefinition};
use crate::{PolicyName, ProjectName, Revision, VmId};

/// The policies, and the replicas that VMs keep from a policy which no longer selects them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Policies {
    /// Policies of each project that has any, in the order in which they give a setting.
    pub(crate) by_project: BTreeMap<ProjectName, Vec<Policy>>,
    /// Replicas of VMs that their policy no longer selects. A removed label must not delete a copy.
    pub(crate) kept_replicas: BTreeMap<VmId, u8>,
}

/// Change of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PolicyChange {
    /// Creates a policy that must not exist yet.
    Create(Box<Policy>),
    /// Creates a policy, or replaces it.
    Define(Box<Policy>),
    /// Deletes a policy. Its VMs keep their replicas, backups and snapshots.
    Delete(PolicyName),
    /// Replaces a policy that must have this revision.
    Replace(Box<Policy>, Revision),
}

impl PolicyChange {
    /// Returns the name of its policy.
    pub fn name(&self) -> &PolicyName {
        match self {
            Self::Create(policy) | Self::Define(policy) | Self::Replace(policy, _) => &policy.name,
            Self::Delete(name) => name,
        }
    }

    /// Returns true if its policy has an RPO that release 0.4.0 cannot read.
    pub(crate) fn has_rpo_of_zero(&self) -> bool {
        match self {
            Self::Create(policy) | Self::Define(policy) | Self::Replace(policy, _) => {
                policy.rpo == Some(Rpo::ZERO)
            }
            Self::Delete(_) => false,
        }
    }
}

impl Policies {
    /// Returns all policies.
    pub fn all(&self) -> impl Iterator<Item = &Policy> {
        self.by_project.values().flatten()
    }

    /// Returns the policy with this name.
    pub fn named(&self, name: &PolicyName) -> Option<&Policy> {
        let mut policies = self.of_project(name.project()).iter();
        policies.find(|policy| policy.name == *name)
    }

    pub(crate) fn of_project(&self, project: &str) -> &[Policy] {
        self.by_project.get(project).map_or(&[], Vec::as_slice)
    }

    /// Returns the policy that gives a setting to a VM: the one with the most labels, and then the first by name.
    pub fn source(&self, vm: &VmDefinition, setting: PolicySetting) -> Option<&Policy> {
        if !vm.leaves_open(setting) {
            return None;
        }
        let mut policies = self.of_project(vm.name.project()).iter();
        policies.find(|policy| policy.gives(setting) && policy.selects(vm))
    }

    /// Returns the number of replicas that a VM keeps from a policy which no longer selects it.
    pub fn kept_replicas(&self, vm: VmId) -> u8 {
        self.kept_replicas.get(&vm).copied().unwrap_or_default()
    }

    pub(crate) fn has_ha(&self, vm: &VmDefinition) -> bool {
        vm.ha || self.source(vm, PolicySetting::Ha).is_some()
    }

    /// Returns the number of replicas that a VM has asked for, apart from the one that HA needs.
    pub(crate) fn replicas(&self, vm: &VmDefinition, kept: u8) -> u8 {
        let replicas = match self.source(vm, PolicySetting::Replicas) {
            Some(policy) => policy.replicas,
            None => vm.replicas,
        };
        replicas.max(kept)
    }

    pub(crate) fn replicas_wanted(&self, vm: &VmDefinition, kept: u8) -> u8 {
        self.replicas(vm, kept).max(self.has_ha(vm).into())
    }

    pub(crate) fn rpo(&self, vm: &VmDefinition) -> Rpo {
        let source = self.source(vm, PolicySetting::Rpo);
        source.and_then(|policy| policy.rpo).unwrap_or(vm.rpo)
    }

    pub(crate) fn backup<'a>(&'a self, vm: &'a VmDefinition) -> Option<&'a BackupPolicy> {
        match self.source(vm, PolicySetting::Backup) {
            Some(policy) => policy.backup.as_ref(),
            None => vm.backup.as_ref(),
        }
    }

    /// Replaces a policy, adds it, or removes it.
    pub(crate) fn set(&mut self, name: &PolicyName, policy: Option<&Policy>) {
        let policies = self.by_project.entry(name.project_name()).or_default();
        policies.retain(|known| known.name != *name);
        policies.extend(policy.cloned());
        policies.sort_by_cached_key(|policy| (Reverse(policy.labels.len()), policy.name.base()));
        if policies.is_empty() {
            self.by_project.remove(name.project());
        }
    }

    pub(crate) fn keep_replicas(&mut self, vm: VmId, count: u8) {
        if count == 0 {
            self.kept_replicas.remove(&vm);
        } else {
            self.kept_replicas.insert(vm, count);
        }
    }
}

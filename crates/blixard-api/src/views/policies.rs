//! Policies, and the settings that a VM has from them.

use blixard_core::{Policy, PolicyName, PolicySetting, Revision};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A policy, with the number of its VMs.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyView {
    /// Its name, its labels and its settings.
    pub definition: Policy,
    /// Number of VMs that have its labels.
    pub vms: usize,
    /// Value that changes with the policy.
    pub revision: Revision,
}

impl PolicyView {
    /// Creates the view.
    pub fn new(definition: Policy, vms: usize) -> Self {
        let revision = definition.revision();
        Self {
            definition,
            vms,
            revision,
        }
    }
}

/// Request to create a policy, or to replace it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutPolicy {
    /// The whole policy, with the name of the path.
    pub definition: Policy,
    /// True to fail if the policy exists.
    #[serde(default)]
    pub only_new: bool,
    /// Revision that the policy must have. With it, the request creates no policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// True to check the request, and to change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl PutPolicy {
    /// Creates a request that creates the policy, or replaces it if it exists.
    pub fn new(definition: Policy) -> Self {
        Self {
            definition,
            only_new: false,
            revision: None,
            dry_run: false,
        }
    }
}

/// Setting that a VM has, and that is not in its definition.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InheritedView {
    /// Name of the setting, as in a definition: `ha`, `replicas`, `rpo`, `backup` or `snapshots`.
    pub setting: String,
    /// Its value, for people.
    pub value: String,
    /// Policy that gives it; `null` for replicas that the VM keeps from a policy which no longer selects it.
    pub policy: Option<PolicyName>,
}

impl InheritedView {
    /// Creates the view.
    pub fn new(setting: PolicySetting, value: String, policy: Option<PolicyName>) -> Self {
        Self {
            setting: setting.to_string(),
            value,
            policy,
        }
    }
}

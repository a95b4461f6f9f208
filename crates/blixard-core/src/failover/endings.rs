//! Finds the protections that a change would end, so that a command can say so first.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::automatic::VOTERS_MIN;
use crate::limits::listed;
use crate::vm::{Policies, Policy, PolicySetting, VmDefinition, VmName};
use crate::{NodeId, PolicyName, ProjectName, State};

/// Changes that a client considers. All names have their project.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Proposal {
    /// Node that leaves the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed_node: Option<NodeId>,
    /// New number of voters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voters: Option<u8>,
    /// Policies that are created or replaced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Policy>,
    /// Policies that are deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted_policies: Vec<PolicyName>,
    /// New definitions of VMs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub definitions: Vec<VmDefinition>,
}

/// A protection of a VM or volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    Ha,
    Replicas,
    Backups,
    Snapshots,
    Lock,
}

impl Protection {
    fn ending(self) -> &'static str {
        match self {
            Self::Ha => "HA ends",
            Self::Replicas => "Replication ends",
            Self::Backups => "Scheduled backups end",
            Self::Snapshots => "Scheduled snapshots end",
            Self::Lock => "The lock ends",
        }
    }
}

/// Returns the protections that a VM has by its definition and by policies.
fn protections(
    policies: &Policies,
    vm: &VmDefinition,
    kept_replicas: u8,
    can_fail_over: bool,
) -> BTreeSet<Protection> {
    let has_snapshots =
        vm.snapshots.is_some() || policies.source(vm, PolicySetting::Snapshots).is_some();
    let is_pinned = vm.placement.node.is_some();
    let all = [
        (
            Protection::Ha,
            policies.has_ha(vm) && can_fail_over && !is_pinned,
        ),
        (
            Protection::Replicas,
            policies.replicas_wanted(vm, kept_replicas) > 0,
        ),
        (Protection::Backups, policies.backup(vm).is_some()),
        (Protection::Snapshots, has_snapshots),
        (Protection::Lock, vm.protect),
    ];
    let held = all.into_iter().filter(|(_, holds)| *holds);
    held.map(|(protection, _)| protection).collect()
}

#[doc(hidden)]
impl State {
    /// Returns a sentence for each protection that a proposal would end. It names only objects of visible projects.
    pub fn protections_ended_by(
        &self,
        proposal: &Proposal,
        is_visible: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let had_voters = has_voters_for_failover(self, &Proposal::default());
        let keeps_voters = has_voters_for_failover(self, proposal);
        let policies = policies_after(self, proposal);
        let definitions: BTreeMap<&VmName, &VmDefinition> = proposal
            .definitions
            .iter()
            .map(|vm| (&vm.name, vm))
            .collect();

        let mut ended = BTreeMap::<Protection, Vec<String>>::new();
        for vm in self.vms.values() {
            if vm.desired.deleting || !is_visible(vm.name.project()) {
                continue;
            }
            let present = self.definition(vm);
            let next = definitions.get(&vm.name).copied().unwrap_or(&present);
            let kept = self.policies.kept_replicas(vm.id);
            let before = protections(&self.policies, &present, kept, had_voters);
            let kept = self.kept_replicas_after(vm.id, next, &policies);
            let after = protections(&policies, next, kept, keeps_voters);
            for protection in before.difference(&after) {
                ended
                    .entry(*protection)
                    .or_default()
                    .push(vm.name.to_string());
            }
        }

        let mut sentences = Vec::new();
        if had_voters && !keeps_voters {
            sentences.push(format!(
                "With fewer than {VOTERS_MIN} voters, the cluster no longer survives the loss of any one host."
            ));
        }
        for (protection, names) in ended {
            sentences.push(format!(
                "{} for {}.",
                protection.ending(),
                listed(names.iter())
            ));
        }
        if let Some(node) = proposal.removed_node {
            let names = names_with_only_replica_on(self, node, is_visible);
            if !names.is_empty() {
                sentences.push(format!(
                    "Node {node} has the only replica of {}. A new replica needs another host, and a full copy.",
                    listed(names.iter())
                ));
            }
        }
        sentences
    }
}

fn has_voters_for_failover(state: &State, proposal: &Proposal) -> bool {
    let members = state.nodes.keys();
    let remaining = members.filter(|node| Some(**node) != proposal.removed_node);
    let wanted = proposal.voters.unwrap_or(state.settings.voters);
    remaining.count().min(wanted.into()) >= VOTERS_MIN
}

fn policies_after(state: &State, proposal: &Proposal) -> Policies {
    let mut policies = state.policies.clone();
    for name in &proposal.deleted_policies {
        policies.set(name, None);
    }
    for policy in &proposal.policies {
        policies.set(&policy.name, Some(policy));
    }
    policies
}

/// Returns the VMs and volumes whose only whole replica is on a node.
fn names_with_only_replica_on(
    state: &State,
    node: NodeId,
    is_visible: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (disk, replicas) in &state.storage.replicas {
        let whole = replicas.iter().filter(|(_, replica)| replica.is_whole());
        if whole.map(|(own, _)| *own).eq([node])
            && let Some(name) = state.name_of_disk(state.group_id_of(*disk))
            && is_visible(ProjectName::of_name(name.as_str()))
        {
            names.insert(name.as_str().to_owned());
        }
    }
    names
}

//! Defines and deletes policies. Dry runs and apply use the same plan.

use crate::cluster::Actor;
use crate::limits::{self, POLICIES_MAX, POLICIES_PER_PROJECT_MAX, check_limit};
use crate::vm::{
    Policies, Policy, PolicyChange, PolicySetting, Retention, ScheduleSettings, Vm, VmDefinition,
};
use crate::{Answer, AuditOperation, Outcome, PolicyName, Rejection, State, UnixMs, VmId, project};

impl State {
    /// Returns the policies that the state would have after a change.
    ///
    /// # Errors
    /// The reason why apply would reject the change.
    pub fn plan_policy(&self, change: &PolicyChange) -> Result<Policies, Rejection> {
        let name = change.name();
        self.check_project(&name.project_name())?;
        let present = self.policies.named(name);
        let is_known = present.is_some();
        let policy = match change {
            PolicyChange::Create(_) if is_known => {
                return Err(Rejection::PolicyNameTaken(name.clone()));
            }
            PolicyChange::Delete(_) | PolicyChange::Replace(..) if !is_known => {
                return Err(Rejection::UnknownPolicy(name.clone()));
            }
            PolicyChange::Replace(_, read) if present.map(Policy::revision) != Some(*read) => {
                return Err(Rejection::StalePolicy(name.clone()));
            }
            PolicyChange::Delete(_) => None,
            PolicyChange::Create(policy)
            | PolicyChange::Define(policy)
            | PolicyChange::Replace(policy, _) => Some(&**policy),
        };
        if let Some(policy) = policy {
            check_policy_and_target(self, policy)?;
        }
        if !is_known {
            let count = self.policies.of_project(name.project()).len();
            check_limit(count, POLICIES_PER_PROJECT_MAX, "policies of one project")?;
            check_limit(self.policies.all().count(), POLICIES_MAX, "policies")?;
        }

        let mut policies = self.policies.clone();
        policies.set(name, policy);
        for vm in self.vms_of_project(name.project(), None) {
            // A VM keeps the replicas that a policy gave it when that policy is deleted or no longer selects the VM.
            // Only an explicit number lowers them.
            let kept = self.kept_replicas_after(vm.id, &self.definition(vm), &policies);
            policies.keep_replicas(vm.id, kept);
            check_migration_goes_on(self, vm, &policies)?;
        }
        project::check_policy_quota(self, name.project(), &policies)?;
        Ok(policies)
    }
}

/// Checks the settings of a policy, and that its backup target exists and is open to its project.
pub(crate) fn check_policy_and_target(state: &State, policy: &Policy) -> limits::Checked {
    policy.check()?;
    if let Some(backup) = &policy.backup {
        state.check_target_in(policy.name.project(), &backup.target)?;
        state.target(&backup.target)?;
    }
    Ok(())
}

/// Refuses a change of policies that would alter the HA or the number of replicas of a migrating VM. A change of the
/// definition has the same restriction.
fn check_migration_goes_on(state: &State, vm: &Vm, policies: &Policies) -> limits::Checked {
    let definition = state.definition(vm);
    let keeps_ha = policies.has_ha(&definition) == state.policies.has_ha(&definition);
    let replicas_before = state
        .policies
        .replicas_wanted(&definition, state.policies.kept_replicas(vm.id));
    let replicas_after = policies.replicas_wanted(&definition, policies.kept_replicas(vm.id));
    if keeps_ha && replicas_before == replicas_after {
        return Ok(());
    }
    state.check_not_moving(vm.id)
}

pub(crate) fn change_policy(
    state: &mut State,
    by: Actor,
    change: &PolicyChange,
    at: UnixMs,
) -> Outcome {
    let policies = state.plan_policy(change)?;
    let name = change.name();
    // Any user's retention is stored with the policy, but only an admin's also applies to backups that exist already.
    let admin_changes_retention = state.is_admin(by, at)
        && retention_in(&state.policies, name) != retention_in(&policies, name);

    let mut schedules: Vec<(VmId, ScheduleSettings)> = Vec::new();
    let mut with_other_replicas = Vec::new();
    let mut with_new_retention = Vec::new();
    for vm in state.vms_of_project(name.project(), None) {
        schedules.push((vm.id, state.schedules_of(vm.id)));
        let definition = state.definition(vm);
        let replicas = policies.replicas_wanted(&definition, policies.kept_replicas(vm.id));
        if replicas != state.replicas_wanted(vm) {
            with_other_replicas.push(vm.id);
        }

        // The new retention covers a VM's earlier backups only if this policy has governed them before. If the VM comes
        // from another policy, they expire by the retention of that policy.
        if admin_changes_retention
            && gives_backups(&state.policies, name, &definition)
            && gives_backups(&policies, name, &definition)
        {
            with_new_retention.push(vm.id);
        }
    }

    state.policies = policies;
    for (id, before) in schedules {
        state.forget_ended_schedules(id, before);
    }
    for id in with_other_replicas {
        state.reindex(id);
    }
    for id in with_new_retention {
        state.record_admin_retention(id, at);
    }
    Ok(Answer::Done)
}

fn retention_in(policies: &Policies, name: &PolicyName) -> Option<Retention> {
    Some(policies.named(name)?.backup.as_ref()?.keep)
}

/// Returns true if a VM gets its backups from the policy with this name.
fn gives_backups(policies: &Policies, name: &PolicyName, vm: &VmDefinition) -> bool {
    let source = policies.source(vm, PolicySetting::Backup);
    source.is_some_and(|policy| policy.name == *name)
}

impl PolicyChange {
    /// Returns the operation and the object of its entry in the audit trail.
    pub(crate) fn audit_operation(&self) -> (AuditOperation, String) {
        let object = match self {
            Self::Create(policy) | Self::Define(policy) | Self::Replace(policy, _) => {
                let labels = policy.labels.iter();
                let labels =
                    String::from_iter(labels.map(|(key, value)| format!(" {key}={value}")));
                format!("policy {}{labels}: {policy}", policy.name)
            }
            Self::Delete(name) => format!("delete policy {name}"),
        };
        (AuditOperation::ChangeSettings, object)
    }
}

//! The settings that a VM has by its definition and its policies together.
//!
//! No policy changes a definition. So a revision, a file for `apply` and a plan of OpenTofu have only what a VM sets
//! itself, and all decisions ask the methods here.

use super::definition::{BackupPolicy, PolicySetting, Rpo, SnapshotPolicy, VmDefinition};
use super::policies::Policies;
use super::record::Vm;
use crate::{DiskId, State, VmId};

/// Kinds of scheduled jobs that a VM has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScheduleSettings {
    has_backups: bool,
    has_verifications: bool,
    has_snapshots: bool,
}

impl State {
    /// Returns true if a VM restarts on another node when its host is lost.
    pub fn has_ha(&self, vm: &Vm) -> bool {
        self.policies.has_ha(&self.definition(vm))
    }

    /// Returns the number of replicas that a VM asks for. One of its volumes may ask for more.
    pub fn replicas_wanted(&self, vm: &Vm) -> u8 {
        self.replicas_chosen(vm).max(self.has_ha(vm).into())
    }

    /// Returns `replicas_wanted` without the minimum of one replica that HA needs.
    pub fn replicas_chosen(&self, vm: &Vm) -> u8 {
        let kept = self.policies.kept_replicas(vm.id);
        self.policies.replicas(&self.definition(vm), kept)
    }

    /// Returns the age that the replicas of a VM should not exceed.
    pub fn rpo_of(&self, vm: &Vm) -> Rpo {
        self.policies.rpo(&self.definition(vm))
    }

    /// Returns the scheduled backups of a VM.
    pub fn backup_policy(&self, vm: &Vm) -> Option<BackupPolicy> {
        self.policies.backup(&self.definition(vm)).cloned()
    }

    /// Returns the scheduled snapshots of a VM.
    pub fn snapshot_policy(&self, vm: &Vm) -> Option<SnapshotPolicy> {
        let definition = self.definition(vm);
        match self.policies.source(&definition, PolicySetting::Snapshots) {
            Some(policy) => policy.snapshots,
            None => definition.snapshots,
        }
    }

    /// Makes the default values of `settings` win over policies: adds each setting that a policy would give to
    /// `ignore_policies`. `id` is the existing VM that gets the definition, if there is one.
    pub fn choose_defaults(
        &self,
        id: Option<VmId>,
        definition: &mut VmDefinition,
        settings: &[PolicySetting],
    ) {
        for setting in settings.iter().copied() {
            let is_given = self.policies.source(definition, setting).is_some();
            // The same change may remove the label by which the VM has got its replicas.
            let is_kept = setting == PolicySetting::Replicas
                && id
                    .is_some_and(|id| self.kept_replicas_after(id, definition, &self.policies) > 0);
            if is_given || is_kept {
                definition.ignore_policies.insert(setting);
            }
        }
    }

    /// Returns the number of replicas that a VM keeps when it gets this definition, and its project these policies.
    ///
    /// Only an explicit number lowers the replicas: one of the VM, or of a policy that still selects it.
    pub(crate) fn kept_replicas_after(
        &self,
        id: VmId,
        definition: &VmDefinition,
        policies: &Policies,
    ) -> u8 {
        let Some(vm) = self.vms.get(&id) else {
            return 0;
        };
        if !definition.leaves_open(PolicySetting::Replicas) {
            return 0;
        }

        let before = self.definition(vm);
        let mut kept = self.policies.kept_replicas(id);
        for setting in [PolicySetting::Ha, PolicySetting::Replicas] {
            let Some(source) = self.policies.source(&before, setting) else {
                continue;
            };
            let is_left = policies
                .named(&source.name)
                .is_none_or(|policy| !policy.selects(definition));
            if is_left && has_replicas(self, id) {
                let given = match setting {
                    PolicySetting::Ha => 1,
                    _ => source.replicas,
                };
                kept = kept.max(given);
            }
        }

        // If the policies give at least `kept` replicas, the VM needs no kept replicas. Returning 0 lets a policy lower
        // the number later.
        let has_ha = policies.source(definition, PolicySetting::Ha).is_some();
        if policies.replicas(definition, has_ha.into()) >= kept {
            return 0;
        }
        kept
    }

    pub(crate) fn schedules_of(&self, id: VmId) -> ScheduleSettings {
        let vm = self.vms.get(&id);
        let backup = vm.and_then(|vm| self.backup_policy(vm));
        ScheduleSettings {
            has_backups: backup.is_some(),
            has_verifications: backup.is_some_and(|backup| backup.verify.is_some()),
            has_snapshots: vm.and_then(|vm| self.snapshot_policy(vm)).is_some(),
        }
    }

    /// Removes the failures and results of the schedules that a VM no longer has. No later run would ever replace them.
    pub(crate) fn forget_ended_schedules(&mut self, id: VmId, before: ScheduleSettings) {
        let now = self.schedules_of(id);
        let Some(points) = self.points.vms.get_mut(&id) else {
            return;
        };
        if before.has_backups && !now.has_backups {
            points.backup_failure = None;
            points.retention_failure = None;
        }
        if !now.has_verifications {
            points.last_verification = None;
        }
        if !now.has_snapshots {
            points.snapshot_failure = None;
        }
    }
}

fn has_replicas(state: &State, vm: VmId) -> bool {
    let volumes = state.volumes_of(vm).map(|(disk, _)| disk);
    let mut disks = [DiskId::of_vm(vm)].into_iter().chain(volumes);
    disks.any(|disk| state.storage.replicas.contains_key(&disk))
}

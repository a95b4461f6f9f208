//! Sums up what a project uses, and refuses a change that raises a sum above its limit.
//!
//! The sums depend only on definitions and policies. So no migration, failover or start changes the sums, and a quota
//! never refuses one of these.

use std::collections::BTreeMap;

use super::record::{Project, ProjectUse};
use super::refusal::ProjectRefusal;
use crate::limits::Checked;
use crate::vm::{self, Mebibytes, Policies, VmDefinition, VolumeDefinition};
use crate::{State, VmId, VolumeName};

/// Definition that counts in place of the recorded one, or in addition.
#[derive(Clone, Copy)]
enum Planned<'a> {
    Nothing,
    Vm(VmId, &'a VmDefinition),
    Volume(&'a VolumeDefinition),
    Policies(&'a Policies),
}

type Volumes<'a> = BTreeMap<&'a VolumeName, &'a VolumeDefinition>;

impl ProjectUse {
    /// Adds a VM with its volumes, and removes those volumes from `detached` so that they count once. All disks of a VM
    /// have the same number of replicas.
    fn add_vm(&mut self, definition: &VmDefinition, mut replicas: u8, detached: &mut Volumes<'_>) {
        let mut disk_mib = definition.disk_mib();
        for volume in definition
            .volumes
            .iter()
            .filter_map(|name| detached.remove(name))
        {
            disk_mib += volume.size.0;
            replicas = replicas.max(volume.replicas);
        }
        self.vms += 1;
        self.vcpus += u64::from(definition.vcpus);
        self.memory_mib += definition.memory.0;
        self.add_disks(disk_mib, replicas);
    }

    fn add_disks(&mut self, mib: u64, replicas: u8) {
        self.disk_mib += mib * (1 + u64::from(replicas));
    }
}

impl State {
    /// Returns what each project uses. A project without VMs and volumes has no entry.
    pub fn project_uses(&self) -> BTreeMap<&str, ProjectUse> {
        let mut detached = volume_definitions(self, |_| true);
        let mut uses: BTreeMap<&str, ProjectUse> = BTreeMap::new();
        for vm in self.vms.values().filter(|vm| !vm::is_leaving(self, vm)) {
            let used = uses.entry(vm.name.project()).or_default();
            used.add_vm(
                &self.definition(vm),
                self.replicas_wanted(vm),
                &mut detached,
            );
        }
        for (name, volume) in detached {
            let used = uses.entry(name.project()).or_default();
            used.add_disks(volume.size.0, volume.replicas);
        }
        uses
    }

    /// Returns what one project uses.
    pub fn project_use(&self, project: &str) -> ProjectUse {
        use_with(self, project, Planned::Nothing)
    }

    /// Checks a volume whose definition is within its own limits.
    pub(crate) fn check_volume_quota(&self, definition: &VolumeDefinition) -> Checked {
        check_quota(self, definition.name.project(), Planned::Volume(definition))
    }
}

fn volume_definitions<'a>(
    state: &'a State,
    is_selected: impl Fn(&VolumeName) -> bool,
) -> Volumes<'a> {
    let all = state
        .storage
        .volumes
        .values()
        .map(|volume| &volume.definition);
    all.filter(|volume| is_selected(&volume.name))
        .map(|volume| (&volume.name, volume))
        .collect()
}

fn use_with(state: &State, project: &str, planned: Planned<'_>) -> ProjectUse {
    let mut detached = volume_definitions(state, |name| name.project() == project);
    let mut used = ProjectUse::default();
    let mut replaced = None;
    let mut policies = &state.policies;
    match planned {
        Planned::Nothing => {}
        Planned::Volume(volume) => drop(detached.insert(&volume.name, volume)),
        Planned::Vm(id, definition) => {
            let kept = state.kept_replicas_after(id, definition, policies);
            let replicas = policies.replicas_wanted(definition, kept);
            used.add_vm(definition, replicas, &mut detached);
            replaced = Some(id);
        }
        Planned::Policies(planned) => policies = planned,
    }

    // A VM that is being deleted does not count. The deletion waits for its node, which may be lost, and that must not
    // keep the project from creating another VM.
    for vm in state.vms_of_project(project, None) {
        if !vm::is_leaving(state, vm) && Some(vm.id) != replaced {
            let definition = state.definition(vm);
            let replicas = policies.replicas_wanted(&definition, policies.kept_replicas(vm.id));
            used.add_vm(&definition, replicas, &mut detached);
        }
    }
    for volume in detached.values() {
        used.add_disks(volume.size.0, volume.replicas);
    }
    used
}

/// Checks a VM whose definition is within its own limits.
pub(crate) fn check_vm_quota(state: &State, id: VmId, definition: &VmDefinition) -> Checked {
    check_quota(
        state,
        definition.name.project(),
        Planned::Vm(id, definition),
    )
}

/// Checks the replicas that the VMs of a project would have by these policies.
pub(crate) fn check_policy_quota(state: &State, project: &str, policies: &Policies) -> Checked {
    check_quota(state, project, Planned::Policies(policies))
}

fn check_quota(state: &State, name: &str, planned: Planned<'_>) -> Checked {
    let Some(project) = state
        .teams
        .projects
        .get(name)
        .filter(|project| project.has_quota())
    else {
        return Ok(());
    };
    let before = limited_sums(project, state.project_use(name));
    let after = limited_sums(project, use_with(state, name, planned));
    for (before, after) in before.into_iter().zip(after) {
        // An admin may have lowered the limit. The project can still change all that does not need more.
        if let Some(limit) = after.limit
            && after.sum > limit.max(before.sum)
        {
            let LimitedSum { unit, flag, .. } = after;
            return Err(ProjectRefusal::OverQuota {
                project: name.to_string(),
                sum: (after.text)(after.sum),
                unit: unit.to_string(),
                limit: (after.text)(limit),
                flag: flag.to_string(),
            }
            .into());
        }
    }
    Ok(())
}

/// One sum of a project beside its limit.
struct LimitedSum {
    sum: u64,
    limit: Option<u64>,
    unit: &'static str,
    /// Flag that sets the limit.
    flag: &'static str,
    text: fn(u64) -> String,
}

fn limited_sums(project: &Project, used: ProjectUse) -> [LimitedSum; 4] {
    let count = |sum, limit: Option<u32>, unit, flag| LimitedSum {
        sum,
        limit: limit.map(u64::from),
        unit,
        flag,
        text: |number| number.to_string(),
    };
    let size = |sum, limit: Option<Mebibytes>, unit, flag| LimitedSum {
        sum,
        limit: limit.map(|limit| limit.0),
        unit,
        flag,
        text: |mib| Mebibytes(mib).to_string(),
    };
    [
        count(used.vms, project.vms, "VMs", "--vms"),
        count(used.vcpus, project.vcpus, "vcpus", "--vcpus"),
        size(used.memory_mib, project.memory, "of memory", "--memory"),
        size(used.disk_mib, project.disk, "of disks", "--disk"),
    ]
}

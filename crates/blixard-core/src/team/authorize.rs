//! Finds the project in which a change needs its role, and checks that the client has that role.

use super::record::TeamChange;
use crate::cluster::ClientRole;
use crate::migration::MigrationChange;
use crate::operation::{Operation, OperationChange, VmImportStep};
use crate::trash::TrashChange;
use crate::{Change, DiskId, EndpointId, ProjectName, Rejection, State, UnixMs, VmId};

/// Part of the cluster in which a change needs its role.
enum Reach {
    Cluster,
    Project(String),
    /// The change concerns no object, or one that does not exist.
    AnyProject,
}

impl Reach {
    pub(crate) fn of(project: Option<&str>) -> Self {
        project.map_or(Self::AnyProject, |name| Self::Project(name.to_owned()))
    }

    fn of_vm(state: &State, id: VmId) -> Self {
        Self::of(state.vms.get(&id).map(|vm| vm.name.project()))
    }

    fn of_disk(state: &State, id: DiskId) -> Self {
        Self::of(state.project_of_disk(id))
    }

    fn or_cluster(project: Option<&str>) -> Self {
        project.map_or(Self::Cluster, |name| Self::Project(name.to_owned()))
    }
}

impl State {
    /// Returns the project of a volume, or of the VM that has this id.
    pub fn project_of_disk(&self, disk: DiskId) -> Option<&str> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => Some(volume.definition.name.project()),
            None => Some(self.vms.get(&disk.owning_vm())?.name.project()),
        }
    }
}

/// Checks that a key may make a change that needs this role.
pub(crate) fn check_role_for(
    state: &State,
    key: EndpointId,
    required: ClientRole,
    change: &Change,
    now: UnixMs,
) -> Result<(), Rejection> {
    let Err(rejection) = state.check_cluster_role(key, required, now) else {
        return Ok(());
    };
    let rights = state.rights_of(key, now);
    let role = match reach_of(state, change) {
        Reach::Cluster => None,
        Reach::Project(project) => rights.in_project(&project),
        Reach::AnyProject => rights.highest(),
    };
    if role >= Some(required) {
        Ok(())
    } else {
        Err(rejection)
    }
}

/// Returns the project of the first object that a change names. The checks of each command ensure that its other
/// objects are in the same project.
fn reach_of(state: &State, change: &Change) -> Reach {
    #[allow(deprecated, reason = "logs have commands with deprecated forms")]
    match change {
        // Documents belong to the whole cluster.
        Change::DefineVm(vm) if !vm.files.is_empty() => Reach::Cluster,
        Change::CreateVm { spec, .. } if !spec.config_files.is_empty() => Reach::Cluster,

        Change::CreateVm { name, .. } => Reach::of(Some(name.project())),
        Change::DefineVm(vm) if !vm.is_new => Reach::of_vm(state, vm.id),
        Change::DefineVm(vm) | Change::DefineVmFrom { vm, .. } => {
            Reach::of(Some(vm.definition.name.project()))
        }
        Change::StartVm(id)
        | Change::StopVm { id, .. }
        | Change::RestartVm { id, .. }
        | Change::DeleteVm(id)
        | Change::DeleteVmAt { id, .. }
        | Change::ChangeVm { id, .. }
        | Change::AddJob { id, .. }
        | Change::CancelJobs(id)
        | Change::Attachment(id, _)
        | Change::Move(
            MigrationChange::Begin(id, _)
            | MigrationChange::Step(id, ..)
            | MigrationChange::Suspend(id),
        )
        | Change::Trash(TrashChange::PurgeVm(id, _))
        | Change::Operation(_, OperationChange::Restore(id, ..)) => Reach::of_vm(state, *id),

        Change::DefineVolume { definition, .. } => Reach::of(Some(definition.name.project())),
        Change::DeleteVolume(id)
        | Change::Trash(TrashChange::PurgeVolume(id))
        | Change::Operation(_, OperationChange::Detach(id, _)) => Reach::of_disk(state, *id),
        Change::Operation(_, OperationChange::Recover(recovery)) => {
            Reach::of_vm(state, recovery.vm)
        }
        Change::FailOver(failover) => Reach::of_disk(state, failover.group),
        Change::Trash(TrashChange::Restore(restoration)) => match &restoration.owner {
            Some(owner) => Reach::of(Some(ProjectName::of_name(owner.name().as_str()))),
            None => Reach::of_disk(state, restoration.disk),
        },

        Change::Operation(_, OperationChange::TakeOver(takeover)) => {
            Reach::of(Some(takeover.vm.definition.name.project()))
        }
        Change::Operation(_, OperationChange::Import(_, request)) => {
            Reach::or_cluster(request.project.as_ref().map(ProjectName::as_str))
        }
        Change::Operation(_, OperationChange::Download(download)) => {
            Reach::or_cluster(download.project.as_ref().map(ProjectName::as_str))
        }
        Change::Operation(id, OperationChange::ImportVm(step)) => match &**step {
            VmImportStep::Begin {
                shares_images: true,
                ..
            } => Reach::Cluster,
            VmImportStep::Begin { vm, .. } => Reach::of(Some(vm.project())),
            VmImportStep::CreateVm { vm, .. } if !vm.files.is_empty() => Reach::Cluster,
            _ => Reach::or_cluster(state.operations.get(*id).and_then(Operation::project)),
        },
        Change::Operation(id, OperationChange::Cancel) => {
            Reach::or_cluster(state.operations.get(*id).and_then(Operation::project))
        }
        Change::Team(TeamChange::AddImage(added)) => Reach::of(Some(added.project.as_str())),
        Change::Team(TeamChange::RemoveImage(project, _)) => Reach::of(Some(project.as_str())),

        Change::Domain(name, _) => Reach::of(Some(state.project_of_domain(name))),
        Change::Policy(change) => Reach::of(Some(change.name().project())),

        Change::ConnectClient { .. } | Change::Trash(TrashChange::Empty(_)) => Reach::AnyProject,
        _ => Reach::Cluster,
    }
}

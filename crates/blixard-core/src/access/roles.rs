//! The roles of keys, and the project in which a change needs its role.

use super::record::{Rights, RoleGrant};
use crate::cluster::ClientRole;
use crate::migration::MoveChange;
use crate::operation::{Operation, OperationChange, OperationTask, RestoreStep};
use crate::team::TeamChange;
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
    fn of(project: Option<&str>) -> Self {
        project.map_or(Self::AnyProject, |name| Self::Project(name.to_owned()))
    }

    fn or_cluster(project: Option<&str>) -> Self {
        project.map_or(Self::Cluster, |name| Self::Project(name.to_owned()))
    }
}

impl State {
    /// Returns all grants of a key, also those that have ended and are not removed yet.
    pub fn grants_of(&self, key: EndpointId) -> Vec<RoleGrant> {
        let permanent = self.clients.get(&key);
        let mut grants = Vec::from_iter(permanent.map(|it| RoleGrant::new(it.role, None, None)));
        if let Some(limited) = self.teams.keys.get(&key) {
            grants.extend_from_slice(&limited.grants);
        }
        grants
    }

    /// Returns the keys that have a grant.
    pub fn client_keys(&self) -> impl Iterator<Item = EndpointId> {
        let others = self.teams.keys.keys();
        self.clients
            .keys()
            .chain(others.filter(|key| !self.clients.contains_key(key)))
            .copied()
    }

    /// Returns the roles that a key has at a time.
    pub fn rights_of(&self, key: EndpointId, now: UnixMs) -> Rights {
        Rights::of(&self.grants_of(key), now)
    }

    /// Returns the roles of a key by all its grants that the leader has not removed.
    pub fn recorded_rights_of(&self, key: EndpointId) -> Rights {
        self.rights_of(key, UnixMs(0))
    }

    /// Returns the name of a key that has a grant.
    pub fn name_of_client(&self, key: EndpointId) -> Option<&str> {
        match self.clients.get(&key) {
            Some(client) => Some(&client.name),
            None => Some(&self.teams.keys.get(&key)?.name),
        }
    }

    /// Returns the time at which a key loses a role in a project, or `None` if it keeps the role.
    pub fn end_of_role(&self, key: EndpointId, role: ClientRole, project: &str) -> Option<UnixMs> {
        let mut last = UnixMs(0);
        for grant in self.grants_of(key) {
            if grant.role >= role && grant.project.is_none_or(|it| it.as_str() == project) {
                last = last.max(grant.expires_at?);
            }
        }
        Some(last)
    }

    /// Returns the change that removes the grants which have ended, if there are any.
    pub fn plan_expiry(&self, now: UnixMs) -> Option<Change> {
        let mut grants = self.teams.keys.values().flat_map(|key| &key.grants);
        let has_ended = grants.any(|grant| !grant.holds_at(now));
        has_ended.then_some(Change::Team(TeamChange::Expire))
    }

    /// Checks that a key has a role for the whole cluster.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`], with the role that it needs.
    pub fn check_cluster_role(
        &self,
        key: EndpointId,
        required: ClientRole,
        now: UnixMs,
    ) -> Result<(), Rejection> {
        // The state stores the released texts of these rejections.
        if !self.teams.keys.contains_key(&key) {
            return self.client_may(key, required).map(drop);
        }
        if self.rights_of(key, now).in_cluster() >= Some(required) {
            return Ok(());
        }
        let name = self.name_of_client(key).unwrap_or_default();
        Err(Rejection::NotAllowed(format!(
            "this needs the role {required} for the whole cluster, which client {name} does not have: ask an admin"
        )))
    }

    /// Checks that a key may make a change that needs this role.
    pub(crate) fn check_role_for(
        &self,
        key: EndpointId,
        required: ClientRole,
        change: &Change,
        now: UnixMs,
    ) -> Result<(), Rejection> {
        let Err(rejection) = self.check_cluster_role(key, required, now) else {
            return Ok(());
        };
        let rights = self.rights_of(key, now);
        let role = match self.reach_of(change) {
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

    /// Returns the project of the first object that a change names. The plans keep all others in the same project.
    fn reach_of(&self, change: &Change) -> Reach {
        let of_vm = |id: &VmId| Reach::of(self.vms.get(id).map(|vm| vm.name.project()));
        let of_disk = |id: &DiskId| Reach::of(self.project_of_disk(*id));
        #[allow(deprecated, reason = "logs have commands with deprecated forms")]
        match change {
            // Documents belong to the whole cluster.
            Change::DefineVm(vm) if !vm.files.is_empty() => Reach::Cluster,
            Change::CreateVm { spec, .. } if !spec.config_files.is_empty() => Reach::Cluster,

            Change::CreateVm { name, .. } => Reach::of(Some(name.project())),
            Change::DefineVm(vm) if !vm.is_new => of_vm(&vm.id),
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
                MoveChange::Begin(id, _) | MoveChange::Step(id, ..) | MoveChange::Suspend(id),
            )
            | Change::Trash(TrashChange::PurgeVm(id, _))
            | Change::Operation(_, OperationChange::Restore(id, ..)) => of_vm(id),

            Change::DefineVolume { definition, .. } => Reach::of(Some(definition.name.project())),
            Change::DeleteVolume(id)
            | Change::Trash(TrashChange::PurgeVolume(id))
            | Change::Operation(_, OperationChange::Detach(id, _)) => of_disk(id),
            Change::Operation(_, OperationChange::Recover(recovery)) => of_vm(&recovery.vm),
            Change::FailOver(failover) => of_disk(&failover.group),
            Change::Trash(TrashChange::Restore(restoration)) => match &restoration.owner {
                Some(owner) => Reach::of(Some(ProjectName::of_name(owner.name().as_str()))),
                None => of_disk(&restoration.disk),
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
            Change::Operation(id, OperationChange::Cancel) => {
                Reach::or_cluster(self.operations.get(*id).and_then(Operation::project))
            }
            Change::Team(TeamChange::AddImage(added)) => Reach::of(Some(added.project.as_str())),
            Change::Team(TeamChange::RemoveImage(project, _)) => Reach::of(Some(project.as_str())),

            Change::Policy(change) => Reach::of(Some(change.name().project())),

            Change::ConnectClient { .. } | Change::Trash(TrashChange::Empty(_)) => {
                Reach::AnyProject
            }
            _ => Reach::Cluster,
        }
    }

    /// Returns the project of a volume, or of the VM that has this id.
    pub fn project_of_disk(&self, disk: DiskId) -> Option<&str> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => Some(volume.definition.name.project()),
            None => Some(self.vms.get(&disk.owning_vm())?.name.project()),
        }
    }
}

impl Operation {
    /// Returns its project, or `None` if it concerns the whole cluster.
    pub fn project(&self) -> Option<&str> {
        let project = match (&self.vm, &self.task, self.restore_step()) {
            (Some(vm), ..) => return Some(vm.name.project()),
            (_, OperationTask::Download(download), _) => download.project.as_ref(),
            (_, _, Some(RestoreStep::Importing(_, request))) => request.project.as_ref(),
            _ => None,
        };
        project.map(ProjectName::as_str)
    }
}

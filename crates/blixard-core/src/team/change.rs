//! The commands about teams, with their events and their entries in the audit trail.

use super::grants::{
    self, add_rule, grant_role, grants_for, remove_rule, revoke_role, set_provider,
};
use super::record::TeamChange;
use crate::access::RoleGrant;
use crate::cluster::Architecture;
use crate::image::{Image, ImageKind};
use crate::project::{self, ProjectImage};
use crate::vm::{BootMode, Firmware};
use crate::{
    Answer, AuditOperation, Change, EndpointId, EventKind, Outcome, ProjectName, State, UnixMs,
};

/// Describes a grant for the audit trail.
fn grant_words(grant: &RoleGrant, at: UnixMs) -> String {
    let mut words = format!("role={}", grant.role);
    if let Some(project) = &grant.project {
        words += &format!(" project={project}");
    }
    if let Some(end) = grant.expires_at {
        words += &format!(" ttl={}s", end.since_ms(at).div_ceil(1000));
    }
    words
}

impl State {
    pub(crate) fn revocation_events(&self, key: EndpointId) -> Vec<EventKind> {
        let name = self.name_of_client(key).map(str::to_owned);
        Vec::from_iter(name.map(|name| EventKind::ClientRevoked { name }))
    }

    /// Returns the change that adds an image to a project.
    pub fn plan_project_image(
        project: ProjectName,
        image: Image,
        mut mode: BootMode,
        architecture: Architecture,
    ) -> Change {
        if architecture.is_arm() && image.manifest.kind() == ImageKind::Disk {
            mode.firmware = Firmware::Uefi;
        }
        Change::Team(TeamChange::AddImage(Box::new(ProjectImage {
            project,
            image,
            mode,
            architecture,
        })))
    }
}

pub(crate) fn change_teams(state: &mut State, change: &TeamChange, at: UnixMs) -> Outcome {
    match change {
        TeamChange::CreateProject(project) => project::define_project(state, project, true),
        TeamChange::DefineProject(project) => project::define_project(state, project, false),
        TeamChange::DeleteProject(name) => project::delete_project(state, name),
        TeamChange::Grant(key, name, grant) => grant_role(state, *key, name, grant, at),
        TeamChange::Revoke(key, project) => revoke_role(state, *key, project.as_ref()),
        TeamChange::Expire => {
            state.retain_grants(|_, grant| grant.holds_at(at));
            Ok(Answer::Done)
        }
        TeamChange::AddImage(added) => project::add_project_image(state, added, at),
        TeamChange::RemoveImage(project, id) => project::remove_project_image(state, project, *id),
        TeamChange::SetProvider(provider) => set_provider(state, provider.as_ref()),
        TeamChange::AddRule(rule) => add_rule(state, rule),
        TeamChange::RemoveRule(id) => remove_rule(state, *id),
        TeamChange::SignIn(sign_in) => grants::sign_in(state, sign_in, at),
    }
}

/// Returns the events of a change that is about to be applied. Logins cause no events: they are so frequent that they
/// would push all other events out of the history.
pub(crate) fn team_events(state: &State, change: &TeamChange) -> Vec<EventKind> {
    match change {
        TeamChange::Grant(_, name, grant) => vec![EventKind::ClientGranted {
            name: name.clone(),
            role: grant.role,
        }],
        TeamChange::Revoke(key, project)
            if state
                .grants_of(*key)
                .iter()
                .all(|grant| grant.project == *project) =>
        {
            state.revocation_events(*key)
        }
        TeamChange::AddImage(added) => state.import_events(&state.for_catalog(&added.image)),
        TeamChange::RemoveImage(_, id)
            if state
                .teams
                .image_projects
                .get(id)
                .is_some_and(|projects| projects.len() == 1) =>
        {
            state.image_removal_events(*id)
        }
        _ => Vec::new(),
    }
}

/// Returns the operation and the object of the audit entry for a change, unless it has none.
pub(crate) fn team_operation(
    state: &State,
    change: &TeamChange,
    at: UnixMs,
) -> Option<(AuditOperation, String)> {
    Some(match change {
        TeamChange::CreateProject(project) | TeamChange::DefineProject(project) => {
            setting(format!("project {} {project}", project.name))
        }
        TeamChange::DeleteProject(name) => setting(format!("delete project {name}")),
        TeamChange::Grant(key, name, grant) => (
            AuditOperation::GrantClient,
            format!("{key} {} name={name}", grant_words(grant, at)),
        ),
        TeamChange::Revoke(key, project) => {
            let project = project
                .as_ref()
                .map(|project| format!(" project={project}"));
            let name = state.name_of_client(*key).unwrap_or_default();
            (
                AuditOperation::RevokeClient,
                format!("{key}{} name={name}", project.unwrap_or_default()),
            )
        }
        TeamChange::Expire => return None,
        TeamChange::AddImage(added) => {
            let image = &added.image;
            let object = format!("{} project={} id={}", image.name, added.project, image.id);
            (AuditOperation::AddImage, object)
        }
        TeamChange::RemoveImage(project, id) => {
            let name = state
                .images
                .get(id)
                .map_or("unknown", |image| image.name.as_str());
            let object = format!("{name} project={project} id={id}");
            (AuditOperation::DeleteImage, object)
        }
        TeamChange::SetProvider(Some(provider)) => setting(format!(
            "sso issuer={} client={}",
            provider.issuer, provider.client_id
        )),
        TeamChange::SetProvider(None) => setting("sso off".to_owned()),
        TeamChange::AddRule(rule) => setting(format!("rule {} {rule}", rule.id())),
        TeamChange::RemoveRule(id) => setting(format!("delete rule {id}")),
        TeamChange::SignIn(sign_in) => {
            let mut object = format!(
                "sign-in name={} sub={}",
                sign_in.name, sign_in.identity.subject
            );
            for grant in grants_for(state, sign_in, at) {
                object += &format!(" {}", grant_words(&grant, at));
            }
            setting(object)
        }
    })
}

fn setting(object: String) -> (AuditOperation, String) {
    (AuditOperation::ChangeSettings, object)
}

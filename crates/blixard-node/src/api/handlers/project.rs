//! Requests about projects.

use axum::extract::State;
use blixard_api::{Fault, ProjectView, PutProject};
use blixard_core::{Change, Outbound, Project, ProjectName, Rejection, TeamChange};

use crate::api::faults::ProjectFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::state::Server;

/// Returns the definition of a project. The state stores a definition of the project `default` only while that project
/// has a quota. Otherwise, this returns a definition without limits.
fn definition(state: &blixard_core::State, name: &ProjectName) -> Result<Project, Rejection> {
    state.check_project(name)?;
    Ok(state.teams.projects.get(name).cloned().unwrap_or_else(|| {
        let mut unlimited = Project::new(name.clone());
        unlimited.outbound = Outbound::All;
        unlimited
    }))
}

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<EncodedJson, Fault> {
    // The dashboard needs the projects also during an outage.
    server.read_or_fall_back().await?;
    let views = server.long_response(move |state, _| {
        let uses = state.project_uses();
        let default = ProjectName::default();
        let others = state
            .teams
            .projects
            .keys()
            .filter(|name| !name.is_default());
        let mut views = Vec::new();
        for name in [&default].into_iter().chain(others) {
            if access.may_use(name.as_str()) {
                let used = uses.get(name.as_str()).copied().unwrap_or_default();
                views.push(ProjectView::new(definition(state, name)?, used));
            }
        }
        Ok(views)
    });
    views.await
}

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<ProjectName>,
) -> Result<Json<ProjectView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if !access.may_use(name.as_str()) {
        return Err(Rejection::UnknownProject(name).into());
    }
    server.inner.raft.read(|state| {
        let used = state.project_use(name.as_str());
        Ok(Json(ProjectView::new(definition(state, &name)?, used)))
    })
}

pub(crate) async fn put(
    State(server): State<Server>,
    Path(name): Path<ProjectName>,
    Body(context, request): Body<PutProject>,
) -> Result<Json<ProjectView>, Fault> {
    let project = request.definition;
    if project.name != name {
        return Err(Fault::from(ProjectFault::Renamed {
            in_path: name,
            in_definition: project.name,
        }));
    }
    let change = Change::Team(if request.only_new {
        TeamChange::CreateProject(project.clone())
    } else {
        TeamChange::DefineProject(project.clone())
    });

    let raft = &server.inner.raft;
    if request.dry_run {
        server.read_barrier(Freshness::default()).await?;
        raft.read(|state| {
            state.check_level(&change)?;
            state.check_project_definition(&project, request.only_new)
        })?;
    } else {
        server.change(context, change).await?;
    }
    let used = raft.read(|state| state.project_use(name.as_str()));
    Ok(Json(ProjectView::new(project, used)))
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<ProjectName>,
) -> Result<Json<()>, Fault> {
    let change = Change::Team(TeamChange::DeleteProject(name));
    server.change(context, change).await?;
    Ok(Json(()))
}

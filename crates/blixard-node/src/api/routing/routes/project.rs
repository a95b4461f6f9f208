//! Requests about projects.

use blixard_api::ProjectView;
use blixard_core::ClientRole::{Admin, Viewer};
use http::Method;

use crate::api::handlers::project;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Open;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/projects",
            project::list,
            "List the projects.",
            json::<Vec<ProjectView>>,
        )
        .scoped(Open),
        route(
            Viewer,
            Method::GET,
            "/v1/projects/{project}",
            project::show,
            "Show a project.",
            json::<ProjectView>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/projects/{project}",
            project::put,
            "Create a project, or replace its definition.",
            json::<ProjectView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/projects/{project}",
            project::delete,
            "Delete an empty project.",
            json::<()>,
        ),
    ]
}

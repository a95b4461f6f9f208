//! Requests about snapshots, and the jobs of a VM.

use blixard_api::{JobView, PointsView, ProgressView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::snapshot;
use crate::api::messages::openapi::{bytes, json};
use crate::api::routing::route::Scope::Named;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Vm;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/points",
            snapshot::show,
            "List the snapshots and jobs of a VM.",
            json::<PointsView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/jobs",
            snapshot::cancel,
            "Cancel the snapshots and backups of a VM that are in progress.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/progress",
            snapshot::progress,
            "Show the progress of a VM's job.",
            json::<ProgressView>,
        )
        .about(Vm, "/vms/{id}/progress")
        .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/vms/{name}/snapshots/{snapshot}",
            snapshot::create,
            "Begin a snapshot.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/snapshots/{snapshot}",
            snapshot::delete,
            "Delete a snapshot. The job frees its space.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/snapshots/{snapshot}/restore",
            snapshot::restore,
            "Begin to replace the disk of a stopped VM by a snapshot.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/clone",
            snapshot::clone,
            "Create a stopped copy of a VM.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/disk",
            snapshot::export,
            "Read the parts of a VM's disk or volume that differ from its image, as frames.",
            bytes,
        )
        .about(Vm, "/vms/{id}/disk")
        .scoped(Named),
    ]
}

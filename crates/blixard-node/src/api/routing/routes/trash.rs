//! Requests about the trash.

use blixard_api::{RestoredView, TrashView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::trash;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/trash",
            trash::list,
            "List the trash of all nodes.",
            json::<TrashView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/trash/restore",
            trash::restore,
            "Restore a VM or volume from the trash.",
            json::<RestoredView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/trash/empty",
            trash::empty,
            "Delete entries of the trash.",
            json::<TrashView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/purge",
            trash::purge_vm,
            "Delete a VM without the trash.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/volumes/{volume}/purge",
            trash::purge_volume,
            "Delete a volume that no VM has, without the trash.",
            json::<()>,
        )
        .scoped(Named),
    ]
}

//! Requests about volumes.

use blixard_api::{MountsView, VolumeView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::volume;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Vm;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/volumes",
            volume::list,
            "List the volumes.",
            json::<Vec<VolumeView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/volumes/{volume}",
            volume::show,
            "Show a volume.",
            json::<VolumeView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/volumes/{volume}",
            volume::put,
            "Create or change a volume.",
            json::<VolumeView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/volumes/{volume}",
            volume::delete,
            "Delete a volume that no VM has.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/mounts",
            volume::mounts,
            "Ask a guest where it has mounted a volume.",
            json::<MountsView>,
        )
        .about(Vm, "/vms/{id}/mounts")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/unplug",
            volume::unplug,
            "Take a volume that the VM no longer lists from its guest, even while it is mounted.",
            json::<()>,
        )
        .about(Vm, "/vms/{id}/unplug")
        .scoped(Named),
    ]
}

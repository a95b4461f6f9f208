//! Requests about the definitions of VMs.

use blixard_api::{DefinedView, DefinitionView, VmStepView};
use blixard_core::ClientRole::{Operator, Viewer};
use blixard_core::VmDefinition;
use http::Method;

use crate::api::handlers::definition::{self, batch, defaults};
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/definitions",
            definition::list,
            "List the definitions of the VMs.",
            json::<Vec<DefinitionView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/definitions/{name}",
            definition::show,
            "Show the definition of a VM.",
            json::<DefinitionView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/defaults",
            defaults::show,
            "Show the definition that a new VM of an image gets.",
            json::<VmDefinition>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/definitions",
            defaults::create,
            "Create a VM with the defaults for its image and system.",
            json::<DefinedView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::PUT,
            "/v1/definitions/{name}",
            definition::put,
            "Create a VM, or replace its definition.",
            json::<DefinedView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/definitions/{name}",
            definition::delete,
            "Delete a VM with its disk, if it has the expected id and revision.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vm-batches",
            batch::run,
            "Create, change, start, stop or delete many VMs.",
            json::<Vec<VmStepView>>,
        )
        .scoped(Listed),
    ]
}

//! Requests about operations.

use blixard_api::{DefinedView, OperationView};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::operation;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Listed;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/operations",
            operation::list,
            "List operations.",
            json::<Vec<OperationView>>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/operations",
            operation::begin,
            "Begin a restore, a rebalancing, the detachment of a volume, or the download of \
             an image.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/operations/{operation}",
            operation::show,
            "Show an operation with its progress.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/operations/{operation}/cancel",
            operation::cancel,
            "Cancel an operation. That of a drain needs the role admin.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/vm-imports",
            operation::vm_import::begin,
            "Begin the import of a VM. Add its disks as images of this operation.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/vm-imports/{operation}/vm",
            operation::vm_import::create,
            "Create the VM of an import and its volumes: all of them, or none.",
            json::<DefinedView>,
        )
        .scoped(Listed),
    ]
}

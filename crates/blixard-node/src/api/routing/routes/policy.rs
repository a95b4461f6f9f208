//! Requests about policies.

use blixard_api::PolicyView;
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::policy;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/policies",
            policy::list,
            "List the policies.",
            json::<Vec<PolicyView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/policies/{policy}",
            policy::show,
            "Show a policy.",
            json::<PolicyView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/policies/{policy}",
            policy::put,
            "Create a policy, or replace it.",
            json::<PolicyView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/policies/{policy}",
            policy::delete,
            "Delete a policy. Its VMs keep their replicas, backups and snapshots.",
            json::<()>,
        )
        .scoped(Named),
    ]
}

//! Requests about policies.

use blixard_api::PolicyView;
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::policies;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Listed, Named};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/policies",
            policies::list,
            "List the policies.",
            json::<Vec<PolicyView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/policies/{policy}",
            policies::show,
            "Show a policy.",
            json::<PolicyView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/policies/{policy}",
            policies::put,
            "Create a policy, or replace it.",
            json::<PolicyView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/policies/{policy}",
            policies::delete,
            "Delete a policy. Its VMs keep their replicas, backups and snapshots.",
            json::<()>,
        )
        .scoped(Named),
    ]
}

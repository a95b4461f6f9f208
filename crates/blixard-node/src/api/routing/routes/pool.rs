//! Requests about pools.

use blixard_api::PoolView;
use blixard_core::ClientRole::{Admin, Viewer};
use http::Method;

use crate::api::handlers::pool;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Open;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Node;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/pools",
            pool::list,
            "List the pools of all hosts.",
            json::<Vec<PoolView>>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/pools/{pool}",
            pool::put,
            "Add a pool to a host. The dry run of a new pool answers with `null`.",
            json::<Option<PoolView>>,
        )
        .about(Node, "/pools/{pool}"),
        route(
            Admin,
            Method::DELETE,
            "/v1/pools/{pool}",
            pool::delete,
            "Remove a pool from a host. Its files stay.",
            json::<()>,
        ),
    ]
}

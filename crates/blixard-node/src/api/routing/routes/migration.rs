//! Requests about migrations, drains and rebalancing.

use blixard_api::{CordonView, DrainView, MigrationPlan, MigrationView};
use blixard_core::ClientRole::{Admin, Operator, Viewer};
use blixard_core::PlannedMigration;
use http::Method;

use crate::api::handlers::migration;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::{Named, Open};
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/move",
            migration::begin,
            "Move a VM to another node.",
            json::<MigrationPlan>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/move",
            migration::show,
            "Show the move of a VM.",
            json::<MigrationView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/move",
            migration::cancel,
            "Cancel the move of a VM.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/cordons",
            migration::cordons,
            "List the cordoned nodes, as the queried node knows them.",
            json::<Vec<CordonView>>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/nodes/{node}/cordon",
            migration::cordon,
            "Cordon or drain a node.",
            json::<()>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/nodes/{node}/cordon",
            migration::uncordon,
            "End the cordon of a node.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/nodes/{node}/drain",
            migration::drain_plan,
            "Show what a drain of a node has to move.",
            json::<DrainView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/rebalance",
            migration::rebalancing,
            "Plan moves that restore placement rules and even out the load.",
            json::<Vec<PlannedMigration>>,
        ),
    ]
}

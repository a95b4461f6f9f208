//! Requests about the cluster, its nodes and its tokens.

use blixard_api::{ClusterView, CreatedToken, LevelView, NodeNameView, RecoveryView, TokenView};
use blixard_core::ClientRole::{Admin, Viewer};
use blixard_core::NodeId;
use http::Method;

use crate::api::handlers::cluster::{self, leadership, recovery};
use crate::api::handlers::member::{label, removal, token};
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Open;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Leader;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/cluster",
            cluster::show,
            "Show the cluster.",
            json::<ClusterView>,
        )
        .scoped(Open),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/level",
            cluster::level,
            "Show the feature level.",
            json::<LevelView>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/cluster/settings",
            cluster::change_settings,
            "Change the settings of the cluster.",
            json::<ClusterView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/leader",
            leadership::transfer,
            "Transfer the leadership to another voter.",
            json::<NodeId>,
        )
        .about(Leader, "/leader"),
        route(
            Admin,
            Method::GET,
            "/v1/cluster/recovery",
            recovery::show,
            "Plan how the cluster would continue without a majority.",
            json::<RecoveryView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/recovery",
            recovery::recover,
            "Continue the cluster without nodes that are lost for good and were a majority.",
            json::<RecoveryView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/leave",
            removal::leave,
            "Remove the node that serves the request from the cluster.",
            json::<NodeId>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/nodes/{node}/remove",
            removal::remove,
            "Remove a node from the cluster.",
            json::<()>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/nodes/{node}/labels",
            label::change,
            "Assign labels to a node, or remove some.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/names",
            label::names,
            "List the names of the nodes, as the queried node knows them.",
            json::<Vec<NodeNameView>>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::GET,
            "/v1/tokens",
            token::list,
            "List the join tokens.",
            json::<Vec<TokenView>>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/tokens",
            token::create,
            "Create a join token.",
            json::<CreatedToken>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/tokens/{token}",
            token::revoke,
            "Revoke a join token.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/nodes/{node}/losses",
            removal::losses,
            "Say what the forced removal of a node would give up.",
            json::<Vec<String>>,
        ),
    ]
}

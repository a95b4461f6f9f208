//! Requests about the networks of guests.

use blixard_api::{JoinedNetworkView, LanView, RouterView, SubnetView};
use blixard_core::ClientRole::{Admin, Operator, Viewer};
use blixard_core::{NodeId, Reachability};
use http::Method;

use crate::api::handlers::network;
use crate::api::messages::openapi::{json, stream};
use crate::api::routing::route::Scope::{Listed, Named, Open};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Node;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/reach",
            network::reach,
            "Say whether a VM may connect to another.",
            json::<Reachability>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/net/router",
            network::router,
            "Show the guests' router on a node.",
            json::<RouterView>,
        )
        .about(Node, "/net/router"),
        route(
            Admin,
            Method::POST,
            "/v1/net/restart",
            network::restart,
            "Replace the guests' router on a node.",
            json::<NodeId>,
        )
        .about(Node, "/net/restart"),
        route(
            Viewer,
            Method::GET,
            "/v1/subnet",
            network::subnet,
            "Show the guests' subnet.",
            json::<SubnetView>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/subnet",
            network::put_subnet,
            "Choose the guests' subnet.",
            json::<SubnetView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/lans",
            network::list_lans,
            "List the LANs.",
            json::<Vec<LanView>>,
        )
        .scoped(Listed),
        route(
            Admin,
            Method::PUT,
            "/v1/lans/{name}",
            network::put_lan,
            "Create or change a LAN.",
            json::<LanView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/lans/{name}",
            network::delete_lan,
            "Delete a LAN.",
            json::<()>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/net/join",
            network::join,
            "Place the client in the private network.",
            json::<JoinedNetworkView>,
        )
        .scoped(Open),
        route(
            Operator,
            Method::GET,
            "/v1/net/tunnel",
            network::tunnel,
            "Carry the client's packets.",
            stream,
        )
        .scoped(Open),
    ]
}

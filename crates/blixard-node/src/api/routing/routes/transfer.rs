//! Requests about the transfers of images, and their limits.

use blixard_api::{LimitsView, NodeTransfersView};
use blixard_core::ClientRole::{Operator, Viewer};
use blixard_core::NodeId;
use http::Method;

use crate::api::handlers::transfer::{queue, rate_limit};
use crate::api::messages::openapi::json;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::{Node, Transfer};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/fetch",
            queue::fetch,
            "Fetch an image to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/fetch"),
        route(
            Viewer,
            Method::GET,
            "/v1/transfers",
            queue::list,
            "List the transfers to each node.",
            json::<Vec<NodeTransfersView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/pause",
            queue::pause,
            "Pause a transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/pause"),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/resume",
            queue::resume,
            "Resume or retry a transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/resume"),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/cancel",
            queue::cancel,
            "Cancel a requested transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/cancel"),
        route(
            Viewer,
            Method::GET,
            "/v1/transfers/limits",
            rate_limit::limits,
            "Show a node's bandwidth limits for image content.",
            json::<LimitsView>,
        )
        .about(Node, "/transfers/limits"),
        route(
            Operator,
            Method::PUT,
            "/v1/transfers/limits",
            rate_limit::set_limits,
            "Set a node's bandwidth limits for image content.",
            json::<LimitsView>,
        )
        .about(Node, "/transfers/limits"),
    ]
}

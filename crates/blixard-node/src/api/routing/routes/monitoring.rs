//! Requests about the health, figures, logs and connections of nodes.

use blixard_api::{
    ChangeView, DashboardLinkView, HistoryView, LogPage, PathsView, PeerView, PingView,
    RelayedView, UsageView,
};
use blixard_core::ClientRole::{Operator, Viewer};
use http::Method;

use crate::api::handlers::monitoring::{self, changes, doctor, peers, reach, relays};
use crate::api::handlers::vm::log;
use crate::api::messages::openapi::{bytes, json, lines};
use crate::api::routing::route::Scope::{Listed, Named, Open};
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::{Node, Vm};
use crate::doctor::Checkup;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/peers",
            peers::list,
            "List the other nodes, as a node sees them.",
            json::<Vec<PeerView>>,
        )
        .about(Node, "/peers"),
        route(
            Viewer,
            Method::GET,
            "/v1/peers/{peer}/ping",
            reach::ping,
            "Ping a node from another.",
            json::<PingView>,
        )
        .about(Node, "/peers/{peer}/ping"),
        route(
            Viewer,
            Method::GET,
            "/v1/peers/{peer}/paths",
            reach::paths,
            "List a node's paths.",
            json::<PathsView>,
        )
        .about(Node, "/peers/{peer}/paths"),
        route(
            Viewer,
            Method::GET,
            "/v1/net",
            doctor::net,
            "Check a node's network.",
            json::<Checkup>,
        )
        .about(Node, "/net"),
        route(
            Operator,
            Method::GET,
            "/v1/doctor",
            doctor::doctor,
            "Check a node for problems.",
            json::<Checkup>,
        )
        .about(Node, "/doctor"),
        route(
            Viewer,
            Method::GET,
            "/v1/history",
            monitoring::node_history,
            "Show a node's figures over time.",
            json::<HistoryView>,
        )
        .about(Node, "/history"),
        route(
            Viewer,
            Method::GET,
            "/v1/usage",
            monitoring::usage,
            "List the resources that VMs use now.",
            json::<Vec<UsageView>>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::GET,
            "/v1/logs",
            monitoring::log,
            "Search a node's log.",
            json::<LogPage>,
        )
        .about(Node, "/logs"),
        route(
            Viewer,
            Method::GET,
            "/v1/changes",
            changes::watch,
            "Follow notices of changes.",
            lines::<ChangeView>,
        )
        .scoped(Open),
        route(
            Viewer,
            Method::POST,
            "/v1/dashboard/links",
            monitoring::dashboard_link,
            "Create a link that logs in to a node's dashboard.",
            json::<DashboardLinkView>,
        )
        .about(Node, "/dashboard/links")
        .scoped(Open),
        route(
            Viewer,
            Method::GET,
            "/v1/relayed",
            relays::relayed,
            "Show the keys that relays of the cluster accept.",
            json::<RelayedView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/logs",
            log::show,
            "Read the output of the guest's serial console. `x-blixard-log-position` is where \
             it begins.",
            bytes,
        )
        .about(Vm, "/vms/{id}/logs")
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/history",
            monitoring::vm_history,
            "Show a vm's figures over time.",
            json::<HistoryView>,
        )
        .about(Vm, "/vms/{id}/history")
        .scoped(Named),
    ]
}

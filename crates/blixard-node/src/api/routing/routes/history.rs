//! Requests about events and the audit trail.

use blixard_api::{AuditView, EventView};
use blixard_core::ClientRole::Viewer;
use http::Method;

use crate::api::handlers::history::{audit, events};
use crate::api::messages::openapi::{json, lines};
use crate::api::routing::route::Scope::Listed;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/events",
            events::list,
            "List events.",
            json::<Vec<EventView>>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/events/watch",
            events::watch,
            "Follow events.",
            lines::<EventView>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/audit",
            audit::list,
            "List the audit trail.",
            json::<Vec<AuditView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/audit/watch",
            audit::watch,
            "Follow the audit trail.",
            lines::<AuditView>,
        ),
    ]
}

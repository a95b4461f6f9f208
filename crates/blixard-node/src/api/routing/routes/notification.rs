//! Requests about notifications.

use blixard_api::RecipientView;
use blixard_core::ClientRole::Admin;
use http::Method;

use crate::api::handlers::notification;
use crate::api::messages::openapi::json;
use crate::api::routing::route::{Route, route};
use crate::api::services::forward::Subject::Leader;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Admin,
            Method::GET,
            "/v1/recipients",
            notification::list,
            "List the recipients of notifications.",
            json::<Vec<RecipientView>>,
        )
        .about(Leader, "/recipients"),
        route(
            Admin,
            Method::PUT,
            "/v1/recipients/{name}",
            notification::add,
            "Add a recipient.",
            json::<()>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/recipients/{name}",
            notification::remove,
            "Remove a recipient.",
            json::<()>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/recipients/{name}/test",
            notification::test,
            "Test a recipient.",
            json::<()>,
        )
        .about(Leader, "/recipients/{name}/test"),
    ]
}

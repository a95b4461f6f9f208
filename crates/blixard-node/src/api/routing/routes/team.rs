//! Requests about single sign-on.

use blixard_api::{RuleView, SignOnView};
use blixard_core::ClientRole::Admin;
use http::Method;

use crate::api::handlers::team::sign_on;
use crate::api::messages::openapi::json;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Admin,
            Method::GET,
            "/v1/sign-on",
            sign_on::show,
            "Show the identity provider and its rules.",
            json::<SignOnView>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/sign-on",
            sign_on::set,
            "Set the identity provider.",
            json::<SignOnView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/sign-on",
            sign_on::unset,
            "Remove the identity provider.",
            json::<SignOnView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/sign-on/rules",
            sign_on::add_rule,
            "Add a rule of single sign-on.",
            json::<RuleView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/sign-on/rules/{rule}",
            sign_on::remove_rule,
            "Remove a rule of single sign-on, and the roles that it has given.",
            json::<()>,
        ),
    ]
}

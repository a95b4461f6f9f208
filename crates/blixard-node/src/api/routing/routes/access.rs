//! Requests about clients, and logins to guests.

use blixard_api::{ClientView, RotationView};
use blixard_core::ClientRole::{Admin, Viewer};
use http::Method;

use crate::api::handlers::{access, login};
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Open;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/caller",
            access::caller,
            "Show the client that asks.",
            json::<ClientView>,
        )
        .scoped(Open),
        route(
            Admin,
            Method::GET,
            "/v1/clients",
            access::list,
            "List the clients.",
            json::<Vec<ClientView>>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/clients/{client}",
            access::grant,
            "Grant a role to a client.",
            json::<ClientView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/clients/{client}",
            access::revoke,
            "Revoke a client.",
            json::<()>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/clients/{client}/grants",
            access::put_grant,
            "Grant a role that may end, or hold for one project.",
            json::<ClientView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/clients/{client}/grants",
            access::delete_grant,
            "Revoke the roles of a client in one project, or those for the whole cluster.",
            json::<()>,
        ),
        route(
            Admin,
            Method::GET,
            "/v1/logins",
            login::show,
            "List guests with an old secret.",
            json::<RotationView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/logins/rotate",
            login::rotate,
            "Replace the login secret.",
            json::<RotationView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/logins/report",
            login::report,
            "Report a guest's new secret.",
            json::<()>,
        ),
    ]
}

//! Requests about domains and their CAs.

use blixard_api::{AuthorityView, DomainView};
use blixard_core::ClientRole::{Admin, Operator, Viewer};
use http::Method;

use crate::api::handlers::domain;
use crate::api::messages::openapi::json;
use crate::api::routing::route::Scope::Listed;
use crate::api::routing::route::{Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(
            Viewer,
            Method::GET,
            "/v1/domains",
            domain::list,
            "List the domains.",
            json::<Vec<DomainView>>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/domains/{domain}",
            domain::set,
            "Upload the certificate of a domain, or change its health check.",
            json::<DomainView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/domains/{domain}/renew",
            domain::renew,
            "Order a new certificate for a domain.",
            json::<DomainView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::DELETE,
            "/v1/domains/{domain}",
            domain::delete,
            "Delete the certificate and the health check of a domain.",
            json::<()>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/acme",
            domain::list_authorities,
            "List the CAs that issue certificates.",
            json::<Vec<AuthorityView>>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/acme/{suffix}",
            domain::put_authority,
            "Set the CA for the names with a suffix.",
            json::<AuthorityView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/acme/{suffix}",
            domain::delete_authority,
            "Delete the CA for a suffix.",
            json::<()>,
        ),
    ]
}

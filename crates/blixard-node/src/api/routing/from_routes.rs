//! Derives the router with its checks of roles, the members' routes and the OpenAPI document from the table in `routes.rs`.

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::MethodRouter;
use blixard_api::headers::PROJECT_HEADER;
use schemars::SchemaGenerator;

use super::authorize;
use super::route::{MemberRoute, Route, Rule, Scope};
use super::routes::table;
use crate::api::messages::extract::Operation;
use crate::api::messages::openapi::Document;
use crate::api::state::Server;

/// Returns the role that each request needs, in the order of the table.
pub fn rules() -> Vec<Rule> {
    table().into_iter().map(|route| route.rule).collect()
}

/// Returns the OpenAPI document of the whole table.
pub fn openapi() -> serde_json::Value {
    let mut document = Document::new();
    for Route {
        rule,
        scope,
        summary,
        inputs,
        answer,
        forwarding,
        ..
    } in table()
    {
        let requirement = scope.describe(rule.least);
        let describe = |operation: &mut Operation, schemas: &mut SchemaGenerator| {
            if let Some(forwarding) = forwarding {
                forwarding.subject.describe(operation, schemas);
            }
            for input in inputs {
                (input.describe)(operation, schemas);
            }
            if matches!(scope, Scope::Named | Scope::Listed) {
                operation.parameters.push(serde_json::json!({
                    "name": PROJECT_HEADER, "in": "header",
                    "description": "Project of lists and of names without one, or `*` for lists of all projects.",
                    "schema": { "type": "string", "pattern": r"^(\*|[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)$" },
                }));
            }
        };
        document.add(
            (rule.method.as_str(), rule.path, &requirement),
            summary,
            describe,
            answer,
        );
    }
    document.finish()
}

/// Returns for each request a route that parses its inputs and does nothing with them.
pub(crate) fn readers() -> impl Iterator<Item = (&'static str, MethodRouter)> {
    table()
        .into_iter()
        .map(|route| (route.rule.path, route.reader))
}

/// Returns the requests that members forward to each other.
pub(crate) fn forwarded() -> impl Iterator<Item = MemberRoute> {
    table().into_iter().filter_map(|route| {
        Some(MemberRoute {
            path: route.forwarding?.member_path,
            least: Some(route.rule.least),
            scope: route.scope,
            handler: route.handler,
            reader: route.reader,
        })
    })
}

/// Returns the router of the whole table.
pub(crate) fn all(server: &Server) -> Router<Server> {
    let mut router = Router::new();
    for route in table() {
        let handler = match route.forwarding {
            Some(forwarding) => forwarding.layer(server, route.handler),
            None => route.handler,
        };
        // The last layer runs first, so the role is checked before a request is forwarded.
        let requirement = (server.clone(), route.rule.least, route.scope);
        let authorize = from_fn_with_state(requirement, authorize::for_client);
        router = router.route(route.rule.path, handler.route_layer(authorize));
    }
    router
}

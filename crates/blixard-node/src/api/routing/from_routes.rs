//! Derives the router with its checks of roles, the members' routes and the OpenAPI document from the table in `routes.rs`.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::MethodRouter;
use blixard_api::{Fault, FaultKind};
use blixard_core::ClientRole;
use blixard_transport::http::Caller;
use schemars::SchemaGenerator;

use super::route::{MemberRoute, Route, Rule};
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
        summary,
        inputs,
        answer,
        forwarding,
        ..
    } in table()
    {
        let least = rule.least.to_string();
        let describe = |operation: &mut Operation, schemas: &mut SchemaGenerator| {
            if let Some(forwarding) = forwarding {
                forwarding.subject.describe(operation, schemas);
            }
            for input in inputs {
                (input.describe)(operation, schemas);
            }
        };
        document.add(
            (rule.method.as_str(), rule.path, &least),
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
    table().into_iter().filter_map(
        |Route {
             rule,
             handler,
             reader,
             forwarding,
             ..
         }| {
            Some(MemberRoute {
                path: forwarding?.member_path,
                least: Some(rule.least),
                handler,
                reader,
            })
        },
    )
}

/// Returns the router of the whole table.
pub(crate) fn all(server: &Server) -> Router<Server> {
    table().into_iter().fold(
        Router::new(),
        |router,
         Route {
             rule,
             handler,
             forwarding,
             ..
         }| {
            let handler = match forwarding {
                Some(forwarding) => forwarding.layer(server, handler),
                None => handler,
            };
            let authorize = from_fn_with_state((server.clone(), rule.least), authorize);
            router.route(rule.path, handler.route_layer(authorize))
        },
    )
}

/// Calls the handler if the caller has the required role.
async fn authorize(
    State((server, least)): State<(Server, ClientRole)>,
    request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let caller = request.extensions().get::<Caller>().copied();
    let caller = caller.ok_or_else(|| Fault::new(FaultKind::Forbidden, "the caller is unknown"))?;
    if let Err(fault) = server.check_role(caller.0, least).await {
        let path = request.uri().path();
        tracing::info!(client = %caller.0.short(), method = %request.method(), path, "request forbidden");
        return Err(fault);
    }
    Ok(next.run(request).await)
}

//! Requests about the clients of the control API and their roles.

use axum::extract::State;
use blixard_api::{ClientView, Fault, GrantClient, PutGrant};
use blixard_core::{Change, Client, EndpointId, ProjectName, RoleGrant, TeamChange};
use blixard_runtime::clock;

use crate::api::faults::AccessFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::sign_in::client_view;
use crate::api::state::Server;

pub(crate) async fn list(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<Vec<ClientView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let mut clients: Vec<ClientView> = server.inner.raft.read(|state| {
        let keys = state.client_keys();
        keys.filter_map(|key| client_view(state, key)).collect()
    });
    // A client of an earlier release would show a role in a project as one for the whole cluster.
    if access.is_unaware() {
        clients.retain(|client| client.grants.iter().any(|grant| grant.project.is_none()));
    }
    clients.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    Ok(Json(clients))
}

/// Answers from this node's replica, so that it works without a leader.
pub(crate) async fn caller(
    State(server): State<Server>,
    context: RequestContext,
) -> Result<Json<ClientView>, Fault> {
    let found = server
        .inner
        .raft
        .read(|state| client_view(state, context.caller.0));
    Ok(Json(found.ok_or(AccessFault::ClientNotFound)?))
}

pub(crate) async fn grant(
    State(server): State<Server>,
    Path(key): Path<EndpointId>,
    Body(context, GrantClient { role, name }): Body<GrantClient>,
) -> Result<Json<ClientView>, Fault> {
    let mut request = PutGrant::new(role, None);
    request.name = name;
    put_grant(State(server), Path(key), Body(context, request)).await
}

pub(crate) async fn put_grant(
    State(server): State<Server>,
    Path(key): Path<EndpointId>,
    Body(context, request): Body<PutGrant>,
) -> Result<Json<ClientView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let raft = &server.inner.raft;
    // A known client keeps its name. A new one without a name is named after the first digits of its key.
    let known_name = raft.read(|state| state.name_of_client(key).map(str::to_owned));
    let name = request.name.or(known_name).unwrap_or_else(|| key.short());

    let now = clock::now();
    let role = request.role;
    let end = request
        .ttl_s
        .map(|ttl_s| now.plus_ms(ttl_s.saturating_mul(1000)));
    // `GrantClient` covers only a permanent role for the whole cluster. Every other grant is a `TeamChange`.
    let change = match (request.project, end) {
        (None, None) => Change::GrantClient(Client {
            key,
            name,
            added_at: now,
            role,
        }),
        (project, end) => Change::Team(TeamChange::Grant(
            key,
            name,
            RoleGrant::new(role, project, end),
        )),
    };
    server.change(context, change).await?;
    let granted = raft.read(|state| client_view(state, key));
    Ok(Json(granted.ok_or(AccessFault::GrantHasEnded)?))
}

pub(crate) async fn revoke(
    State(server): State<Server>,
    context: RequestContext,
    Path(key): Path<EndpointId>,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::RevokeClient(key)).await?;
    Ok(Json(()))
}

#[derive(schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct GrantQuery {
    /// Project of the roles. Without a value, those for the whole cluster end.
    project: Option<ProjectName>,
}

pub(crate) async fn delete_grant(
    State(server): State<Server>,
    context: RequestContext,
    Path(key): Path<EndpointId>,
    Query(query): Query<GrantQuery>,
) -> Result<Json<()>, Fault> {
    let change = Change::Team(TeamChange::Revoke(key, query.project));
    server.change(context, change).await?;
    Ok(Json(()))
}

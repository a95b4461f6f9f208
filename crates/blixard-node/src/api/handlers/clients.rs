//! Requests about the clients of the control API and their roles.

use axum::extract::State;
use blixard_core::{Change, Client, EndpointId};

use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{ClientView, Fault, GrantClient};
use blixard_runtime::clock;

fn view(client: &Client) -> ClientView {
    ClientView {
        id: client.key,
        name: client.name.clone(),
        role: client.role,
        added_at: client.added_at,
    }
}

pub(crate) async fn list(State(server): State<Server>) -> Result<Json<Vec<ClientView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let mut clients: Vec<ClientView> = server
        .inner
        .raft
        .read(|state| state.clients.values().map(view).collect());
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
        .read(|state| state.clients.get(&context.caller.0).map(view));
    found
        .map(Json)
        .ok_or_else(|| Fault::not_found("the caller is no client of this cluster"))
}

pub(crate) async fn grant(
    State(server): State<Server>,
    Path(key): Path<EndpointId>,
    Body(context, request): Body<GrantClient>,
) -> Result<Json<ClientView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    // A known client keeps its name. A new one without a name is named after the first digits of its key.
    let known = || {
        server
            .inner
            .raft
            .read(|state| state.clients.get(&key).map(|client| client.name.clone()))
    };
    let name = request.name.or_else(known).unwrap_or_else(|| key.short());
    let client = Client {
        key,
        name,
        added_at: clock::now(),
        role: request.role,
    };
    server.change(context, Change::GrantClient(client)).await?;
    let granted = server
        .inner
        .raft
        .read(|state| state.clients.get(&key).map(view));
    granted
        .map(Json)
        .ok_or_else(|| Fault::not_found("the client was revoked right after it got its role"))
}

pub(crate) async fn revoke(
    State(server): State<Server>,
    context: RequestContext,
    Path(key): Path<EndpointId>,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::RevokeClient(key)).await?;
    Ok(Json(()))
}

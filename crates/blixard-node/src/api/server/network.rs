//! Requests about the private network of guests.

use axum::extract::State;
use blixard_api::{Fault, FaultKind, RouterView};
use blixard_core::{NodeId, Reachability, VmName};
use blixard_router::control::StartError;
use schemars::JsonSchema;
use serde::Deserialize;

use super::request::{Freshness, Path, Query};
use super::response::Json;
use super::state::Server;
use super::vm_lookup::no_such;

#[derive(Deserialize, JsonSchema)]
pub(super) struct Destination {
    /// VM to connect to.
    to: VmName,
    /// Its ports, as `PORT[-PORT][/tcp|/udp]`. Without a value, the answer is about `ping`.
    #[schemars(regex(pattern = "^[0-9]{1,5}(-[0-9]{1,5})?(/tcp|/udp)?$"))]
    ports: Option<String>,
}

pub(super) async fn reach(
    State(server): State<Server>,
    Path(from): Path<VmName>,
    Query(Destination { to, ports }): Query<Destination>,
) -> Result<Json<Reachability>, Fault> {
    let ports = ports.map(|ports| ports.parse()).transpose().map_err(|error: String| Fault::bad_request(error))?;
    server.read_barrier(Freshness::default()).await?;
    server.inner.raft.read(|state| {
        let find = |name| state.vm_named(name).ok_or_else(|| no_such(name));
        Ok(Json(state.reachability(find(&from)?, find(&to)?, ports)))
    })
}

pub(super) async fn router(State(server): State<Server>) -> Result<Json<RouterView>, Fault> {
    let (status, mut view) = (server.inner.network.status(), RouterView::default());
    view.failure = status.failure.map(|(StartError::Unsupported(reason) | StartError::Failed(reason))| reason);
    view.fallbacks = server.inner.network.fallbacks().await;
    view.guests = status.guests;
    Ok(Json(view))
}

pub(super) async fn restart(State(server): State<Server>) -> Result<Json<NodeId>, Fault> {
    let restarted = server.inner.network.restart().await;
    restarted.map_err(|error| Fault::new(FaultKind::Conflict, format!("the router does not run: {error:#}")))?;
    Ok(Json(server.inner.me))
}

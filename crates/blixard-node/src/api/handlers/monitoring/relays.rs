//! The request by which a relay learns the keys and passes that it should accept.

use axum::extract::State;

use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{Fault, PassView, RelayedView};

pub(crate) async fn relayed(State(server): State<Server>) -> Result<Json<RelayedView>, Fault> {
    let (keys, passes) = server.inner.transport.access().relayed();
    let passes = passes
        .into_iter()
        .map(|(pass, expires_at)| PassView { pass, expires_at })
        .collect();
    Ok(Json(RelayedView { keys, passes }))
}

//! Requests about the bandwidth limits of a node for image content.

use axum::extract::State;
use blixard_core::AuditOperation;

use crate::api::faults::TransferFault;
use crate::api::messages::body::Body;
use crate::api::messages::response::Json;
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;
use blixard_api::{Fault, LimitsView, PeerLimitsView, SetLimits};
use blixard_blobs::Rates;
use blixard_core::limits::BYTES_PER_S_MIN;

/// Returns the rate limits of this node.
pub(crate) async fn limits(State(server): State<Server>) -> Json<LimitsView> {
    Json(view(&server))
}

fn view(server: &Server) -> LimitsView {
    let settings = server.inner.transfers.settings();
    let mut peers = Vec::new();
    for (key, rates) in &settings.peers {
        peers.push(PeerLimitsView {
            peer: server.inner.raft.read(|state| Some(state.node_of(key)?.id)),
            endpoint_id: *key,
            up_bytes_per_s: rates.up_bytes_per_s,
            down_bytes_per_s: rates.down_bytes_per_s,
        });
    }
    peers.sort_by_key(|peer| peer.peer);
    let Rates {
        up_bytes_per_s,
        down_bytes_per_s,
    } = settings.limits;
    LimitsView {
        node: server.inner.me,
        up_bytes_per_s,
        down_bytes_per_s,
        peers,
    }
}

/// Sets rate limits of this node.
pub(crate) async fn set_limits(
    State(server): State<Server>,
    Body(context, limits): Body<SetLimits>,
) -> Result<Json<LimitsView>, Fault> {
    let SetLimits {
        peer,
        up_bytes_per_s,
        down_bytes_per_s,
    } = limits;
    for rate in [up_bytes_per_s, down_bytes_per_s].into_iter().flatten() {
        if rate < BYTES_PER_S_MIN {
            return Err(TransferFault::RateTooLow.into());
        }
    }
    if peer == Some(server.inner.me) {
        return Err(TransferFault::OwnPeer.into());
    }
    let key = peer.map(|peer| endpoint_of(&server, peer)).transpose()?;
    server
        .inner
        .transfers
        .limit(
            key,
            Rates {
                up_bytes_per_s,
                down_bytes_per_s,
            },
        )
        .await?;
    let with = match peer {
        Some(peer) => format!(" peer={peer}"),
        None => String::new(),
    };
    let up = rate_text(up_bytes_per_s);
    let down = rate_text(down_bytes_per_s);
    let object = format!("node={}{with} up={up} down={down}", server.inner.me);
    server.record(context.caller.0, AuditOperation::LimitTransfers, object);
    Ok(Json(view(&server)))
}

fn rate_text(bytes_per_s: Option<u64>) -> String {
    match bytes_per_s {
        Some(rate) => format!("{rate}B/s"),
        None => "none".to_owned(),
    }
}

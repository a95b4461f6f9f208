//! Requests about the connections of a node to the others.

use std::time::Instant;

use axum::extract::State;
use blixard_core::{Node, NodeId, SITE_LABEL};

use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::PeerView;
use blixard_blobs::SCORE_MAX;
use blixard_transport::PathKind;

pub(crate) async fn list(State(server): State<Server>) -> Json<Vec<PeerView>> {
    Json(views(&server))
}

/// Explains why there is no better path to a node.
fn path_reason(server: &Server, node: &Node, path: PathKind) -> Option<String> {
    let reason = server.inner.transport.why_no_better(node.endpoint, path)?;
    // The transport knows nothing of a lost node that it had no reason to dial.
    if path == PathKind::None && server.inner.liveness.tracker().is_lost(node.id) {
        return Some(format!("it is lost: {reason}"));
    }
    Some(reason)
}

/// Returns the members that forward packets to a node.
fn forwarding_nodes(server: &Server, state: &blixard_core::State, node: &Node) -> Vec<NodeId> {
    let keys = server.inner.transport.between(node.endpoint);
    keys.into_iter()
        .flatten()
        .filter_map(|key| Some(state.node_of(&key)?.id))
        .collect()
}

/// Returns all other members, as this node sees them.
pub(crate) fn views(server: &Server) -> Vec<PeerView> {
    let peer_scores = server.inner.images.peer_scores();
    let traffic = server.inner.transport.traffic();
    let now = Instant::now();
    let me = server.inner.me;
    server.inner.raft.read(|state| {
        let others = state.nodes.values().filter(|node| node.id != me);

        let peers = others.map(|node| {
            let peer_score = peer_scores.get(&node.endpoint);
            let with = traffic.peers.get(&node.endpoint);
            let path = with.map_or(PathKind::None, |with| with.path);
            let recent = with.map(|with| with.recent).unwrap_or_default();
            PeerView {
                node: node.id,
                endpoint_id: node.endpoint,
                site: node.labels.get(SITE_LABEL).cloned(),
                score: peer_score.map_or(SCORE_MAX, |peer_score| peer_score.score(now)),
                reason: peer_score.and_then(|peer_score| peer_score.reason.clone()),
                failures: peer_score.map_or(0, |peer_score| peer_score.failures),
                lies: peer_score.map_or(0, |peer_score| peer_score.hash_mismatches),
                content_bytes: peer_score.map_or(0, |peer_score| peer_score.received_bytes),
                path,
                via: if path == PathKind::PeerRelay {
                    forwarding_nodes(server, state, node)
                } else {
                    vec![]
                },
                path_since: with.and_then(|with| with.since),
                path_reason: path_reason(server, node, path),
                lost_permille: recent.lost_permille,
                sent_bytes_per_s: recent.sent_bytes_per_s,
                received_bytes_per_s: recent.received_bytes_per_s,
                round_trip_us: with
                    .and_then(|with| with.round_trip)
                    .map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
                sent_bytes: with.map_or(0, |with| with.sent_bytes),
                received_bytes: with.map_or(0, |with| with.received_bytes),
            }
        });
        peers.collect()
    })
}

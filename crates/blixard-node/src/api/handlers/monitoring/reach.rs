//! Requests about the network paths from one node to another: pings, and lists of all paths.

use std::time::Duration;

use axum::extract::State;
use blixard_core::{EndpointId, NodeId};

use crate::api::faults::MemberFault;
use crate::api::messages::request::Path;
use crate::api::messages::response::Json;
use crate::api::services::clocks;
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;
use blixard_api::{CandidateView, Fault, FaultKind, HopView, PathsView, PingView};
use blixard_transport::{Candidate, Connection, PathKind, Protocol};

/// Timeout of a ping, which may need a new connection.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn ping(
    State(server): State<Server>,
    Path(peer): Path<NodeId>,
) -> Result<Json<PingView>, Fault> {
    ping_node(&server, peer).await.map(Json)
}

/// Returns the connection that is used for requests to another node, and the node's key.
async fn connection(server: &Server, peer: NodeId) -> Result<(EndpointId, Connection), Fault> {
    if peer == server.inner.me {
        return Err(MemberFault::IsQueriedNode(peer).into());
    }
    let endpoint = endpoint_of(server, peer)?;
    let connection = server
        .inner
        .transport
        .connect(endpoint, Protocol::Peer)
        .await;
    let connection = connection.map_err(|error| Fault::new(FaultKind::Unavailable, error))?;
    Ok((endpoint, connection))
}

/// Pings another node and measures the round trip.
pub(crate) async fn ping_node(server: &Server, peer: NodeId) -> Result<PingView, Fault> {
    let pinged = async {
        let (endpoint, connection) = connection(server, peer).await?;
        let (round_trip, clock_ahead_ms) = clocks::compare(&connection).await?;

        let used = candidates(server, endpoint, &connection)
            .await
            .into_iter()
            .find(|path| path.is_used);
        Ok(PingView {
            node: server.inner.me,
            peer,
            round_trip_us: micros(round_trip),
            path: used.as_ref().map_or(PathKind::None, |used| used.path),
            address: used.map(|used| used.address),
            clock_ahead_ms,
        })
    };
    match tokio::time::timeout(PING_TIMEOUT, pinged).await {
        Ok(result) => result,
        Err(_) => {
            let seconds = PING_TIMEOUT.as_secs();
            Err(MemberFault::SilentAfterPing { seconds }.into())
        }
    }
}

/// Returns the network paths to another node.
pub(crate) async fn paths(
    State(server): State<Server>,
    Path(peer): Path<NodeId>,
) -> Result<Json<PathsView>, Fault> {
    let (endpoint, connection) = connection(&server, peer).await?;
    let transport = &server.inner.transport;
    let candidates = candidates(&server, endpoint, &connection).await;

    let used = candidates.iter().find(|path| path.is_used);
    let round_trip_us = used
        .and_then(|used| used.stats.as_ref())
        .map(|stats| micros(stats.rtt));
    let path = used.map_or(PathKind::None, |used| used.path);
    let mut hops = match used {
        Some(used) if path == PathKind::Relay => vec![HopView {
            name: format!("relay {}", used.address),
            round_trip_us: transport.round_trip_to_relay(&used.address).map(micros),
        }],
        Some(_) if path == PathKind::PeerRelay => between(&server, endpoint),
        _ => vec![],
    };
    hops.push(HopView {
        name: format!("node {peer}"),
        round_trip_us,
    });
    Ok(Json(PathsView {
        node: server.inner.me,
        peer,
        reason: transport.why_no_better(endpoint, path),
        paths: candidates.into_iter().map(view).collect(),
        hops,
    }))
}

/// Returns all paths to another node. For a path through other nodes, names these nodes while they forward packets.
async fn candidates(server: &Server, peer: EndpointId, connection: &Connection) -> Vec<Candidate> {
    let mut found = server.inner.transport.candidates(connection).await;
    for path in found
        .iter_mut()
        .filter(|path| path.path == PathKind::PeerRelay)
    {
        let names: Vec<String> = between(server, peer)
            .into_iter()
            .map(|hop| hop.name)
            .collect();
        if !names.is_empty() {
            path.address = names.join(", ");
        }
    }
    found
}

/// Returns the nodes that forward packets to another one. The round trip is known only for nodes with a connection to
/// this one.
fn between(server: &Server, peer: EndpointId) -> Vec<HopView> {
    let transport = &server.inner.transport;
    let traffic = transport.traffic();
    let mut hops = Vec::new();
    for key in transport.between(peer).into_iter().flatten() {
        let name = server.inner.raft.read(|state| match state.node_of(&key) {
            Some(node) => format!("node {}", node.id),
            None => "a removed host".to_owned(),
        });
        let round_trip = traffic.peers.get(&key).and_then(|with| with.round_trip);
        hops.push(HopView {
            name,
            round_trip_us: round_trip.map(micros),
        });
    }
    hops
}

fn view(candidate: Candidate) -> CandidateView {
    let Candidate {
        path,
        address,
        is_used,
        stats,
    } = candidate;
    let stats = stats.as_ref();
    CandidateView {
        path,
        address,
        is_used,
        is_open: stats.is_some(),
        round_trip_us: stats.map(|stats| micros(stats.rtt)),
        sent_packets: stats.map_or(0, |stats| stats.sent_packets),
        lost_packets: stats.map_or(0, |stats| {
            stats.lost_packets.saturating_sub(stats.lost_plpmtud_probes)
        }),
        sent_bytes: stats.map_or(0, |stats| stats.udp_tx.bytes),
        received_bytes: stats.map_or(0, |stats| stats.udp_rx.bytes),
        mtu_bytes: stats.map(|stats| stats.current_mtu),
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

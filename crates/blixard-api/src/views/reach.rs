//! Network paths from one node to another.

use blixard_core::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use blixard_transport::PathKind;

/// Result of a ping between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PingView {
    /// Node that sent the ping.
    pub node: NodeId,
    /// Node that responded.
    pub peer: NodeId,
    /// Duration in microseconds: the network round trip, and the time that both nodes needed for a small request.
    pub round_trip_us: u64,
    /// Kind of the network path.
    pub path: PathKind,
    /// Destination of the packets: an address, the URL of a relay, or the nodes in between.
    pub address: Option<String>,
    /// Milliseconds by which the clock of `peer` is ahead, accurate to half of the round trip.
    pub clock_ahead_ms: i64,
}

/// All network paths from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct PathsView {
    /// Node at which the paths begin.
    pub node: NodeId,
    /// Node at which the paths end.
    pub peer: NodeId,
    /// Reason why there is no better path than the one in use; `null` if that path is direct.
    pub reason: Option<String>,
    /// All paths, the one in use first.
    pub paths: Vec<CandidateView>,
    /// Relay or nodes that forward packets on the path in use, and the destination as the last item.
    pub hops: Vec<HopView>,
}

/// Network path from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct CandidateView {
    /// Kind of the path.
    pub path: PathKind,
    /// Destination of the packets: an address, the URL of a relay, or the nodes in between.
    pub address: String,
    /// True if packets currently take this path.
    pub is_used: bool,
    /// True if the path works. The others are known, but have not responded or were not needed.
    pub is_open: bool,
    /// Round trip in microseconds.
    pub round_trip_us: Option<u64>,
    /// Number of packets sent on the path.
    pub sent_packets: u64,
    /// Number of packets lost on the path.
    pub lost_packets: u64,
    /// Bytes sent on the path.
    pub sent_bytes: u64,
    /// Bytes received on the path.
    pub received_bytes: u64,
    /// Size in bytes of the largest packet that is known to pass.
    pub mtu_bytes: Option<u16>,
}

/// Relay or node on a path.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct HopView {
    /// Name of the relay or node.
    pub name: String,
    /// Round trip to it in microseconds; `null` if unknown.
    pub round_trip_us: Option<u64>,
}

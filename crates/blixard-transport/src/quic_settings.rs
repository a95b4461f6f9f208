//! Settings and limits of QUIC connections, by what they carry.

use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{QuicTransportConfig, QuicTransportConfigBuilder, Side, VarInt};

use super::congestion::Content;

/// Time without a packet after which a connection counts as lost. iroh's default of 30 s would delay everything that
/// waits for the peer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of keep-alive packets on an idle connection. They reveal a lost connection within [`IDLE_TIMEOUT`].
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The same for Raft's connections, which stay open in an idle cluster.
pub(super) const RAFT_KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Initial round-trip estimate of a connection for bulk data. A lost handshake packet is resent after three times this
/// estimate. With QUIC's default, such a loss would delay the transfer by a second.
const BULK_ROUND_TRIP: Duration = Duration::from_millis(100);
/// Maximum number of open streams on one connection of a member or client.
pub(super) const STREAMS_MAX: u32 = 1024;
/// Maximum unread bytes of all streams of one connection: several times the maximum of one stream.
pub(super) const RECEIVE_BYTES_MAX: u32 = 64 << 20;
/// Maximum number of open streams on a connection before its key is checked. An unknown peer, whose key is neither a
/// member's nor a client's, needs only one stream.
const UNKNOWN_KEY_STREAMS_MAX: u32 = 4;
/// Maximum unread bytes on such a connection: more than one request to join.
const UNKNOWN_KEY_RECEIVE_BYTES_MAX: u32 = 64 << 10;
/// Maximum unread bytes on one client's connection. An upload is read as it arrives.
pub(super) const CLIENT_RECEIVE_BYTES_MAX: u32 = 2 << 20;
/// Maximum unacknowledged bytes on a connection that carries no bulk data: twice the maximum of one stream.
const SEND_BYTES_MAX: u64 = 2_500_000;

/// Returns the time without a packet after which a connection leaves a path for another one.
///
/// The switch must happen well before the connection times out, because a second path does not keep the connection
/// alive meanwhile. noq (1.4) sends all acknowledgements on the path in use, and a side that receives keep-alive
/// packets on a path sends no keep-alive packets of its own on that path.
fn path_timeout(idle_timeout: Duration) -> Duration {
    idle_timeout * 7 / 10
}

/// Settings of connections: keep-alive, and the limits that hold until the peer's key is checked.
pub(super) fn common(idle_timeout: Duration, keep_alive: Duration) -> QuicTransportConfigBuilder {
    QuicTransportConfig::builder()
        .max_idle_timeout(Some(
            idle_timeout
                .try_into()
                .expect("some seconds are a valid idle time-out"),
        ))
        .keep_alive_interval(keep_alive)
        .default_path_max_idle_timeout(path_timeout(idle_timeout))
        .default_path_keep_alive_interval(keep_alive)
        // A connection gets higher limits after its key is checked. No protocol uses datagrams or unidirectional
        // streams.
        .max_concurrent_bidi_streams(VarInt::from_u32(UNKNOWN_KEY_STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .receive_window(VarInt::from_u32(UNKNOWN_KEY_RECEIVE_BYTES_MAX))
        .datagram_receive_buffer_size(None)
        .congestion_controller_factory(Arc::new(Content::Urgent))
}

/// Default settings, for connections whose protocol has no settings of its own.
pub(super) fn for_requests() -> QuicTransportConfig {
    common(IDLE_TIMEOUT, KEEP_ALIVE)
        .congestion_controller_factory(Arc::new(Content::Requests))
        .send_window(SEND_BYTES_MAX)
        .build()
}

/// Settings of connections with bulk data.
pub(super) fn for_bulk() -> QuicTransportConfigBuilder {
    common(IDLE_TIMEOUT, KEEP_ALIVE)
        .initial_rtt(BULK_ROUND_TRIP)
        .congestion_controller_factory(Arc::new(Content::Bulk))
}

/// Settings of the side that sends packets of guests. The send window exceeds what the streams of one guest can hold,
/// so that a flood from one guest leaves room for the other guests.
pub(super) fn for_guests() -> QuicTransportConfig {
    for_bulk().send_window(32 << 20).build()
}

/// Settings of one side of a connection for Raft.
///
/// Prompt acknowledgements would save wake-ups, but no connection may set `ack_frequency_config`. With it, noq-proto (1.4
/// to 1.6) aborts the process when a peer abandons the last path: <https://github.com/n0-computer/noq/issues/807>.
pub(super) fn for_raft(side: Side) -> QuicTransportConfig {
    // With equal intervals, both sides would send their keep-alive packets at the same moment.
    let keep_alive = if side == Side::Server {
        RAFT_KEEP_ALIVE
    } else {
        RAFT_KEEP_ALIVE + KEEP_ALIVE / 2
    };
    common(IDLE_TIMEOUT, keep_alive)
        .send_window(SEND_BYTES_MAX)
        .build()
}

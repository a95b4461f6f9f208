//! One attempt to connect to a peer, and the reasons why it fails.

use std::time::Duration;

use blixard_core::EndpointId;
use blixard_runtime::tasks;
use iroh::endpoint::{
    ConnectError as DialError, ConnectOptions, ConnectingError, Connection, ConnectionError, Side,
};
use iroh::{Endpoint, EndpointAddr};
use tokio_util::task::AbortOnDropHandle;

use super::{BUSY, Protocol, REFUSED, quic_settings};

/// Time limit for dialling a peer. Hole punching and a connection through a relay can take a second or two.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Error of a failed connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The peer's key is invalid.
    #[error("{0} is not a valid key")]
    BadKey(EndpointId),
    /// The last dial failed a moment ago, and the backoff has not ended.
    #[error("peer {peer} could not be reached a moment ago: {reason}")]
    BackingOff {
        /// Short form of the peer's key.
        peer: String,
        /// Error of the last dial.
        reason: String,
    },
    /// The peer refused the connection.
    #[error("peer {peer} refused the connection: {reason}")]
    Refused {
        /// Short form of the peer's key.
        peer: String,
        /// Reason that the peer gave.
        reason: String,
    },
    /// The dial failed.
    #[error("peer {peer} cannot be reached: {reason}")]
    Unreachable {
        /// Short form of the peer's key.
        peer: String,
        /// Error of the dial.
        reason: String,
    },
}

/// Returns the peer's reason if it refused the connection at the handshake.
pub fn refusal(connection: &Connection) -> Option<String> {
    refused(&connection.close_reason()?)
}

/// Returns the peer's reason if it closed the connection because it had too many.
pub fn no_room(connection: &Connection) -> Option<String> {
    closed_with(BUSY, &connection.close_reason()?)
}

fn refused(closed: &ConnectionError) -> Option<String> {
    closed_with(REFUSED, closed)
}

fn closed_with(code: u32, closed: &ConnectionError) -> Option<String> {
    match closed {
        ConnectionError::ApplicationClosed(close) if close.error_code == code.into() => {
            Some(String::from_utf8_lossy(&close.reason).into_owned())
        }
        _ => None,
    }
}

/// Dials a peer once.
pub(super) async fn dial(
    endpoint: &Endpoint,
    address: EndpointAddr,
    peer: EndpointId,
    protocol: Protocol,
) -> Result<Connection, ConnectError> {
    if !protocol.is_bulk() {
        return handshake(endpoint.clone(), address, peer, protocol).await;
    }
    // QUIC runs a connection on the runtime that dials it.
    let dialling = AbortOnDropHandle::new(tasks::bulk().spawn(handshake(
        endpoint.clone(),
        address,
        peer,
        protocol,
    )));
    dialling.await.map_err(|error| interrupted(peer, &error))?
}

pub(super) fn interrupted(peer: EndpointId, error: &tokio::task::JoinError) -> ConnectError {
    ConnectError::Unreachable {
        peer: peer.short(),
        reason: format!("the dial was interrupted: {error}"),
    }
}

async fn handshake(
    endpoint: Endpoint,
    address: EndpointAddr,
    peer: EndpointId,
    protocol: Protocol,
) -> Result<Connection, ConnectError> {
    let options = match protocol {
        Protocol::Raft => {
            ConnectOptions::new().with_transport_config(quic_settings::for_raft(Side::Client))
        }
        Protocol::Guests => {
            ConnectOptions::new().with_transport_config(quic_settings::for_guests())
        }
        _ if protocol.is_bulk() => {
            ConnectOptions::new().with_transport_config(quic_settings::for_bulk().build())
        }
        _ => ConnectOptions::new(),
    };
    let connecting = async {
        Ok::<_, DialError>(
            endpoint
                .connect_with_opts(address, protocol.alpn(), options)
                .await?
                .await?,
        )
    };
    let reason = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => {
            // This endpoint chose the peer, so the peer may send more than an unknown peer.
            connection.set_receive_window(quic_settings::RECEIVE_BYTES_MAX.into());
            return Ok(connection);
        }
        Ok(Err(error)) => {
            let closed = match &error {
                DialError::Connection { source, .. } => Some(source),
                DialError::Connecting {
                    source: ConnectingError::ConnectionError { source, .. },
                    ..
                } => Some(source),
                _ => None,
            };
            if let Some(reason) = closed.and_then(refused) {
                return Err(ConnectError::Refused {
                    peer: peer.short(),
                    reason,
                });
            }
            format!("{error:#}")
        }
        Err(_) => format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()),
    };
    Err(ConnectError::Unreachable {
        peer: peer.short(),
        reason,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::super::{PeerAddress, SecretKey, Transport, TransportConfig};
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_handshake_for_bulk_data_is_repeated_sooner() {
        let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
        let config = TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        };
        let caller = Transport::open(config).await.unwrap();
        let packets = async |protocol| {
            let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            silent.set_nonblocking(true).unwrap();
            let addresses = vec![silent.local_addr().unwrap()];
            let peer = PeerAddress {
                endpoint: SecretKey::generate().id(),
                addresses,
                relay_url: None,
            };
            caller.dial(&peer, protocol).await.unwrap_err();
            std::iter::from_fn(|| silent.recv(&mut [0; 2048]).ok()).count()
        };
        let (bulk, other) = tokio::join!(packets(Protocol::Blobs), packets(Protocol::Peer));
        assert!(
            bulk > other,
            "{bulk} packets for bulk data, {other} for requests"
        );
        caller.close().await;
    }
}

//! The network as seen by this crate: streams to peers, which are identified by their keys.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use blixard_core::EndpointId;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use blixard_transport::{Protocol, Transport, refusal};

/// Sending half of a stream. Dropping it ends the stream after all written data.
pub type Outgoing = Box<dyn AsyncWrite + Send + Sync + Unpin>;
/// Receiving half of a stream.
pub type Incoming = Box<dyn AsyncRead + Send + Sync + Unpin>;

/// Connects one node to its peers: through iroh, or through the simulator's network.
pub trait Link: Send + Sync + 'static {
    /// Key of this node.
    fn id(&self) -> EndpointId;

    /// Random number that identifies this process. It changes with each restart.
    fn incarnation(&self) -> u64;

    /// Opens a stream to a peer's Raft; `kind` says what the stream carries. Fails when the peer is unreachable or
    /// refuses this node.
    fn open(&self, peer: EndpointId, kind: u8) -> BoxFuture<'_, io::Result<(Outgoing, Incoming)>>;

    /// Recently measured round trips to the peers that this node is connected to.
    fn round_trips(&self) -> BTreeMap<EndpointId, Duration>;
}

/// Returns the round trips to the connected peers in microseconds, as nodes exchange them.
pub(crate) fn round_trips_us(link: &dyn Link) -> BTreeMap<EndpointId, u64> {
    let round_trips = link.round_trips().into_iter();
    round_trips
        .map(|(peer, time)| (peer, u64::try_from(time.as_micros()).unwrap_or(u64::MAX)))
        .collect()
}

impl Link for Transport {
    fn id(&self) -> EndpointId {
        Self::id(self)
    }

    fn incarnation(&self) -> u64 {
        Self::incarnation(self)
    }

    fn round_trips(&self) -> BTreeMap<EndpointId, Duration> {
        Self::round_trips(self)
    }

    fn open(&self, peer: EndpointId, kind: u8) -> BoxFuture<'_, io::Result<(Outgoing, Incoming)>> {
        let opening = async move {
            let connection = self
                .connect(peer, Protocol::Raft)
                .await
                .map_err(io::Error::other)?;
            let opened = async {
                let (mut send, recv) = connection.open_bi().await.map_err(io::Error::other)?;
                send.write_u8(kind).await?;
                Ok((Box::new(send) as Outgoing, Box::new(recv) as Incoming))
            };
            opened
                .await
                .map_err(|error: io::Error| match refusal(&connection) {
                    Some(reason) => io::Error::new(io::ErrorKind::PermissionDenied, reason),
                    None => error,
                })
        };
        opening.boxed()
    }
}

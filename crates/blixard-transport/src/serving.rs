//! Accepts connections: refuses keys without access, and passes the others to their handlers. Each protocol has one
//! handler, and each connection one task. Connections with bulk data run on the bulk threads, encryption included.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use blixard_core::EndpointId;
use blixard_runtime::tasks;
use futures::FutureExt;
use iroh::Endpoint;
use iroh::endpoint::{
    AfterHandshakeOutcome, Connection, EndpointHooks, Incoming, ServerConfig, Side, VarInt,
};
use iroh::protocol::{AcceptError, DynProtocolHandler, ProtocolHandler};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::connection_slots::{BUSY, ConnectionSlots};
use super::connections::Connections;
use super::quic_settings::{self, CLIENT_RECEIVE_BYTES_MAX, RECEIVE_BYTES_MAX, STREAMS_MAX};
use super::traffic::ConnectionMonitor;
use super::{AccessList, Protocol, REFUSED};

/// Checks the key of each peer right after the handshake, and records the connections.
#[derive(Debug)]
pub(super) struct Hook {
    pub(super) access: AccessList,
    pub(super) connections: Connections,
    pub(super) monitor: ConnectionMonitor,
}

impl EndpointHooks for Hook {
    async fn after_handshake(&self, connection: &Connection) -> AfterHandshakeOutcome {
        if connection.side() != Side::Server {
            self.monitor.opened(connection);
            return AfterHandshakeOutcome::Accept;
        }
        let key = EndpointId(*connection.remote_id().as_bytes());
        match self
            .access
            .refuse_after_lookup(&key, connection.alpn())
            .await
        {
            None => {
                // A peer that reaches this endpoint can probably be reached too, so end its backoff.
                self.connections.reset_backoff(key);
                self.monitor.opened(connection);
                AfterHandshakeOutcome::Accept
            }
            Some(reason) => {
                self.monitor.refused();
                tracing::debug!(peer = %key.short(), reason, "connection refused");
                AfterHandshakeOutcome::Reject {
                    error_code: REFUSED.into(),
                    reason: reason.as_bytes().to_vec(),
                }
            }
        }
    }
}

/// Handler of the connections of a protocol.
pub type Handler = Box<dyn DynProtocolHandler>;

/// Creates a handler from an async function. The function runs as long as the connection is needed.
pub fn handler<F, Fut>(serve: F) -> Handler
where
    F: Fn(Connection) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    Box::new(Serve(serve))
}

struct Serve<F>(F);

impl<F> std::fmt::Debug for Serve<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Serve")
    }
}

impl<F, Fut> ProtocolHandler for Serve<F>
where
    F: Fn(Connection) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        (self.0)(connection).await;
        Ok(())
    }
}

/// Raises the limits of a connection to what its protocol needs.
fn raise_limits(connection: &Connection, protocol: Protocol) {
    let receive_bytes_max = match protocol {
        // These protocols keep the low limits with which every connection starts.
        Protocol::Join
        | Protocol::Login
        | Protocol::Share
        | Protocol::SharedDocuments
        | Protocol::Published => {
            return;
        }
        Protocol::Api => CLIENT_RECEIVE_BYTES_MAX,
        Protocol::Raft
        | Protocol::Peer
        | Protocol::Hop
        | Protocol::Blobs
        | Protocol::Documents
        | Protocol::Values
        | Protocol::Replicas
        | Protocol::Guests => RECEIVE_BYTES_MAX,
    };
    connection.set_receive_window(VarInt::from_u32(receive_bytes_max));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(STREAMS_MAX));
}

/// Task that accepts connections. iroh's own router cannot choose the threads and settings of a connection.
#[derive(Debug)]
pub(super) struct Acceptor {
    stopping: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Acceptor {
    /// Starts the task. It cancels `ended` when it stops by itself, but not when it is dropped.
    pub(super) fn start(
        endpoint: Endpoint,
        handlers: BTreeMap<Protocol, Handler>,
        access: AccessList,
        slots: ConnectionSlots,
        ended: CancellationToken,
    ) -> Self {
        let alpn = |protocol: &Protocol| protocol.alpn().to_vec();
        endpoint.set_alpns(handlers.keys().map(alpn).collect());
        let bulk_alpns = handlers
            .keys()
            .filter(|protocol| protocol.is_bulk())
            .map(alpn)
            .collect();
        let bulk = quic_settings::for_bulk();
        let bulk = endpoint
            .create_server_config_builder(bulk_alpns)
            .set_transport_config(bulk.build())
            .build();
        let raft = endpoint.create_server_config_builder(vec![alpn(&Protocol::Raft)]);
        let raft = Arc::new(
            raft.set_transport_config(quic_settings::for_raft(Side::Server))
                .build(),
        );
        let server = Arc::new(Server {
            handlers,
            access,
            slots,
            bulk: Arc::new(bulk),
            raft,
        });
        let stopping = CancellationToken::new();
        let running = AssertUnwindSafe(server.run(endpoint, stopping.clone())).catch_unwind();
        let task = AbortOnDropHandle::new(tasks::spawn(running.map(move |_| ended.cancel())));
        Self { stopping, task }
    }

    /// Stops accepting connections, and shuts the handlers down. Open connections end when the endpoint closes.
    pub(super) async fn stop(self) {
        self.stopping.cancel();
        if let Err(error) = self.task.await {
            tracing::debug!(%error, "a protocol handler failed during the shutdown");
        }
    }
}

struct Server {
    handlers: BTreeMap<Protocol, Handler>,
    access: AccessList,
    slots: ConnectionSlots,
    /// Settings of connections with bulk data.
    bulk: Arc<ServerConfig>,
    /// Settings of Raft's connections.
    raft: Arc<ServerConfig>,
}

impl Server {
    async fn run(self: Arc<Self>, endpoint: Endpoint, stopping: CancellationToken) {
        let mut connections = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                biased;
                () = stopping.cancelled() => None,
                Some(_) = connections.join_next() => continue,
                incoming = endpoint.accept() => incoming,
            };
            let Some(incoming) = incoming else { break };
            // QUIC runs a connection on the runtime that accepts it, so the runtime must be chosen before the
            // handshake.
            match offered(&incoming).filter(|protocol| self.handlers.contains_key(protocol)) {
                Some(protocol) if protocol.is_bulk() => connections.spawn_on(
                    self.clone().accept(incoming, Some(self.bulk.clone())),
                    &tasks::bulk(),
                ),
                protocol => {
                    let settings = (protocol == Some(Protocol::Raft)).then(|| self.raft.clone());
                    let runtime = crate::threads::for_one_more(connections.len());
                    connections.spawn_on(self.clone().accept(incoming, settings), &runtime)
                }
            };
        }
        futures::future::join_all(self.handlers.values().map(|handler| handler.shutdown())).await;
        connections.shutdown().await;
    }

    async fn accept(self: Arc<Self>, incoming: Incoming, settings: Option<Arc<ServerConfig>>) {
        let accepting = match settings {
            Some(settings) => incoming.accept_with(settings),
            None => incoming.accept(),
        };
        let serving = async {
            let mut accepting = accepting?;
            let protocol = Protocol::of_alpn(&accepting.alpn().await?)
                .filter(|known| self.handlers.contains_key(known));
            let protocol = protocol.ok_or_else(|| anyhow::anyhow!("its protocol is not served"))?;
            anyhow::Ok(self.serve(protocol, accepting.await?).await?)
        };
        if let Err(error) = serving.await {
            tracing::debug!(%error, "an incoming connection failed");
        }
    }

    /// Runs a handler in its own task, so that a panic ends only its connection. Rejects connections above the limits,
    /// and closes a connection when its key loses access.
    async fn serve(
        self: &Arc<Self>,
        protocol: Protocol,
        connection: Connection,
    ) -> Result<(), AcceptError> {
        let key = EndpointId(*connection.remote_id().as_bytes());
        let _slot = match self.slots.take(protocol, key, self.access.is_member(&key)) {
            Ok(slot) => slot,
            Err(reason) => {
                tracing::debug!(peer = %key.short(), reason, "refused a connection above the limit");
                connection.close(BUSY.into(), reason.as_bytes());
                return Ok(());
            }
        };
        raise_limits(&connection, protocol);
        let weak = connection.weak_handle();
        let server = self.clone();
        let mut serving =
            tasks::spawn(async move { server.handlers[&protocol].accept(connection).await });
        let served = tokio::select! {
            served = &mut serving => served,
            reason = self.access.revoked(&key, protocol.alpn()) => {
                tracing::info!(peer = %key.short(), reason, "closed a connection that is no longer allowed");
                if let Some(connection) = weak.upgrade() {
                    connection.close(REFUSED.into(), reason.as_bytes());
                }
                serving.await
            }
        };
        served.unwrap_or_else(|error| {
            if error.is_panic() {
                tracing::error!(peer = %key.short(), "a protocol handler panicked; closed its connection");
            }
            Ok(())
        })
    }
}

/// Returns the protocol that the first packet of a connection asks for. That packet is not authenticated, so the result
/// only selects threads and settings, and grants no access.
fn offered(incoming: &Incoming) -> Option<Protocol> {
    Protocol::of_alpn(&incoming.decrypt()?.alpns()?.next()?.ok()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::{SecretKey, Transport, TransportConfig};

    #[tokio::test]
    async fn only_bulk_protocols_are_served_on_the_bulk_threads() {
        let open = async || {
            let bind = vec![([127, 0, 0, 1], 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let caller = open().await;
        let peer = open().await;
        let name_thread = async |connection: Connection| {
            let (mut send, _) = connection.accept_bi().await.unwrap();
            let thread = std::thread::current();
            send.write_all(thread.name().unwrap().as_bytes())
                .await
                .unwrap();
            drop(send);
            connection.closed().await;
        };
        let cases = [
            (Protocol::Raft, false),
            (Protocol::Peer, false),
            (Protocol::Blobs, true),
            (Protocol::Share, true),
        ];
        peer.access().set_members([caller.id()]);
        peer.serve(
            cases
                .iter()
                .map(|(protocol, _)| (*protocol, handler(name_thread)))
                .collect(),
        );
        for (protocol, is_bulk) in cases {
            let connection = caller.dial(&peer.address(), protocol).await.unwrap();
            let (send, mut recv) = connection.open_bi().await.unwrap();
            drop(send);
            let thread = String::from_utf8(recv.read_to_end(200).await.unwrap()).unwrap();
            assert_eq!(
                thread == tasks::BULK_THREAD,
                is_bulk,
                "{protocol:?} ran on {thread}"
            );
        }
        caller.close().await;
        peer.close().await;
    }
}

//! Sends the requests of the protocol for replicas to other nodes.

use std::io;
use std::time::Duration;

use blixard_blobs::Limits;
use blixard_consensus::Raft;
use blixard_core::{EndpointId, NodeId, VmId};
use blixard_repository::{Object, Progress};
use blixard_runtime::{backoff, tasks};
use blixard_transport::{Connection, Protocol, RecvStream, SendStream, Transport};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::flow::{Incoming, Link};
use super::{Request, UNREACHABLE, ask, read_counted, read_message};

/// Shortest and longest wait before a request is repeated.
const REPEAT_AFTER_MIN: Duration = Duration::from_millis(50);
const REPEAT_AFTER_MAX: Duration = Duration::from_secs(1);

/// The other nodes of the cluster.
pub(crate) struct Peers {
    raft: Raft,
    transport: Transport,
    limits: Limits,
}

impl Peers {
    pub(crate) fn new(raft: Raft, transport: Transport, limits: Limits) -> Self {
        Self {
            raft,
            transport,
            limits,
        }
    }

    /// Sends a request whose answer is a single message, and returns that message.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        limit: Duration,
    ) -> io::Result<T> {
        let (answer, ..) = tokio::time::timeout(limit, self.open(node, request)).await??;
        Ok(answer)
    }

    /// Sends a request. Returns the first message of its answer, and the streams for the rest of the exchange.
    pub(crate) async fn open<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
    ) -> io::Result<(T, SendStream, RecvStream)> {
        let (_, connection) = self.connect(node).await?;
        ask(&connection, request).await
    }

    /// Sends a request that changes nothing, and repeats it within the time limit while the node cannot be reached.
    ///
    /// After an outage, the node may have dropped a connection that this side still uses, or a dial may be in its backoff.
    pub(crate) async fn ask_until_reached<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        limit: Duration,
    ) -> io::Result<T> {
        let deadline = Instant::now() + limit;
        let mut answer = self.ask(node, request, limit).await;
        let mut failures = 0;
        while answer
            .as_ref()
            .is_err_and(|error| error.kind() == UNREACHABLE)
        {
            failures += 1;
            let repeated = async {
                let wait = backoff::after(failures, REPEAT_AFTER_MIN, REPEAT_AFTER_MAX);
                tokio::time::sleep(wait).await;
                self.ask(node, request, limit).await
            };
            match tokio::time::timeout_at(deadline, repeated).await {
                Ok(next) => answer = next,
                // The last error is more useful than a timeout error.
                Err(_) => break,
            }
        }
        answer
    }

    /// Connects to a node, for requests with long answers. A wait for an answer is aborted when the check of `progress`
    /// fails.
    pub(crate) async fn session(&self, node: NodeId, progress: Progress) -> io::Result<Session> {
        let (peer, connection) = self.connect(node).await?;
        let link = self.link(peer, progress);
        Ok(Session { link, connection })
    }

    pub(crate) fn link(&self, peer: EndpointId, progress: Progress) -> Link {
        Link {
            runtime: tasks::bulk(),
            limits: self.limits.clone(),
            peer,
            round_trip: self.round_trip(peer),
            progress,
        }
    }

    /// Returns the round trip to a peer, or zero if it is not known.
    pub(crate) fn round_trip(&self, peer: EndpointId) -> Duration {
        let round_trips = self.transport.round_trips();
        round_trips.get(&peer).copied().unwrap_or_default()
    }

    /// Returns the round trip to each node that this one talks to.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let round_trips = self.transport.round_trips();
        self.raft.read(|state| {
            let nodes = state.nodes.values();
            nodes
                .filter_map(|node| Some((node.id, *round_trips.get(&node.endpoint)?)))
                .collect()
        })
    }

    async fn connect(&self, node: NodeId) -> io::Result<(EndpointId, Connection)> {
        let Some(peer) = self
            .raft
            .read(|state| Some(state.nodes.get(&node)?.endpoint))
        else {
            return Err(io::Error::other(format!("node {node} was removed")));
        };
        match self.transport.connect(peer, Protocol::Replicas).await {
            Ok(connection) => Ok((peer, connection)),
            Err(error) => {
                let text = format!("node {node} does not answer: {error}");
                Err(io::Error::new(UNREACHABLE, text))
            }
        }
    }
}

/// Connection to another node, for a blocking thread.
pub(crate) struct Session {
    pub(crate) link: Link,
    connection: Connection,
}

impl Session {
    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &Request) -> io::Result<(T, Incoming)> {
        let (answer, send, recv) = self.link.wait(super::ask(&self.connection, request))??;
        Ok((
            answer,
            Incoming::new(self.link.clone(), self.connection.clone(), send, recv),
        ))
    }

    pub(crate) fn fetch(
        &self,
        vm: VmId,
        objects: &[Object],
        each: &mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let ((), mut incoming) = self.ask(&Request::Objects {
            vm,
            objects: objects.to_vec(),
        })?;
        for object in objects {
            let is_present: Result<(), String> = read_message(&mut incoming)?;
            is_present.map_err(io::Error::other)?;
            each(read_counted(&mut incoming, object.stored_bytes_max())?)?;
            self.link.progress.advance(0)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use blixard_consensus::testing;
    use blixard_transport::handler;

    use super::super::{answer, receive};
    use super::*;

    const OTHER: NodeId = NodeId(2);

    /// Asks a node that drops some connections without an answer. Returns the result, and the number of its connections.
    async fn ask_node(
        dropped: u32,
        result: Result<u8, &'static str>,
        limit: Duration,
    ) -> (Result<u8, String>, u32) {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let other = testing::transport().await;
        let connections = Arc::new(AtomicU32::new(0));
        let counted = connections.clone();
        let serve = handler(move |connection: Connection| {
            let is_dropped = counted.fetch_add(1, Ordering::Relaxed) < dropped;
            async move {
                while !is_dropped && let Ok((mut send, mut recv)) = connection.accept_bi().await {
                    receive::<Request>(&mut recv).await.unwrap();
                    let result = result.map_err(io::Error::other);
                    let message = answer(result.as_ref()).unwrap();
                    send.write_all(&message).await.unwrap();
                }
            }
        });
        other.access().set_members([transport.id()]);
        other.serve(vec![(Protocol::Replicas, serve)]);
        transport.learn(&other.address());

        let raft = testing::single_leader(dir.path(), &transport).await;
        testing::create_cluster(&raft, testing::node(OTHER, other.id(), "0.4.0")).await;
        let peers = Peers::new(raft.clone(), transport.clone(), Limits::none());
        let asked = peers.ask_until_reached(OTHER, &Request::Copies {}, limit);
        let asked = asked.await.map_err(|error| error.to_string());

        raft.shutdown().await;
        tokio::join!(transport.close(), other.close());
        (asked, connections.load(Ordering::Relaxed))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_is_repeated_after_a_lost_connection_until_its_time_is_over() {
        let long = Duration::from_secs(60);
        assert_eq!(ask_node(2, Ok(7), long).await, (Ok(7), 3));

        let refused = ask_node(0, Err("no such guest"), long);
        let refused = tokio::time::timeout(long / 2, refused).await;
        assert_eq!(refused, Ok((Err("no such guest".to_owned()), 1)));

        let (lost, _) = ask_node(u32::MAX, Ok(7), Duration::from_secs(5)).await;
        let error = lost.unwrap_err();
        assert!(error.contains("node does not answer"), "{error}");
    }
}

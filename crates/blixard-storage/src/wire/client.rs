//! Sends the requests of the protocol for replicas to other nodes.

use std::io;
use std::time::Duration;

use blixard_blobs::Limits;
use blixard_consensus::Raft;
use blixard_core::{EndpointId, NodeId, State, VmId};
use blixard_repository::{Object, Progress};
use blixard_runtime::tasks;
use blixard_transport::{Connection, Protocol, Transport};
use serde::de::DeserializeOwned;

use super::flow::{Incoming, Link};
use super::{Request, ask, read_counted, read_message};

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

    /// Sends a request, and returns its one message of an answer.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        limit: Duration,
    ) -> io::Result<T> {
        let asked = async {
            let (_, connection) = self.connect(node).await?;
            let (answer, ..) = ask(&connection, request).await?;
            Ok(answer)
        };
        tokio::time::timeout(limit, asked).await?
    }

    /// Connects to a node, for long answers. `progress` ends their waits.
    pub(crate) async fn session(&self, node: NodeId, progress: Progress) -> io::Result<Session> {
        let (peer, connection) = self.connect(node).await?;
        let link = self.link(peer, progress);
        Ok(Session { link, connection })
    }

    pub(crate) fn link(&self, peer: EndpointId, progress: Progress) -> Link {
        let round_trips = self.transport.round_trips();
        Link {
            runtime: tasks::bulk(),
            limits: self.limits.clone(),
            peer,
            round_trip: round_trips.get(&peer).copied().unwrap_or_default(),
            progress,
        }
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
        let endpoint_of = |state: &State| Some(state.nodes.get(&node)?.endpoint);
        let Some(peer) = self.raft.read(endpoint_of) else {
            return Err(io::Error::other(format!("node {node} was removed")));
        };
        match self.transport.connect(peer, Protocol::Replicas).await {
            Ok(connection) => Ok((peer, connection)),
            Err(error) => Err(io::Error::other(format!(
                "node {node} does not answer: {error}"
            ))),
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

//! Nodes that a client knows, the choice of the one that it connects to, and retries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use blixard_core::EndpointId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Method;
use parking_lot::MutexGuard;
use serde::de::DeserializeOwned;
use tokio_util::task::AbortOnDropHandle;

use super::{Client, ClientError, unreachable};
use crate::fault::FaultKind;
use blixard_runtime::{backoff, tasks};
use blixard_transport::{ConnectError, Connection, PeerAddress, Protocol};

/// Time that a node has to respond before the client also tries the next one.
const NEXT_NODE_AFTER: Duration = Duration::from_millis(250);
/// Longest time for dialling again a node that is known to run. This time plus the duration of the last dial is shorter
/// than the timeout of a request.
const DIAL_AGAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time for retries while a node is busy with other commands.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// Shortest and longest wait between these retries.
const BUSY_WAITS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Time limit for listing the members before the client switches to another node. The node itself waits 2 s for its
/// leader.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a client that knows the members updates their addresses. Consoles and followed logs stay open for
/// weeks, and meanwhile hosts move.
const REFRESH_EVERY: Duration = Duration::from_secs(60);

/// The node has reached its limit of connections.
#[derive(Debug, thiserror::Error)]
#[error("the node is busy: {0}")]
pub(super) struct Busy(pub(super) String);

/// Updates the addresses of the members until the task is aborted.
async fn refresh(client: Client, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        // Without an answer, the client keeps the addresses that it knows.
        let _ = client.update_members().await;
    }
}

impl Client {
    /// Returns a client that dials again when its first connection gets no answer in time. Use it for a node that has
    /// just answered at its HTTP port. That node runs, so a failed dial means that a host is overloaded, or that UDP is
    /// blocked.
    #[must_use]
    pub fn for_running_node(self) -> Self {
        Self {
            dial_until: Some(Instant::now() + DIAL_AGAIN_TIMEOUT),
            ..self
        }
    }

    /// Returns a client that knows the other members of the cluster as well, and uses them when a node does not
    /// respond. Updates the addresses of all members now, and from time to time as long as the returned client is kept.
    ///
    /// # Errors
    /// When no node responds.
    pub async fn with_members(&self) -> Result<Self, ClientError> {
        let client = Self {
            peers: self.learn_members().await?,
            later_members: Arc::default(),
            ..self.clone()
        };
        Ok(client.refreshed(REFRESH_EVERY))
    }

    /// Learns of the members that have joined, and of the addresses of all. Only for a client from
    /// [`with_members`](Self::with_members), which also does this by itself once a minute.
    ///
    /// # Errors
    /// When no node responds.
    pub(super) async fn update_members(&self) -> Result<(), ClientError> {
        let later = self.learn_members().await?.split_off(self.peers.len());
        *self.later_members() = later.iter().map(|peer| peer.endpoint).collect();
        Ok(())
    }

    fn later_members(&self) -> MutexGuard<'_, Vec<EndpointId>> {
        self.later_members.lock()
    }

    /// Returns the keys of all nodes that the client may use, in the order in which it tries them.
    fn candidates(&self) -> VecDeque<EndpointId> {
        let mut keys: VecDeque<_> = self.peers.iter().map(|peer| peer.endpoint).collect();
        keys.extend(self.later_members().iter());
        keys
    }

    /// Learns the current addresses of the members. Returns the nodes that this client knows, and then the others.
    async fn learn_members(&self) -> Result<Vec<PeerAddress>, ClientError> {
        let mut peers = self.peers.clone();
        for node in self.cluster_without_digest(true).await?.nodes {
            let mut peer = PeerAddress {
                endpoint: node.endpoint_id,
                addresses: node.addresses,
                relay_url: node.relay_url,
            };
            let known = peers
                .iter()
                .find(|known| known.endpoint == peer.endpoint)
                .cloned();
            if let Some(known) = &known {
                // The queried node may have missed the latest move, so the earlier addresses stay in use.
                peer.addresses.extend(&known.addresses);
                // A node on this host is known without a relay, and needs none.
                peer.relay_url = match &known.relay_url {
                    Some(earlier) => peer.relay_url.or_else(|| Some(earlier.clone())),
                    None => None,
                };
            }
            self.transport.learn(&peer);
            if known.is_none() {
                peers.push(peer);
            }
        }
        Ok(peers)
    }

    /// Returns this client with a task that updates the addresses of the members.
    fn refreshed(self, every: Duration) -> Self {
        // The task's own copy of the client must not hold the handle that aborts the task, or the task would never end.
        let client = Self {
            _refresh: None,
            ..self
        };
        let refresh = AbortOnDropHandle::new(tasks::spawn(refresh(client.clone(), every)));
        Self {
            _refresh: Some(Arc::new(refresh)),
            ..client
        }
    }

    /// Prefers the other nodes for later requests, because the current one responds but cannot help.
    pub fn turn_away(&mut self) {
        let preferred = self.preferred().take();
        let at = preferred
            .and_then(|key| self.peers.iter().position(|peer| peer.endpoint == key))
            .unwrap_or(0);
        if at < self.peers.len() {
            let away = self.peers.remove(at);
            self.peers.push(away);
        }
    }

    /// Prefers the other nodes like [`turn_away`](Self::turn_away), but first asks the current one for their addresses:
    /// they may have moved since the client learned them.
    pub async fn switch_node(&mut self) {
        // Without an answer, the client keeps the addresses that it knows.
        if let Ok(Ok(members)) = tokio::time::timeout(MEMBERS_TIMEOUT, self.with_members()).await {
            *self = members;
        }
        self.turn_away();
    }

    fn preferred(&self) -> MutexGuard<'_, Option<EndpointId>> {
        self.preferred.lock()
    }

    /// Returns true while the client has never reached a node that is known to run, and has time left to do so.
    fn may_dial_again(&self) -> bool {
        self.preferred().is_none() && self.dial_until.is_some_and(|end| Instant::now() < end)
    }

    /// Connects to a node.
    pub(super) async fn connect(&self) -> Result<Connection, ClientError> {
        let mut first_error = None;
        loop {
            match self.dial_nodes().await {
                Err(error @ ClientError::Unreachable(_)) => {
                    // Keep the first error: later errors may only say that the transport is in backoff.
                    let error = first_error.take().unwrap_or(error);
                    if !self.may_dial_again() {
                        return Err(error);
                    }
                    first_error = Some(error);
                }
                connected => return connected,
            }
            tokio::time::sleep(super::RETRY_WAIT).await;
        }
    }

    /// Connects to the node that was used last, or to the first one that responds. Tries one more node after each
    /// `NEXT_NODE_AFTER` without a connection.
    async fn dial_nodes(&self) -> Result<Connection, ClientError> {
        let before = *self.preferred();
        let mut waiting = self.candidates();
        if let Some(at) = waiting.iter().position(|peer| Some(*peer) == before) {
            waiting.swap(0, at);
        }

        let mut dials = FuturesUnordered::new();
        let mut last_error = None;
        loop {
            if let Some(peer) = waiting.pop_front() {
                dials
                    .push(async move { (peer, self.transport.connect(peer, Protocol::Api).await) });
            }
            let dialled = if waiting.is_empty() {
                dials.next().await
            } else {
                let Ok(dialled) = tokio::time::timeout(NEXT_NODE_AFTER, dials.next()).await else {
                    continue;
                };
                dialled
            };
            match dialled {
                Some((peer, Ok(connection))) => {
                    *self.preferred() = Some(peer);
                    return Ok(connection);
                }
                Some((_, Err(ConnectError::Refused { reason, .. }))) => {
                    last_error = Some(ClientError::Refused(reason, self.transport.id()));
                }
                // A refusal says more than a node that is down.
                Some((_, Err(_))) if matches!(last_error, Some(ClientError::Refused(..))) => {}
                Some((_, Err(error))) => last_error = Some(unreachable(error)),
                None => {
                    return Err(last_error
                        .unwrap_or_else(|| unreachable(anyhow!("the client knows no node"))));
                }
            }
        }
    }

    /// Sends the next request to the node after the current one, which is busy or stops.
    pub(super) fn prefer_next(&self) {
        let candidates = self.candidates();
        let mut preferred = self.preferred();
        let at = preferred.and_then(|key| candidates.iter().position(|known| *known == key));
        let next = at.and_then(|at| candidates.get(at + 1));
        *preferred = next.or(candidates.front()).copied();
    }

    /// Sends a request, and retries while the node is busy: users may start many commands at the same time. The nodes
    /// that the client knows share the requests.
    pub(super) async fn retry_while_busy<T, F>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let begin = Instant::now();
        let mut failures = 0;
        loop {
            match send().await {
                // A node that has just been busy still runs, even if it is too busy to answer the next dial.
                Err(ClientError::Unreachable(error))
                    if (error.is::<Busy>() || failures > 0) && begin.elapsed() < BUSY_TIMEOUT =>
                {
                    self.prefer_next();
                    failures += 1;
                    let (min, max) = BUSY_WAITS;
                    tokio::time::sleep(backoff::after(failures, min, max)).await;
                }
                answer => return answer,
            }
        }
    }

    /// Sends a request about an object that is not part of the replicated state. Nodes do not recognise a retry of such
    /// a request. When the retry does not find the object, the first attempt may have removed it. The result is then
    /// [`ClientError::Lost`], because the outcome is unknown.
    pub(super) async fn call_unlogged<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> Result<T, ClientError> {
        let mut was_lost = false;
        match self
            .call_noting_loss(method, path, None::<&()>, &mut was_lost)
            .await
        {
            Err(ClientError::Fault(fault)) if was_lost && fault.kind == FaultKind::NotFound => {
                Err(ClientError::Lost(anyhow!(
                    "the first try got no response, and the retry failed: {fault}"
                )))
            }
            answer => answer,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::sync::atomic::{AtomicBool, Ordering};

    use blixard_core::{BlobHash, ClientRole, ClusterId, NodeId, Resources, Settings, ShareId};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::fault::Fault;
    use crate::views::{ClusterView, NodeState, NodeView};
    use blixard_transport::http::{Requests, serve};
    use blixard_transport::{BUSY, Handler, SecretKey, Transport, TransportConfig, handler};

    async fn open() -> Transport {
        let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
        Transport::open(TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        })
        .await
        .unwrap()
    }

    /// Starts a node that serves this client.
    async fn node(client: &Transport, handler: Handler) -> Transport {
        let node = open().await;
        node.access()
            .set_clients([(client.id(), ClientRole::Admin)]);
        node.serve(vec![(Protocol::Api, handler)]);
        client.learn(&node.address());
        node
    }

    fn client(transport: Transport, peers: Vec<PeerAddress>) -> Client {
        Client {
            transport,
            peers,
            later_members: Arc::default(),
            preferred: Arc::default(),
            dial_until: None,
            on_stale: None,
            project: None,
            _refresh: None,
        }
    }

    /// Returns a handler that keeps connections open and answers nothing.
    fn mute() -> Handler {
        handler(async |connection: Connection| drop(connection.closed().await))
    }

    /// Returns the address of a peer that does not answer there. The socket has to stay open.
    fn silent(endpoint: EndpointId) -> (PeerAddress, UdpSocket) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        (
            PeerAddress {
                endpoint,
                addresses: vec![socket.local_addr().unwrap()],
                relay_url: None,
            },
            socket,
        )
    }

    /// Returns a cluster with one node.
    fn cluster(node: PeerAddress) -> ClusterView {
        let node = NodeView {
            assigned_labels: Vec::new(),
            hypervisor: None,
            name: None,
            id: NodeId(2),
            endpoint_id: node.endpoint,
            addresses: node.addresses,
            relay_url: None,
            role: None,
            state: NodeState::Unknown,
            last_contact_ms: None,
            capacity: Resources::default(),
            used: Resources::default(),
            vms: 0,
            labels: Default::default(),
            version: String::new(),
        };
        ClusterView {
            architecture: "amd64".into(),
            cluster_id: ClusterId([1; 32]),
            seen_by: NodeId(1),
            leader: None,
            term: 1,
            voters: 1,
            voters_changing: false,
            voters_reachable: None,
            margin: String::new(),
            settings: Settings::default(),
            nodes: vec![node],
            zones: Vec::new(),
            vms: 0,
            vms_unknown: 0,
            images: 0,
            state_digest: BlobHash([1; 32]),
            applied: 1,
        }
    }

    /// Calls `update` with a client that knows a member only at an address where it no longer answers. Then connects to
    /// the member. The semaphore gets a permit each time that the client lists the members.
    async fn reaches_moved_member(update: impl AsyncFnOnce(Client, Arc<Semaphore>) -> Client) {
        let transport = open().await;
        let moved = node(&transport, mute()).await;
        let requests = Requests::new(1);
        let view = cluster(moved.address());
        let times = Arc::new(Semaphore::new(0));
        let query_count = times.clone();
        let show = move || {
            query_count.add_permits(1);
            std::future::ready(axum::Json(view.clone()))
        };
        let app = axum::Router::new().route("/v1/cluster", axum::routing::get(show));
        let serving = handler(move |connection| serve(requests.clone(), connection, app.clone()));
        let queried = node(&transport, serving).await;
        let (earlier, _socket) = silent(moved.id());
        transport.learn(&earlier);
        // With an open connection, the client asks this node and does not dial the other one.
        transport
            .connect(queried.id(), Protocol::Api)
            .await
            .unwrap();
        let client = update(client(transport, vec![queried.address(), earlier]), times).await;
        assert_eq!(client.peers.len(), 2);
        client
            .transport
            .connect(moved.id(), Protocol::Api)
            .await
            .unwrap();
        client.close().await;
        moved.close().await;
        queried.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_known_member_is_reached_at_its_new_address() {
        reaches_moved_member(async |client, _| client.with_members().await.unwrap()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_in_use_learns_new_addresses() {
        reaches_moved_member(async |client, times| {
            let client = client.refreshed(Duration::from_millis(10));
            // The client has learned the first answer when it asks again.
            let queried_twice =
                tokio::time::timeout(Duration::from_secs(60), times.acquire_many(2)).await;
            queried_twice
                .expect("the client never asks again")
                .unwrap()
                .forget();
            client
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unresponsive_first_node_delays_a_request_little() {
        let transport = open().await;
        let working = node(&transport, mute()).await;
        let (first, _socket) = silent(SecretKey::generate().id());
        transport.learn(&first);
        let client = client(transport, vec![first, working.address()]);
        // Dialling the silent node fails after 4 s.
        let reached = tokio::time::timeout(Duration::from_secs(3), client.connect()).await;
        reached
            .expect("the client waits for the silent node")
            .unwrap();
        // The client is not closed, because that would wait for the silent node as well.
        working.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_is_known_to_run_is_dialled_again() {
        let transport = open().await;
        let key = SecretKey::generate();
        let (late, socket) = silent(key.id());
        transport.learn(&late);
        let hasty = client(transport.clone(), vec![late.clone()]);
        let patient = client(transport.clone(), vec![late.clone()]).for_running_node();
        let start_late = async {
            assert!(matches!(
                hasty.connect().await,
                Err(ClientError::Unreachable(_))
            ));
            drop(socket);
            let node = Transport::open(TransportConfig {
                key,
                bind: late.addresses,
                uses_relays: false,
            })
            .await
            .unwrap();
            node.access()
                .set_clients([(transport.id(), ClientRole::Admin)]);
            node.serve(vec![(Protocol::Api, mute())]);
            node
        };
        let (connected, node) = tokio::join!(biased; patient.connect(), start_late);
        connected.unwrap();
        node.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_a_busy_node_refuses_goes_to_the_next_node() {
        let transport = open().await;
        let full = handler(async |connection: Connection| connection.close(BUSY.into(), b"full"));
        let busy = node(&transport, full).await;
        let requests = Requests::new(1);
        let app = axum::Router::new().fallback(async || Fault::not_found("no share"));
        let serving = handler(move |connection| serve(requests.clone(), connection, app.clone()));
        let free = node(&transport, serving).await;
        let client = client(transport, vec![busy.address(), free.address()]);
        let answer = client.stop_share(ShareId([1; 8]), None).await;
        assert!(matches!(answer, Err(ClientError::Fault(_))), "{answer:?}");
        client.close().await;
        busy.close().await;
        free.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_node_that_was_busy_may_miss_a_dial() {
        let client = client(open().await, Vec::new());
        let busy = || Err(unreachable(Busy(String::new())));
        let silent = || Err(unreachable(anyhow!("no answer")));
        for (answers, succeeds) in [
            (vec![busy(), silent(), Ok(())], true),
            (vec![silent(), Ok(())], false),
        ] {
            let answers = parking_lot::Mutex::new(answers.into_iter());
            let send = || std::future::ready(answers.lock().next().unwrap());
            assert_eq!(client.retry_while_busy(send).await.is_ok(), succeeds);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_request_of_an_unknown_key_is_reported_as_refused() {
        let transport = open().await;
        let node = node(&transport, mute()).await;
        node.access().set_clients([]);
        let client = client(transport, vec![node.address()]);
        for _ in 0..3 {
            let answer = client.cluster(true).await;
            assert!(
                matches!(answer, Err(ClientError::Refused(..))),
                "{answer:?}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_to_a_stopping_node_goes_to_the_next_node() {
        use blixard_core::ConsensusError::{NoLeader, Stopped, Unknown};
        let unknown = || {
            Fault::from(Unknown {
                reason: "this node's consensus has stopped".into(),
            })
        };
        for (first, second, expected) in [
            (
                Stopped {
                    reason: "shutdown".into(),
                }
                .into(),
                Ok(()),
                Ok(()),
            ),
            (unknown(), Ok(()), Ok(())),
            (
                unknown(),
                Err(NoLeader {
                    reason: String::new(),
                }
                .into()),
                Err(unknown().message),
            ),
        ] {
            let transport = open().await;
            let answering = |answer: Result<(), Fault>| {
                let app = axum::Router::new().fallback(move || std::future::ready(answer.clone()));
                node(
                    &transport,
                    handler(move |connection| serve(Requests::new(1), connection, app.clone())),
                )
            };
            let nodes = [answering(Err(first)).await, answering(second).await];
            for node in &nodes {
                transport.connect(node.id(), Protocol::Api).await.unwrap();
            }
            let client = client(transport, nodes.iter().map(Transport::address).collect());
            assert_eq!(
                client
                    .remove_node(NodeId(3), false)
                    .await
                    .map_err(|error| error.to_string()),
                expected
            );
            client.close().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retry_that_finds_nothing_reports_an_unknown_outcome() {
        let transport = open().await;
        let requests = Requests::new(1);
        let is_first = Arc::new(AtomicBool::new(true));
        let app = axum::Router::new().fallback(async || Fault::not_found("there is no such share"));
        let serving = handler(move |connection: Connection| {
            let requests = requests.clone();
            let is_first = is_first.clone();
            let app = app.clone();
            async move {
                if is_first.swap(false, Ordering::Relaxed) {
                    // The node carries out the first request, and its answer is lost.
                    let _request = connection.accept_bi().await;
                    connection.close(0u32.into(), b"");
                } else {
                    serve(requests, connection, app).await;
                }
            }
        });
        let node = node(&transport, serving).await;
        let client = client(transport, vec![node.address()]);
        let retried = client.stop_share(ShareId([1; 8]), None).await;
        assert!(matches!(retried, Err(ClientError::Lost(_))), "{retried:?}");
        let single_try = client.stop_share(ShareId([1; 8]), None).await;
        assert!(
            matches!(single_try, Err(ClientError::Fault(_))),
            "{single_try:?}"
        );
        client.close().await;
        node.close().await;
    }
}

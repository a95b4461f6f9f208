//! Admission of nodes to the cluster, over the `blixard/join/1` protocol.
//!
//! Endpoints that the cluster does not know may speak this protocol, so it is small. A connection carries one request
//! of bounded size and one response, on one stream and within a deadline. Only a few requests are processed at a time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::{
    Actor, Change, ClusterId, Command, EndpointId, Generation, Node, NodeId, Rejection, Role,
    TokenId,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::api::state::copies;
use crate::doctor::KeyConflict;
use blixard_consensus::Raft;
use blixard_runtime::clock;
use blixard_runtime::metrics::Metrics;
use blixard_transport::{
    Connection, PeerAddress, Protocol, TicketSecret, Transport, address_of_peer,
};

/// Largest request. A node with the most addresses and labels takes about 41 KiB when each character of them takes four
/// bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Largest response. It names up to 1,000 members of about 300 bytes each.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Longest time for an endpoint to send its request. It is one message, which arrives in this time even over a bad
/// link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Most requests that are read at once. An endpoint that sends nothing takes a slot for no longer than
/// [`REQUEST_TIMEOUT`].
const READING_MAX: usize = 256;
/// Timeout of a whole exchange. The leader's own deadline for a write is 10 s.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for a leader to accept the new record of a member. After that, the member gets the list of members
/// anyway.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for an answer from the newer process that has replaced the caller under the same key. It is below the 5
/// s for which the caller waits for the answer to its own request.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
/// Wait between two questions to that process.
const SUCCESSOR_RETRY_WAIT: Duration = Duration::from_millis(100);
/// Most requests that are decided at once. Others wait, and may time out.
const DECIDING_MAX: usize = 16;

/// Last key conflict that a member noticed, by the member's own key. A process runs one member, except in tests.
static KEY_CONFLICTS: Mutex<BTreeMap<EndpointId, (KeyConflict, Instant)>> =
    Mutex::new(BTreeMap::new());

/// Request of a new node to be admitted, or of a member to update its record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    /// Cluster that the node wants to join.
    pub(crate) cluster: ClusterId,
    /// Description of the node by itself. Its key must be the one that the node connects with.
    pub(crate) node: Node,
    /// Random number of the node's process. A new number means that the node has restarted, and that the connections
    /// of its earlier process are dead.
    pub(crate) incarnation: u64,
    /// Secret from the join ticket. Members need none.
    pub(crate) secret: Option<TicketSecret>,
    /// True if the node's log is empty, as that of a new node is.
    pub(crate) is_blank: bool,
    /// True if the node only asks for the decision, without joining.
    pub(crate) is_rehearsal: bool,
}

/// Label by which a new node marks a rehearsal that only tests whether a node number is free. Members of earlier
/// releases ignore the label.
pub(crate) const CHOOSING_LABEL: &str = "choosing-number";

impl JoinRequest {
    /// Encodes the request, followed by the uptime of the caller's process. Releases up to 0.4.0 ignore the uptime.
    fn encode(&self, uptime: Duration) -> anyhow::Result<Vec<u8>> {
        let uptime_ms = u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX);
        postcard::to_vec(&(self, uptime_ms)).context("encode the request")
    }

    /// Decodes a request, and the uptime of the caller's process. Releases up to 0.4.0 send no uptime.
    pub(crate) fn decode(bytes: &[u8]) -> anyhow::Result<(Self, Option<Duration>)> {
        let (request, rest) = postcard::take_from_bytes(bytes).context("decode the request")?;
        let uptime_ms = postcard::from_bytes(rest).ok();
        Ok((request, uptime_ms.map(Duration::from_millis)))
    }
}

/// Member of the cluster, for a node that has no replica yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) address: PeerAddress,
}

/// Decision of a member about a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// The node is a member, and these are all members.
    Admitted {
        cluster: ClusterId,
        members: Vec<Member>,
    },
    /// The node is refused, and a retry will not help.
    Refused(JoinRefusal),
    /// The request cannot be decided at the moment. A retry may help.
    TryLater(String),
    /// The node would be admitted. It asked only for the decision.
    WouldAdmit,
    /// Another process uses the same key.
    InUse,
}

/// Response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinReply {
    pub(crate) answer: JoinAnswer,
    /// Address at which the member sees the node, unless a relay is in between. A node behind a NAT does not know this
    /// address itself.
    pub(crate) seen: Option<SocketAddr>,
    /// Generation of the member's log, which rises with each recovery of the cluster. A node ignores what a member of
    /// an earlier generation says about membership.
    pub(crate) generation: Generation,
}

impl JoinReply {
    pub(crate) fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        postcard::from_bytes(bytes).context("decode the answer")
    }
}

/// Reason why a node is not admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The state of the cluster does not allow it.
    #[error(transparent)]
    Rejected(Rejection),
    /// The ticket or the peer belongs to another cluster than the one that was reached.
    #[error(
        "the ticket is for cluster {asked}, and this is cluster {found}: use a ticket of this cluster"
    )]
    OtherCluster {
        /// Cluster that the node asked for.
        asked: ClusterId,
        /// Cluster that the node reached.
        found: ClusterId,
    },
    /// A voter has lost its log. It could contradict its earlier votes and acknowledgements.
    #[error(
        "node {0} is a voter, and has restarted without its log: remove it with `blixard host remove` at another node, then \
         start it with an empty data directory to join again"
    )]
    LogLost(NodeId),
    /// The request names another key than that of its connection.
    #[error("the request names another key than that of its connection")]
    OtherKey,
}

/// Returns all members, as this node knows them.
pub(crate) fn members(raft: &Raft) -> Vec<Member> {
    raft.read(|state| {
        state
            .nodes
            .values()
            .map(|node| Member {
                id: node.id,
                address: copies::address_of(node),
            })
            .collect()
    })
}

/// Returns the last key conflict that the member with this key noticed, and the time since then.
pub(crate) fn last_key_conflict(member: EndpointId) -> Option<(KeyConflict, Duration)> {
    let conflicts = KEY_CONFLICTS.lock();
    conflicts
        .get(&member)
        .map(|(conflict, at)| (conflict.clone(), at.elapsed()))
}

/// Returns the incarnation of the process that answers for a member's key, or `None` if no process answers.
/// `incarnation` is that of the calling process, and differs from the last one that this node knows.
async fn running_process(
    raft: &Raft,
    transport: &Transport,
    caller: EndpointId,
    incarnation: u64,
) -> Option<u64> {
    // After a restart of the node, its new process responds or none does: connections to the earlier process are dead.
    // A long wait would delay each restart.
    if !transport.was_replaced(caller, incarnation) {
        return raft.process_of(caller).await;
    }

    // This node knew the calling process before another process replaced it. So this is no restart, and the successor
    // probably still runs. The wait is longer here: if a slow answer let the caller in, the successor would lose its
    // guests.
    let answer = async {
        loop {
            if let Some(process) = raft.process_of(caller).await {
                return process;
            }
            tokio::time::sleep(SUCCESSOR_RETRY_WAIT).await;
        }
    };
    tokio::time::timeout(SUCCESSOR_TIMEOUT, answer).await.ok()
}

/// Decides about a request. `started_at` is the start of the caller's process, by the clock of this node.
async fn decide(
    raft: &Raft,
    transport: &Transport,
    request: JoinRequest,
    caller: EndpointId,
    started_at: Option<Instant>,
) -> JoinAnswer {
    let Some(cluster) = raft.read(|state| state.cluster) else {
        return JoinAnswer::TryLater("this node is not part of a cluster yet".into());
    };
    if request.cluster != cluster {
        return JoinAnswer::Refused(JoinRefusal::OtherCluster {
            asked: request.cluster,
            found: cluster,
        });
    }
    if request.node.endpoint != caller {
        return JoinAnswer::Refused(JoinRefusal::OtherKey);
    }
    let is_member = raft.read(|state| {
        state
            .node_of(&caller)
            .is_some_and(|node| node.id == request.node.id)
    });
    // A member calls from another process than the last known one. Either it has restarted, or two processes use its
    // key. In the second case, another process answers for the key, and the caller is refused.
    if is_member && !request.is_rehearsal && !transport.is_met(caller, request.incarnation) {
        let running = running_process(raft, transport, caller, request.incarnation).await;
        if running.is_some_and(|process| process != request.incarnation) {
            let Node {
                id: node,
                addresses: refused,
                ..
            } = request.node;
            let answering =
                raft.read(|state| state.nodes.get(&node).map(|node| node.addresses.clone()));
            let answering = answering.unwrap_or_default();
            tracing::warn!(%node, answering = %listed(&answering), refused = %listed(&refused), "rejected a second process with this node's key");
            let noticed = (
                KeyConflict {
                    node,
                    answering,
                    refused,
                },
                Instant::now(),
            );
            KEY_CONFLICTS.lock().insert(transport.id(), noticed);
            return JoinAnswer::InUse;
        }
    }
    if is_member {
        match started_at {
            Some(started_at) => transport.met_since(caller, request.incarnation, started_at),
            None => transport.met(caller, request.incarnation),
        }
        transport.learn(&copies::address_of(&request.node));
    }
    // This node's view of the group may be old, but it is good enough here: a node has log entries before it becomes a
    // voter. So a voter without a log has lost it.
    if is_member
        && request.is_blank
        && matches!(
            raft.view().role(request.node.id),
            Some(Role::Leader | Role::Voter)
        )
    {
        return JoinAnswer::Refused(JoinRefusal::LogLost(request.node.id));
    }

    // A member whose record is up to date gets its answer even while the cluster has no leader.
    if is_recorded(raft, &request.node) {
        return JoinAnswer::Admitted {
            cluster,
            members: members(raft),
        };
    }
    // Only a replica that has caught up knows which node numbers are free.
    if is_member {
        // The member sends its new record itself as soon as there is a leader. But there may never be a leader if the
        // members do not find each other first.
        let barrier = tokio::time::timeout(UPDATE_TIMEOUT, raft.barrier());
        if !matches!(barrier.await, Ok(Ok(()))) {
            return JoinAnswer::Admitted {
                cluster,
                members: members(raft),
            };
        }
    } else if let Err(error) = raft.barrier().await {
        return JoinAnswer::TryLater(error.to_string());
    }
    if is_recorded(raft, &request.node) {
        return JoinAnswer::Admitted {
            cluster,
            members: members(raft),
        };
    }
    let group = raft.view();
    let is_new = raft.read(|state| !state.nodes.contains_key(&request.node.id));
    if is_new && group.role(request.node.id).is_some() {
        // Raft still counts an earlier node with this number. A new node with an empty log could contradict the votes
        // and acknowledgements of the earlier one.
        return JoinAnswer::TryLater(format!(
            "node {} is still being removed from the Raft group",
            request.node.id
        ));
    }
    // The state keeps only the highest removed number, so all numbers up to that one count as used.
    let was_used = raft.read(|state| Some(request.node.id) <= state.last_removed);
    if was_used && request.is_rehearsal && request.node.labels.contains_key(CHOOSING_LABEL) {
        // Events, logs and users would take a new node with this number for the removed one.
        return refused(Rejection::NodeIdTaken(request.node.id));
    }
    let token = request.secret.map(|secret| (secret.token, secret.hash()));
    match raft.read(|state| state.may_admit(&request.node, token.as_ref(), clock::now())) {
        // Any key can send a request, so a refusal must not cost the cluster a log entry.
        Err(rejection) => return refused(rejection),
        Ok(()) if request.is_rehearsal => return JoinAnswer::WouldAdmit,
        Ok(()) => {}
    }
    let by = Actor::Node(group.node);
    let change = Change::AdmitNode {
        node: request.node,
        token,
    };
    match raft
        .propose(&Command {
            request: None,
            at: clock::now(),
            by,
            change,
        })
        .await
    {
        Ok(Ok(_)) => {
            copies::add_member(raft, transport, caller);
            if token.is_some_and(|(id, _)| is_used_up(raft, id)) {
                copies::update_passes(raft, transport);
            }
            JoinAnswer::Admitted {
                cluster,
                members: members(raft),
            }
        }
        Ok(Err(rejection)) => refused(rejection),
        Err(error) => JoinAnswer::TryLater(error.to_string()),
    }
}

/// Answers with a rejection, in the form that a joining node of any release can decode.
fn refused(rejection: Rejection) -> JoinAnswer {
    JoinAnswer::Refused(JoinRefusal::Rejected(rejection.into_released()))
}

/// Returns true if the state has this record of a node, apart from the time at which the node has joined.
fn is_recorded(raft: &Raft, node: &Node) -> bool {
    let Some(known) = raft.read(|state| state.nodes.get(&node.id).cloned()) else {
        return false;
    };
    let offered = Node {
        joined_at: known.joined_at,
        ..node.clone()
    };
    offered == known
}

fn is_used_up(raft: &Raft, id: TokenId) -> bool {
    raft.read(|state| {
        state
            .tokens
            .get(&id)
            .is_none_or(|token| token.uses_left == Some(0))
    })
}

/// Separate limits for reading and deciding, so that endpoints that send nothing do not delay the others.
struct Slots {
    reading: Semaphore,
    deciding: Semaphore,
}

async fn serve(
    raft: Raft,
    transport: Transport,
    metrics: Arc<Metrics>,
    slots: Arc<Slots>,
    connection: Connection,
) {
    // Must outlive the exchange: a stream that is dropped looks complete to the caller, which would read an empty
    // response.
    let mut reply_stream = None;
    let exchange = async {
        let request = {
            let _slot = slots
                .reading
                .acquire()
                .await
                .context("wait for a slot to read the request")?;
            let read = async {
                let (send, mut recv) = connection
                    .accept_bi()
                    .await
                    .context("accept the request's stream")?;
                reply_stream = Some(send);
                recv.read_to_end(REQUEST_BYTES_MAX)
                    .await
                    .context("read the request")
            };
            tokio::time::timeout(REQUEST_TIMEOUT, read)
                .await
                .context("wait for the request")??
        };
        let received_at = Instant::now();
        let send = reply_stream
            .as_mut()
            .context("the request's stream is gone")?;
        let slot = slots
            .deciding
            .acquire()
            .await
            .context("wait for a slot to decide the request")?;
        let (request, uptime) = JoinRequest::decode(&request)?;
        let started_at = uptime.and_then(|uptime| received_at.checked_sub(uptime));
        let caller = EndpointId(*connection.remote_id().as_bytes());
        let node = request.node.id;
        let address = request.node.addresses.clone();
        let was_member = raft.read(|state| state.node_of(&caller).is_some());
        let is_rehearsal = request.is_rehearsal;
        let answer = decide(&raft, &transport, request, caller, started_at).await;
        // The caller may stay connected after its answer, and must not delay the others.
        drop(slot);
        match &answer {
            JoinAnswer::Admitted { .. } if was_member => {
                tracing::debug!(%node, ?address, "answered a member")
            }
            JoinAnswer::Admitted { .. } => {
                tracing::info!(%node, address = %listed(&address), "node joined")
            }
            JoinAnswer::WouldAdmit => tracing::debug!(%node, "join check passed"),
            JoinAnswer::Refused(reason) if is_rehearsal => {
                tracing::debug!(%node, %reason, "join check failed")
            }
            JoinAnswer::Refused(reason) => {
                metrics.joins_refused.inc();
                tracing::warn!(%node, peer = %caller.short(), %reason, "join refused");
            }
            JoinAnswer::TryLater(reason) => tracing::debug!(%node, reason, "join postponed"),
            JoinAnswer::InUse => {}
        }
        let reply = JoinReply {
            answer,
            seen: address_of_peer(&connection),
            generation: raft.generation(),
        };
        let reply = postcard::to_vec(&reply).context("encode the answer")?;
        send.write_all(&reply).await.context("send the answer")?;
        send.finish().context("end the answer")?;
        // The caller closes the connection when it has read the response.
        connection.closed().await;
        anyhow::Ok(())
    };
    let close_reason: &[u8] = match tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await {
        Ok(Ok(())) => b"done",
        Ok(Err(error)) => {
            tracing::debug!(
                error = format!("{error:#}"),
                "a request to join was not completed"
            );
            b"the request to join was not completed"
        }
        Err(_) => {
            tracing::debug!("a request to join took too long");
            b"the request to join took too long"
        }
    };
    connection.close(0u32.into(), close_reason);
}

/// Returns the handler of the join protocol.
pub(crate) fn handler(
    raft: Raft,
    transport: Transport,
    metrics: Arc<Metrics>,
) -> blixard_transport::Handler {
    let reading = Semaphore::new(READING_MAX);
    let deciding = Semaphore::new(DECIDING_MAX);
    let slots = Arc::new(Slots { reading, deciding });
    blixard_transport::handler(move |connection| {
        serve(
            raft.clone(),
            transport.clone(),
            metrics.clone(),
            slots.clone(),
            connection,
        )
    })
}

/// Sends a request to one member, and returns its answer and its generation.
pub(crate) async fn send_request(
    transport: &Transport,
    peer: &PeerAddress,
    request: &JoinRequest,
) -> anyhow::Result<(JoinAnswer, Generation)> {
    transport.learn(peer);
    let exchange = async {
        // The connection is authenticated by key: it fails if an endpoint with another key responds at these addresses.
        let connection = transport.connect(peer.endpoint, Protocol::Join).await?;
        let (mut send, mut recv) = connection.open_bi().await.context("open stream")?;
        let message = request.encode(transport.uptime())?;
        send.write_all(&message).await.context("send the request")?;
        send.finish().context("end the request")?;
        let answer = recv
            .read_to_end(ANSWER_BYTES_MAX)
            .await
            .context("read the answer")?;
        connection.close(0u32.into(), b"done");
        let JoinReply {
            answer,
            seen,
            generation,
        } = JoinReply::decode(&answer)?;
        // Only a member of the right cluster admits the node, so only then is its report of the address trusted.
        if let (JoinAnswer::Admitted { .. }, Some(seen)) = (&answer, seen) {
            transport.seen_as(peer.endpoint, seen).await;
        }
        Ok((answer, generation))
    };
    tokio::time::timeout(EXCHANGE_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|_| {
            Err(anyhow::anyhow!(
                "no answer within {} s",
                EXCHANGE_TIMEOUT.as_secs()
            ))
        })
        .with_context(|| format!("ask {} to join", peer.endpoint.short()))
}

/// Formats addresses for the log.
fn listed(addresses: &[SocketAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use blixard_consensus::testing;

    fn node(endpoint: EndpointId) -> Node {
        Node {
            addresses: vec![([192, 0, 2, 1], 7002).into()],
            ..testing::node(NodeId(2), endpoint, "0.1.0")
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_process_with_a_members_key_is_rejected_and_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let member = testing::transport().await;
        let running = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &member).await;
        let known = node(running.id());
        let cluster = testing::create_cluster(&raft, known.clone()).await;
        // The node's first process answers other members.
        let answering = testing::single_leader(&dir.path().join("running"), &running).await;
        running.access().add_members([member.id()]);
        running.serve(vec![(Protocol::Raft, answering.handler())]);
        member.learn(&running.address());
        let reached = async { while raft.process_of(running.id()).await.is_none() {} };
        tokio::time::timeout(Duration::from_secs(60), reached)
            .await
            .unwrap();

        let refused: Vec<SocketAddr> = vec![([192, 0, 2, 9], 7002).into()];
        let second = Node {
            addresses: refused.clone(),
            ..known.clone()
        };
        let incarnation = running.incarnation().wrapping_add(1);
        let request = JoinRequest {
            cluster,
            node: second,
            incarnation,
            secret: None,
            is_blank: false,
            is_rehearsal: false,
        };
        assert_eq!(
            decide(&raft, &member, request, running.id(), None).await,
            JoinAnswer::InUse
        );
        let (conflict, _) = last_key_conflict(member.id()).unwrap();
        assert_eq!(
            conflict,
            KeyConflict {
                node: known.id,
                answering: known.addresses,
                refused
            }
        );
        running.close().await;
        member.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replaced_process_returns_only_when_its_successor_stays_silent() {
        let dir = tempfile::tempdir().unwrap();
        let member = testing::transport().await;
        let copy = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &member).await;
        let known = Node {
            addresses: copy.address().addresses,
            ..node(copy.id())
        };
        let cluster = testing::create_cluster(&raft, known.clone()).await;
        // The copy runs on a busy host, and answers later than a restarted node is expected to.
        let answering = Arc::new(
            testing::single_leader(&dir.path().join("copy"), &copy)
                .await
                .handler(),
        );
        let slow = blixard_transport::handler(move |connection| {
            let answering = answering.clone();
            async move {
                tokio::time::sleep(SUCCESSOR_TIMEOUT / 4).await;
                drop(answering.accept(connection).await);
            }
        });
        copy.access().add_members([member.id()]);
        copy.serve(vec![(Protocol::Raft, slow)]);
        member.learn(&copy.address());

        let incarnation = copy.incarnation().wrapping_add(1);
        member.met(copy.id(), incarnation);
        member.met(copy.id(), copy.incarnation());
        let request = JoinRequest {
            cluster,
            node: known,
            incarnation,
            secret: None,
            is_blank: false,
            is_rehearsal: false,
        };
        assert_eq!(
            decide(&raft, &member, request.clone(), copy.id(), None).await,
            JoinAnswer::InUse
        );

        copy.close().await;
        assert!(matches!(
            decide(&raft, &member, request, copy.id(), None).await,
            JoinAnswer::Admitted { .. }
        ));
        member.close().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_hello_leaves_the_connections_to_its_sender_open() {
        let dir = tempfile::tempdir().unwrap();
        let member = testing::transport().await;
        let restarted = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &member).await;
        let known = Node {
            addresses: restarted.address().addresses,
            ..node(restarted.id())
        };
        let cluster = testing::create_cluster(&raft, known.clone()).await;
        let serving = handler(raft, member.clone(), Arc::default());
        member.serve(vec![(Protocol::Join, serving)]);
        member.met(restarted.id(), restarted.incarnation().wrapping_add(1));

        let keep = async |connection: Connection| drop(connection.closed().await);
        restarted.serve(vec![(Protocol::Join, blixard_transport::handler(keep))]);
        member.learn(&restarted.address());
        let dial = member.connect(restarted.id(), Protocol::Join);
        let connection = dial.await.unwrap();
        // Without the uptime, a connection of this age counts as one to the earlier process.
        let closed = tokio::time::timeout(Duration::from_secs(2), connection.closed()).await;
        assert!(closed.is_err(), "{closed:?}");

        let hello = JoinRequest {
            cluster,
            node: known,
            incarnation: restarted.incarnation(),
            secret: None,
            is_blank: false,
            is_rehearsal: false,
        };
        let answer = send_request(&restarted, &member.address(), &hello).await;

        assert!(matches!(answer, Ok((JoinAnswer::Admitted { .. }, _))));
        assert!(member.is_met(restarted.id(), restarted.incarnation()));
        assert_eq!(connection.close_reason(), None);
        restarted.close().await;
        member.close().await;
    }

    #[tokio::test]
    async fn a_connection_that_stays_open_delays_no_other_request() {
        let dir = tempfile::tempdir().unwrap();
        let member = testing::transport().await;
        let caller = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &member).await;
        let slots = Arc::new(Slots {
            reading: Semaphore::new(1),
            deciding: Semaphore::new(1),
        });
        let transport = member.clone();
        let shared = slots.clone();
        let serving = blixard_transport::handler(move |connection| {
            serve(
                raft.clone(),
                transport.clone(),
                Arc::default(),
                shared.clone(),
                connection,
            )
        });
        member.serve(vec![(Protocol::Join, serving)]);
        let cluster = ClusterId([1; 32]);
        let node = node(caller.id());
        let request = JoinRequest {
            cluster,
            node,
            incarnation: 1,
            secret: None,
            is_blank: true,
            is_rehearsal: false,
        };

        caller.learn(&member.address());
        let connection = caller.connect(member.id(), Protocol::Join).await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&postcard::to_vec(&request).unwrap())
            .await
            .unwrap();
        send.finish().unwrap();
        let answer = recv.read_to_end(ANSWER_BYTES_MAX).await.unwrap();
        assert!(matches!(
            JoinReply::decode(&answer).unwrap().answer,
            JoinAnswer::TryLater(_)
        ));
        assert_eq!(slots.deciding.available_permits(), 1);
        caller.close().await;
        member.close().await;
    }
}

//! Requests of this node to other members, over the `blixard/peer/1` protocol. The other side is `peer.rs`.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use axum::body::Body as RawBody;
use axum::response::Response;
use blixard_core::{EndpointId, ImageId, LogStatus, NodeId, Part, UnixMs, VmId};
use blixard_runtime::tasks;
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::faults::MemberFault;
use crate::api::services::console_relay::relay;
use crate::api::state::Server;
use crate::api::state::tunnels::is_tunnel;
use blixard_api::headers::CLIENT_HEADER;
use blixard_api::{Fault, FaultKind, Followed, LiveView};
use blixard_consensus::GroupView;
use blixard_transport::http as wire;
use blixard_transport::{Connection, Protocol, Transport};

/// Largest JSON response of a member: a group of 1,000 nodes.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Longest time for a member to answer a request about itself. It allows for a new connection, and for writing a small
/// file to a busy disk.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that a status request waits for another node. After that, it is answered without that node.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Most nodes that are queried at once. The responses of many more would only wait for each other.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Argument for requests without a body.
pub(crate) const NO_BODY: Option<&()> = None;

/// Answer to a probe.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProbeAnswer {
    /// VMs whose guests run on the node; `None` if it fails to list them.
    pub(crate) running: Option<BTreeSet<VmId>>,
}

/// Sends a request to a member. The outer error means that no usable answer has arrived. The inner error is a fault
/// with which the member has answered.
async fn exchange(
    transport: &Transport,
    peer: EndpointId,
    request: Request<RawBody>,
) -> Result<Result<http::Response<Incoming>, Fault>, Fault> {
    exchange_on(
        &transport
            .connect(peer, Protocol::Peer)
            .await
            .map_err(|error| unavailable(error.into()))?,
        request,
    )
    .await
}

fn unavailable(error: anyhow::Error) -> Fault {
    Fault::new(FaultKind::Unavailable, format!("{error:#}"))
}

async fn exchange_on(
    connection: &Connection,
    request: Request<RawBody>,
) -> Result<Result<http::Response<Incoming>, Fault>, Fault> {
    answer_or_fault(wire::send(connection, request).await).await
}

async fn answer_or_fault(
    sent: anyhow::Result<http::Response<Incoming>>,
) -> Result<Result<http::Response<Incoming>, Fault>, Fault> {
    let answer = sent.map_err(unavailable)?;
    if answer.status().is_success() || answer.status() == http::StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Ok(answer));
    }
    let status = answer.status();
    match Fault::decode(&read(answer).await?) {
        Some(fault) => Ok(Err(fault)),
        None => Err(unavailable(anyhow::anyhow!("the node answered {status}"))),
    }
}

async fn send(
    server: &Server,
    peer: EndpointId,
    request: Request<RawBody>,
) -> Result<http::Response<Incoming>, Fault> {
    exchange(&server.inner.transport, peer, request).await?
}

fn get_request(path: &str) -> Result<Request<RawBody>, Fault> {
    let request = Request::get(path)
        .header(http::header::HOST, "blixard")
        .body(RawBody::empty());
    request.map_err(|error| Fault::bad_request(format!("{path}: {error}")))
}

/// Adds the client for which the request is made, so that the member can check the client's role as well.
pub(crate) fn with_client(
    mut request: Request<RawBody>,
    client: EndpointId,
) -> Result<Request<RawBody>, Fault> {
    let text = http::HeaderValue::from_str(&client.to_string()).map_err(anyhow::Error::from)?;
    request.headers_mut().insert(CLIENT_HEADER, text);
    Ok(request)
}

async fn get<T: DeserializeOwned>(
    server: &Server,
    peer: EndpointId,
    path: &str,
) -> Result<T, Fault> {
    read_json(send(server, peer, get_request(path)?).await?).await
}

async fn read_json<T: DeserializeOwned>(answer: http::Response<Incoming>) -> Result<T, Fault> {
    serde_json::from_slice(&read(answer).await?)
        .map_err(|error| Fault::new(FaultKind::Unavailable, error))
}

async fn read(answer: http::Response<Incoming>) -> Result<Bytes, Fault> {
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX)
        .collect()
        .await;
    Ok(body
        .map_err(|error| Fault::new(FaultKind::Unavailable, error))?
        .to_bytes())
}

fn no_answer(node: NodeId, reason: impl Display) -> Fault {
    let reason = reason.to_string();
    MemberFault::IsSilent { node, reason }.into()
}

/// Sends a request to a node for a client.
pub(crate) async fn request_for_client<T: DeserializeOwned>(
    server: &Server,
    (node, endpoint): (NodeId, EndpointId),
    client: EndpointId,
    method: Method,
    path: &str,
    body: Option<&impl Serialize>,
) -> Result<T, Fault> {
    let body = match body {
        Some(body) => serde_json::to_vec(body)
            .map_err(anyhow::Error::from)?
            .into(),
        None => RawBody::empty(),
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(http::header::HOST, "blixard");
    let request = request
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(body);
    let request = request.map_err(|error| Fault::bad_request(format!("{path}: {error}")))?;
    let answer = send_to_node(
        &server.inner.transport,
        (node, endpoint),
        with_client(request, client)?,
    )
    .await?;
    serde_json::from_slice(&answer).map_err(|error| no_answer(node, error))
}

/// Queries all other nodes for their part of a list. `silent` creates the part of a node that does not answer, from its
/// number and the reason.
pub(crate) async fn query_others<T: DeserializeOwned>(
    server: &Server,
    client: EndpointId,
    path: &str,
    silent: fn(NodeId, String) -> T,
) -> Vec<T> {
    let others = server.inner.raft.read(|state| {
        let others = state
            .nodes
            .values()
            .filter(|node| node.id != server.inner.me);
        others
            .map(|node| (node.id, node.endpoint))
            .collect::<Vec<_>>()
    });
    let pending =
        futures::stream::iter(others).map(|node| query_part(server, node, client, path, silent));
    pending
        .buffer_unordered(CONCURRENT_REQUESTS_MAX)
        .collect()
        .await
}

/// Returns those of some nodes that answer a request now.
pub(crate) async fn answering(server: &Server, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let members: Vec<(NodeId, EndpointId)> = server.inner.raft.read(|state| {
        let members = nodes.iter().filter_map(|node| state.nodes.get(node));
        members.map(|node| (node.id, node.endpoint)).collect()
    });
    futures::stream::iter(members)
        .map(|(node, endpoint)| if_answering(server, node, endpoint))
        .buffer_unordered(CONCURRENT_REQUESTS_MAX)
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn if_answering(server: &Server, node: NodeId, endpoint: EndpointId) -> Option<NodeId> {
    if node == server.inner.me {
        return Some(node);
    }
    match tokio::time::timeout(STATUS_TIMEOUT, group(server, endpoint)).await {
        Ok(Ok(_)) => Some(node),
        Ok(Err(_)) | Err(_) => None,
    }
}

async fn query_part<T: DeserializeOwned>(
    server: &Server,
    node: (NodeId, EndpointId),
    client: EndpointId,
    path: &str,
    silent: fn(NodeId, String) -> T,
) -> T {
    let pending = request_for_client(server, node, client, Method::GET, path, NO_BODY);
    let fault = match tokio::time::timeout(STATUS_TIMEOUT, pending).await {
        Ok(Ok(part)) => return part,
        Ok(Err(fault)) => fault,
        Err(_) => no_answer(
            node.0,
            format!("no response within {} s", STATUS_TIMEOUT.as_secs()),
        ),
    };
    silent(node.0, fault.message)
}

/// Sends a request to a node, and returns the JSON of its answer. Names the node in the error when it does not answer.
/// Returns the node's own faults unchanged: they may be about another node that it cannot reach.
pub(crate) async fn send_to_node(
    transport: &Transport,
    (node, endpoint): (NodeId, EndpointId),
    request: Request<RawBody>,
) -> Result<Bytes, Fault> {
    let pending = async {
        let answer = exchange(transport, endpoint, request)
            .await
            .map_err(|fault| no_answer(node, fault))?;
        read(answer?).await.map_err(|fault| no_answer(node, fault))
    };
    match tokio::time::timeout(NODE_TIMEOUT, pending).await {
        Ok(answer) => answer,
        Err(_) => Err(no_answer(
            node,
            format!("no response within {} s", NODE_TIMEOUT.as_secs()),
        )),
    }
}

/// Sends a request to a member, and forwards its response as it arrives. If the answer upgrades the connection, copies
/// the bytes of both streams.
pub(crate) async fn forward(
    server: &Server,
    peer: EndpointId,
    mut request: Request<RawBody>,
) -> Result<Response, Fault> {
    let client = hyper::upgrade::on(&mut request);
    let slot = if is_tunnel(&request) {
        Some(server.inner.tunnels.slot()?)
    } else {
        None
    };
    let mut answer = if slot.is_some() {
        let connection = server
            .inner
            .transport
            .connect_for_tunnel(peer, Protocol::Peer)
            .await;
        let connection = connection.map_err(|error| unavailable(error.into()))?;
        answer_or_fault(wire::send_for_tunnel(&connection, request).await).await??
    } else {
        send(server, peer, request).await?
    };
    if answer.status() == http::StatusCode::SWITCHING_PROTOCOLS {
        let node = hyper::upgrade::on(&mut answer);
        tasks::spawn(async move {
            let passed = async {
                if let Some(slot) = slot {
                    return slot.forward(client, node).await;
                }
                let (client, node) = tokio::try_join!(client, node)?;
                Ok(relay(TokioIo::new(client), TokioIo::new(node)).await?)
            };
            if let Err(error) = passed.await {
                tracing::debug!(%error, "forwarding a stream failed");
            }
        });
    }
    Ok(answer.map(RawBody::new))
}

/// Fetches a node's view of the Raft group.
pub(crate) async fn group(server: &Server, peer: EndpointId) -> Result<GroupView, Fault> {
    get(server, peer, "/group").await
}

/// Asks a node which guests run there. Fails only if the node does not answer.
pub(crate) async fn probe(server: &Server, peer: EndpointId) -> Result<ProbeAnswer, Fault> {
    let connection = server.inner.transport.connect(peer, Protocol::Peer).await;
    let connection = connection.map_err(|error| unavailable(error.into()))?;
    let answer = wire::send(&connection, get_request("/probe")?)
        .await
        .map_err(unavailable)?;

    // Releases up to 0.2.0 answer that they lack the request.
    if answer.status().is_success() {
        read_json(answer).await
    } else {
        Ok(ProbeAnswer { running: None })
    }
}

/// Fetches the state of a node's Raft log, to recover a cluster without a leader.
pub(crate) async fn log_status(server: &Server, peer: EndpointId) -> Result<LogStatus, Fault> {
    get(server, peer, "/standing").await
}

/// Fetches the time by a node's clock.
pub(crate) async fn clock(connection: &Connection) -> Result<UnixMs, Fault> {
    read_json(exchange_on(connection, get_request("/clock")?).await??).await
}

/// Fetches the live state of a vm from its node.
pub(crate) async fn live(
    server: &Server,
    peer: EndpointId,
    vm: VmId,
    image: ImageId,
) -> Result<LiveView, Fault> {
    get(server, peer, &format!("/vms/{vm}/live?image={image}")).await
}

/// Opens the notices of a node's own changes.
pub(crate) async fn changes(
    server: &Server,
    peer: EndpointId,
    client: EndpointId,
    of: Followed,
) -> Result<http::Response<Incoming>, Fault> {
    send(
        server,
        peer,
        with_client(get_request(&format!("/changes?of={}", of.word()))?, client)?,
    )
    .await
}

/// Opens one part of an image on a node that holds it.
pub(crate) async fn blob(
    server: &Server,
    peer: EndpointId,
    client: EndpointId,
    part: Part,
) -> Result<http::Response<Incoming>, Fault> {
    send(
        server,
        peer,
        with_client(get_request(&format!("/blobs/{}", part.hash))?, client)?,
    )
    .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use blixard_transport::{SecretKey, TransportConfig, handler};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fault_about_another_node_is_returned_unchanged() {
        let open = async || {
            let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let member = open().await;
        let node = open().await;
        node.access().set_members([member.id()]);
        let app = axum::Router::new()
            .fallback(async || Fault::new(FaultKind::Unavailable, "node 3 is unreachable"));
        let requests = wire::Requests::new(1);
        let serving =
            handler(move |connection| wire::serve(requests.clone(), connection, app.clone()));
        node.serve(vec![(Protocol::Peer, serving)]);
        member.learn(&node.address());
        let request = get_request("/peers/3/ping").unwrap();
        let answer = send_to_node(&member, (NodeId(2), node.id()), request).await;
        assert_eq!(
            answer,
            Err(Fault::new(FaultKind::Unavailable, "node 3 is unreachable"))
        );
        member.close().await;
        node.close().await;
    }
}

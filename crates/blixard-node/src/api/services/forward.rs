//! Forwards requests to the node that they concern.
//!
//! A client may ask any node. The table in `routes.rs` has the subject of each request, and the path at which members
//! send it to each other. The node that the request concerns calls the handler. Every other node sends the request
//! there, where `peer.rs` checks the client's role again.

use axum::extract::{FromRequestParts, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use blixard_core::{
    EndpointId, ImageId, ImageName, NodeId, Placement, Rejection, Vm, VmId, VmName,
};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, Uri};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::outage::Source;
use super::{peer_client, vm_lookup};
use crate::api::faults::{ClusterFault, MemberFault, VmFault};
use crate::api::messages::access::Access;
use crate::api::messages::body;
use crate::api::messages::extract::{Input, Operation};
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::state::Server;
use crate::api::state::server::endpoint_of;
use blixard_api::{Fault, FaultKind};

/// Subject of a request. It decides which node the request concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The node in the query parameter `node`. Without it, the queried node.
    Node,
    /// An image in the cache of such a node.
    Image,
    /// The transfer of an image to such a node.
    Transfer,
    /// A vm on the node that it is placed on.
    Vm,
    /// The leader.
    Leader,
}

/// Selects the node that a request concerns.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(crate) struct NodeQuery {
    /// Number of the node that the request concerns. Without a value, it is the queried node.
    node: Option<NodeId>,
}

impl NodeQuery {
    /// Returns the selected node, or `None` if it is this one.
    fn remote_node(self, server: &Server) -> Result<Option<(NodeId, EndpointId)>, Fault> {
        match self.node {
            Some(node) if node != server.inner.me => Ok(Some((node, endpoint_of(server, node)?))),
            _ => Ok(None),
        }
    }
}

impl Subject {
    /// Adds the inputs that the layer reads to the description of the request.
    pub(crate) fn describe(self, operation: &mut Operation, schemas: &mut SchemaGenerator) {
        RequestContext::describe(operation, schemas);
        match self {
            Self::Node | Self::Image | Self::Transfer => {
                Query::<NodeQuery>::describe(operation, schemas)
            }
            Self::Vm | Self::Leader => {}
        }
    }

    /// Returns the id of the image that a path names, even if the image was just added through another node.
    async fn image_id(
        self,
        server: &Server,
        access: &Access,
        name: &ImageName,
    ) -> Result<ImageId, Fault> {
        // A known image is found without a leader.
        if let Some(id) = self.known_image_id(server, access, name) {
            return Ok(id);
        }
        server.read_barrier(Freshness::default()).await?;
        let id = self.known_image_id(server, access, name);
        Ok(id.ok_or(Rejection::UnknownImage)?)
    }

    fn known_image_id(self, server: &Server, access: &Access, name: &ImageName) -> Option<ImageId> {
        let raft = &server.inner.raft;
        let in_cluster = raft.read(|state| Some(access.any_image(state, name)?.id));
        if in_cluster.is_some() || self != Self::Transfer {
            return in_cluster;
        }

        // Only the node that pulls an image from another cluster knows of that image.
        let mut pulls = server.inner.catalogs.names().into_iter();
        let (id, _) = pulls.find(|(_, pulled)| pulled == name)?;
        Some(id)
    }
}

/// Object that clients call by its name, and members by its id.
pub(crate) trait Named: DeserializeOwned + Copy + Send + Sync + 'static {
    type Name: JsonSchema + DeserializeOwned + Send;
}

impl Named for ImageId {
    type Name = ImageName;
}

impl Named for VmId {
    type Name = VmName;
}

/// Id of the object in the path of a forwarded request. The layer has looked it up if the path has the name.
pub(crate) struct ById<T>(pub(crate) T);

impl<S: Send + Sync, T: Named> FromRequestParts<S> for ById<T> {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Fault> {
        match parts.extensions.get::<T>().copied() {
            Some(id) => Ok(Self(id)),
            None => Path::<T>::from_request_parts(parts, state)
                .await
                .map(|Path(id)| Self(id)),
        }
    }
}

impl<T: Named> Input for ById<T> {
    fn describe(operation: &mut Operation, schemas: &mut SchemaGenerator) {
        Path::<T::Name>::describe(operation, schemas);
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        let (mut parts, content) = request.into_parts();
        if Path::<T>::from_request_parts(&mut parts, &())
            .await
            .is_err()
        {
            Path::<T::Name>::from_request_parts(&mut parts, &()).await?;
        }
        Ok(Request::from_parts(parts, content))
    }
}

/// Parses the inputs that the layer reads, and does nothing with them.
pub(crate) async fn read(
    _: RequestContext,
    _: Query<NodeQuery>,
    request: Request,
    next: Next,
) -> Response {
    next.run(request).await
}

/// Describes how a request gets to the node that it concerns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forwarding {
    pub(crate) subject: Subject,
    /// Path of the request in the control API, with the names of its parameters in braces.
    pub(crate) path: &'static str,
    /// Path at which members send the request to each other, with the same parameters. `{id}` is the id of the image or
    /// vm that `path` names.
    pub(crate) member_path: &'static str,
}

impl Forwarding {
    /// Adds the layer that forwards requests to a handler.
    pub(crate) fn layer(
        self,
        server: &Server,
        handler: MethodRouter<Server>,
    ) -> MethodRouter<Server> {
        let state = (server.clone(), self);
        match self.subject {
            Subject::Vm => handler.route_layer(from_fn_with_state(state, forward_to_vm_host)),
            _ => handler.route_layer(from_fn_with_state(state, forward_to_node)),
        }
    }

    /// Converts a client's request to the one that members send to each other.
    async fn member_request(
        self,
        request: Request,
        id: &str,
        context: RequestContext,
    ) -> Result<Request, Fault> {
        let (mut parts, content) = body::read_whole(request).await?;
        parts.uri = self.member_uri(&parts.uri, id)?;
        if parts.method == Method::HEAD {
            // The router derives the response from that to GET.
            parts.method = Method::GET;
        }
        peer_client::with_client(Request::from_parts(parts, content.into()), context.caller.0)
    }

    /// Returns the URI at which a member gets a request, with the parameters and the query of the client's.
    fn member_uri(self, uri: &Uri, id: &str) -> Result<Uri, Fault> {
        let parameters = self
            .path
            .split('/')
            .zip(uri.path().split('/'))
            .filter(|(name, _)| name.starts_with('{'));
        let path = self.member_path.replace("{id}", id);
        let mut text = parameters.fold(path, |path, (name, value)| path.replace(name, value));
        if let Some(query) = uri.query() {
            text = format!("{text}?{query}");
        }
        text.parse::<Uri>()
            .map_err(|error| Fault::bad_request(format!("{text}: {error}")))
    }
}

/// Calls the handler of a request, or sends the request to the node that it concerns.
async fn forward_to_node(
    State((server, forwarding)): State<(Server, Forwarding)>,
    context: RequestContext,
    request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let subject = forwarding.subject;
    let (mut parts, content) = request.into_parts();
    let node = if subject == Subject::Leader {
        remote_leader(&server)?
    } else {
        let Query(query) = Query::<NodeQuery>::from_request_parts(&mut parts, &()).await?;
        query.remote_node(&server)?
    };
    let mut id = String::new();
    if matches!(subject, Subject::Image | Subject::Transfer) {
        let Path(name) = Path::<ImageName>::from_request_parts(&mut parts, &()).await?;
        let access = Access::from_request_parts(&mut parts, &()).await?;
        let image = subject.image_id(&server, &access, &name).await?;
        parts.extensions.insert(image);
        id = image.to_string();
    }
    let request = Request::from_parts(parts, content);
    let Some(node) = node else {
        return Ok(next.run(request).await);
    };
    let request = forwarding.member_request(request, &id, context).await?;
    let answer = peer_client::send_to_node(&server.inner.transport, node, request).await?;
    Ok(([(CONTENT_TYPE, "application/json")], answer).into_response())
}

/// Calls the handler of a request about a vm, or sends the request to the vm's node. Forwards the response as it
/// arrives: a log or console may stay open for hours.
async fn forward_to_vm_host(
    State((server, forwarding)): State<(Server, Forwarding)>,
    context: RequestContext,
    Path(name): Path<VmName>,
    mut request: Request,
    next: Next,
) -> Result<(Source, Response), Fault> {
    let (source, vm) = vm_lookup::find(&server, &name).await?;
    request.extensions_mut().insert(vm.id);
    let Some((node, endpoint)) = host(&server, &vm)? else {
        return Ok((source, next.run(request).await));
    };

    let request = forwarding
        .member_request(request, &vm.id.to_string(), context)
        .await?;
    let answer = peer_client::forward(&server, endpoint, request)
        .await
        .map_err(|fault| match fault.kind {
            // Names the node, because the client did reach this one.
            FaultKind::Unavailable => Fault::from(VmFault::OwnNodeIsSilent {
                node,
                vm: name,
                reason: fault.message,
            }),
            _ => fault,
        })?;
    Ok((source, answer))
}

/// Returns the leader, or `None` if it is this node.
fn remote_leader(server: &Server) -> Result<Option<(NodeId, EndpointId)>, Fault> {
    let leader = server
        .inner
        .raft
        .view()
        .leader
        .ok_or(ClusterFault::NoLeader)?;
    if leader == server.inner.me {
        return Ok(None);
    }
    let endpoint = server
        .inner
        .raft
        .read(|state| state.nodes.get(&leader).map(|node| node.endpoint));
    Ok(Some((leader, endpoint.ok_or(ClusterFault::NoLeader)?)))
}

/// Returns the node that a vm is placed on, or `None` if it is this one.
fn host(server: &Server, vm: &Vm) -> Result<Option<(NodeId, EndpointId)>, Fault> {
    let Some(Placement { node, .. }) = vm.placement else {
        return Err(VmFault::Unplaced(vm.name.clone()).into());
    };
    if node == server.inner.me {
        return Ok(None);
    }
    let endpoint = endpoint_of(server, node).map_err(|_| MemberFault::RemovedNodeNotFound(node))?;
    Ok(Some((node, endpoint)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_member_gets_the_parameters_and_the_query_as_the_client_sent_them() {
        let check = |path, member_path, uri: &str, expected: &str| {
            let forwarding = Forwarding {
                subject: Subject::Node,
                path,
                member_path,
            };
            assert_eq!(
                forwarding.member_uri(&uri.parse().unwrap(), "0a").unwrap(),
                expected
            );
        };
        let ping = "/v1/peers/{peer}/ping";
        check(
            ping,
            "/peers/{peer}/ping",
            "/v1/peers/3/ping?node=2",
            "/peers/3/ping?node=2",
        );
        check(
            ping,
            "/peers/{peer}/ping",
            "http://blixard/v1/peers/%33/ping",
            "/peers/%33/ping",
        );
        check(
            "/v1/cluster/leader",
            "/leader",
            "/v1/cluster/leader",
            "/leader",
        );
        check(
            "/v1/vms/{name}/logs",
            "/vms/{id}/logs",
            "/v1/vms/web/logs?follow=true",
            "/vms/0a/logs?follow=true",
        );
    }
}

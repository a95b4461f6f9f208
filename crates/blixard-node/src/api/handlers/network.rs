//! Requests about the networks of guests.

use axum::extract::{Request, State};
use axum::response::Response;
use blixard_api::{
    Fault, FaultKind, JoinNetwork, JoinedNetworkView, LanView, PutLan, PutSubnet, RouterView,
    SubnetView,
};
use blixard_core::{
    Change, ConnectedClient, EndpointId, LanDefinition, LanName, Network, NodeId, Reachability,
    Subnet, VmName,
};
use blixard_router::control::StartError;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::faults::{NetworkFault, VmFault};
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;

use crate::api::state::Server;
use crate::api::state::tunnels::{accepted, require_tunnel};

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Destination {
    /// VM to connect to.
    to: VmName,
    /// Its ports, as `PORT[-PORT][/tcp|/udp]`. Without a value, the answer is about `ping`.
    #[schemars(regex(pattern = "^[0-9]{1,5}(-[0-9]{1,5})?(/tcp|/udp)?$"))]
    ports: Option<String>,
}

pub(crate) async fn reach(
    State(server): State<Server>,
    access: Access,
    Path(from): Path<VmName>,
    Query(Destination { to, ports }): Query<Destination>,
) -> Result<Json<Reachability>, Fault> {
    let ports = ports
        .map(|ports| ports.parse())
        .transpose()
        .map_err(|error: String| Fault::bad_request(error))?;
    server.read_barrier(Freshness::default()).await?;
    let to = access.vm(&to)?;
    server.inner.raft.read(|state| {
        let source = state.vm_named(&from).ok_or(VmFault::VmNotFound(from))?;
        let destination = state.vm_named(&to).ok_or(VmFault::VmNotFound(to))?;
        Ok(Json(state.reachability(source, destination, ports)))
    })
}

pub(crate) async fn router(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<RouterView>, Fault> {
    let status = server.inner.network.status();
    let mut view = RouterView::default();
    view.failure = status
        .failure
        .map(|(StartError::Unsupported(reason) | StartError::Failed(reason))| reason);
    view.fallbacks = access.listed_vms(server.inner.network.fallbacks().await.iter());
    view.guests = status.guests;
    for status in server
        .inner
        .network
        .lans()
        .await
        .map_err(|error| Fault::new(FaultKind::Internal, error))?
    {
        if let Err(problem) = status.usable {
            view.unusable_lans
                .insert(status.lan.name, problem.to_string());
        }
    }
    Ok(Json(view))
}

pub(crate) async fn restart(State(server): State<Server>) -> Result<Json<NodeId>, Fault> {
    let restarted = server.inner.network.restart().await;
    restarted.map_err(|error| NetworkFault::RouterDoesNotStart {
        reason: format!("{error:#}"),
    })?;
    Ok(Json(server.inner.me))
}

fn lan_view(state: &blixard_core::State, lan: &LanDefinition, access: &Access) -> LanView {
    let mut view = LanView::new(lan);
    let network = Network::Lan(lan.name.clone());
    view.nodes = state
        .nodes
        .keys()
        .copied()
        .filter(|node| state.lans.is_offered(*node, &network))
        .collect();
    view.vms = access.listed_vms(state.vms_in_lan(&lan.name).map(|vm| &vm.name));
    view.vms.sort();
    view
}

fn may_use_lan(state: &blixard_core::State, access: &Access, lan: &LanName) -> bool {
    if access.is_cluster_wide() {
        return true;
    }
    let mut projects = access.rights().projects();
    projects.any(|project| match state.restricted_project(project.as_str()) {
        Some(restricted) => restricted.lans.contains(lan),
        None => true,
    })
}

pub(crate) async fn list_lans(
    State(server): State<Server>,
    access: Access,
) -> Result<Json<Vec<LanView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(server.inner.raft.read(|state| {
        state
            .lans
            .defined
            .values()
            .filter(|lan| may_use_lan(state, &access, &lan.name))
            .map(|lan| lan_view(state, lan, &access))
            .collect()
    })))
}

pub(crate) async fn put_lan(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<LanName>,
    Body(context, request): Body<PutLan>,
) -> Result<Json<LanView>, Fault> {
    let lan = LanDefinition::new(name, request.bridge, request.vlan);
    let change = Change::DefineLan(lan.clone());
    if request.dry_run {
        server.read_barrier(Freshness::default()).await?;
        server
            .inner
            .raft
            .read(|state| state.check_level(&change).and(state.check_lan(&lan)))?;
    } else {
        server.change(context, change).await?;
    }
    Ok(Json(
        server
            .inner
            .raft
            .read(|state| lan_view(state, &lan, &access)),
    ))
}

pub(crate) async fn delete_lan(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<LanName>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if server.earlier_answer(context).is_none() {
        let found = server.inner.raft.read(|state| state.lan(&name).map(drop));
        // The refusals of the core are conflicts, while this route was released with the status 404.
        found.map_err(|unknown| Fault {
            kind: FaultKind::NotFound,
            ..unknown.into()
        })?;
    }
    server
        .change(context, Change::DeleteLan(name))
        .await
        .map(|_| Json(()))
}

fn subnet_view(state: &blixard_core::State) -> SubnetView {
    SubnetView::new(state.network.subnet(), state.free_subnet())
}

pub(crate) async fn subnet(State(server): State<Server>) -> Result<Json<SubnetView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    Ok(Json(server.inner.raft.read(subnet_view)))
}

pub(crate) async fn put_subnet(
    State(server): State<Server>,
    Body(context, request): Body<PutSubnet>,
) -> Result<Json<SubnetView>, Fault> {
    let subnet = request
        .subnet
        .parse()
        .map_err(|error: String| Fault::bad_request(error))?;
    server.change(context, Change::SetSubnet(subnet)).await?;
    Ok(Json(server.inner.raft.read(subnet_view)))
}

pub(crate) async fn join(
    State(server): State<Server>,
    Body(
        context,
        JoinNetwork {
            session, resume, ..
        },
    ): Body<JoinNetwork>,
) -> Result<Json<JoinedNetworkView>, Fault> {
    let node = server.inner.me;
    let client = context.caller.0;
    // A session that stays on its node continues without a quorum.
    let is_here = place_of(&server, client)
        .is_some_and(|(place, _)| place.node == node && place.session == session);
    if !is_here {
        server.read_barrier(Freshness::default()).await?;
        if resume && place_of(&server, client).is_some_and(|(place, _)| place.session != session) {
            return Err(NetworkFault::SessionReplaced.into());
        }
        server
            .change(
                context.on_node(node),
                Change::ConnectClient { node, session },
            )
            .await?;
    }
    let (place, subnet) = place_of(&server, client).ok_or_else(Fault::wrong_answer)?;
    Ok(Json(JoinedNetworkView::new(
        place.address,
        subnet.gateway(),
        node,
    )))
}

/// Returns the record of a client in the private network, with the subnet of its address.
fn place_of(server: &Server, client: EndpointId) -> Option<(ConnectedClient, Subnet)> {
    server.inner.raft.read(|state| {
        let place = *state.network.clients().get(&client)?;
        Some((place, state.network.subnet()?))
    })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct SessionQuery {
    /// Number of the session that has joined through this node.
    session: u32,
}

pub(crate) async fn tunnel(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Query(SessionQuery { session }): Query<SessionQuery>,
    request: Request,
) -> Result<Response, Fault> {
    require_tunnel(&request)?;
    let key = context.caller.0;
    let node = server.inner.me;
    let place = server
        .inner
        .raft
        .read(|state| state.network.clients().get(&key).copied());
    // Routers admit a client by all its recorded grants, including expired grants that the leader has not removed yet.
    // So the tunnel is refused while those grants would give the client more than its current rights.
    let recorded = server
        .inner
        .raft
        .read(|state| state.recorded_rights_of(key));
    if !access.rights().include(&recorded) {
        return Err(NetworkFault::UnrecordedEndOfRole.into());
    }
    let place = match place {
        Some(place) if place.node == node && place.session == session => place,
        _ => return Err(NetworkFault::SessionIsElsewhere.into()),
    };
    let served = server
        .inner
        .network
        .serve_client(key, place, hyper::upgrade::on(request))
        .await;
    served.map_err(|error| NetworkFault::NoRouter {
        node,
        reason: format!("{error:#}"),
    })?;
    Ok(accepted())
}

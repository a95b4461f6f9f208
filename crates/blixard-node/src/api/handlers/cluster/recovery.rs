//! Requests to recover a cluster without a majority. The queried node checks which members respond, and the one with
//! the most up-to-date log does the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;
use blixard_core::{EndpointId, LogStatus, NodeId, RecoveryPlan};
use http::Method;

use crate::api::faults::ClusterFault;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::peer_client::{self, NO_BODY};
use crate::api::state::Server;
use blixard_api::{Fault, FaultKind, LostNodeView, RecoverCluster, RecoveryView};
use blixard_runtime::clock;

/// Longest time for a node to report the state of its log: one failed dial, and another one through other nodes or a
/// relay.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(6);

/// Selects the nodes that are lost.
#[derive(Debug, Default, schemars::JsonSchema, serde::Deserialize)]
pub(crate) struct Lost {
    /// Numbers of the lost nodes, separated by commas. Without a value, all nodes that do not respond.
    #[schemars(regex(pattern = "^[0-9]{1,18}(,[0-9]{1,18})*$"))]
    lost: Option<String>,
}

impl Lost {
    fn nodes(&self) -> Result<Option<BTreeSet<NodeId>>, Fault> {
        let Some(text) = &self.lost else {
            return Ok(None);
        };
        let numbers = text
            .split(',')
            .filter(|number| !number.is_empty())
            .map(str::parse);
        let numbers: Result<BTreeSet<NodeId>, _> = numbers.collect();
        numbers
            .map(Some)
            .map_err(|_| Fault::bad_request("`lost` must be numbers of nodes, such as 2,3"))
    }
}

/// Returns all nodes that respond, with the states of their logs.
async fn survey(server: &Server) -> Result<BTreeMap<NodeId, LogStatus>, Fault> {
    let raft = &server.inner.raft;
    let me = server.inner.me;
    let others: Vec<(NodeId, EndpointId)> = raft.read(|state| {
        let others = state.nodes.values().filter(|node| node.id != me);
        others.map(|node| (node.id, node.endpoint)).collect()
    });
    let pending = others.into_iter().map(async |(node, endpoint)| {
        match tokio::time::timeout(SURVEY_TIMEOUT, peer_client::log_status(server, endpoint)).await
        {
            Ok(Ok(status)) => Ok(Some((node, status))),
            // The node runs, but does not report the state of its log.
            Ok(Err(fault)) if fault.kind != FaultKind::Unavailable => Err(Fault::new(
                fault.kind,
                format!("node {node} answers, but does not report the state of its log: {fault}"),
            )),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    });
    let answers = futures::future::join_all(pending)
        .await
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    Ok(answers
        .into_iter()
        .flatten()
        .chain([(me, raft.log_status())])
        .collect())
}

async fn plan(server: &Server, lost: Option<&BTreeSet<NodeId>>) -> Result<RecoveryPlan, Fault> {
    let statuses = survey(server).await?;
    Ok(server
        .inner
        .raft
        .state_at_log_end()?
        .plan_recovery(&statuses, lost)?)
}

/// Returns the node with the most up-to-date log, or `None` if it is this one.
fn remote_node(
    server: &Server,
    plan: &RecoveryPlan,
) -> Result<Option<(NodeId, EndpointId)>, Fault> {
    if plan.node == server.inner.me {
        return Ok(None);
    }
    let endpoint = server
        .inner
        .raft
        .read(|state| state.nodes.get(&plan.node).map(|node| node.endpoint));
    let endpoint = endpoint.ok_or(ClusterFault::NewestLogIsOnUnknownNode)?;
    Ok(Some((plan.node, endpoint)))
}

fn view(server: &Server, plan: RecoveryPlan) -> Result<RecoveryView, Fault> {
    let state = server.inner.raft.state_at_log_end()?;
    Ok(RecoveryView {
        node: plan.node,
        survivors: plan.survivors.into_iter().collect(),
        lost_images: state.images_only_on(&plan.lost),
        lost: plan
            .lost
            .into_iter()
            .map(|id| LostNodeView {
                id,
                vms: state.vm_names_on(id),
            })
            .collect(),
        away: plan.away.into_iter().collect(),
        last_index: plan.after.index,
        last_change: plan.last_change,
        may_lose_changes: plan.may_lose,
    })
}

/// Leaves out VM names with a project if the client may be of a release that cannot decode them. All other clients see
/// each VM that would be lost, whatever its project.
fn readable(mut view: RecoveryView, access: &Access) -> Json<RecoveryView> {
    for node in &mut view.lost {
        node.vms
            .retain(|name| !name.is_qualified() || !access.is_unaware());
    }
    Json(view)
}

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Query(lost): Query<Lost>,
) -> Result<Json<RecoveryView>, Fault> {
    let plan = plan(&server, lost.nodes()?.as_ref()).await?;
    let Some(node) = remote_node(&server, &plan)? else {
        return view(&server, plan).map(|view| readable(view, &access));
    };
    let named = plan
        .lost
        .iter()
        .map(NodeId::to_string)
        .collect::<Vec<_>>()
        .join(",");
    let path = format!("/recovery?lost={named}");
    peer_client::request_for_client(&server, node, context.caller.0, Method::GET, &path, NO_BODY)
        .await
        .map(|view| readable(view, &access))
}

pub(crate) async fn recover(
    State(server): State<Server>,
    access: Access,
    Body(context, request): Body<RecoverCluster>,
) -> Result<Json<RecoveryView>, Fault> {
    let client = context.caller.0;
    let plan = plan(&server, Some(&request.lost.iter().copied().collect())).await?;
    match remote_node(&server, &plan)? {
        None => recover_here(&server, client, plan).map(|view| readable(view, &access)),
        Some(node) => peer_client::request_for_client(
            &server,
            node,
            client,
            Method::POST,
            "/recovery",
            Some(&request),
        )
        .await
        .map(|view| readable(view, &access)),
    }
}

/// Returns the plan for a recovery by this node. Another node has found that this one has the most up-to-date log.
pub(crate) async fn show_for_member(
    State(server): State<Server>,
    Query(lost): Query<Lost>,
) -> Result<Json<RecoveryView>, Fault> {
    view(&server, plan_here(&server, lost.nodes()?.as_ref()).await?).map(Json)
}

/// Carries out the recovery on this node.
pub(crate) async fn recover_for_member(
    State(server): State<Server>,
    Body(context, request): Body<RecoverCluster>,
) -> Result<Json<RecoveryView>, Fault> {
    let plan = plan_here(&server, Some(&request.lost.into_iter().collect())).await?;
    recover_here(&server, context.caller.0, plan).map(Json)
}

async fn plan_here(
    server: &Server,
    lost: Option<&BTreeSet<NodeId>>,
) -> Result<RecoveryPlan, Fault> {
    let plan = plan(server, lost).await?;
    if plan.node == server.inner.me {
        return Ok(plan);
    }
    Err(ClusterFault::NewestLogHasMoved.into())
}

fn recover_here(
    server: &Server,
    client: EndpointId,
    plan: RecoveryPlan,
) -> Result<RecoveryView, Fault> {
    let view = view(server, plan.clone())?;
    server
        .inner
        .raft
        .order_recovery(&plan, client, clock::now())?;
    let lost = plan
        .lost
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",");
    tracing::warn!(client = %client.short(), %lost, "recovered the cluster with this node, which now restarts");
    Ok(view)
}

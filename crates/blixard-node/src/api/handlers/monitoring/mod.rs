//! Requests for this node's figures, log lines and dashboard.

pub(crate) mod changes;
pub(crate) mod doctor;
pub(crate) mod peers;
pub(crate) mod reach;
pub(crate) mod relays;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use blixard_api::{DashboardLinkView, Fault, HistoryView, LogPage, LogSearch, UsageView};
use blixard_core::{EndpointId, NodeId, VmId};
use futures::StreamExt;
use http::Method;
use serde::Deserialize;

use crate::api::faults::MemberFault;
use crate::api::messages::access::Access;
use crate::api::messages::request::{Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::services::forward::ById;
use crate::api::services::peer_client::request_for_client;
use crate::api::state::{Server, copies};
use blixard_telemetry::logs::Filter;

/// Time for which a request waits for the nodes to report the resource usage of their VMs, and the number of nodes that
/// are asked at once.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);
const USAGE_REQUESTS_MAX: usize = 64;

/// Selects the time that figures cover.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(crate) struct Span {
    /// Seconds before now. Without a value, an hour. Nodes keep two days.
    span_s: Option<u64>,
}

async fn history(
    server: &Server,
    vm: Option<VmId>,
    span: Span,
) -> Result<Json<HistoryView>, Fault> {
    let span_s = u32::try_from(span.span_s.unwrap_or(3600)).unwrap_or(u32::MAX);
    Ok(Json(
        server
            .inner
            .history
            .read(vm, span_s)
            .await
            .context("read the stored figures")?,
    ))
}

pub(crate) async fn node_history(
    State(server): State<Server>,
    Query(span): Query<Span>,
) -> Result<Json<HistoryView>, Fault> {
    history(&server, None, span).await
}

pub(crate) async fn vm_history(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(span): Query<Span>,
) -> Result<Json<HistoryView>, Fault> {
    history(&server, Some(vm), span).await
}

/// Lists the resource usage of the VMs on all nodes that answer in time.
pub(crate) async fn usage(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
) -> Json<Vec<UsageView>> {
    let hosts = server.inner.raft.read(hosts_of_vms);
    let me = server.inner.me;
    let ask = |host: (NodeId, EndpointId)| {
        let server = server.clone();
        async move {
            if host.0 == me {
                return local_usage(&server).await;
            }
            let views: Result<Vec<UsageView>, _> = request_for_client(
                &server,
                host,
                context.caller.0,
                Method::GET,
                "/usage",
                None::<&()>,
            )
            .await;
            views.unwrap_or_default()
        }
    };
    let answers = futures::stream::iter(hosts)
        .map(ask)
        .buffer_unordered(USAGE_REQUESTS_MAX);
    let in_time = answers.take_until(tokio::time::sleep(USAGE_TIMEOUT));
    let mut views = in_time.concat().await;
    server.inner.raft.read(|state| {
        views.retain(|view| {
            state
                .vms
                .get(&view.vm)
                .is_some_and(|vm| access.lists(vm.name.project()))
        });
    });
    Json(views)
}

/// Returns the nodes that have VMs, except those that are known to be lost.
fn hosts_of_vms(state: &blixard_core::State) -> BTreeMap<NodeId, EndpointId> {
    let nodes = state
        .nodes
        .values()
        .filter(|node| state.count_vms_on(node.id) > 0);
    nodes
        .filter(|node| !state.history.lost.contains(&node.id))
        .map(|node| (node.id, node.endpoint))
        .collect()
}

/// Lists the resource usage of the VMs that are placed on this node.
pub(crate) async fn local_usage(server: &Server) -> Vec<UsageView> {
    let history = server.inner.history.clone();
    let me = server.inner.me;
    let mut views = blixard_runtime::tasks::blocking(move || history.usage())
        .await
        .unwrap_or_default();
    server.inner.raft.read(|state| {
        views.retain(|view| {
            state
                .vms
                .get(&view.vm)
                .and_then(|vm| vm.placement)
                .is_some_and(|at| at.node == me)
        })
    });
    views
}

pub(crate) async fn log(
    State(server): State<Server>,
    access: Access,
    Query(mut search): Query<LogSearch>,
) -> Result<Json<LogPage>, Fault> {
    search.vm = search.vm.map(|name| name.in_project(access.home()));
    let is_named = search.vm.is_some();
    let vm = search.vm.as_ref().and_then(|name| {
        server
            .inner
            .raft
            .read(|state| state.vm_named(name).map(|vm| vm.id))
    });
    let page = server
        .inner
        .logs
        .page(server.inner.me, Filter { search, vm })
        .await;
    let mut page = page.context("read the stored log")?;
    page.lines.retain(|line| {
        is_named
            || line
                .guest
                .as_ref()
                .is_none_or(|vm| access.lists(vm.project()))
    });
    Ok(Json(page))
}

pub(crate) async fn dashboard_link(
    State(server): State<Server>,
    context: RequestContext,
) -> Result<Json<DashboardLinkView>, Fault> {
    let Some(dashboard) = &server.inner.dashboard else {
        return Err(MemberFault::NoDashboard(server.inner.me).into());
    };
    // A dashboard session ends when this node's access list lacks the client's key. The key may have been granted
    // through another node a moment ago, so its entry is updated now.
    copies::update_client(
        &server.inner.raft,
        &server.inner.transport,
        context.caller.0,
    );
    Ok(Json(dashboard.link(
        context.caller.0,
        &server.inner.transport.address().addresses,
    )?))
}

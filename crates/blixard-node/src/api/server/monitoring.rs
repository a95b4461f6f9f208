//! Requests for this node's figures, log lines and dashboard.

use anyhow::Context;
use axum::extract::State;
use blixard_api::{DashboardLinkView, Fault, FaultKind, HistoryView, LogPage, LogSearch};
use blixard_core::VmId;
use serde::Deserialize;

use super::forward::ById;
use super::request::{Query, RequestContext};
use super::response::Json;
use super::state::Server;
use crate::logs::Filter;

/// Selects the time that figures cover.
#[derive(Debug, Clone, Copy, schemars::JsonSchema, Deserialize)]
pub(super) struct Span {
    /// Seconds before now. Without a value, an hour. Nodes keep two days.
    span_s: Option<u64>,
}

async fn history(server: &Server, vm: Option<VmId>, span: Span) -> Result<Json<HistoryView>, Fault> {
    let span_s = u32::try_from(span.span_s.unwrap_or(3600)).unwrap_or(u32::MAX);
    Ok(Json(server.inner.history.read(vm, span_s).await.context("read the stored figures")?))
}

pub(super) async fn node_history(
    State(server): State<Server>,
    Query(span): Query<Span>,
) -> Result<Json<HistoryView>, Fault> {
    history(&server, None, span).await
}

pub(super) async fn vm_history(
    State(server): State<Server>,
    ById(vm): ById<VmId>,
    Query(span): Query<Span>,
) -> Result<Json<HistoryView>, Fault> {
    history(&server, Some(vm), span).await
}

pub(super) async fn log(State(server): State<Server>, Query(search): Query<LogSearch>) -> Result<Json<LogPage>, Fault> {
    let vm = search.vm.as_ref().and_then(|name| server.inner.raft.read(|state| state.vm_named(name).map(|vm| vm.id)));
    let page = server.inner.logs.page(server.inner.me, Filter { search, vm }).await;
    Ok(Json(page.context("read the stored log")?))
}

pub(super) async fn dashboard_link(
    State(server): State<Server>,
    context: RequestContext,
) -> Result<Json<DashboardLinkView>, Fault> {
    let Some(dashboard) = &server.inner.dashboard else {
        let me = server.inner.me;
        let text = format!("node {me} serves no dashboard: set ui.listen there, or run `blixard ui` without --node");
        return Err(Fault::new(FaultKind::Conflict, text));
    };
    Ok(Json(dashboard.link(context.caller.0, &server.inner.transport.address().addresses)?))
}

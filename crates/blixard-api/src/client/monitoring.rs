//! Requests for watching a cluster: metrics, log lines, notices of changes, and logins to dashboards.

use std::time::Duration;

use blixard_core::{NodeId, VmName};
use futures::stream::BoxStream;
use http::Method;

use super::documents::escaped;
use super::{Client, ClientError, lines_of, optional_query};
use crate::views::{ChangeView, DashboardLinkView, Followed, HistoryView, LogPage, LogSearch};

impl Client {
    /// Streams a notice at once, and another whenever the data `of` may have changed on `node`. With `None`, on any
    /// node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn watch_changes(
        &self,
        of: Followed,
        node: Option<NodeId>,
    ) -> Result<BoxStream<'static, anyhow::Result<ChangeView>>, ClientError> {
        let node = optional_query("&node", node);
        Ok(lines_of(
            self.stream(&format!("/v1/changes?of={}{node}", of.word()))
                .await?,
            "changes",
        ))
    }

    /// Returns a link that logs one browser in to the dashboard of a node.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn dashboard_link(&self, node: NodeId) -> Result<DashboardLinkView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/dashboard/links?node={node}"),
            None::<&()>,
        )
        .await
    }

    /// Returns the resources that VMs use now. It lacks those on nodes that do not answer within a second.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn usage(&self) -> Result<Vec<crate::UsageView>, ClientError> {
        self.get("/v1/usage").await
    }

    /// Returns the metrics of a node over the last `span`, at most two days.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn node_history(
        &self,
        node: NodeId,
        span: Duration,
    ) -> Result<HistoryView, ClientError> {
        self.get(&format!(
            "/v1/history?node={node}&span_s={}",
            span.as_secs()
        ))
        .await
    }

    /// Returns the metrics of a VM over the last `span`, at most two days.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_history(
        &self,
        name: &VmName,
        span: Duration,
    ) -> Result<HistoryView, ClientError> {
        self.get(&format!("/v1/vms/{name}/history?span_s={}", span.as_secs()))
            .await
    }

    /// Returns the next page of a node's log. This needs no leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn node_log(&self, node: NodeId, search: &LogSearch) -> Result<LogPage, ClientError> {
        let LogSearch {
            after,
            since,
            level,
            vm,
            text,
            wait,
        } = search;
        let mut path = format!("/v1/logs?node={node}&after={after}&wait={wait}");
        path += &optional_query("&since", since.map(|since| since.0));
        path += &optional_query("&level", level.map(|level| level.word()));
        path += &optional_query("&vm", vm.as_ref());
        path += &optional_query("&text", text.as_deref().map(escaped));
        self.get(&path).await
    }
}

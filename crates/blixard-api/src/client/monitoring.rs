//! Requests for what nodes have recorded: figures and log lines.

use std::time::Duration;

use blixard_core::{NodeId, VmName};

use super::documents::escaped;
use super::{Client, ClientError};
use crate::views::{HistoryView, LogPage, LogSearch};

impl Client {
    /// Returns the figures of a node over the last `span`, at most two days.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn node_history(&self, node: NodeId, span: Duration) -> Result<HistoryView, ClientError> {
        self.get(&format!("/v1/history?node={node}&span_s={}", span.as_secs())).await
    }

    /// Returns the figures of a vm over the last `span`, at most two days.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_history(&self, name: &VmName, span: Duration) -> Result<HistoryView, ClientError> {
        self.get(&format!("/v1/vms/{name}/history?span_s={}", span.as_secs())).await
    }

    /// Returns the next page of a node's log. This needs no leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn node_log(&self, node: NodeId, search: &LogSearch) -> Result<LogPage, ClientError> {
        let LogSearch { after, since, level, vm, text, wait } = search;
        let optional = [
            since.map(|since| format!("&since={}", since.0)),
            level.map(|level| format!("&level={}", level.word())),
            vm.as_ref().map(|vm| format!("&vm={vm}")),
            text.as_ref().map(|text| format!("&text={}", escaped(text))),
        ];
        let optional: String = optional.into_iter().flatten().collect();
        self.get(&format!("/v1/logs?node={node}&after={after}&wait={wait}{optional}")).await
    }
}

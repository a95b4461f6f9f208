//! Reads that fall back to a node's last known state while it reaches no leader.

use blixard_core::NodeId;
use http::HeaderMap;

use super::Client;
use crate::headers::STALE_HEADER;

impl Client {
    /// Returns a client whose [`vms`](Self::vms) and [`vm`](Self::vm) return the last known state when the queried node
    /// reaches no leader. Logs, consoles, logins and tunnels always use that state then. The client calls `on_stale`
    /// with the node's number for each such response.
    #[must_use]
    pub fn accepting_stale(&self, on_stale: fn(NodeId)) -> Self {
        Self {
            on_stale: Some(on_stale),
            ..self.clone()
        }
    }

    /// Returns the query parameter that allows the fallback, if the caller accepts it.
    pub(super) fn fallback_query(&self, separator: char) -> String {
        self.on_stale
            .map_or_else(String::new, |_| format!("{separator}or_stale=true"))
    }

    /// Tells the caller if the headers are those of a stale response.
    pub(super) fn report_stale(&self, headers: &HeaderMap) {
        let node = headers
            .get(STALE_HEADER)
            .and_then(|node| node.to_str().ok()?.parse().ok());
        if let Some((on_stale, node)) = self.on_stale.zip(node) {
            on_stale(NodeId(node));
        }
    }
}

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
        match self.on_stale {
            Some(_) => format!("{separator}or_stale=true"),
            None => String::new(),
        }
    }

    /// Tells the caller if the headers are those of a stale response.
    pub(super) fn report_stale(&self, headers: &HeaderMap) {
        if let Some(on_stale) = self.on_stale
            && let Some(value) = headers.get(STALE_HEADER)
            && let Ok(text) = value.to_str()
            && let Ok(node) = text.parse()
        {
            on_stale(NodeId(node));
        }
    }
}

//! Settings for the images that a node downloads.

use std::net::SocketAddr;

use anyhow::Context;
use serde::{Deserialize, Serialize};

/// Settings for the downloads of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DownloadsConfig {
    /// Servers as `ADDRESS:PORT` from which the node downloads although its guests cannot reach them.
    pub allow: Vec<String>,
}

impl super::NodeConfig {
    /// Returns the servers on this host or in reserved ranges from which the node downloads.
    pub(crate) fn allowed_servers(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let expected = "downloads.allow: expected ADDRESS:PORT, as in 127.0.0.1:8080";
        let all = self.downloads.allow.iter().chain(&self.router.allow);
        all.map(|text| text.parse().ok().context(expected))
            .collect()
    }
}

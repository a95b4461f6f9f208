//! Settings for the images that a node downloads.

use std::net::SocketAddr;

use anyhow::{Context, ensure};
use blixard_images::Address;
use serde::{Deserialize, Serialize};

/// Settings for the downloads of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DownloadsConfig {
    /// Exceptions, as `ADDRESS:PORT`, to the rule that the node downloads only from addresses that its guests may
    /// reach. Unlike `router.allow`, this setting does not open these servers to guests.
    pub allow: Vec<String>,
    /// URL of the archive from which containers get their kernel. Without a value, Debian's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debian_mirror: Option<String>,
}

impl DownloadsConfig {
    /// Returns the checked URL of `debian_mirror`.
    pub(crate) fn mirror_address(&self) -> anyhow::Result<Option<Address>> {
        let Some(text) = &self.debian_mirror else {
            return Ok(None);
        };
        let address = Address::parse(text).context("downloads.debian_mirror")?;
        // The node shows this URL in full among its settings, so it must have no secret.
        ensure!(
            !address.has_secret(),
            "downloads.debian_mirror: expected a URL without a login and a query"
        );
        Ok(Some(address))
    }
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

//! The registry file, by which tools on this host find the node.

use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_core::{ClusterId, EndpointId, NodeId};
use serde::{Deserialize, Serialize};

use super::{PeerAddress, write_private};
use blixard_runtime::damage::read_bounded;

/// Maximum size of a registry file. A larger file is something else.
const REGISTRY_BYTES_MAX: u64 = 64 << 10;

/// Content of `<data-dir>/node-<id>-registry.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// Id of the node.
    pub cluster_node_id: NodeId,
    /// Key of the node, in hexadecimal.
    pub endpoint_id: EndpointId,
    /// Direct addresses of the node.
    pub direct_addresses: Vec<std::net::SocketAddr>,
    /// Relay of the node, if it has one.
    pub relay_url: Option<String>,
    /// Cluster of the node.
    pub cluster_id: ClusterId,
}

impl Registry {
    /// Returns the path of a node's registry file.
    pub fn path(data_dir: &Path, node: NodeId) -> PathBuf {
        data_dir.join(format!("node-{node}-registry.json"))
    }

    /// Writes the file.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self).context("encode registry")?;
        write_private(
            &Self::path(data_dir, self.cluster_node_id),
            format!("{text}\n").as_bytes(),
        )
    }

    /// Reads a file.
    ///
    /// # Errors
    /// When it cannot be read, or is not a registry file.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        read_bounded(path, REGISTRY_BYTES_MAX)
            .map_err(anyhow::Error::from)
            .and_then(|bytes| Self::decode(&bytes))
            .with_context(|| format!("read registry file {}", path.display()))
    }

    /// Decodes the content of a file.
    ///
    /// # Errors
    /// When it is not the content of a registry file.
    pub fn decode(content: &[u8]) -> anyhow::Result<Self> {
        serde_json::from_slice(content)
            .context("not a registry file: restart the node, which writes the file again")
    }

    /// Returns the address of the node.
    pub fn address(&self) -> PeerAddress {
        PeerAddress {
            endpoint: self.endpoint_id,
            addresses: self.direct_addresses.clone(),
            relay_url: self.relay_url.clone(),
        }
    }
}

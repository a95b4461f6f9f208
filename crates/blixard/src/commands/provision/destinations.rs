//! Remembers how the user logs in to the host of each node.
//!
//! The cluster does not store this: aliases of ssh are personal, and a node must not choose where an admin logs in.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use blixard_core::EndpointId;
use blixard_transport::write_private;

use super::ssh::Destination;
use crate::support::contexts::ContextFile;

/// Folder with one file for each node, named by its key.
pub(crate) struct Destinations(PathBuf);

impl Destinations {
    pub(crate) fn locate() -> anyhow::Result<Self> {
        let contexts = ContextFile::require()?;
        Ok(Self(contexts.path().with_file_name("ssh-destinations")))
    }

    pub(crate) fn get(&self, node: EndpointId) -> anyhow::Result<Option<Destination>> {
        let path = self.0.join(node.to_string());
        let destination = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error.into()),
            Ok(text) => text.trim().parse().map_err(|error| anyhow!("{error}")),
        };
        let destination = destination.with_context(|| format!("read {}", path.display()))?;
        Ok(Some(destination))
    }

    pub(crate) fn save(&self, node: EndpointId, destination: &Destination) -> anyhow::Result<()> {
        let path = self.0.join(node.to_string());
        write_private(&path, format!("{destination}\n").as_bytes())
    }
}

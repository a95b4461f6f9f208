//! Remembers how the user logs in to the host of each node.
//!
//! The cluster does not store this: aliases of ssh are personal, and a node must not choose where an admin logs in.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, anyhow};
use blixard_core::EndpointId;
use blixard_transport::write_private;

use super::destination::{Destination, SshFlags};
use crate::support::contexts::ContextFile;

const FLAGS_EXTENSION: &str = "json";

/// Folder with one file for each node, named by its key. Flags of ssh are in a second file beside it.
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
        let destination: Destination =
            destination.with_context(|| format!("read {}", path.display()))?;

        let path = path.with_extension(FLAGS_EXTENSION);
        let flags = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(SshFlags::default()),
            Err(error) => Err(anyhow::Error::from(error)),
            Ok(json) => serde_json::from_slice(&json).map_err(Into::into),
        };
        let flags = flags.with_context(|| format!("read {}", path.display()))?;
        Ok(Some(destination.with(&flags)))
    }

    pub(crate) fn save(&self, node: EndpointId, destination: &Destination) -> anyhow::Result<()> {
        let path = self.0.join(node.to_string());
        let flags = path.with_extension(FLAGS_EXTENSION);
        if *destination.flags() != SshFlags::default() || flags.exists() {
            write_private(&flags, &serde_json::to_vec(destination.flags())?)?;
        }
        write_private(&path, format!("{destination}\n").as_bytes())
    }
}

//! A folder of a file server that a container mounts.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::is_default;
use crate::limits::{self, Checked};
use crate::vm::VmRefusal;

/// Longest source, and longest list of options. The kernel takes one page of options.
const TEXT_BYTES_MAX: usize = 1024;

/// A share of an NFS or CIFS server. The guest mounts it, so the VM can run on any host that reaches the server.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkShare {
    /// `SERVER:/EXPORT` for NFS, or `//SERVER/SHARE` for CIFS.
    pub source: String,
    /// Options of `mount`, with commas between them. They may have a password, so a viewer gets none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub options: String,
}

impl NetworkShare {
    /// Returns the type of the file system, `nfs` or `cifs`. Returns `None` if the source has neither form.
    #[doc(hidden)]
    pub fn file_system(&self) -> Option<&'static str> {
        let (file_system, (server, _)) = match self.source.strip_prefix("//") {
            Some(rest) => ("cifs", rest.split_once('/')?),
            None => ("nfs", self.source.split_once(":/")?),
        };

        // This also keeps `mount` from reading the source as an option, or as a path.
        let is_server = server.starts_with(|c: char| c.is_ascii_alphanumeric())
            && server
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        // `nfs://SERVER/EXPORT` would otherwise name the server `nfs`.
        let is_url = self.source.contains("://");
        (is_server && !is_url).then_some(file_system)
    }

    pub(super) fn check(&self) -> Checked {
        limits::text("the source of a share", &self.source, TEXT_BYTES_MAX)?;
        if !self.options.is_empty() {
            limits::text("the options of a share", &self.options, TEXT_BYTES_MAX)?;
        }
        if self.file_system().is_none() {
            return Err(VmRefusal::InvalidShare.into());
        }
        Ok(())
    }
}

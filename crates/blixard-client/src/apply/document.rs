//! One YAML document of a file for `apply`.

use std::fmt;

use blixard_core::{
    ClientRole, EndpointId, LanDefinition, Policy, Project, ProjectName, SignOnRule, VmDefinition,
    VolumeDefinition,
};
use schemars::JsonSchema;
use serde::de::{self, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_saphyr::Spanned;

use super::file::ImageEntry;
use super::names::Translated;
use crate::attachment::AttachmentEntry;
use crate::host_entries::{DeviceEntry, PoolEntry};

const KEYS: &[&str] = &[
    "project",
    "images",
    "networks",
    "volumes",
    "vms",
    "policies",
    "projects",
    "grants",
    "sso",
    "pools",
    "devices",
    "attachments",
];
/// Beginning of the keys that only hold anchors, as in the files of Docker Compose.
const EXTENSION: &str = "x-";

/// Content of a document, with positions.
#[derive(Default)]
pub(super) struct Document {
    pub(super) project: Option<Spanned<String>>,
    pub(super) images: Option<Vec<Spanned<ImageEntry>>>,
    pub(super) networks: Option<Vec<Spanned<LanDefinition>>>,
    pub(super) volumes: Option<Vec<Spanned<VolumeDefinition>>>,
    pub(super) vms: Option<Vec<Spanned<VmDefinition>>>,
    pub(super) policies: Option<Vec<Spanned<Policy>>>,
    pub(super) projects: Option<Vec<Spanned<Project>>>,
    pub(super) grants: Option<Vec<Spanned<GrantEntry>>>,
    pub(super) sso: Option<Vec<Spanned<SignOnRule>>>,
    pub(super) pools: Option<Vec<Spanned<PoolEntry>>>,
    pub(super) devices: Option<Vec<Spanned<DeviceEntry>>>,
    pub(super) attachments: Option<Vec<Spanned<AttachmentEntry>>>,
}

impl Document {
    /// Returns true if the document has no list at all.
    pub(super) fn is_empty(&self) -> bool {
        self.images.is_none()
            && self.networks.is_none()
            && self.volumes.is_none()
            && self.vms.is_none()
            && self.policies.is_none()
            && self.projects.is_none()
            && self.grants.is_none()
            && self.sso.is_none()
            && self.pools.is_none()
            && self.devices.is_none()
            && self.attachments.is_none()
    }
}

/// Role that a key must have. It does not end.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantEntry {
    /// Id of the key, from `blixard client id`.
    pub(super) client: EndpointId,
    /// The role.
    pub(super) role: ClientRole,
    /// Project in which it holds. Without a value, the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) project: Option<ProjectName>,
    /// Display name of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
}

/// One of [`KEYS`], or an extension. Any other key fails while it is read, so that the error has its position.
struct Key(String);

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let key = String::deserialize(deserializer)?;
        if KEYS.contains(&key.as_str()) || key.starts_with(EXTENSION) {
            return Ok(Self(key));
        }
        Err(de::Error::unknown_field(&key, KEYS))
    }
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Document {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("entries of the form `key: value`")
    }

    fn visit_map<Entries: MapAccess<'de>>(
        mut self,
        mut entries: Entries,
    ) -> Result<Self, Entries::Error> {
        while let Some(Key(key)) = entries.next_key()? {
            match key.as_str() {
                "project" => self.project = entries.next_value()?,
                "policies" => self.policies = entries.next_value()?,
                "projects" => self.projects = entries.next_value()?,
                "grants" => self.grants = entries.next_value()?,
                "sso" => self.sso = entries.next_value()?,
                "pools" => self.pools = entries.next_value()?,
                "devices" => self.devices = entries.next_value()?,
                "attachments" => self.attachments = entries.next_value()?,
                "images" => self.images = entries.next_value()?,
                "networks" => self.networks = entries.next_value()?,
                "volumes" => self.volumes = entries.next_value()?,
                "vms" => {
                    let vms: Vec<Spanned<Translated<VmDefinition>>> = entries.next_value()?;
                    let plain = vms
                        .into_iter()
                        .map(|vm| Spanned::new(vm.value.0, vm.referenced, vm.defined));
                    self.vms = Some(plain.collect());
                }
                _ => _ = entries.next_value::<IgnoredAny>()?,
            }
        }
        Ok(self)
    }
}

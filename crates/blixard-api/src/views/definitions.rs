//! Requests and responses about the definitions of VMs.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use blixard_core::{
    BlobHash, Difference, GuestSystem, ImageName, PolicySetting, Revision, VmDefinition, VmId,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{VmView, yes};

/// Definition of a VM, with what identifies this version of it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DefinitionView {
    /// Id of the VM. A later VM of the same name has another one.
    pub id: VmId,
    /// Revision of the definition.
    pub revision: Revision,
    /// The definition. Properties that have their default are left out. A viewer gets no user data, and no
    /// variables of a container.
    pub definition: VmDefinition,
    /// BLAKE3 hash of the user data; `null` if the VM has none.
    pub user_data_hash: Option<BlobHash>,
    /// BLAKE3 hash of the variables that the VM gives its container, and of the options of its shares; missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env_hash: Option<BlobHash>,
    /// BLAKE3 hash of the inline files, which a viewer does not get either; missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline_files_hash: Option<BlobHash>,
    /// True if the VM is being deleted.
    pub deleting: bool,
}

impl DefinitionView {
    /// Creates the view of a VM that is not being deleted.
    pub fn new(id: VmId, definition: VmDefinition) -> Self {
        let revision = definition.revision();
        let user_data_hash = definition.first_boot.user_data_hash();
        let env_hash = definition.container.env_hash();
        let inline_files_hash = definition.first_boot.inline_files_hash();
        Self {
            id,
            revision,
            definition,
            user_data_hash,
            env_hash,
            inline_files_hash,
            deleting: false,
        }
    }

    /// Returns true if the caller's role did not allow it to read the user data.
    pub fn lacks_user_data(&self) -> bool {
        self.user_data_hash.is_some() && self.definition.first_boot.user_data.is_none()
    }

    /// Returns true if the caller's role did not allow it to read the variables.
    pub fn lacks_env(&self) -> bool {
        self.env_hash.is_some() && self.definition.container.env_hash().is_none()
    }

    /// Returns true if the caller's role did not allow it to read the inline files.
    #[doc(hidden)]
    pub fn lacks_inline_files(&self) -> bool {
        self.inline_files_hash.is_some() && self.definition.first_boot.inline_files.is_empty()
    }
}

/// Request to create a VM, or to replace the definition of the VM that the path names.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutDefinition {
    /// The whole definition. Another name than that of the path renames the VM.
    pub definition: VmDefinition,
    /// Id that the VM must have. With it, the request creates no VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<VmId>,
    /// Revision that the VM must have. With it, the request creates no VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// True to fail if the VM exists.
    #[serde(default)]
    pub only_new: bool,
    /// True to start a new VM at once. An existing VM is neither started nor stopped.
    #[serde(default = "yes")]
    pub start: bool,
    /// True to check the request and describe its result, and to change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// True to accept user data that cloud-init seems unable to read.
    #[serde(default)]
    pub unchecked_user_data: bool,
    /// Settings whose default value the client has asked for, such as `ha: false`. The node adds each to
    /// `ignore_policies` if a policy would give it another value. From feature level 4 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chosen_defaults: Vec<PolicySetting>,
    /// True to give each of a container's `first_boot.files` the present value of its key, also if the VM has that file
    /// already. It has an effect from feature level 5 on, and for an operator of the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reread_files: bool,
}

impl PutDefinition {
    /// Creates a request that creates and starts the VM, or changes it if it exists.
    pub fn new(definition: VmDefinition) -> Self {
        let id = None;
        let revision = None;
        Self {
            definition,
            id,
            revision,
            only_new: false,
            start: true,
            dry_run: false,
            unchecked_user_data: false,
            chosen_defaults: Vec::new(),
            reread_files: false,
        }
    }

    /// Makes the request fail unless the VM is still as it was read.
    #[must_use]
    pub fn expecting(self, read: &DefinitionView) -> Self {
        Self {
            id: Some(read.id),
            revision: Some(read.revision),
            ..self
        }
    }
}

/// Conditions for the deletion of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, JsonSchema, Deserialize)]
#[non_exhaustive]
pub struct DeleteDefinition {
    /// Id that the VM must have.
    pub id: Option<VmId>,
    /// Revision that the VM must have.
    pub revision: Option<Revision>,
    /// True to check the request, and to change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl DeleteDefinition {
    /// Creates conditions that hold while the VM is as it was read.
    pub fn expecting(read: &DefinitionView) -> Self {
        Self {
            id: Some(read.id),
            revision: Some(read.revision),
            dry_run: false,
        }
    }
}

/// Effect of a [`PutDefinition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Effect {
    /// The VM is new.
    Created,
    /// The VM has another definition.
    Changed,
    /// The VM had this definition already.
    Unchanged,
    /// An effect that only a newer release knows.
    #[serde(other)]
    Unknown,
}

/// Result of a [`PutDefinition`], or the result that its dry run would have.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DefinedView {
    /// Effect of the request.
    pub effect: Effect,
    /// Changes of an existing VM, each with the time at which it takes effect.
    pub differences: Vec<Difference>,
    /// Doubts about the first-boot data, for people.
    pub warnings: Vec<String>,
    /// The definition afterwards, with the values that the node has filled in.
    pub definition: VmDefinition,
    /// Revision of that definition.
    pub revision: Revision,
    /// The VM afterwards; `null` for a dry run.
    pub vm: Option<VmView>,
}

impl DefinedView {
    /// Creates a result without warnings and without the state of the VM.
    pub fn new(is_new: bool, differences: Vec<Difference>, definition: VmDefinition) -> Self {
        let effect = match differences[..] {
            _ if is_new => Effect::Created,
            [] => Effect::Unchanged,
            _ => Effect::Changed,
        };
        Self {
            effect,
            differences,
            warnings: Vec::new(),
            revision: definition.revision(),
            definition,
            vm: None,
        }
    }
}

/// Condition on the labels of a VM: `KEY=VALUE`, or `KEY` for any value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelFilter {
    key: String,
    value: Option<String>,
}

impl LabelFilter {
    /// Returns true if the labels meet all filters.
    pub fn all_match(filters: &[Self], labels: &BTreeMap<String, String>) -> bool {
        filters.iter().all(|filter| filter.matches(labels))
    }

    fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        match &self.value {
            Some(wanted) => labels.get(&self.key) == Some(wanted),
            None => labels.contains_key(&self.key),
        }
    }
}

impl FromStr for LabelFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (text, None),
        };
        if key.is_empty() {
            return Err("expected KEY=VALUE or KEY, such as team=shop".to_owned());
        }
        Ok(Self {
            key: key.to_owned(),
            value,
        })
    }
}

impl fmt::Display for LabelFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)?;
        self.value
            .iter()
            .try_for_each(|value| write!(f, "={value}"))
    }
}

/// Request to create a VM. The node chooses each property that the definition leaves out.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewDefinition {
    /// Name and image of the VM, and those properties that the caller has chosen.
    #[schemars(with = "VmDefinition")]
    pub definition: serde_json::Value,
    /// Operating system whose needs the VM meets.
    #[serde(default)]
    pub os: GuestSystem,
    /// True to start the VM at once.
    #[serde(default = "yes")]
    pub start: bool,
    /// True to check the request and describe its result, and to change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// Question for the properties that a new VM would get.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DefaultsQuery {
    /// Its image, which the cluster need not have yet.
    pub image: ImageName,
    /// Its operating system.
    #[serde(default)]
    pub os: GuestSystem,
    /// True if it boots the image as a CD, to install on an empty disk.
    #[serde(default)]
    pub cdrom: bool,
    /// True if the next two parameters replace what the built-in library lists for the image.
    #[serde(default)]
    pub own_entry: bool,
    /// Memory that the caller's library lists, in MiB.
    pub memory_mib: Option<u64>,
    /// Disk that the caller's library lists, in MiB.
    pub disk_mib: Option<u64>,
}

impl DefaultsQuery {
    /// Creates the question for a Linux VM.
    pub fn new(image: ImageName) -> Self {
        Self {
            image,
            os: GuestSystem::Linux,
            cdrom: false,
            own_entry: false,
            memory_mib: None,
            disk_mib: None,
        }
    }
}

//! The properties of a VM whose image was made from a container.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::is_default;
use super::property::{Applies, Property};
use crate::document::GUEST_PATH_BYTES_MAX;
use crate::limits::{
    self, Checked, VARIABLES_MAX, VOLUMES_PER_VM_MAX, WORKLOAD_BYTES_MAX, at_most,
};
use crate::vm::VmRefusal;
use crate::{BlobHash, VolumeName};

/// Settings of a container's workload that replace those of its image. Each change applies at the next start.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ContainerSettings {
    /// Variables, in addition to those of the image. Every node stores them, and a viewer gets none.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if)]
    pub env: BTreeMap<String, String>,
    /// Program and first arguments. With a value, the workload also loses the command of its image.
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    /// Arguments of the entry point, or the program and its arguments if there is no entry point.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Option<Vec<String>>,
    /// Folder in which the workload starts.
    #[serde(skip_serializing_if = "is_default")]
    pub workdir: Option<String>,
    /// User of the workload, as `UID` or `UID:GID`.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(regex(pattern = "^[0-9]{1,10}(:[0-9]{1,10})?$"))]
    pub user: Option<String>,
    /// Folder at which the workload has each of these volumes. A volume that leaves the VM loses its entry.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, with = "BTreeMap<String, String>")]
    pub mounts: BTreeMap<VolumeName, String>,
}

impl ContainerSettings {
    /// Returns the BLAKE3 hash of the variables, if there are any.
    pub fn env_hash(&self) -> Option<BlobHash> {
        let text = Vec::from_iter(self.variables()).join("\0");
        (!text.is_empty()).then(|| BlobHash(*blake3::hash(text.as_bytes()).as_bytes()))
    }

    /// Returns each variable as `NAME=VALUE`.
    pub fn variables(&self) -> impl Iterator<Item = String> {
        self.env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
    }

    /// Returns the ids of the user and, if it is given, of the group.
    pub fn user_ids(&self) -> Option<(u32, Option<u32>)> {
        // The highest number stands for "no id" in Linux.
        let id = |text: &str| {
            let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|id| is_number && *id != u32::MAX)
        };
        let text = self.user.as_deref()?;
        match text.split_once(':') {
            Some((user, group)) => Some((id(user)?, Some(id(group)?))),
            None => Some((id(text)?, None)),
        }
    }

    /// Names each mounted volume without its project, and removes the mounts of the volumes that have left the VM.
    pub(crate) fn complete(&mut self, volumes_before: &[VolumeName], volumes: &[VolumeName]) {
        let has = |list: &[VolumeName], name: &VolumeName| {
            list.iter().any(|listed| listed.base() == *name)
        };
        self.mounts = std::mem::take(&mut self.mounts)
            .into_iter()
            .map(|(name, path)| (name.base(), path))
            .filter(|(name, _)| has(volumes, name) || !has(volumes_before, name))
            .collect();
    }

    pub(crate) fn check(&self) -> Checked {
        at_most("variables", self.env.len(), VARIABLES_MAX)?;
        for name in self.env.keys() {
            limits::text("the name of a variable", name, WORKLOAD_BYTES_MAX)?;
            if name.contains('=') {
                return Err(VmRefusal::VariableNameHasEqualsSign.into());
            }
        }

        let arguments = self.entrypoint.iter().chain(&self.command).flatten();
        let mut bytes = 0;
        for text in self.variables().chain(arguments.cloned()) {
            if text.contains('\0') {
                return Err(VmRefusal::ZeroByte.into());
            }
            bytes += text.len() + 1;
        }
        at_most(
            "bytes of variables and arguments",
            bytes,
            WORKLOAD_BYTES_MAX,
        )?;

        let has_command = self
            .command
            .as_ref()
            .is_some_and(|command| !command.is_empty());
        if self.entrypoint.as_ref().is_some_and(Vec::is_empty) && !has_command {
            return Err(VmRefusal::EntrypointNeedsCommand.into());
        }
        if let Some(user) = &self.user
            && self.user_ids().is_none()
        {
            return Err(VmRefusal::InvalidUser {
                user: user.to_string(),
            }
            .into());
        }
        if let Some(folder) = &self.workdir {
            check_folder(folder)?;
        }
        self.check_mounts()
    }

    fn check_mounts(&self) -> Checked {
        at_most("mounts", self.mounts.len(), VOLUMES_PER_VM_MAX)?;
        let mut taken = BTreeSet::new();
        for (volume, path) in &self.mounts {
            check_folder(path)?;
            let parts = Vec::from_iter(path.split('/').filter(|part| !matches!(*part, "" | ".")));
            let is_of_system = |part: &&str| matches!(*part, "proc" | "sys" | "dev" | ".blixard");
            if parts.contains(&"..") || parts.first().is_none_or(is_of_system) {
                return Err(VmRefusal::MountIsReserved {
                    volume: volume.to_string(),
                    path: path.to_string(),
                }
                .into());
            }
            if !taken.insert(parts) {
                return Err(VmRefusal::MountedTwice {
                    path: path.to_string(),
                }
                .into());
            }
        }
        Ok(())
    }

    pub(super) fn properties(&self) -> Vec<Property> {
        use Applies::NextStart;

        // This pattern has no `..`, so that a new field cannot be left out.
        let Self {
            env,
            entrypoint,
            command,
            workdir,
            user,
            mounts,
        } = self;
        let as_list = |words: &Vec<String>| serde_json::json!(words);
        let mounts = mounts.iter().map(|(name, path)| format!("{name}:{path}"));
        vec![
            Property::new("container.env", NextStart, self.variables())
                .summarized(env.len(), "variable"),
            Property::new(
                "container.entrypoint",
                NextStart,
                entrypoint.as_ref().map(as_list),
            ),
            Property::new(
                "container.command",
                NextStart,
                command.as_ref().map(as_list),
            ),
            Property::new("container.workdir", NextStart, workdir),
            Property::new("container.user", NextStart, user),
            Property::new("container.mounts", NextStart, mounts),
        ]
    }
}

fn check_folder(path: &str) -> Checked {
    limits::text("a folder of the workload", path, GUEST_PATH_BYTES_MAX)?;
    if !path.starts_with('/') {
        return Err(VmRefusal::FolderIsRelative {
            path: path.to_string(),
        }
        .into());
    }
    Ok(())
}

//! The properties of a VM whose image was made from a container.

mod health_check;
mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::property::{Applies, Property};
use super::rpo::PATTERN;
use super::{Rpo, is_default, text};
use crate::cluster::FeatureLevel;
use crate::document::GUEST_PATH_BYTES_MAX;
use crate::limits::{
    self, Checked, VARIABLES_MAX, VOLUMES_PER_VM_MAX, WORKLOAD_BYTES_MAX, at_most,
};
use crate::vm::VmRefusal;
use crate::{BlobHash, VolumeName};

pub use health_check::HealthCheck;
pub use share::NetworkShare;

/// Most entries of each of the lists `sysctls`, `hosts`, `read_only`, `tmpfs` and `shares`.
const ENTRIES_MAX: usize = 64;
/// Longest name of a host, a user or a sysctl, and longest value of a sysctl.
const NAME_BYTES_MAX: usize = 253;
/// Longest host name that Linux takes.
const HOSTNAME_BYTES_MAX: usize = 64;
/// Signals that Linux has on all architectures, without `SIG`.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM CHLD CONT STOP TSTP TTIN TTOU \
    URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// Numbers of the real-time signals for programs of glibc. systemd stops at `RTMIN+3`.
const REAL_TIME_SIGNAL_FIRST: u8 = 34;
const SIGNAL_MAX: u8 = 64;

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
    /// User of the workload, as `USER` or `USER:GROUP`. Each is a number, or a name that the image lists.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(regex(
        pattern = "^([0-9]{1,10}|[A-Za-z_][A-Za-z0-9_.-]*)(:([0-9]{1,10}|[A-Za-z_][A-Za-z0-9_.-]*))?$"
    ))]
    pub user: Option<String>,
    /// Folder at which the workload has each of these volumes. A volume that leaves the VM loses its entry.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(!skip_serializing_if, with = "BTreeMap<String, String>")]
    pub mounts: BTreeMap<VolumeName, String>,
    /// Share of a file server that the workload has at each of these folders.
    #[serde(skip_serializing_if = "is_default")]
    pub shares: BTreeMap<String, NetworkShare>,
    /// Folders that are in memory, and so empty at each start.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: BTreeSet<String>,
    /// Folders of `mounts` and `shares` that the workload cannot change. `/` stands for the files of the image.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: BTreeSet<String>,
    /// True if the workload has all capabilities, and the devices TUN and FUSE. It gets no access to the VM's host.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    /// Settings of the VM's kernel, such as `net.ipv4.ip_forward`.
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// True if process 1 is a small init, which passes signals to the workload and collects its orphans.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// Host name that the workload sees. Other VMs still use the name of the VM.
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: Option<String>,
    /// IP address of each of these names, for `/etc/hosts`.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: BTreeMap<String, String>,
    /// Signal that asks the workload to stop, such as `SIGINT`.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: Option<String>,
    /// Time after that signal at which the workload is killed, unless the stop names a time. Without a value, `10s`.
    #[serde(skip_serializing_if = "is_default", with = "text::optional")]
    #[schemars(with = "Option<String>", regex(pattern = PATTERN))]
    pub stop_timeout: Option<Rpo>,
    /// Health check, in place of that of the image.
    #[serde(skip_serializing_if = "is_default")]
    pub health_check: Option<HealthCheck>,
}

impl ContainerSettings {
    /// Returns the BLAKE3 hash of the variables and of the options of shares, if there are any.
    pub fn env_hash(&self) -> Option<BlobHash> {
        let text = Vec::from_iter(self.variables().chain(self.share_options())).join("\0");
        (!text.is_empty()).then(|| BlobHash(*blake3::hash(text.as_bytes()).as_bytes()))
    }

    /// Removes the values that [`Self::env_hash`] covers. They often have passwords.
    #[doc(hidden)]
    pub fn hide_secrets(&mut self) {
        self.env.clear();
        for share in self.shares.values_mut() {
            share.options.clear();
        }
    }

    fn share_options(&self) -> impl Iterator<Item = String> {
        let with_options = self
            .shares
            .iter()
            .filter(|(_, share)| !share.options.is_empty());
        with_options.map(|(folder, share)| format!("{folder} {}", share.options))
    }

    /// Returns true if a folder is on a volume, on a share or in memory.
    #[doc(hidden)]
    pub fn is_mounted(&self, folder: &str) -> bool {
        let parts = parts_of(folder);
        self.mounted_folders()
            .any(|mounted| parts.starts_with(&parts_of(mounted)))
    }

    fn mounted_folders(&self) -> impl Iterator<Item = &String> {
        self.mounts
            .values()
            .chain(self.shares.keys())
            .chain(&self.tmpfs)
    }

    /// Returns true if `read_only` has this folder.
    #[doc(hidden)]
    pub fn is_read_only(&self, folder: &str) -> bool {
        self.read_only
            .iter()
            .any(|listed| parts_of(listed) == parts_of(folder))
    }

    /// Returns the stop signal as a number, or as a name without `SIG`. Returns `None` without a valid signal.
    #[doc(hidden)]
    pub fn stop_signal_word(&self) -> Option<String> {
        let upper_case = self.stop_signal.as_deref()?.to_ascii_uppercase();
        let name = upper_case.strip_prefix("SIG").unwrap_or(&upper_case);
        if SIGNALS.split(' ').any(|known| known == name) {
            return Some(name.to_owned());
        }
        let number: u8 = match name.strip_prefix("RTMIN+") {
            Some(offset) => REAL_TIME_SIGNAL_FIRST.checked_add(offset.parse().ok()?)?,
            None => name.parse().ok()?,
        };
        (1..=SIGNAL_MAX)
            .contains(&number)
            .then(|| number.to_string())
    }

    /// Returns true if a setting needs feature level 5.
    pub(super) fn needs_fifth_level(&self) -> bool {
        let of_fourth_level = Self {
            env: self.env.clone(),
            entrypoint: self.entrypoint.clone(),
            command: self.command.clone(),
            workdir: self.workdir.clone(),
            user: self.user.clone(),
            mounts: self.mounts.clone(),
            ..Self::default()
        };
        *self != of_fourth_level
    }

    fn has_user_by_name(&self) -> bool {
        let Some(user) = &self.user else {
            return false;
        };
        let is_name = |text: &str| {
            text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && is_word(text, "")
        };
        let is_valid = |text: &str| is_name(text) || id_of(text).is_some();
        user.splitn(2, ':').all(is_valid) && user.splitn(2, ':').any(is_name)
    }

    /// Returns each variable as `NAME=VALUE`.
    pub fn variables(&self) -> impl Iterator<Item = String> {
        self.env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
    }

    /// Returns the ids of the user and, if it is given, of the group. Returns `None` if either is a name.
    pub fn user_ids(&self) -> Option<(u32, Option<u32>)> {
        let text = self.user.as_deref()?;
        match text.split_once(':') {
            Some((user, group)) => Some((id_of(user)?, Some(id_of(group)?))),
            None => Some((id_of(text)?, None)),
        }
    }

    /// Names each mounted volume without its project, and removes the mounts of the volumes that have left the VM.
    pub(crate) fn complete(&mut self, volumes_before: &[VolumeName], volumes: &[VolumeName]) {
        let has = |list: &[VolumeName], name: &VolumeName| {
            list.iter().any(|listed| listed.base() == *name)
        };
        let folders_before = Vec::from_iter(self.mounts.values().cloned());
        self.mounts = std::mem::take(&mut self.mounts)
            .into_iter()
            .map(|(name, path)| (name.base(), path))
            .filter(|(name, _)| has(volumes, name) || !has(volumes_before, name))
            .collect();

        // The mark of a mount goes with that mount. A later mount at the same folder would otherwise be read-only.
        let mut read_only = std::mem::take(&mut self.read_only);
        read_only.retain(|folder| !self.was_unmounted(folder, &folders_before));
        self.read_only = read_only;
    }

    fn was_unmounted(&self, folder: &str, folders_before: &[String]) -> bool {
        let is_same = |other: &String| parts_of(other) == parts_of(folder);
        folders_before.iter().any(is_same) && !self.mounted_folders().any(is_same)
    }

    pub(crate) fn check(&self, level: FeatureLevel) -> Checked {
        at_most("variables", self.env.len(), VARIABLES_MAX)?;
        for name in self.env.keys() {
            limits::text("the name of a variable", name, WORKLOAD_BYTES_MAX)?;
            if name.contains('=') {
                return Err(VmRefusal::VariableNameHasEqualsSign.into());
            }
        }

        let check = self.health_check.iter().flat_map(|check| &check.command);
        let arguments = self
            .entrypoint
            .iter()
            .chain(&self.command)
            .chain(check)
            .flatten();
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
        // Release 0.4.0 logs a command with the name of a user too, and all nodes must refuse that command alike.
        let is_by_name = level >= FeatureLevel::FIFTH && self.has_user_by_name();
        if let Some(user) = &self.user
            && self.user_ids().is_none()
            && !is_by_name
        {
            return Err(VmRefusal::InvalidUser {
                user: user.to_string(),
            }
            .into());
        }
        if let Some(folder) = &self.workdir {
            check_folder(folder)?;
        }
        self.check_mounts()?;
        self.check_further_mounts()?;
        self.check_system()
    }

    fn check_mounts(&self) -> Checked {
        at_most("mounts", self.mounts.len(), VOLUMES_PER_VM_MAX)?;
        let mut taken = BTreeSet::new();
        for (volume, path) in &self.mounts {
            check_folder(path)?;
            if !Self::can_mount_at(path) {
                return Err(VmRefusal::MountIsReserved {
                    volume: volume.to_string(),
                    path: path.to_string(),
                }
                .into());
            }
            if !taken.insert(parts_of(path)) {
                return Err(VmRefusal::MountedTwice {
                    path: path.to_string(),
                }
                .into());
            }
        }
        Ok(())
    }

    /// Returns false for the root, for a folder of the kernel or of the runtime, and for a path with `..`.
    #[doc(hidden)]
    pub fn can_mount_at(folder: &str) -> bool {
        let parts = parts_of(folder);
        let is_of_system = matches!(
            parts.first(),
            None | Some(&("proc" | "sys" | "dev" | ".blixard"))
        );
        !is_of_system && !parts.contains(&"..")
    }

    fn check_further_mounts(&self) -> Checked {
        at_most("shares", self.shares.len(), ENTRIES_MAX)?;
        at_most("folders in memory", self.tmpfs.len(), ENTRIES_MAX)?;
        at_most("read-only folders", self.read_only.len(), ENTRIES_MAX)?;
        for share in self.shares.values() {
            share.check()?;
        }

        let mut taken = BTreeSet::new();
        for path in self.mounted_folders() {
            check_folder(path)?;
            if !Self::can_mount_at(path) || !taken.insert(parts_of(path)) {
                return Err(VmRefusal::CannotMount { path: path.clone() }.into());
            }
        }

        for path in &self.read_only {
            check_folder(path)?;
            let parts = parts_of(path);
            let mut with_data = self.mounts.values().chain(self.shares.keys());
            if !parts.is_empty() && !with_data.any(|folder| parts_of(folder) == parts) {
                return Err(VmRefusal::ReadOnlyWithoutMount { path: path.clone() }.into());
            }
        }
        Ok(())
    }

    /// Checks the settings of the kernel, of names and of the stop.
    fn check_system(&self) -> Checked {
        at_most("sysctls", self.sysctls.len(), ENTRIES_MAX)?;
        for (name, value) in &self.sysctls {
            let is_name = is_word(name, "/")
                && name.starts_with(|c: char| c.is_ascii_lowercase())
                && !name.contains("..");
            ensure_valid(is_name, name, "a sysctl, such as net.ipv4.ip_forward")?;
            limits::text("the value of a sysctl", value, NAME_BYTES_MAX)?;
        }

        if let Some(name) = &self.hostname {
            let is_name = is_word(name, "") && name.len() <= HOSTNAME_BYTES_MAX;
            ensure_valid(
                is_name,
                name,
                "a host name of at most 64 letters, digits, `.` and `-`",
            )?;
        }
        at_most("names of hosts", self.hosts.len(), ENTRIES_MAX)?;
        for (name, address) in &self.hosts {
            ensure_valid(is_word(name, ""), name, "a host name")?;
            ensure_valid(address.parse::<IpAddr>().is_ok(), address, "an IP address")?;
        }

        if let Some(signal) = &self.stop_signal {
            ensure_valid(
                self.stop_signal_word().is_some(),
                signal,
                "a signal, such as SIGINT",
            )?;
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
            shares,
            tmpfs,
            read_only,
            privileged,
            sysctls,
            init,
            hostname,
            hosts,
            stop_signal,
            stop_timeout,
            health_check,
        } = self;
        let as_list = |words: &Vec<String>| serde_json::json!(words);
        let mounts = mounts.iter().map(|(name, path)| format!("{name}:{path}"));
        let sources = shares
            .iter()
            .map(|(path, share)| format!("{}:{path}", share.source));
        let sysctls = sysctls
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let hosts = hosts
            .iter()
            .map(|(name, address)| format!("{name}={address}"));
        let health_check = health_check.as_ref().map(|check| serde_json::json!(check));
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
            Property::new("container.shares", NextStart, sources),
            Property::new("container.shares.options", NextStart, self.share_options())
                .summarized(self.share_options().count(), "list"),
            Property::new("container.tmpfs", NextStart, tmpfs),
            Property::new("container.read_only", NextStart, read_only),
            Property::new("container.privileged", NextStart, [privileged]),
            Property::new("container.sysctls", NextStart, sysctls),
            Property::new("container.init", NextStart, [init]),
            Property::new("container.hostname", NextStart, hostname),
            Property::new("container.hosts", NextStart, hosts),
            Property::new("container.stop_signal", NextStart, stop_signal),
            Property::new("container.stop_timeout", NextStart, stop_timeout),
            // The command of a check often has a password.
            Property::new("container.health_check", NextStart, health_check).summarized(1, "check"),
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

/// Returns the names in a path, so that `/a//b/` equals `/a/b`.
fn parts_of(path: &str) -> Vec<&str> {
    Vec::from_iter(path.split('/').filter(|part| !matches!(*part, "" | ".")))
}

/// Reads the number of a user or group. The highest number stands for "no id" in Linux.
fn id_of(text: &str) -> Option<u32> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Returns true for a short text of letters, digits, `.`, `-`, `_` and the `further` characters.
fn is_word(text: &str, further: &str) -> bool {
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c) || further.contains(c);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed)
}

fn ensure_valid(is_valid: bool, value: &str, expected: &str) -> Checked {
    if is_valid {
        return Ok(());
    }
    Err(VmRefusal::InvalidSetting {
        value: format!("{value:.80}"),
        expected: expected.to_owned(),
    }
    .into())
}

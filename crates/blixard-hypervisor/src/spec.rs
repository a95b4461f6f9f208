//! Parts of a [`Launch`](crate::Launch) that records on disk also contain, and the limits of a launch.

use std::net::IpAddr;

pub use blixard_disks::{BaseDisk, DISK_BYTES_MAX, DiskFormat, LAZY_SOCKET, LazyBase};
use serde::{Deserialize, Serialize};

/// Maximum length of a vm id, which is also a folder name. A UUID has 36 characters.
pub const VM_ID_CHARS_MAX: usize = 64;
/// Maximum number of virtual processors. The q35 machine without an interrupt remapper allows a few more; the margin is
/// for firmware that supports fewer.
pub const VCPUS_MAX: u32 = 240;
/// Minimum memory of a vm. Current Linux kernels cannot unpack themselves in less.
pub const MEMORY_MIB_MIN: u64 = 32;
/// Maximum length of the kernel command line of a launch. Linux on x86 accepts 2048 bytes (COMMAND_LINE_SIZE); the driver
/// appends its own arguments in the rest.
pub const CMDLINE_BYTES_MAX: usize = 1792;
/// Maximum number of forwarded ports. Each needs a listening socket in the hypervisor, whose descriptors are limited.
pub const PORTS_MAX: usize = 64;
/// Maximum size of the user data. The whole seed disk has 1 MiB; cloud providers allow 16 to 64 KiB of user data.
pub const USER_DATA_BYTES_MAX: usize = 256 * 1024;
/// Maximum total size of the SSH keys, enough for a large team. Keys and user data share the seed disk.
pub const SSH_KEYS_BYTES_MAX: usize = 128 * 1024;
/// Maximum total size of the extra files, paths and base64 content together. It is enough for some configuration files,
/// which share the seed disk with everything else.
pub const SEED_FILES_BYTES_MAX: usize = 256 * 1024;
/// Most memory in which QEMU keeps the tables of one qcow2 file. It covers a disk of 4 TiB. QEMU takes only as much as the
/// tables in use need, and frees those that were unused for ten minutes.
pub(crate) const L2_CACHE_BYTES: u64 = 1 << 30;

/// First-boot configuration, in the terms of cloud-init's NoCloud source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Seed {
    /// Host name of the guest.
    pub hostname: String,
    /// User data in any format that cloud-init accepts (`#cloud-config`, a script, MIME); absent means none.
    pub user_data: Option<String>,
    /// Public keys, in the format of `authorized_keys`, for the image's default user.
    pub ssh_keys: Vec<String>,
    /// Id of this configuration. cloud-init repeats the first-boot work when it changes.
    pub instance_id: String,
    /// Files that cloud-init writes in addition to those of the user data.
    #[serde(default)]
    pub files: Vec<SeedFile>,
}

/// File in the guest, written at its first boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedFile {
    /// Absolute path in the guest.
    pub path: String,
    /// Content as base64.
    pub content_base64: String,
}

/// Port of this host that is forwarded to a port of the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortForward {
    /// Address of this host to listen on; IPv4 only.
    pub host_addr: IpAddr,
    /// Port of this host, never 0.
    pub host_port: u16,
    /// Port of the guest, never 0.
    pub guest_port: u16,
    /// Transport protocol.
    pub protocol: Protocol,
}

impl std::fmt::Display for PortForward {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let host = std::net::SocketAddr::new(self.host_addr, self.host_port);
        write!(f, "{host}/{}", self.protocol.name())
    }
}

/// Transport protocol of a forwarded port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// Returns `tcp` or `udp`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

/// Error in a launch that no host could run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct SpecError {
    /// Name of the invalid field.
    pub field: &'static str,
    /// Problem with its value, and the accepted values.
    pub problem: String,
}

/// Returns true when `vm` is a valid vm id. Such a name cannot lead out of the driver's root folder.
pub fn is_vm_id(vm: &str) -> bool {
    (1..=VM_ID_CHARS_MAX).contains(&vm.len())
        && vm
            .bytes()
            .all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f' | b'-'))
}

impl Seed {
    pub(crate) fn validate(&self) -> Result<(), SpecError> {
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        ensure(
            self.hostname.len() <= 253 && self.hostname.split('.').all(is_label),
            "seed.hostname",
            || format!("`{}` is not a host name", self.hostname.escape_debug()),
        )?;
        let user_data_bytes = self.user_data.as_ref().map_or(0, String::len);
        ensure(
            user_data_bytes <= USER_DATA_BYTES_MAX,
            "seed.user_data",
            || {
                format!(
                    "{user_data_bytes} bytes are more than the {USER_DATA_BYTES_MAX} that are allowed"
                )
            },
        )?;
        let key_bytes: usize = self.ssh_keys.iter().map(String::len).sum();
        ensure(key_bytes <= SSH_KEYS_BYTES_MAX, "seed.ssh_keys", || {
            format!("{key_bytes} bytes are more than the {SSH_KEYS_BYTES_MAX} that are allowed")
        })?;
        ensure(
            self.ssh_keys
                .iter()
                .all(|key| !key.chars().any(char::is_control)),
            "seed.ssh_keys",
            || "each key must be one line".into(),
        )?;
        for SeedFile {
            path,
            content_base64,
        } in &self.files
        {
            let is_path =
                path.starts_with('/') && path.len() <= 255 && !path.chars().any(char::is_control);
            ensure(is_path, "seed.files", || {
                format!("`{}` is not an absolute path", path.escape_debug())
            })?;
            let is_base64 = content_base64
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b));
            ensure(is_base64, "seed.files", || {
                format!("the content of {path} is not base64")
            })?;
        }
        let file_bytes: usize = self
            .files
            .iter()
            .map(|file| file.path.len() + file.content_base64.len())
            .sum();
        ensure(file_bytes <= SEED_FILES_BYTES_MAX, "seed.files", || {
            format!("{file_bytes} bytes are more than the {SEED_FILES_BYTES_MAX} that are allowed")
        })?;
        ensure(
            !self.instance_id.is_empty() && self.instance_id.len() <= 255,
            "seed.instance_id",
            || "must have 1 to 255 bytes".into(),
        )
    }
}

pub(crate) fn ensure(
    holds: bool,
    field: &'static str,
    problem: impl FnOnce() -> String,
) -> Result<(), SpecError> {
    if holds {
        Ok(())
    } else {
        Err(SpecError {
            field,
            problem: problem(),
        })
    }
}

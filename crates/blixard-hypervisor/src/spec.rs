//! Description of a vm to launch: plain data, validated before a driver uses it.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Maximum length of a vm id, which is also a folder name. A UUID has 36 characters.
pub const VM_ID_CHARS_MAX: usize = 64;
/// Maximum number of virtual processors. The q35 machine without an interrupt remapper allows a few more; the margin is
/// for firmware that supports fewer.
pub const VCPUS_MAX: u32 = 240;
/// Minimum memory of a vm. Current Linux kernels cannot unpack themselves in less.
pub const MEMORY_MIB_MIN: u64 = 32;
/// Maximum length of the kernel command line in a spec. Linux on x86 accepts 2048 bytes (COMMAND_LINE_SIZE); the driver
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
/// Maximum disk size: 64 TiB. The level-one table of such a qcow2 image takes 1 MiB with clusters of 64 KiB.
pub const DISK_BYTES_MAX: u64 = 64 << 40;

/// Complete description of one run of a vm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchSpec {
    /// The vm's id, also the name of its folder: 1 to 64 of `0-9`, `a-f` and `-`.
    pub vm: String,
    /// Name that users gave the vm. It is only displayed; lookups use the id.
    pub name: String,
    /// Number of the vm's placement; rises with each new placement.
    pub epoch: u64,
    /// Number of the start within an epoch; rises with each start that a user requests.
    pub run: u64,
    /// Number of restarts of this run after it had ended. The driver records it and [`list`](crate::Driver::list)
    /// returns it.
    pub restarts: u32,
    /// Virtual processors.
    pub vcpus: u32,
    /// Memory of the guest in MiB. The hypervisor needs some more for itself.
    pub memory_mib: u64,
    /// Kernel or disk that the guest boots from.
    pub boot: Boot,
    /// Size of the vm's own disk in bytes, at least the size of its base. If absent, the disk has the size of its base,
    /// and a vm without a base has no disk. An existing disk can grow, but not shrink.
    pub disk_bytes: Option<u64>,
    /// First-boot configuration for cloud-init, offered as a second, read-only disk.
    pub seed: Option<Seed>,
    /// Ports of this host that are forwarded to the guest.
    pub publish: Vec<PortForward>,
    /// Hardware address of the guest's network card.
    pub mac: [u8; 6],
}

/// Boot source of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Boot {
    /// Linux kernel started directly, without firmware or boot loader.
    Kernel {
        /// The kernel (see [`inspect_kernel`](crate::inspect_kernel)).
        kernel: PathBuf,
        /// The initial ramdisk, when the kernel needs one.
        initrd: Option<PathBuf>,
        /// Kernel arguments. The driver adds a console and the arguments that the machine needs, unless they are set
        /// here.
        cmdline: String,
        /// Base image of the vm's disk, if it has one.
        root: Option<BaseDisk>,
    },
    /// Disk with its own boot loader.
    Disk(BaseDisk),
}

/// Disk image that is only read. The vm writes to an overlay on top of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseDisk {
    /// Absolute path of the image.
    pub path: PathBuf,
    /// Format of the image. The driver never guesses it, because a guest can write any header into a raw disk.
    pub format: DiskFormat,
    /// Server to read the image from while the file at `path` is incomplete; absent when it is complete.
    #[serde(default)]
    pub lazy: Option<LazyBase>,
}

/// Image that is still being transferred to this host. The guest reads it from a server until
/// [`settle`](crate::Driver::settle).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LazyBase {
    /// Absolute path of a folder with a socket named [`LAZY_SOCKET`], on which an NBD server serves the content of the
    /// image file. The guest's user owns no file, so other users need permission to enter the folder and to write to
    /// the socket. The permissions of the parent folder keep other users of the host out.
    pub server: PathBuf,
    /// Size of the disk in the image, in bytes. The incomplete file does not show it yet.
    pub virtual_bytes: u64,
    /// Time in seconds that a read waits for a server that is gone, before the guest gets an I/O error.
    pub patience_s: u32,
}

/// Name of the socket in the folder of a [`LazyBase`].
pub const LAZY_SOCKET: &str = "disk.sock";

/// Format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskFormat {
    /// Plain bytes of the disk.
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
}

impl DiskFormat {
    /// Returns QEMU's name of the format.
    pub fn qemu_name(self) -> &'static str {
        match self {
            DiskFormat::Raw => "raw",
            DiskFormat::Qcow2 => "qcow2",
        }
    }
}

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

/// Error in a spec that no host could run.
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
    (1..=VM_ID_CHARS_MAX).contains(&vm.len()) && vm.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f' | b'-'))
}

impl LaunchSpec {
    /// Checks everything that does not depend on the host.
    pub fn validate(&self) -> Result<(), SpecError> {
        ensure(is_vm_id(&self.vm), "vm", || {
            format!("`{}` is not 1 to {VM_ID_CHARS_MAX} characters of 0-9, a-f and -", self.vm.escape_debug())
        })?;
        ensure(
            !self.name.is_empty() && self.name.len() <= 255 && !self.name.chars().any(char::is_control),
            "name",
            || "must have 1 to 255 bytes and no control characters".into(),
        )?;
        ensure((1..=VCPUS_MAX).contains(&self.vcpus), "vcpus", || {
            format!("{} is not between 1 and {VCPUS_MAX}", self.vcpus)
        })?;
        ensure(self.memory_mib >= MEMORY_MIB_MIN, "memory_mib", || {
            format!("{} MiB is less than the {MEMORY_MIB_MIN} MiB that any guest needs", self.memory_mib)
        })?;
        if let Some(bytes) = self.disk_bytes {
            ensure((1..=DISK_BYTES_MAX).contains(&bytes), "disk_bytes", || {
                format!("{bytes} is not between 1 and {DISK_BYTES_MAX}")
            })?;
        }
        ensure(self.mac[0] & 1 == 0, "mac", || {
            "is a group address: the lowest bit of its first byte must be 0".into()
        })?;
        self.boot.validate()?;
        if let Some(seed) = &self.seed {
            seed.validate()?;
        }
        ensure(self.publish.len() <= PORTS_MAX, "publish", || {
            format!("{} ports are more than the {PORTS_MAX} that are allowed", self.publish.len())
        })?;
        for (index, port) in self.publish.iter().enumerate() {
            ensure(port.host_port != 0 && port.guest_port != 0, "publish", || format!("{port}: port 0 is not a port"))?;
            ensure(port.host_addr.is_ipv4(), "publish", || {
                format!("{port}: QEMU's user network listens on IPv4 addresses only; name one")
            })?;
            let twice = self.publish[..index].iter().any(|other| {
                (other.host_addr, other.host_port, other.protocol) == (port.host_addr, port.host_port, port.protocol)
            });
            ensure(!twice, "publish", || format!("{port} is named twice"))?;
        }
        Ok(())
    }
}

impl Boot {
    /// Returns the base image of the vm's disk, if there is one.
    pub fn base(&self) -> Option<&BaseDisk> {
        match self {
            Boot::Kernel { root, .. } => root.as_ref(),
            Boot::Disk(base) => Some(base),
        }
    }

    fn validate(&self) -> Result<(), SpecError> {
        let mut paths = vec![];
        if let Boot::Kernel { kernel, initrd, cmdline, .. } = self {
            paths.push(kernel);
            paths.extend(initrd);
            ensure(cmdline.len() <= CMDLINE_BYTES_MAX, "cmdline", || {
                format!("{} bytes are more than the {CMDLINE_BYTES_MAX} that are allowed", cmdline.len())
            })?;
            ensure(!cmdline.chars().any(char::is_control), "cmdline", || "must not have control characters".into())?;
        }
        paths.extend(self.base().map(|base| &base.path));
        paths.extend(self.base().and_then(|base| base.lazy.as_ref()).map(|lazy| &lazy.server));
        for path in paths {
            // The hypervisor runs in another folder, where a relative path would name another file.
            ensure(path.is_absolute(), "boot", || format!("{} is not an absolute path", path.display()))?;
            ensure(path.to_str().is_some(), "boot", || format!("{} is not valid UTF-8", path.display()))?;
        }
        Ok(())
    }
}

impl Seed {
    fn validate(&self) -> Result<(), SpecError> {
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        ensure(self.hostname.len() <= 253 && self.hostname.split('.').all(is_label), "seed.hostname", || {
            format!("`{}` is not a host name", self.hostname.escape_debug())
        })?;
        let user_data_bytes = self.user_data.as_ref().map_or(0, String::len);
        ensure(user_data_bytes <= USER_DATA_BYTES_MAX, "seed.user_data", || {
            format!("{user_data_bytes} bytes are more than the {USER_DATA_BYTES_MAX} that are allowed")
        })?;
        let key_bytes: usize = self.ssh_keys.iter().map(String::len).sum();
        ensure(key_bytes <= SSH_KEYS_BYTES_MAX, "seed.ssh_keys", || {
            format!("{key_bytes} bytes are more than the {SSH_KEYS_BYTES_MAX} that are allowed")
        })?;
        ensure(self.ssh_keys.iter().all(|key| !key.chars().any(char::is_control)), "seed.ssh_keys", || {
            "each key must be one line".into()
        })?;
        for SeedFile { path, content_base64 } in &self.files {
            let is_path = path.starts_with('/') && path.len() <= 255 && !path.chars().any(char::is_control);
            ensure(is_path, "seed.files", || format!("`{}` is not an absolute path", path.escape_debug()))?;
            let is_base64 = content_base64.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b));
            ensure(is_base64, "seed.files", || format!("the content of {path} is not base64"))?;
        }
        let file_bytes: usize = self.files.iter().map(|file| file.path.len() + file.content_base64.len()).sum();
        ensure(file_bytes <= SEED_FILES_BYTES_MAX, "seed.files", || {
            format!("{file_bytes} bytes are more than the {SEED_FILES_BYTES_MAX} that are allowed")
        })?;
        ensure(!self.instance_id.is_empty() && self.instance_id.len() <= 255, "seed.instance_id", || {
            "must have 1 to 255 bytes".into()
        })
    }
}

fn ensure(holds: bool, field: &'static str, problem: impl FnOnce() -> String) -> Result<(), SpecError> {
    if holds { Ok(()) } else { Err(SpecError { field, problem: problem() }) }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a valid spec, which tests then modify.
    pub(crate) fn sample() -> LaunchSpec {
        LaunchSpec {
            vm: "0f1e2d3c-0000-4000-8000-000000000001".into(),
            name: "web".into(),
            epoch: 3,
            run: 2,
            restarts: 0,
            vcpus: 2,
            memory_mib: 256,
            boot: Boot::Kernel {
                kernel: "/images/vmlinuz".into(),
                initrd: Some("/images/initrd.gz".into()),
                cmdline: "quiet".into(),
                root: None,
            },
            disk_bytes: None,
            seed: None,
            publish: vec![],
            mac: [0x52, 0x54, 0, 1, 2, 3],
        }
    }

    fn refused(field: &str, change: impl FnOnce(&mut LaunchSpec)) {
        let mut spec = sample();
        change(&mut spec);
        assert_eq!(spec.validate().expect_err("must be refused").field, field);
    }

    #[test]
    fn each_invalid_field_is_named() {
        assert_eq!(sample().validate(), Ok(()));
        for vm in ["", "..", "a/b", "A", "web", &"a".repeat(65)] {
            refused("vm", |spec| spec.vm = vm.into());
        }
        refused("name", |spec| spec.name = "a\nb".into());
        refused("vcpus", |spec| spec.vcpus = 0);
        refused("memory_mib", |spec| spec.memory_mib = 1);
        refused("disk_bytes", |spec| spec.disk_bytes = Some(0));
        refused("mac", |spec| spec.mac[0] = 1);
        refused("boot", |spec| {
            spec.boot = Boot::Disk(BaseDisk { path: "relative.img".into(), format: DiskFormat::Raw, lazy: None });
        });
        refused("boot", |spec| {
            let lazy = Some(LazyBase { server: "relative".into(), virtual_bytes: 1, patience_s: 1 });
            spec.boot = Boot::Disk(BaseDisk { path: "/image".into(), format: DiskFormat::Raw, lazy });
        });
        refused("cmdline", |spec| {
            let Boot::Kernel { cmdline, .. } = &mut spec.boot else { return };
            *cmdline = "a\nb".into();
        });
        let port =
            PortForward { host_addr: [127, 0, 0, 1].into(), host_port: 8080, guest_port: 80, protocol: Protocol::Tcp };
        refused("publish", |spec| spec.publish = vec![PortForward { host_port: 0, ..port }]);
        refused("publish", |spec| spec.publish = vec![port, PortForward { guest_port: 81, ..port }]);
        refused("publish", |spec| {
            spec.publish = vec![PortForward { host_addr: std::net::Ipv6Addr::LOCALHOST.into(), ..port }]
        });
        let seed =
            Seed { hostname: "web".into(), user_data: None, ssh_keys: vec![], instance_id: "i".into(), files: vec![] };
        refused("seed.hostname", |spec| spec.seed = Some(Seed { hostname: "-web".into(), ..seed.clone() }));
        refused("seed.ssh_keys", |spec| spec.seed = Some(Seed { ssh_keys: vec!["a\nb".into()], ..seed.clone() }));
        refused("seed.user_data", |spec| {
            spec.seed = Some(Seed { user_data: Some("x".repeat(USER_DATA_BYTES_MAX + 1)), ..seed.clone() });
        });
    }
}

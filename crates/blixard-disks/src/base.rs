//! Images on which the disks of VMs are based.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Maximum disk size: 64 TiB. The level-one table of such a qcow2 image takes 1 MiB with clusters of 64 KiB.
pub const DISK_BYTES_MAX: u64 = 64 << 40;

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

/// Image that is still being transferred to this host. The guest reads it from a server until its driver switches to the
/// file.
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

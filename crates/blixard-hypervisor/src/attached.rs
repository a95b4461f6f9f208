//! Read-only disks that a running guest reads from servers on this host.

use std::path::PathBuf;

use crate::spec::DiskFormat;

/// Disks that are attached to one run of a guest, and last at most until that run ends.
#[derive(Debug, Clone)]
pub struct ServedDisks {
    /// Start time of that run, as in [`Running`](crate::Running). A guest with another start time does not get the
    /// disks.
    pub since_ms: u64,
    /// Folder with the sockets of the NBD servers. The hypervisor's user must be allowed to enter it and to connect.
    pub folder: PathBuf,
    /// The disks.
    pub disks: Vec<ServedDisk>,
}

/// A disk that a server has as a qcow2 image.
#[derive(Debug, Clone)]
pub struct ServedDisk {
    /// Serial number that the guest reads, unique among its disks.
    pub serial: String,
    /// Name of the server's socket.
    pub socket: String,
    /// Socket and format of the image below the disk.
    pub base: Option<(String, DiskFormat)>,
}

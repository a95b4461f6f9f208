//! Read-only disks that a running guest reads from servers on this host.

use std::path::PathBuf;

use crate::spec::DiskFormat;

/// Disks that one start of a guest gets until it ends.
#[derive(Debug, Clone)]
pub struct ServedDisks {
    /// Time of that start, as in [`Running`](crate::Running). No other start gets the disks.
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

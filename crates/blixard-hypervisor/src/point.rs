//! Points: the content of a VM's disks and firmware files at one instant. A driver reads and writes them as [`Piece`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(crate) use blixard_disks::is_zeros;
pub use blixard_disks::{CHUNK_BYTES, FirmwareFile, FirmwareFiles, Piece};

use crate::spec::BaseDisk;

/// Asks the hypervisor to record what the guest writes after a point, so that the next point can be incremental. In
/// QEMU, such a record is a dirty bitmap. The key of each map is a [`Piece::Disk::volume`]: the serial number of a
/// volume, or `None` for the VM's own disk.
///
/// A record is lost when the hypervisor is killed or the disk is replaced. The next point then has all chunks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Tracking {
    /// Name of the receiver of a series of points; it must not contain `-`. Each receiver has at most two records for a
    /// disk: those of `mark` and `since`.
    pub receiver: String,
    /// Name for the instant of the new point. It must differ from the marks of all earlier attempts.
    pub mark: String,
    /// For each disk, the mark of a point that the receiver has. The new point has only the changes since then, if
    /// their record still exists.
    pub since: BTreeMap<Option<String>, String>,
    /// All receivers that still exist. The records of other receivers are removed, unless this list is empty.
    pub receivers: Vec<String>,
    /// True for the frequent points of a replica. Their records are finer than chunks, and these points do not freeze
    /// the guest's file systems.
    pub is_replica: bool,
    /// For each disk, chunks that a point includes even if they are unchanged from the image. An incremental point
    /// ignores them.
    pub extra_chunks: BTreeMap<Option<String>, BTreeSet<u64>>,
}

impl Tracking {
    /// Creates the request for a first point.
    pub fn new(receiver: impl Into<String>, mark: String) -> Self {
        Self {
            receiver: receiver.into(),
            mark,
            ..Self::default()
        }
    }
}

/// State of the guest at the instant of a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GuestActivity {
    /// The guest did not run.
    Stopped,
    /// The guest's agent had flushed and frozen its file systems.
    Frozen,
    /// The guest ran, so the point is like its disk after a power loss.
    Running,
}

/// Kind of a disk's folder that is not the folder of a VM. Each has the disk as `disk.qcow2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Place {
    /// A volume.
    Volumes,
    /// A replica of a volume, or of a VM's own disk. The latter has the other files of the VM's folder as well.
    Replicas,
    /// Folders that were in the way of a replica, and disks that a restore has replaced. No driver deletes them.
    SetAside,
}

impl Place {
    /// Returns the folder with all disks of this kind, in the root folder of a driver.
    pub fn folder(self, root: &Path) -> PathBuf {
        root.join(match self {
            Self::Volumes => "volumes",
            Self::Replicas => "replicas",
            Self::SetAside => "set-aside",
        })
    }
}

/// Disk outside the folder of a VM, which no guest uses.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredDisk {
    /// Kind of its folder.
    pub place: Place,
    /// Its id, also the name of its folder: 1 to 64 of `0-9`, `a-f` and `-`.
    pub id: String,
    /// Serial number of a volume.
    pub volume: Option<String>,
    /// Image below the replica of a VM's own disk.
    pub base: Option<BaseDisk>,
    /// Size to which a smaller file grows.
    pub bytes: u64,
    /// Pool in which a missing file is created.
    #[doc(hidden)]
    pub pool: crate::pools::PoolFolder,
    /// True if a write begins with an empty file, because the present one may lie on another image.
    #[doc(hidden)]
    pub starts_empty: bool,
}

impl StoredDisk {
    /// Describes a disk without a base.
    pub fn new(place: Place, id: String, volume: Option<String>, bytes: u64) -> Self {
        Self {
            place,
            id,
            volume,
            base: None,
            bytes,
            pool: crate::pools::PoolFolder::Root,
            starts_empty: false,
        }
    }
}

//! Points: the content of a VM's disks and firmware files at one instant, as a sequence of pieces.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use crate::folder::{TPM_FILE, VARIABLES_FILE};
use crate::spec::BaseDisk;

/// Size of the parts in which a disk is read. Only its last chunk can be shorter.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// Part of a point. A chunk of a disk that no piece names has the content of the image, or zeros where there is none.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Piece {
    /// A firmware file, of at most [`CHUNK_BYTES`]. Those that the VM has come first.
    Firmware(FirmwareFile, Vec<u8>),
    /// A disk. Its content follows, in ascending order. The VM's own disk comes before its volumes.
    Disk {
        /// Serial number of a volume. The VM's own disk has none.
        volume: Option<String>,
        /// Size of the disk.
        bytes: u64,
        /// Size of the content that follows, in chunks.
        chunks: u64,
        /// True if only the content follows that was written after the point [`Tracking::since`]. All other content is
        /// as it was then.
        is_incremental: bool,
    },
    /// The number of a chunk, and its content.
    Data(u64, Vec<u8>),
    /// The number of a chunk that has only zeros.
    Zeros(u64),
    /// A position in bytes, and the content of a part of a chunk. Only the changes for a replica have these.
    Part(u64, Vec<u8>),
}

/// Small file with state of a guest that belongs to its own disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum FirmwareFile {
    /// The UEFI variables.
    Variables,
    /// The state of the TPM, with its secrets.
    Tpm,
}

/// Content of the firmware files that a VM has.
pub type FirmwareFiles = BTreeMap<FirmwareFile, Vec<u8>>;

impl FirmwareFile {
    /// All of them, in the order of a point.
    pub const ALL: &[Self] = &[Self::Variables, Self::Tpm];

    /// Returns its name in the folder of a VM, and in a backup.
    pub fn name(self) -> &'static str {
        match self {
            Self::Variables => VARIABLES_FILE,
            Self::Tpm => TPM_FILE,
        }
    }

    /// Reads the first pieces of a point. Returns its firmware files, and the piece after them.
    pub fn take_all(
        next: &mut dyn FnMut() -> io::Result<Option<Piece>>,
    ) -> io::Result<(FirmwareFiles, Option<Piece>)> {
        let mut files = FirmwareFiles::new();
        loop {
            match next()? {
                Some(Piece::Firmware(file, content)) if !files.contains_key(&file) => {
                    drop(files.insert(file, content))
                }
                other => return Ok((files, other)),
            }
        }
    }
}

/// Asks the hypervisor to record what the guest writes after a point, and to use such a record. The maps have the keys of
/// [`Piece::Disk::volume`].
///
/// A record is lost when the hypervisor is killed or the disk is replaced. The next point then has all chunks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Tracking {
    /// Receiver of a series of points, without a `-`. Each has at most two records of a disk: those of `mark` and `since`.
    pub receiver: String,
    /// Name for the instant of the new point, which no other attempt has had.
    pub mark: String,
    /// For each disk, the name for the instant of a point that the receiver has.
    pub since: BTreeMap<Option<String>, String>,
    /// All receivers that still exist. Unless it is empty, the records of all others are removed.
    pub receivers: Vec<String>,
    /// True for frequent points. Their records are finer than chunks, and they do not freeze the guest.
    pub is_replica: bool,
    /// For each disk, chunks that a point without a record also has where they are unchanged from the image.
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
        }
    }
}

/// Returns true if all bytes are 0.
pub(crate) fn is_zeros(content: &[u8]) -> bool {
    // A comparison of slices is fast even in a build without optimisation.
    static ZEROS: [u8; 4096] = [0; 4096];
    content
        .chunks(ZEROS.len())
        .all(|block| *block == ZEROS[..block.len()])
}

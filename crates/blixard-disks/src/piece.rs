//! The content of a VM's disks and firmware files at one instant, as a sequence of pieces.

use std::collections::BTreeMap;
use std::io;

/// Size of the parts in which a disk is read. Only its last chunk can be shorter.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Name of the file with the variables of the UEFI firmware.
pub const VARIABLES_FILE: &str = "uefi-vars.fd";
/// Name of the file with the state of the TPM.
pub const TPM_FILE: &str = "tpm-state";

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
        /// True if only the content that was written since an earlier point follows. The receiver has named that point,
        /// and all other content is unchanged since then.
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

/// Returns true if all bytes are 0.
pub fn is_zeros(content: &[u8]) -> bool {
    // A comparison of slices is fast even in a build without optimisation.
    static ZEROS: [u8; 4096] = [0; 4096];
    content
        .chunks(ZEROS.len())
        .all(|block| *block == ZEROS[..block.len()])
}

//! The error of all checks.

use std::io;
use std::path::{Path, PathBuf};

use crate::qcow2::Flaw;

/// Reason why a disk image or kernel is rejected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The file is not a usable image or kernel.
    #[error("{} cannot be used: {reason}", path.display())]
    Refused {
        /// Path of the file.
        path: PathBuf,
        /// Problem with the file, and what to do about it.
        reason: String,
    },
    /// The file could not be read.
    #[error("read {}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Cause of the failure.
        #[source]
        source: io::Error,
    },
}

impl InspectError {
    pub(super) fn new(path: &Path, flaw: Flaw) -> InspectError {
        let path = path.to_owned();
        match flaw {
            Flaw::Refused(reason) => InspectError::Refused { path, reason },
            Flaw::Read(source) => InspectError::Read { path, source },
        }
    }
}

//! The files that a change of pool has beside a disk. `disk_move.rs` describes their use.

use std::path::Path;

use super::has_entry;

pub(crate) const STAGED_FILE: &str = "moved.qcow2";
pub(crate) const ABANDONED_FILE: &str = "abandoned.qcow2";
pub(crate) const PREVIOUS_FILE: &str = "previous.qcow2";

/// Returns true if a folder has files of a change of pool, which may be in progress or may have been interrupted.
pub(crate) fn has_leftovers(folder: &Path) -> bool {
    [STAGED_FILE, ABANDONED_FILE, PREVIOUS_FILE]
        .iter()
        .any(|name| has_entry(&folder.join(name)).unwrap_or(false))
}

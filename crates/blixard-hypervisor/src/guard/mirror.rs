//! Commits the move of a running guest's disk to another pool (see `disk_move.rs`). The guard does that instead of the
//! node, because the guard lives as long as QEMU.

use std::fs::File;

use crate::disk_move::{self, MirrorRecord};
use crate::folder::{Folder, MIRROR_FILE, read_record};

#[derive(Default)]
pub(super) struct Mirror {
    /// True from a commit until QEMU has switched to the copy.
    is_committed: bool,
}

impl Mirror {
    /// Makes the copy the disk, while QEMU holds all writes back. Returns false if the node has withdrawn the copy.
    pub(super) fn commit(&mut self, folder: &Folder) -> bool {
        let Ok(Some(record)) = read_record::<MirrorRecord>(&folder.path().join(MIRROR_FILE)) else {
            return false;
        };
        self.is_committed = disk_move::commit(&record.folder).is_ok();
        if self.is_committed {
            // After a failure, the node flushes the folder again before it deletes the old file.
            let _ = File::open(&record.folder).and_then(|folder| folder.sync_all());
        }
        self.is_committed
    }

    /// Notes the end of the job. Returns true if the guest would go on with a file that is no longer its disk.
    pub(super) fn ended(&mut self, has_failed: bool) -> bool {
        std::mem::take(&mut self.is_committed) && has_failed
    }
}

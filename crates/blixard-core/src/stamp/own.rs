//! Says whether the node of a disk has the newest content, and asks that node to read the stamp again.

use super::order::Stamp;
use super::record::OwnCopy;
use crate::cluster::FeatureLevel;
use crate::{DiskId, State};

#[doc(hidden)]
impl State {
    /// Returns true if nodes write stamps. An earlier release would run a guest without changing them.
    pub fn has_stamps(&self) -> bool {
        self.level >= FeatureLevel::FIFTH
    }

    /// Returns the newest stamp that a disk is known to have had.
    pub fn head_of(&self, disk: DiskId) -> Option<&Stamp> {
        Some(&self.histories.get(&disk)?.head)
    }

    pub(crate) fn own_copy(&self, disk: DiskId) -> Option<OwnCopy> {
        Some(self.histories.get(&disk)?.own)
    }

    /// Returns true if the node of a disk has found that its own file is older than the head, or has unknown content.
    pub fn is_outdated(&self, disk: DiskId) -> bool {
        self.own_copy(disk) == Some(OwnCopy::Outdated)
    }

    /// Returns true if the file on the node of a disk is outdated, or if that node has never got the disk.
    pub(crate) fn lacks_its_content(&self, disk: DiskId) -> bool {
        matches!(
            self.own_copy(disk),
            Some(OwnCopy::Outdated | OwnCopy::Unwritten)
        )
    }

    /// Records whether the pool of a copy has been unavailable since the copy was chosen for a promotion.
    pub(crate) fn set_promotion_interrupted(&mut self, disk: DiskId, is_interrupted: bool) {
        let is_pending = self.storage.promotions.contains_key(&disk);
        if let Some(history) = self.histories.get_mut(&disk) {
            history.is_promotion_interrupted = is_pending && is_interrupted;
        }
    }

    pub(crate) fn set_own_copy(&mut self, disk: DiskId, own: OwnCopy) {
        if let Some(history) = self.histories.get_mut(&disk) {
            history.own = own;
        }
    }

    /// Asks the node of a disk to read the stamp again. An outdated disk stays outdated until then.
    pub(crate) fn reread_stamp(&mut self, disk: DiskId) {
        if self.own_copy(disk) == Some(OwnCopy::Current) {
            self.set_own_copy(disk, OwnCopy::Unread);
        }
    }
}

/// Returns true if a disk waits for its promotion, and a pool has been unavailable since the copy was chosen.
pub(crate) fn is_promotion_interrupted(state: &State, disk: DiskId) -> bool {
    let history = state.histories.get(&disk);
    state.storage.promotions.contains_key(&disk)
        && history.is_some_and(|history| history.is_promotion_interrupted)
}

/// Asks the node to read the stamp again of a disk whose pool was unavailable. The pool may have returned with other
/// content, so a user's acceptance of an outdated copy no longer holds.
pub(crate) fn reread_stamp_in_pool(state: &mut State, disk: DiskId) {
    if state.own_copy(disk) == Some(OwnCopy::Accepted) {
        state.set_own_copy(disk, OwnCopy::Outdated);
    }
    state.reread_stamp(disk);
    state.set_promotion_interrupted(disk, true);
}

//! The deletion of a replica. The leader may have dropped the replica before it knew of the loss of the disk's host.
//! So a complete replica goes only after the node of the disk has answered. A replica also stays while its VM has yet
//! to get one of its snapshots back.

use crate::cluster::FeatureLevel;
use crate::disk::{Original, Replica, StorageReport};
use crate::{DiskId, NodeId, State};

/// Facts about a replica that the state does not have.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeletionFacts {
    /// True if the replica has a complete point.
    pub has_point: bool,
    /// True if its folder has one of [`State::sought_snapshots`], or cannot be read while there are any.
    pub has_sought_snapshot: bool,
    /// Node that has answered after [`DeletionStep::Ask`].
    pub answering: Option<NodeId>,
    /// Node that has not answered after `DeletionStep::Ask`.
    pub silent: Option<NodeId>,
}

/// Reason why the file of a volume goes with its replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeFate {
    /// A user has deleted the volume.
    Deleted,
    /// Another node has the volume now.
    Moved,
}

/// Step for a replica that is to be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionStep {
    /// Do nothing for now.
    Wait,
    /// Find out whether this node answers.
    Ask(NodeId),
    /// Report that the replica stays, as the last copy within reach.
    Keep(StorageReport),
    /// Give the files to the trash, and then report that.
    Discard {
        /// Present if the folder of the volume goes too.
        volume: Option<VolumeFate>,
        /// The report.
        report: StorageReport,
    },
}

impl State {
    /// Returns the next step for this node's replica of a disk.
    pub fn plan_deletion(&self, disk: DiskId, me: NodeId, facts: DeletionFacts) -> DeletionStep {
        let replica = match self.replica(disk, me) {
            Some(replica) if !replica.is_wanted() => replica,
            _ => return DeletionStep::Wait,
        };
        let original = self.original_of(disk);

        if replica == Replica::Dropped && facts.has_point && self.may_use_replica(disk) {
            let is_last_copy = match original {
                Original::On(node) | Original::Promoting(node) => {
                    let was_asked = facts.answering == Some(node) || facts.silent == Some(node);
                    if !was_asked {
                        return DeletionStep::Ask(node);
                    }
                    facts.silent == Some(node)
                }
                Original::Missing(node) => node != Some(me),
                Original::Deleted => false,
            };
            // Below feature level 4, a node cannot report that it keeps the replica. So the deletion waits until the
            // disk's node answers.
            if is_last_copy && self.level < FeatureLevel::FOURTH {
                return DeletionStep::Wait;
            }
            if is_last_copy {
                return DeletionStep::Keep(StorageReport::Kept(disk));
            }
        }

        if facts.has_sought_snapshot {
            return DeletionStep::Wait;
        }

        let volume = match (replica, original) {
            (Replica::Retired, Original::Deleted) => Some(VolumeFate::Deleted),
            (Replica::Retired, _) => Some(VolumeFate::Moved),
            _ => None,
        };
        let report = StorageReport::Deleted(disk, replica);
        DeletionStep::Discard { volume, report }
    }
}

impl DeletionFacts {
    /// Records the result of [`DeletionStep::Ask`].
    pub fn record(&mut self, node: NodeId, has_answered: bool) {
        if has_answered {
            self.answering = Some(node);
        } else {
            self.silent = Some(node);
        }
    }
}

//! The history that the state has of each disk, and the reports that change it.

use serde::{Deserialize, Serialize};

use super::order::Stamp;

/// Record of a disk's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHistory {
    /// The newest stamp that the disk is known to have had.
    pub(crate) head: Stamp,
    /// Condition of the disk itself.
    #[serde(default, skip_serializing_if = "OwnCopy::is_current")]
    pub(crate) own: OwnCopy,
    /// True if a pool was unavailable between the choice of a copy and its promotion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_promotion_interrupted: bool,
}

/// Condition of a disk on its own node, as opposed to its replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnCopy {
    /// The disk's node has read the stamp, and found that the disk has the newest known content.
    #[default]
    Current,
    /// It may have changed, and its node has yet to read its stamp again.
    Unread,
    /// It is older than the head, or its content is unknown.
    Outdated,
    /// It is outdated, and a user has chosen to continue from it.
    Accepted,
    /// A recovery has given the volume to a node that has yet to write it. That node has no file if the recovery fails.
    Unwritten,
}

/// Report of a node about one of its own disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StampReport {
    /// The disk has this stamp.
    Current(Stamp),
    /// The disk has had this stamp, and no longer has that content.
    Outdated(Stamp),
}

/// Use of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskUse {
    /// A guest may write to it.
    Open,
    /// Nothing writes to it.
    AtRest,
}

impl OwnCopy {
    fn is_current(&self) -> bool {
        *self == Self::Current
    }
}

impl StampReport {
    /// Returns its stamp.
    pub fn stamp(&self) -> &Stamp {
        match self {
            Self::Current(stamp) | Self::Outdated(stamp) => stamp,
        }
    }
}

//! Stamps, and their order.
//!
//! ```text
//! branch 1   0 ── 1 ── 2 ── 3 ── 4 ── 5      the host is lost at 5
//!                      │
//! branch 2             0 ── 1 ── 2           a failover to the replica with point 2
//! ```
//!
//! An even position names fixed content: a point, or a disk at rest. An odd position is that of a disk which a guest has
//! open. Such a disk has all earlier content of its branch, and may have more.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::limits::{self, Checked};
use crate::{BranchId, DiskId, ImageId, PointMark, UnixMs, VolumeName};

/// Most branches in each of a stamp's lists `ancestors` and `replaced`. A copy whose branch has dropped out of the
/// lists counts as unrelated, and is kept.
const FORKS_MAX: usize = 16;
/// Position that no branch reaches. JavaScript still reads this number exactly.
const END_OF_BRANCH: u64 = 1 << 52;

/// Stretch of a disk's history in which only its guest has changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
struct Branch {
    /// Number, which is above that of each branch that was known at its start.
    number: u32,
    /// Id, which tells two branches of one number apart.
    id: BranchId,
}

/// Stands for all content from before a disk had stamps.
const UNSTAMPED: Branch = Branch {
    number: 0,
    id: BranchId([0; 8]),
};

/// An earlier branch, up to a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
struct Fork {
    branch: Branch,
    until: u64,
}

/// Place of one copy in the history of its disk.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Stamp {
    /// The disk.
    pub(crate) disk: DiskId,
    /// A new branch begins at each failover, move, restore, update and empty start, and after a crash of the host.
    branch: Branch,
    /// Counter that rises with each start, stop and point.
    position: u64,
    /// Branches from which this content has come, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ancestors: Vec<Fork>,
    /// Content that a user's command has replaced on the way here, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<Fork>,
    /// Time of day at which the disk had this position. It is for people, and orders nothing.
    pub(crate) at: UnixMs,
    /// Image below the root disk of a container. An update gives the disk another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    image: Option<Box<ImageId>>,
}

/// Stamp of one disk in a snapshot or backup.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PointStamp {
    /// Serial number of a volume; `null` for the VM's own disk.
    pub volume: Option<VolumeName>,
    /// The stamp.
    pub stamp: Stamp,
}

impl PointStamp {
    /// Names the disk of a stamp.
    pub fn new(volume: Option<VolumeName>, stamp: Stamp) -> Self {
        Self { volume, stamp }
    }
}

/// Returns the highest position of a branch in a list.
fn reach(forks: &[Fork], branch: Branch) -> Option<u64> {
    let of_branch = forks.iter().filter(|fork| fork.branch == branch);
    of_branch.map(|fork| fork.until).max()
}

/// Sorts a list, and leaves the highest position of each of the newest branches.
fn keep_newest(forks: &mut Vec<Fork>) {
    forks.sort_by_key(|fork| std::cmp::Reverse((fork.branch.number, fork.branch.id, fork.until)));
    forks.dedup_by_key(|fork| fork.branch);
    forks.truncate(FORKS_MAX);
}

#[doc(hidden)]
impl Stamp {
    /// Begins a branch that has come from no other.
    pub(crate) fn new(disk: DiskId, number: u32, id: BranchId, at: UnixMs) -> Self {
        Self {
            disk,
            branch: Branch { number, id },
            position: 0,
            ancestors: Vec::new(),
            replaced: Vec::new(),
            at,
            image: None,
        }
    }

    /// Returns the stamp that stands for a copy which an earlier release has written without a stamp.
    pub(crate) fn of_unstamped(disk: DiskId) -> Self {
        Self::new(disk, UNSTAMPED.number, UNSTAMPED.id, UnixMs(0))
    }

    /// Records that a new branch begins with the content of another copy.
    pub(crate) fn descend_from(&mut self, origin: &Self) {
        self.ancestors = origin.lineage();
        keep_newest(&mut self.ancestors);
        self.replaced.extend(&origin.replaced);
        keep_newest(&mut self.replaced);
    }

    /// Records that a user's command has replaced the content of another copy.
    pub(crate) fn replace(&mut self, earlier: &Self) {
        self.replaced.extend(earlier.lineage());
        self.replaced.extend(&earlier.replaced);

        // Content that is among the ancestors was not replaced. `None` sorts below every position.
        let ancestors = &self.ancestors;
        self.replaced
            .retain(|fork| reach(ancestors, fork.branch) < Some(fork.until));
        keep_newest(&mut self.replaced);
    }

    /// Returns a stamp that stands for all content of this branch.
    pub fn at_end_of_branch(&self) -> Self {
        Self {
            position: END_OF_BRANCH,
            ..self.clone()
        }
    }

    /// Returns this branch up to this position, and then the ancestors.
    fn lineage(&self) -> Vec<Fork> {
        let own = Fork {
            branch: self.branch,
            until: self.position,
        };
        [own].into_iter().chain(self.ancestors.clone()).collect()
    }

    /// Returns the disk.
    pub fn disk(&self) -> DiskId {
        self.disk
    }

    /// Returns the time of day at which the disk had this position.
    pub fn at(&self) -> UnixMs {
        self.at
    }

    pub(crate) fn image(&self) -> Option<ImageId> {
        self.image.as_deref().copied()
    }

    /// Sets the image below a container's root disk. It is boxed to keep the many stamps without an image small.
    pub(crate) fn set_image(&mut self, image: Option<ImageId>) {
        self.image = image.map(Box::new);
    }

    /// Returns true if a guest may have written to the copy since it got this stamp.
    pub fn is_open(&self) -> bool {
        self.position % 2 == 1
    }

    /// Returns the stamp at the next position.
    fn next(&self, at: UnixMs) -> Self {
        Self {
            position: self.position.saturating_add(1),
            at,
            ..self.clone()
        }
    }

    /// Returns the stamp with which a guest may write to the disk.
    pub(crate) fn opened(self, at: UnixMs) -> Self {
        if self.is_open() { self } else { self.next(at) }
    }

    /// Returns the stamp of the disk after its guest has ended.
    pub(crate) fn closed(self, at: UnixMs) -> Self {
        if self.is_open() { self.next(at) } else { self }
    }

    /// Returns the stamp of a point that is taken now, and the stamp that the disk gets once that point is fixed.
    pub fn split_at_point(&self, at: UnixMs) -> (Self, Self) {
        if !self.is_open() {
            return (self.clone(), self.clone());
        }
        let point = self.next(at);
        let disk = point.next(at);
        (point, disk)
    }

    /// Derives a mark from this stamp. No hypervisor tracks changed blocks under that mark.
    pub(crate) fn unused_mark(&self) -> PointMark {
        let mut mark = PointMark([0; 8]);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.disk.0).update(&self.branch.id.0);
        hasher.update(&self.position.to_le_bytes());
        hasher.finalize_xof().fill(&mut mark.0);
        mark
    }

    /// Returns a key that sorts copies of one disk from old to new.
    pub fn order(&self) -> (u32, u64) {
        (self.branch.number, self.position)
    }

    pub(crate) fn is_on_branch_of(&self, other: &Self) -> bool {
        self.branch == other.branch
    }

    /// Returns true if the operation with this id has begun the branch.
    pub fn has_begun_with(&self, id: BranchId) -> bool {
        self.branch.id == id
    }

    /// Returns the highest position of a branch whose content this copy has.
    fn reach_on(&self, branch: Branch) -> Option<u64> {
        if branch == self.branch {
            return Some(self.position);
        }
        reach(&self.ancestors, branch)
    }

    /// Returns true if this copy equals another, or was reached from it by the guest's writes alone.
    pub fn contains(&self, other: &Self) -> bool {
        // One failover or restore gives the same branch to all disks of a VM.
        self.disk == other.disk && self.reach_on(other.branch) >= Some(other.position)
    }

    /// Returns true if this copy contains another, or if a user has replaced the other on the way here.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let has_replaced = reach(&self.replaced, other.branch) >= Some(other.position);
        self.contains(other) || (self.disk == other.disk && has_replaced)
    }

    /// Returns true if `known` shows that the disk has moved on from this copy: to a later position on the same branch,
    /// or to another branch whose number is at least as high.
    pub(crate) fn is_behind(&self, known: &Self) -> bool {
        if self.is_on_branch_of(known) {
            return self.position < known.position;
        }
        self.branch.number <= known.branch.number
    }

    /// Returns the `order` of the newest content that this copy shares with `present`, or `None` if they are unrelated.
    /// If this copy is on the branch of `present` or contains it, returns the copy's own `order`.
    pub(crate) fn last_in_common(&self, present: &Self) -> Option<(u32, u64)> {
        if self.is_on_branch_of(present) || self.contains(present) {
            return Some(self.order());
        }
        let shared = present.lineage().into_iter().filter_map(|fork| {
            let position = self.reach_on(fork.branch)?.min(fork.until);
            Some((fork.branch.number, position))
        });
        shared.max()
    }

    pub(crate) fn check(&self) -> Checked {
        let forks = self.ancestors.len().max(self.replaced.len());
        limits::at_most("earlier branches in a stamp", forks, FORKS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UnixMs = UnixMs(0);

    fn branch(number: u8) -> Stamp {
        Stamp::new(DiskId([1; 16]), number.into(), BranchId([number; 8]), NOW)
    }

    fn at_position(stamp: &Stamp, position: u64) -> Stamp {
        Stamp {
            position,
            ..stamp.clone()
        }
    }

    fn fork(number: u8, origin: &Stamp) -> Stamp {
        let mut stamp = branch(number);
        stamp.descend_from(origin);
        stamp
    }

    #[test]
    fn a_failover_contains_its_point_and_not_the_later_writes() {
        let first = branch(1);
        let second = fork(2, &at_position(&first, 4));

        assert!(second.contains(&at_position(&first, 4)));
        assert!(!second.supersedes(&at_position(&first, 5)));
        assert!(!at_position(&first, 9).contains(&second));
        assert!(at_position(&first, 9).is_behind(&second));
    }

    #[test]
    fn a_restore_supersedes_the_replaced_content_and_does_not_contain_it() {
        let first = branch(1);
        let mut restored = fork(2, &at_position(&first, 2));
        restored.replace(&at_position(&first, 8));
        let later = fork(3, &restored);

        assert!(later.supersedes(&at_position(&first, 8)));
        assert!(!later.contains(&at_position(&first, 8)));
        assert!(!later.supersedes(&at_position(&first, 10)));
        assert_eq!(at_position(&first, 8).last_in_common(&later), Some((1, 2)));
    }

    #[test]
    fn a_copy_of_another_disk_is_unrelated_also_on_the_same_branch() {
        let mut own = at_position(&branch(2), 8);
        own.replace(&branch(1));
        for number in [1, 2] {
            let volume = Stamp {
                disk: DiskId([2; 16]),
                ..branch(number)
            };
            assert!(own.supersedes(&branch(number)));
            assert!(!own.contains(&volume) && !own.supersedes(&volume));
        }
    }

    #[test]
    fn a_point_lies_between_two_stamps_of_its_open_disk() {
        let open = branch(1).opened(NOW);
        let (point, disk) = open.split_at_point(NOW);

        assert!(!open.contains(&point) && !point.contains(&disk));
        assert!(disk.is_open() && !point.is_open());
        assert_eq!(point.split_at_point(NOW), (point.clone(), point));
    }

    #[test]
    fn a_branch_that_has_left_the_list_counts_as_unrelated() {
        let first = branch(1);
        let mut stamp = first.clone();
        for number in 2..=FORKS_MAX as u8 + 1 {
            stamp = fork(number, &stamp);
        }
        assert!(stamp.contains(&first));

        let next = fork(99, &stamp);
        assert!(!next.supersedes(&first) && next.check().is_ok());
    }
}

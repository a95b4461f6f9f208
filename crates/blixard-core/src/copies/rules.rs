//! The first rule in `mod.rs`: a copy is overwritten or expires only in favour of a descendant, or by a command that
//! names it.

use crate::point::{Point, PointInfo};
use crate::stamp::{OwnCopy, Stamp, Uptime};
use crate::vm::BackupPolicy;
use crate::{DiskId, PointId, State, UnixMs, VmId};

/// Decision about a replica that is to get a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overwrite {
    /// The point may take the place of its content.
    Allowed,
    /// The replica has writes that no other copy is known to have. It goes to the trash, and a new one begins.
    SetAside,
}

/// A backup of a VM, as its retention sees it.
#[derive(Debug, Clone)]
pub struct BackupAge {
    /// Its point.
    pub point: Point,
    /// Schedule that has made it. Without one, only a user deletes the backup.
    pub policy: Option<BackupPolicy>,
}

impl Point {
    /// Returns a key that sorts the points of one VM from old to new. The time of day orders only equal content, and the
    /// points of earlier releases.
    #[doc(hidden)]
    pub fn order(&self) -> (Option<(u32, u64)>, UnixMs) {
        (self.own_stamp().map(Stamp::order), self.created_at)
    }

    fn supersedes(&self, copy: &Stamp) -> bool {
        self.stamps.iter().any(|disk| disk.stamp.supersedes(copy))
    }
}

impl PointInfo {
    /// Returns an upper bound of the age of a replica's point. It is unknown after a reboot of the replica's host.
    pub fn age_ms(&self, now: Uptime) -> Option<u64> {
        now.since_ms(self.asked_uptime?)
    }
}

#[doc(hidden)]
impl State {
    /// Decides whether the point `incoming` may overwrite a replica with the stamp `held`. The replica's folder has the
    /// snapshots `in_folder`.
    pub fn plan_overwrite(
        &self,
        held: Option<&Stamp>,
        incoming: &Stamp,
        in_folder: &[PointId],
    ) -> Overwrite {
        let Some(held) = held else {
            return Overwrite::Allowed;
        };
        // A salvage saves the last writes before a failover as a snapshot, which only the old node has until the VM
        // collects it. That node's pool may have returned without the snapshot since the report, so the snapshot counts
        // only if it is in the folder.
        if incoming.supersedes(held)
            || is_in_snapshot(self, held, |snapshot| in_folder.contains(&snapshot))
        {
            return Overwrite::Allowed;
        }
        Overwrite::SetAside
    }

    /// Returns true if a copy may expire: the disk is at hand and has superseded it, or a user has deleted the disk.
    /// A copy of an earlier release has no stamp.
    pub fn may_expire(&self, disk: DiskId, copy: Option<&Stamp>) -> bool {
        if self.needs_its_copies(disk) {
            return false;
        }
        let Some(history) = self.histories.get(&disk) else {
            return true;
        };
        let unstamped = Stamp::of_unstamped(disk);
        let copy = copy.unwrap_or(&unstamped);

        // Points of an open disk are not reported, so their stamps may be ahead of the head. An open head therefore
        // stands for all content of its branch.
        let head = match &history.head {
            head if head.is_open() => &head.at_end_of_branch(),
            head => head,
        };
        let is_superseded = history.own == OwnCopy::Current && head.supersedes(copy);
        is_superseded || is_in_snapshot(self, copy, |_| true)
    }

    /// Returns true if each disk of a point is superseded by one of the `kept` points, or may expire without them.
    pub(crate) fn may_expire_point(&self, vm: VmId, point: &Point, kept: &[&Point]) -> bool {
        if point.stamps.is_empty() {
            // Among the points of earlier releases, only the time of day tells which one is the last.
            let disk = DiskId::of_vm(vm);
            let has_later_point = kept.iter().any(|other| {
                let is_later = other.stamps.is_empty() && other.created_at >= point.created_at;
                is_later || other.supersedes(&Stamp::of_unstamped(disk))
            });
            return has_later_point || self.may_expire(disk, None);
        }
        point.stamps.iter().all(|disk| {
            kept.iter().any(|other| other.supersedes(&disk.stamp))
                || self.may_expire(disk.stamp.disk, Some(&disk.stamp))
        })
    }

    /// Returns the backups that the retention of a VM deletes after it has made the backup `newest`.
    ///
    /// The last backup of a branch that was lost stays, whatever its age.
    pub fn plan_retention<'a>(
        &self,
        vm: VmId,
        backups: &'a [BackupAge],
        newest: &Point,
    ) -> Vec<&'a Point> {
        let mut scheduled = Vec::new();
        for backup in backups {
            if let Some(policy) = &backup.policy {
                scheduled.push((&backup.point, policy.clone()));
            }
        }
        scheduled.sort_by_key(|(point, _)| std::cmp::Reverse(point.created_at));
        let times: Vec<_> = scheduled
            .iter()
            .map(|(point, policy)| (point.created_at, policy.clone()))
            .collect();

        let mut due = Vec::new();
        for position in self.expired_backups(vm, &times, newest.created_at) {
            let point = scheduled[position].0;
            // A backup that is attached to a guest stays for now. The retention after a later backup deletes it.
            if point.id != newest.id && self.check_not_attached(point.id).is_ok() {
                due.push(point);
            }
        }
        let mut kept: Vec<&Point> = backups.iter().map(|backup| &backup.point).collect();
        kept.retain(|point| due.iter().all(|other| other.id != point.id));

        // Newest first: the last backup of a lost branch joins `kept`, and then supersedes the earlier backups of that
        // branch, which may expire.
        due.sort_by_key(|point| std::cmp::Reverse(point.order()));
        let mut expired = Vec::new();
        for point in due {
            if self.may_expire_point(vm, point, &kept) {
                expired.push(point);
            } else {
                kept.push(point);
            }
        }
        expired
    }

    /// Returns true if a copy has every write that a guest has ever made to its disk.
    pub fn has_all_writes(&self, copy: &Stamp) -> bool {
        let Some(history) = self.histories.get(&copy.disk) else {
            return false;
        };
        // A guest that is protected by HA starts only after the cluster has recorded its open stamps. Any other guest
        // may be writing although the head is still closed.
        let is_head_final = self
            .vm_with_disk(self.group_id_of(copy.disk))
            .is_none_or(|vm| {
                vm.is_run_over() || self.availability.protections.contains_key(&vm.id)
            });
        let is_read = matches!(history.own, OwnCopy::Current | OwnCopy::Outdated);
        is_head_final
            && is_read
            && !history.head.is_open()
            && copy.is_on_branch_of(&history.head)
            && copy.contains(&history.head)
    }
}

/// Returns true if a snapshot that no schedule deletes has all content of a copy. A snapshot that the VM has not
/// collected yet counts if `is_there` accepts it.
fn is_in_snapshot(state: &State, copy: &Stamp, is_there: impl Fn(PointId) -> bool) -> bool {
    let vm = match state.storage.volumes.get(&copy.disk) {
        Some(volume) => volume.vm,
        None => Some(copy.disk.owning_vm()),
    };
    let listed = vm.into_iter().flat_map(|vm| &state.points_of(vm).snapshots);
    let listed = listed.filter(|snapshot| snapshot.schedule.is_none());
    let salvages = state.storage.salvages.values();
    // A salvage without a name has the last writes before a failover. One with a name stands for an earlier snapshot.
    let last_writes = salvages.filter(|salvage| salvage.name.is_none());
    let uncollected = last_writes.filter_map(|salvage| salvage.saved.as_ref());

    listed
        .map(|snapshot| &snapshot.point)
        .chain(uncollected.filter(|point| is_there(point.id)))
        .flat_map(|point| &point.stamps)
        .any(|disk| disk.stamp.contains(copy))
}

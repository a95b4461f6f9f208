//! The stamps that the node of a disk writes, and their reports.
//!
//! A node writes a stamp first, and reports it afterwards. It reports when a guest begins or ends, and when a branch
//! begins. The stamps of points change too often for Raft's log, so the node only notes them in its data directory.
//!
//! A stamp is open while a guest may write to the disk, and closed otherwise. A branch is an unbroken line of writes: a
//! new one begins whenever a disk continues from a copy, and after a crash of the host.

use super::file::{FoundStamps, StampFile};
use super::images::{check_image_of_copy, image_for_stamp};
use super::refusal::CopiesRefusal;
use crate::disk::{Replica, StorageReport};
use crate::stamp::{self, DiskHistory, DiskUse, OwnCopy, Stamp, StampReport};
use crate::vm::Phase;
use crate::{Answer, BootId, BranchId, DiskId, ImageId, NodeId, Outcome, State, UnixMs, VmId};

/// Facts of a node at the moment at which it writes a stamp.
#[derive(Debug, Clone, Copy)]
pub struct Occasion {
    /// Id for a branch, if one begins.
    pub branch: BranchId,
    /// Boot of the host.
    pub boot: BootId,
    /// Time of day.
    pub at: UnixMs,
}

#[doc(hidden)]
impl State {
    /// Returns `AtRest` if nothing can write to a disk now, and otherwise `Open`.
    pub fn use_of(&self, disk: DiskId) -> DiskUse {
        let group = self.disk_group(self.group_id_of(disk));
        match group.and_then(|group| self.version_at_rest(&group)) {
            Some(_) => DiskUse::AtRest,
            None => DiskUse::Open,
        }
    }

    /// Returns true if a disk is on this node, and no deletion, restore or promotion is replacing the disk.
    pub fn is_settled_on(&self, disk: DiskId, node: NodeId) -> bool {
        let is_there = match (self.storage.volumes.get(&disk), self.disks.get(&disk)) {
            (Some(volume), _) => volume.is_made && volume.node == Some(node),
            (None, Some(record)) => record.holders.contains(&node),
            (None, None) => false,
        };
        let vm = self.vm_with_disk(self.group_id_of(disk));
        let is_replaced =
            vm.is_some_and(|vm| vm.desired.deleting || self.points_of(vm.id).is_restoring());

        is_there
            && !is_replaced
            && !self.storage.promotions.contains_key(&disk)
            && self.pools.obstacle_of_copy(node, disk).is_none()
    }

    /// Returns true if a node has to read the stamp of one of its disks, and to report it.
    pub fn is_stamp_due(&self, disk: DiskId, me: NodeId) -> bool {
        if !self.has_stamps() {
            return false;
        }
        let is_known = self.histories.get(&disk).is_some_and(|history| {
            history.own == OwnCopy::Current && !contradicts_use(self, &history.head)
        });
        !is_known && self.is_settled_on(disk, me)
    }

    /// Returns the stamp that a node has to give one of its own disks for a use.
    ///
    /// # Errors
    /// The report that the disk is outdated: its content is behind the newest stamp known for it, or its image was
    /// deleted. No guest may use that disk, and no point may be taken of it.
    pub fn stamp_own_disk(
        &self,
        disk: DiskId,
        found: &FoundStamps,
        usage: DiskUse,
        occasion: Occasion,
    ) -> Result<StampFile, StampReport> {
        let mut stamp = present_stamp(self, disk, found, occasion)?;
        if check_image_of_copy(self, disk, Some(&stamp)).is_err() {
            let written = self.head_of(disk).into_iter().chain(found.stamp());
            let newest = written.max_by_key(|stamp| stamp.order());
            return Err(StampReport::Outdated(newest.cloned().unwrap_or(stamp)));
        }

        // A stamp that is still open from an earlier boot means that the host has crashed. The disk may then lack
        // writes that its points already have, so a new branch begins.
        let opened_in = found.beside.as_ref().and_then(|file| file.opened_in);
        if stamp.is_open() && opened_in != Some(occasion.boot) {
            stamp = begin_branch(self, disk, Some(&stamp), None, occasion);
        }

        Ok(match usage {
            DiskUse::AtRest => StampFile::new(stamp.closed(occasion.at)),
            DiskUse::Open => StampFile {
                opened_in: Some(occasion.boot),
                ..StampFile::new(stamp.opened(occasion.at))
            },
        })
    }

    /// Returns the first stamp of a disk that a restore has written. A root disk then lies on `image`.
    pub fn stamp_of_restore(
        &self,
        disk: DiskId,
        origin: Option<&Stamp>,
        replaced: Option<&Stamp>,
        image: ImageId,
        occasion: Occasion,
    ) -> Stamp {
        let mut stamp = begin_branch(self, disk, origin, replaced, occasion);
        if stamp.image().is_some() {
            stamp.set_image(Some(image));
        }
        stamp
    }

    /// Returns the stamp with which a promoted replica becomes the disk. `displaced` is the disk that it replaces at a
    /// user's command. A copy of an earlier release stays without a stamp, unless the disk has had one.
    pub fn stamp_of_promotion(
        &self,
        disk: DiskId,
        replica: Option<&Stamp>,
        displaced: Option<&Stamp>,
        occasion: Occasion,
    ) -> Option<Stamp> {
        if replica.is_none() && self.head_of(disk).is_none() {
            return None;
        }
        // An earlier attempt has begun the branch.
        if replica.is_some_and(|stamp| stamp.has_begun_with(occasion.branch)) {
            return replica.cloned();
        }

        // The target of a committed migration has all writes, so the new branch descends from the whole old branch.
        // Other replicas may have got later points of the paused guest, and those must not count as newer content.
        let vm = self.group_id_of(disk).owning_vm();
        let migration = self.moves.active.get(&vm);
        let whole_branch = replica.map(Stamp::at_end_of_branch);
        let origin = match migration {
            Some(migration) if migration.is_committed() => whole_branch.as_ref(),
            _ => replica,
        };
        Some(begin_branch(self, disk, origin, displaced, occasion))
    }

    /// Returns true if the replica that was chosen for a promotion still has the chosen content, as far as is known.
    ///
    /// A pool that becomes unavailable during the promotion may be mounted again with older content. The result is then
    /// false. The node still promotes the replica, but changes neither its stamp nor the noted stamp. So the disk
    /// counts as outdated, and no guest starts on it until a user has chosen again.
    pub fn is_as_chosen(&self, disk: DiskId, found: &FoundStamps) -> bool {
        !(stamp::is_promotion_interrupted(self, disk) && found.has_gone_back())
    }

    /// Returns the report that the replicas of an interrupted promotion have no common point, and so are no longer
    /// whole. Returns `None` unless the state still counts such a replica as whole.
    pub fn report_of_lost_point(&self, disks: &[DiskId], me: NodeId) -> Option<StorageReport> {
        let is_news = disks.iter().any(|disk| {
            stamp::is_promotion_interrupted(self, *disk)
                && self.replica(*disk, me).is_some_and(Replica::is_whole)
        });
        if !is_news {
            return None;
        }
        Some(StorageReport::Copied {
            disks: disks.to_vec(),
            is_whole: false,
        })
    }

    /// Returns the content that a restore replaces in the folder of one of this node's disks.
    pub fn replaced_by_restore(&self, disk: DiskId, found: &FoundStamps) -> Option<Stamp> {
        match found.stamp() {
            Some(stamp) => Some(stamp.clone()),
            None if found.noted.is_none() && self.head_of(disk).is_none() => {
                Some(Stamp::of_unstamped(disk))
            }
            None => None,
        }
    }

    /// Checks that a root disk has its newest content, before the update of a container to a new image replaces that
    /// disk. The pool may have lost or changed the file since the user asked for the update. `found` is `None` for a
    /// missing file.
    ///
    /// # Errors
    /// The reason for which the update fails.
    pub fn check_root_is_newest(
        &self,
        vm: VmId,
        found: Option<&FoundStamps>,
    ) -> Result<(), String> {
        let head = self.head_of(DiskId::of_vm(vm));
        let is_newest = match found {
            None => !self.is_disk_made(vm),
            Some(found) => {
                // An earlier attempt may have left its new disk without a stamp.
                let is_old = match (found.stamp(), head) {
                    (Some(own), Some(head)) => own.is_behind(head),
                    _ => false,
                };
                !is_old && !found.has_gone_back()
            }
        };
        if is_newest {
            return Ok(());
        }
        Err("its root disk is lost, or is an old copy: see `blixard vm recover`".to_owned())
    }

    /// Checks the stamp of a disk against that of its replica. Fails with the report that the disk is outdated if the
    /// replica has later content, as after the return of an old data directory.
    pub fn check_source_stamp(own: &Stamp, replica: &Stamp) -> Result<(), StampReport> {
        if replica.contains(own) && !own.contains(replica) {
            // The guest may have written on after the replica's point.
            return Err(StampReport::Outdated(replica.clone().opened(replica.at)));
        }
        Ok(())
    }
}

/// Returns true if a stamp is closed although a guest runs on its disk, or open although no guest uses its disk.
fn contradicts_use(state: &State, stamp: &Stamp) -> bool {
    let Some(vm) = state.vm_with_disk(state.group_id_of(stamp.disk)) else {
        return stamp.is_open();
    };
    if stamp.is_open() {
        return vm.is_run_over();
    }
    let observed = vm.observed.as_ref();
    observed.is_some_and(|observed| observed.phase == Phase::Running)
        && state.use_of(stamp.disk) == DiskUse::Open
}

/// Returns the stamp of the data that a node has found in the folder of one of its own disks.
///
/// The data is outdated if it is behind the cluster's head or the node's own note, unless a user has accepted that.
fn present_stamp(
    state: &State,
    disk: DiskId,
    found: &FoundStamps,
    occasion: Occasion,
) -> Result<Stamp, StampReport> {
    let mut noted = found.noted.clone();
    if found.has_lost_segments() {
        // The lost segments had writes from after the noted stamp.
        noted = noted.map(|stamp| stamp.clone().opened(stamp.at));
    }
    let all_known = state.head_of(disk).into_iter().chain(&noted);
    let Some(known) = all_known.max_by_key(|stamp| stamp.order()) else {
        return Ok(match found.stamp() {
            Some(stamp) => stamp.clone(),
            // The disk is new, or an earlier release has made it.
            None => begin_branch(
                state,
                disk,
                Some(&Stamp::of_unstamped(disk)),
                None,
                occasion,
            ),
        });
    };

    match found.stamp() {
        Some(stamp) if !stamp.is_behind(known) => Ok(stamp.clone()),
        stamp if state.own_copy(disk) == Some(OwnCopy::Accepted) => {
            Ok(branch_after(state, disk, stamp, Some(known), occasion))
        }
        _ => Err(StampReport::Outdated(known.clone())),
    }
}

/// Returns the first stamp of a disk that continues from the copy `origin`. `replaced` is the content that a user's
/// command has chosen to replace. Content that was lost is not replaced, so its copies stay.
fn begin_branch(
    state: &State,
    disk: DiskId,
    origin: Option<&Stamp>,
    replaced: Option<&Stamp>,
    occasion: Occasion,
) -> Stamp {
    let mut stamp = branch_after(state, disk, origin, replaced, occasion);
    if let Some(replaced) = replaced {
        stamp.replace(replaced);
    }
    stamp
}

/// Begins a branch whose number is also above that of `other`.
fn branch_after(
    state: &State,
    disk: DiskId,
    origin: Option<&Stamp>,
    other: Option<&Stamp>,
    occasion: Occasion,
) -> Stamp {
    let known = [state.head_of(disk), origin, other].into_iter().flatten();
    let highest = known.map(|stamp| stamp.order().0).max();
    let number = highest.unwrap_or(0).saturating_add(1);

    let mut stamp = Stamp::new(disk, number, occasion.branch, occasion.at);
    stamp.set_image(image_for_stamp(state, disk, origin));
    if let Some(origin) = origin {
        stamp.descend_from(origin);
    }
    stamp
}

/// Returns true if the copy that a node has to promote has returned incomplete with its pool.
pub(super) fn has_lost_its_point(state: &State, disk: DiskId, node: NodeId) -> bool {
    stamp::is_promotion_interrupted(state, disk)
        && !state.replica(disk, node).is_some_and(Replica::is_whole)
}

/// Applies the report of a node about one of its own disks. The reported stamp becomes the head of the disk's history.
pub(crate) fn report_stamp(state: &mut State, node: NodeId, report: &StampReport) -> Outcome {
    let stamp = report.stamp();
    let disk = stamp.disk;
    stamp.check()?;
    if state.node_of_disk(disk) != Some(node) || !state.is_settled_on(disk, node) {
        return Err(CopiesRefusal::DiskIsElsewhere { disk, node }.into());
    }

    let history = state.histories.entry(disk).or_insert(DiskHistory {
        head: stamp.clone(),
        own: OwnCopy::Unread,
        is_promotion_interrupted: false,
    });
    // Reports may overtake each other.
    if stamp.is_behind(&history.head) {
        return Err(CopiesRefusal::OutdatedStamp { disk }.into());
    }
    let was_outdated = history.own == OwnCopy::Outdated;
    history.head = stamp.clone();
    history.own = match report {
        StampReport::Current(_) => OwnCopy::Current,
        StampReport::Outdated(_) if history.own == OwnCopy::Accepted => OwnCopy::Accepted,
        StampReport::Outdated(_) => OwnCopy::Outdated,
    };

    // The snapshots of a VM lie beside its disk, and have gone back with it.
    if history.own == OwnCopy::Outdated {
        state.seek_snapshots_again(disk.owning_vm());
    } else if was_outdated {
        // The disk is current again, so its pool is back with the newest content, which may have the lost snapshots.
        state.seek_lost_snapshots(disk.owning_vm(), stamp.at);
    }
    if let Some(image) = state.image_in_report(report) {
        state.follow_root_disk(disk.owning_vm(), image);
    }
    Ok(Answer::Done)
}

/// Makes the node of a VM that has just become protected by HA read its closed stamps again. For a protected VM, a
/// closed head proves that no guest has written since. But a guest that started without protection may not have
/// reported its open stamps.
pub(crate) fn reread_stamps_of_unheard_guest(state: &mut State, vm: VmId) {
    if !state.vms[&vm].may_have_guest() {
        return;
    }
    for disk in state.disks_of_guest(vm) {
        if state.head_of(disk).is_some_and(|head| !head.is_open()) {
            state.reread_stamp(disk);
        }
    }
}

/// Checks that each history belongs to a disk.
pub(crate) fn check_histories(state: &State) -> Result<(), String> {
    for (disk, history) in &state.histories {
        let exists =
            state.storage.volumes.contains_key(disk) || state.vm_with_disk(*disk).is_some();
        if !exists || history.head.disk != *disk {
            return Err(format!("the unknown disk {disk} has a history"));
        }
    }
    Ok(())
}

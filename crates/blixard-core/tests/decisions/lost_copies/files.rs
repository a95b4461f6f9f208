//! The folders of disks and replicas, and the trash.

use std::collections::BTreeMap;

use blixard_core::copies::{FoundStamps, ReplicaCopy, StampFile};
use blixard_core::stamp::KeptTime;
use blixard_core::steps::PointInfo;
use blixard_core::{DiskId, DiskOwner, ImageId, NodeId, Placement, Point, PointId, PointMark};

use super::World;
use super::clocks::DAY_MS;
use super::hosts::is_running;
use super::pools::Place;

/// Content of a disk: the true time of its last write.
pub(super) type Content = u64;

/// The folder of a disk or replica.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct File {
    /// Number of its folder in a pool. It follows the file through promotions and the trash.
    pub(super) inode: u64,
    pub(super) content: Content,
    /// Content at the last checkpoint, if a stream has brought later writes.
    pub(super) before_stream: Option<Content>,
    /// Earlier content with which the pool of the file has last returned.
    pub(super) rolled_back_to: Option<Content>,
    /// Image on which the own disk of a VM truly lies.
    pub(super) image: Option<ImageId>,
    pub(super) snapshots: BTreeMap<PointId, SavedPoint>,
    /// The hypervisor's records of changes, each with the content from which it counts.
    pub(super) marks: BTreeMap<PointMark, Content>,
    /// The stamp beside the data, and its note in the data directory.
    pub(super) stamps: FoundStamps,
    /// Point of a replica without a stamp, in the data directory.
    pub(super) recorded: Option<PointInfo>,
    /// True for a replica that has gone back to before the upgrade. Its record is gone, and its pool has no stamp, so
    /// nothing shows that the replica is complete.
    pub(super) has_lost_its_point: bool,
    pub(super) place: Place,
}

/// A snapshot or backup.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct SavedPoint {
    pub(super) point: Point,
    pub(super) contents: BTreeMap<DiskId, Content>,
    pub(super) image: Option<ImageId>,
}

/// An entry of the trash.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Trashed {
    pub(super) disk: DiskId,
    pub(super) file: File,
    pub(super) owner: Option<DiskOwner>,
    pub(super) is_forgotten: bool,
    kept: KeptTime,
    /// True time of its arrival.
    trashed_ms: u64,
}

impl File {
    /// Returns true if the pool of the file has lost writes, and nothing has written to the file since.
    pub(super) fn is_rolled_back(&self) -> bool {
        self.rolled_back_to == Some(self.content)
    }

    pub(super) fn write_stamp(&mut self, file: StampFile) {
        self.stamps.noted_point = file.point;
        self.stamps.noted = Some(file.stamp.clone());
        self.stamps.beside = Some(file);
    }

    pub(super) fn forget_note(&mut self) {
        self.stamps.noted = None;
        self.stamps.noted_point = None;
    }

    /// Returns the point and the stamp of a complete replica.
    pub(super) fn replica(&self) -> Option<ReplicaCopy> {
        self.stamps.replica(self.recorded)
    }

    /// Gives the file a point, or takes its point away. Its stamp stays.
    pub(super) fn set_point(&mut self, point: Option<PointInfo>) {
        let Some(file) = self.stamps.beside.take() else {
            self.forget_note();
            self.recorded = point;
            return;
        };
        self.recorded = None;
        self.write_stamp(StampFile {
            point,
            opened_in: None,
            ..file
        });
    }
}

impl World {
    /// Moves a file to the trash.
    pub(super) fn discard(
        &mut self,
        node: NodeId,
        disk: DiskId,
        file: Option<File>,
        is_forgotten: bool,
    ) {
        let Some(file) = file else { return };
        if file.place == Place::Gone || self.state.is_purged(disk) {
            return;
        }
        self.add_to_trash(node, disk, file, self.state.owner_of(disk), is_forgotten);
    }

    pub(super) fn add_to_trash(
        &mut self,
        node: NodeId,
        disk: DiskId,
        file: File,
        owner: Option<DiskOwner>,
        is_forgotten: bool,
    ) {
        let entry = Trashed {
            disk,
            owner: owner.map(|owner| self.state.owner_of_copy(owner, file.stamps.stamp())),
            file,
            is_forgotten,
            kept: KeptTime::new(self.uptime_of(node)),
            trashed_ms: self.now_ms,
        };
        let id = self.new_id();
        self.host(node).trash.insert(id, entry);
    }

    pub(super) fn discard_strays(&mut self, node: NodeId) {
        for disk in Vec::from_iter(self.hosts[&node].disks.keys().copied()) {
            let vm = disk.owning_vm();
            let is_known = match self.hosts[&node].vms.get(&vm) {
                Some(found) => {
                    let epoch = found.epoch;
                    is_running(found) || self.state.knows_vm_folder(vm, Placement { node, epoch })
                }
                None => self.state.knows_folder(disk, node),
            };
            if !is_known {
                self.host(node).vms.remove(&vm);
                let file = self.host(node).disks.remove(&disk);
                self.discard(node, disk, file, true);
            }
        }
        for disk in Vec::from_iter(self.hosts[&node].replicas.keys().copied()) {
            if !self.state.knows_replica(disk, node) {
                let file = self.host(node).replicas.remove(&disk);
                self.discard(node, disk, file, true);
            }
        }
    }

    /// Lets a day pass, and has all hosts that are up look at their trash.
    pub(super) fn expire_trash(&mut self) {
        self.pass_time(DAY_MS);
        self.lead();
        for node in self.up_nodes() {
            let now = self.uptime_of(node);
            for (id, mut entry) in self.hosts[&node].trash.clone() {
                entry.kept = entry.kept.at(now);
                if entry.kept.ms < DAY_MS || !self.may_expire(node, id, &entry) {
                    self.host(node).trash.insert(id, entry);
                    continue;
                }
                assert!(self.now_ms - entry.trashed_ms >= DAY_MS);
                self.host(node).trash.remove(&id);
                self.expect_deletion(node, entry.disk, &entry.file);
            }
        }
    }

    fn may_expire(&self, node: NodeId, id: PointId, entry: &Trashed) -> bool {
        let promotion = self.state.storage.promotions.get(&entry.disk);
        if entry.is_forgotten || promotion.is_some_and(|promotion| promotion.id == id) {
            return false;
        }
        if self.is_release_4 {
            return !self.state.needs_its_copies(entry.disk);
        }
        let stamp = entry.file.stamps.stamp();
        self.hosts[&node].can_read(&entry.file) && self.state.may_expire(entry.disk, stamp)
    }
}

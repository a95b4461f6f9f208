//! Each host may have the pool `fast`. A file in a failed pool is intact, but out of reach until the pool returns.
//! A pool may also return with the files of an earlier day, or with none. The data directory never goes back.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use blixard_core::stamp::DiskUse;
use blixard_core::{
    Change, CopyKind, DiskId, DiskLocation, DiskOwner, NodeId, PointId, PoolChange, PoolName, VmId,
};

use super::World;
use super::files::File;
use super::hosts::Host;
use super::steps::Step;
use crate::pools::{self, fast};
use crate::storage::disk;

const POOL_MIB: u64 = 20_000;

/// Place of the content of a folder.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Place {
    #[default]
    DataDirectory,
    Pool,
    /// A failed pool that an admin has given up, or a pool that has returned without the file.
    Gone,
}

/// The copy that an admin has made of a pool.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PoolImage {
    files: BTreeMap<u64, File>,
    /// Disks that a guest had open.
    open: BTreeSet<DiskId>,
}

/// A disk in a pool that has outlived its host.
pub(super) struct Orphan {
    disk: DiskId,
    file: File,
    owner: DiskOwner,
}

impl Host {
    pub(super) fn is_in_failed_pool(&self, file: &File) -> bool {
        file.place == Place::Pool && self.has_failed_pool
    }

    fn files_in_pool(&mut self) -> impl Iterator<Item = &mut File> {
        let trashed = self.trash.values_mut().map(|entry| &mut entry.file);
        let in_use = self.disks.values_mut().chain(self.replicas.values_mut());
        in_use
            .chain(trashed)
            .filter(|file| file.place == Place::Pool)
    }

    /// Replaces the content of the pool. The notes and records in the data directory stay. An entry of the trash
    /// without a file matters only if it is being `restored`.
    fn replace_pool(&mut self, image: &PoolImage, restored: &[PointId]) {
        for file in self.files_in_pool() {
            let Some(old) = image.files.get(&file.inode) else {
                *file = File {
                    place: Place::Gone,
                    ..File::default()
                };
                continue;
            };
            if file.content != old.content {
                file.rolled_back_to = Some(old.content);
            }
            file.content = old.content;
            file.before_stream = old.before_stream;
            file.image = old.image;
            file.snapshots = old.snapshots.clone();
            file.marks = old.marks.clone();
            file.stamps.beside = old.stamps.beside.clone();
            file.has_lost_its_point = file.stamps.beside.is_none() && file.stamps.noted.is_some();
        }
        self.trash
            .retain(|id, entry| entry.file.place != Place::Gone || restored.contains(id));
    }

    pub(super) fn can_read(&self, file: &File) -> bool {
        match file.place {
            Place::DataDirectory => true,
            Place::Pool => !self.has_failed_pool,
            Place::Gone => false,
        }
    }

    pub(super) fn can_read_disk(&self, disk: DiskId) -> bool {
        self.disks
            .get(&disk)
            .is_some_and(|file| self.can_read(file))
    }

    /// Returns the host without the files that it cannot read.
    pub(super) fn within_reach(&self) -> Cow<'_, Self> {
        if !self.has_failed_pool {
            return Cow::Borrowed(self);
        }
        let mut host = self.clone();
        host.disks.retain(|_, file| self.can_read(file));
        host.replicas.retain(|_, file| self.can_read(file));
        host.trash.retain(|_, entry| self.can_read(&entry.file));
        Cow::Owned(host)
    }

    fn copy(&mut self, disk: DiskId, kind: CopyKind) -> Option<&mut File> {
        match kind {
            CopyKind::Replica => self.replicas.get_mut(&disk),
            CopyKind::Vm | CopyKind::Volume => self.disks.get_mut(&disk),
        }
    }
}

pub(super) fn pool_name(is_fast: bool) -> PoolName {
    if is_fast { fast() } else { PoolName::default() }
}

impl World {
    pub(super) fn promotion_ids(&self) -> Vec<PointId> {
        let promotions = self.state.storage.promotions.values();
        promotions.map(|promotion| promotion.id).collect()
    }

    fn has_pool(&self, node: NodeId) -> bool {
        self.state.pools.get(node, &fast()).is_some()
    }

    /// Returns the place for a new file of a disk, if the node can write there.
    pub(super) fn place_for(&self, node: NodeId, disk: DiskId) -> Option<Place> {
        if self.state.pool_of_disk(disk) != Some(fast()) {
            return Some(Place::DataDirectory);
        }
        let is_usable = self.has_pool(node) && !self.hosts[&node].has_failed_pool;
        is_usable.then_some(Place::Pool)
    }

    /// Returns true if a disk of a VM is in the failed pool of a node, or is to be created there. A volume also counts
    /// if an admin has given that pool up.
    pub(super) fn needs_failed_pool(&self, node: NodeId, vm: VmId) -> bool {
        let host = &self.hosts[&node];
        let is_in_pool = |disk| match host.disks.get(&disk) {
            Some(file) => file.place == Place::Pool,
            None => self.place_for(node, disk).is_none(),
        };
        let is_gone = |disk| {
            host.disks
                .get(&disk)
                .is_some_and(|file| file.place == Place::Gone)
        };
        let volumes = || self.state.ready_volumes(vm).map(|(id, _)| id);
        let has_failed =
            host.has_failed_pool && volumes().chain([DiskId::of_vm(vm)]).any(is_in_pool);
        has_failed || volumes().any(is_gone)
    }

    /// Gives up the pool for a VM and its volume, as a user does whose only copy is on a host without it.
    pub(super) fn leave_pool(&mut self, vm: VmId) {
        self.take(Step::SetPool(vm.0[0], false));
        self.take(Step::SetPoolOfVolume(false));
    }

    pub(super) fn add_pool(&mut self, node: NodeId) {
        if self.is_up(node) && !self.has_pool(node) {
            self.ask(pools::add(node, POOL_MIB));
        }
    }

    pub(super) fn set_pool_of_volume(&mut self, number: u8, is_fast: bool) {
        let id = disk(number);
        if let Some(volume) = self.state.storage.volumes.get(&id) {
            let mut definition = volume.definition.clone();
            definition.pool = pool_name(is_fast);
            self.ask(Change::DefineVolume { id, definition });
        }
    }

    /// Removes a pool. An admin adds `--force` only for a failed one, whose disk is gone for good.
    pub(super) fn remove_pool(&mut self, node: NodeId) {
        let has_failed = self
            .hosts
            .get(&node)
            .is_some_and(|host| host.has_failed_pool);
        if !self.is_up(node) || !self.ask(pools::remove(node, has_failed)) || !has_failed {
            return;
        }
        let restored = self.promotion_ids();
        let host = self.host(node);
        host.has_failed_pool = false;
        host.replace_pool(&PoolImage::default(), &restored);
        self.expect_loss_of_pool();
    }

    pub(super) fn save_pool(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get(&node).filter(|host| !host.has_failed_pool) else {
            return;
        };
        let disks = host.disks.keys().copied();
        let open = disks
            .filter(|disk| self.state.use_of(*disk) == DiskUse::Open)
            .collect();

        // An atomic copy has the files as a power cut would leave them.
        let mut cut = host.clone();
        for vm in host.vms.keys() {
            cut.crash_guest(*vm, false, self.time_on(node));
        }
        let files = cut
            .files_in_pool()
            .map(|file| (file.inode, file.clone()))
            .collect();
        self.host(node).pool_image = PoolImage { files, open };
    }

    /// Lets a pool fail, and return with its saved content or with none. Its host may be dead meanwhile.
    pub(super) fn replace_pool(&mut self, node: NodeId, is_empty: bool) {
        if !self.has_pool(node) {
            return;
        }
        // The repair takes longer than any report, and than the leader needs to notice a dead host.
        self.deliver_late_reports();
        self.set_failure_of_pool(node, true);
        self.lead();

        let mut image = PoolImage::default();
        if !is_empty {
            image = self.hosts[&node].pool_image.clone();
        }
        let open = image.open.iter().copied();
        let in_use = Vec::from_iter(open.filter(|disk| self.is_last_user_of(node, *disk)));
        let restored = self.promotion_ids();
        self.host(node).replace_pool(&image, &restored);
        self.expect_loss_of_pool();
        for disk in in_use {
            self.expect_loss_without_trace(node, disk);
        }
        self.set_failure_of_pool(node, false);
    }

    /// Returns the disks that the pool of a host describes. A disk has a description from its first stamp on.
    pub(super) fn describe_pool(&self, node: NodeId) -> Vec<Orphan> {
        let mut orphans = Vec::new();
        let Some(host) = self.hosts.get(&node) else {
            return orphans;
        };
        for (disk, file) in host.disks.iter().chain(&host.replicas) {
            if file.place == Place::Pool
                && file.stamps.beside.is_some()
                && let Some(owner) = self.state.owner_of(*disk)
            {
                orphans.push(Orphan {
                    disk: *disk,
                    file: file.clone(),
                    owner,
                });
            }
        }
        orphans
    }

    /// Adds the pools of the removed hosts to a host, whose trash gets their disks.
    pub(super) fn adopt_pools(&mut self, node: NodeId) {
        self.add_pool(node);
        if !self.is_up(node) || !self.has_pool(node) || self.hosts[&node].has_failed_pool {
            return;
        }
        for Orphan {
            disk,
            mut file,
            owner,
        } in std::mem::take(&mut self.orphans)
        {
            // The data directory is gone with its host.
            file.forget_note();
            file.recorded = None;
            self.oracle.expect_found(disk);
            self.add_to_trash(node, disk, file, Some(owner), true);
        }
    }

    /// Lets a pool fail or return. The guests that use a failed pool end.
    pub(super) fn set_failure_of_pool(&mut self, node: NodeId, has_failed: bool) {
        if !self.has_pool(node) {
            return;
        }
        self.tick();
        let now = self.time_on(node);
        let host = self.host(node);
        host.has_failed_pool = has_failed;
        for vm in Vec::from_iter(host.vms.keys().copied()) {
            let volumes = host.plugged.get(&vm).into_iter().flatten().copied();
            if !volumes
                .chain([DiskId::of_vm(vm)])
                .all(|disk| host.can_read_disk(disk))
            {
                host.crash_guest(vm, false, now);
            }
        }
        self.report_pools(node);
    }

    /// Moves the files of a node that are in another pool than their disks should be.
    pub(super) fn relocate(&mut self, node: NodeId) {
        for (disk, kind) in Vec::from_iter(self.state.copies_on(node)) {
            let order = self.state.relocation_of(disk, node);
            let Some(place) = order.and_then(|_| self.place_for(node, disk)) else {
                continue;
            };
            let inode = self.tick();
            let host = self.host(node);
            let has_failed_pool = host.has_failed_pool;
            let Some(file) = host.copy(disk, kind) else {
                continue;
            };
            let is_unreadable = file.place == Place::Pool && has_failed_pool;
            let is_old = kind == CopyKind::Replica && file.stamps.needs_its_note();
            if file.place == place || file.place == Place::Gone || is_unreadable || is_old {
                continue;
            }
            file.place = place;
            file.inode = inode;
            // In the data directory, the stamp takes the place of its note.
            if let Some(beside) = file.stamps.beside.clone() {
                file.write_stamp(beside);
            }
        }
        self.report_pools(node);
    }

    /// Reports what a node sees within seconds: the condition of its pool, and the places of its copies.
    pub(super) fn report_pools(&mut self, node: NodeId) {
        if !self.is_up(node) {
            return;
        }
        let status = pools::status(POOL_MIB, self.hosts[&node].has_failed_pool);
        let known = self.state.pools.get(node, &fast());
        if known.is_some_and(|pool| pool.status != status) {
            self.propose(node, pools::report(node, status));
        }

        let copies = Vec::from_iter(self.state.copies_on(node));
        let mut disks = BTreeSet::from_iter(self.state.pools.located_on(node));
        disks.extend(copies.iter().map(|(disk, _)| *disk));
        for disk in disks {
            let kind = copies.iter().find(|copy| copy.0 == disk).map(|copy| copy.1);
            let place = kind.and_then(|kind| Some(self.host(node).copy(disk, kind)?.place));
            let location = place.map(|place| self.location_at(node, place));
            if self.state.is_new_location(node, disk, location.as_ref()) {
                let change = PoolChange::Locate(node, [(disk, location)].into());
                self.propose(node, Change::Pool(change));
            }
        }
    }

    fn location_at(&self, node: NodeId, place: Place) -> DiskLocation {
        let mut location = DiskLocation::new(match place {
            Place::DataDirectory => Some(PoolName::default()),
            Place::Pool => self.has_pool(node).then(fast),
            Place::Gone => None,
        });
        location.is_lost = place == Place::Gone;
        location
    }
}

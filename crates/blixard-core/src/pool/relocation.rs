//! Finds the copies of disks that a node has to move to another pool.

use std::collections::BTreeSet;

use super::record::DiskLocation;
use crate::disk::Replica;
use crate::stamp::OwnCopy;
use crate::{DiskId, NodeId, PoolName, State, VmId};

/// Kind of the folder in which a node keeps a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    /// The own disk of one of its VMs.
    Vm,
    /// One of its volumes.
    Volume,
    /// A replica.
    Replica,
}

/// Plan for a node to move its copy of a disk to another pool.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Relocation {
    /// Kind of the copy.
    pub kind: CopyKind,
    /// VM of this node whose guest may use the copy.
    pub vm: Option<VmId>,
    /// The new pool.
    pub to: PoolName,
}

impl State {
    /// Returns the pool that the definition of a disk names.
    pub fn pool_of_disk(&self, disk: DiskId) -> Option<PoolName> {
        match self.storage.volumes.get(&disk) {
            Some(volume) => Some(volume.definition.pool.clone()),
            None => Some(self.definition(self.vm_with_disk(disk)?).pool.clone()),
        }
    }

    /// Returns the disks of which a node keeps a copy, or is to get one.
    pub fn copies_on(&self, node: NodeId) -> impl Iterator<Item = (DiskId, CopyKind)> {
        let mut disks: BTreeSet<DiskId> = self.disks_on(node);
        disks.extend(self.vms_on(node).map(|vm| DiskId::of_vm(vm.id)));
        disks
            .into_iter()
            .filter_map(move |disk| Some((disk, kind_of_copy(self, disk, node)?)))
    }

    /// Returns true if a node should report the location `found` of its copy of a disk, because the state has another.
    /// The node finds no location for files that a failover or migration has left behind, so those keep the last
    /// reported one.
    pub fn is_new_location(
        &self,
        node: NodeId,
        disk: DiskId,
        found: Option<&DiskLocation>,
    ) -> bool {
        if found.is_none() && self.has_left_files(disk, node) {
            return false;
        }
        let record = found.and_then(|location| record_of_location(self, disk, location.clone()));
        record.as_ref() != self.pools.location(node, disk)
    }

    /// Returns the place of a node's copy, if that is not the pool which the disk's definition names.
    pub fn misplaced_copy(&self, disk: DiskId, node: NodeId) -> Option<&DiskLocation> {
        let location = self.pools.location(node, disk)?;
        let wanted = self.pool_of_disk(disk)?;
        kind_of_copy(self, disk, node)?;
        (location.pool != Some(wanted)).then_some(location)
    }

    /// Returns the change of pool that a node should carry out now. It gives way to all work that moves or replaces the
    /// folder of the disk.
    pub fn relocation_of(&self, disk: DiskId, me: NodeId) -> Option<Relocation> {
        if self.misplaced_copy(disk, me)?.is_lost {
            return None;
        }
        let kind = kind_of_copy(self, disk, me)?;
        let vm = match self.storage.volumes.get(&disk) {
            Some(volume) => volume.vm,
            None => Some(disk.owning_vm()),
        };

        // A disk in a pool has a second copy of its stamp (the note) in the data directory. Only that note may reveal
        // that the disk is outdated, and a relocation replaces the note. So the disk moves only once it is known to be
        // current.
        let is_unverified = kind != CopyKind::Replica
            && self
                .own_copy(disk)
                .is_some_and(|own| own != OwnCopy::Current);
        if vm.is_some_and(|vm| is_busy(self, vm))
            || is_unverified
            || self.storage.promotions.contains_key(&disk)
            || self.has_left_files(disk, me)
        {
            return None;
        }

        let to = self.pool_of_disk(disk)?;
        // A replica on a host without the pool stays as it is, until another host has replaced it.
        if kind == CopyKind::Replica && !to.is_default() && self.pools.get(me, &to).is_none() {
            return None;
        }
        let vm = match kind {
            CopyKind::Vm | CopyKind::Volume => vm,
            CopyKind::Replica => None,
        };
        Some(Relocation { kind, vm, to })
    }
}

/// Returns true if a deletion, a migration or a restore moves or replaces the disks of a VM.
fn is_busy(state: &State, id: VmId) -> bool {
    let is_deleting = state.vms.get(&id).is_none_or(|vm| vm.desired.deleting);
    is_deleting || state.moves.active.contains_key(&id) || state.points_of(id).is_restoring()
}

fn kind_of_copy(state: &State, disk: DiskId, node: NodeId) -> Option<CopyKind> {
    let is_own =
        state.node_of_disk(disk) == Some(node) && !state.storage.promotions.contains_key(&disk);
    if is_own && state.storage.volumes.contains_key(&disk) {
        return Some(CopyKind::Volume);
    }
    if is_own {
        return Some(CopyKind::Vm);
    }
    let is_wanted = state.replica(disk, node).is_some_and(Replica::is_wanted);
    is_wanted.then_some(CopyKind::Replica)
}

/// Returns the record that the state keeps of a copy at a location. Returns `None` for the usual case: an intact copy
/// that is in the data directory and belongs there.
pub(super) fn record_of_location(
    state: &State,
    disk: DiskId,
    location: DiskLocation,
) -> Option<DiskLocation> {
    let wanted = state.pool_of_disk(disk)?;
    let is_usual = wanted.is_default() && location == DiskLocation::new(Some(wanted));
    (!is_usual).then_some(location)
}

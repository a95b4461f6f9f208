//! Adds, changes and drops the records of replicas.

use super::groups::DiskGroup;
use super::refusal::DiskRefusal;
use super::volume::{Promotion, Replica};
use crate::stamp::OwnCopy;
use crate::{DiskId, NodeId, Rejection, State};

impl State {
    /// Gives a node a replica in this state, unless it has one.
    pub(crate) fn add_replica(&mut self, disk: DiskId, node: NodeId, replica: Replica) {
        self.set_replica(disk, node, self.replica(disk, node).unwrap_or(replica));
    }

    pub(crate) fn set_replica(&mut self, disk: DiskId, node: NodeId, replica: Replica) {
        self.storage
            .replicas
            .entry(disk)
            .or_default()
            .insert(node, replica);
        self.reindex_disk(disk);
    }

    /// Returns true if a node has a replica that it has to delete.
    pub(crate) fn is_replica_dropped(&self, disk: DiskId, node: NodeId) -> bool {
        self.replica(disk, node)
            .is_some_and(|replica| !replica.is_wanted())
    }

    /// Marks all replicas of a disk that no longer exists for deletion.
    pub(crate) fn drop_replicas_of(&mut self, disk: DiskId) {
        self.storage.promotions.remove(&disk);
        if let Some(replicas) = self.storage.replicas.get_mut(&disk) {
            for replica in replicas.values_mut().filter(|replica| replica.is_wanted()) {
                *replica = Replica::Dropped;
            }
        }
        self.reindex_disk(disk);
    }

    /// Records that a node has to turn its replica into the disk. A volume belongs to that node at once.
    pub(crate) fn begin_promotion(&mut self, disk: DiskId, promotion: Promotion) {
        self.storage.promotions.insert(disk, promotion);
        self.set_own_copy(disk, OwnCopy::Unread);
        self.set_promotion_interrupted(disk, false);
        if let Some(volume) = self.storage.volumes.get_mut(&disk) {
            volume.node = Some(promotion.node);
        }
        self.reindex_disk(disk);
    }
}

pub(crate) fn existing_group(state: &State, id: DiskId) -> Result<DiskGroup, Rejection> {
    state
        .disk_group(id)
        .ok_or_else(|| DiskRefusal::NotFound { disk: id }.into())
}

/// Returns a node's replica of a disk, unless the node has to delete that replica.
pub(crate) fn replica_mut(state: &mut State, disk: DiskId, node: NodeId) -> Option<&mut Replica> {
    state
        .storage
        .replicas
        .get_mut(&disk)?
        .get_mut(&node)
        .filter(|replica| replica.is_wanted())
}

pub(crate) fn forget_replica(state: &mut State, disk: DiskId, node: NodeId) {
    if let Some(replicas) = state.storage.replicas.get_mut(&disk) {
        let was_listed = replicas.remove(&node).is_some();
        if was_listed && replicas.is_empty() {
            state.storage.replicas.remove(&disk);
        }
    }
    state.reindex_disk(disk);
}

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

    /// Orders the deletion of all replicas of a disk that no longer exists.
    pub(crate) fn drop_replicas_of(&mut self, disk: DiskId) {
        self.storage.promotions.remove(&disk);
        let replicas = self
            .storage
            .replicas
            .get_mut(&disk)
            .into_iter()
            .flat_map(|replicas| replicas.values_mut());
        replicas
            .filter(|replica| replica.is_wanted())
            .for_each(|replica| *replica = Replica::Dropped);
        self.reindex_disk(disk);
    }

    pub(crate) fn begin_promotion(&mut self, disk: DiskId, promotion: Promotion) {
        self.storage.promotions.insert(disk, promotion);
        self.set_own_copy(disk, OwnCopy::Unread);
        self.set_promotion_interrupted(disk, false);
        self.storage
            .volumes
            .entry(disk)
            .and_modify(|volume| volume.node = Some(promotion.node));
        self.reindex_disk(disk);
    }
}

pub(crate) fn existing_group(state: &State, id: DiskId) -> Result<DiskGroup, Rejection> {
    state
        .disk_group(id)
        .ok_or_else(|| DiskRefusal::NotFound { disk: id }.into())
}

pub(crate) fn replica_mut(state: &mut State, disk: DiskId, node: NodeId) -> Option<&mut Replica> {
    state
        .storage
        .replicas
        .get_mut(&disk)?
        .get_mut(&node)
        .filter(|replica| replica.is_wanted())
}

pub(crate) fn forget_replica(state: &mut State, disk: DiskId, node: NodeId) {
    if state
        .storage
        .replicas
        .get_mut(&disk)
        .is_some_and(|all| all.remove(&node).is_some() && all.is_empty())
    {
        state.storage.replicas.remove(&disk);
    }
    state.reindex_disk(disk);
}

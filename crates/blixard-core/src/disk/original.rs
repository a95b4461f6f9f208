//! Finds the original of a disk, and says whether the copies of that disk are still needed.

use std::collections::BTreeSet;

use crate::{DiskId, NodeId, State};

/// Place of a disk itself, as opposed to its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Original {
    /// This node has it.
    On(NodeId),
    /// This node is about to make it from a copy.
    Promoting(NodeId),
    /// No node has a usable disk. The value is the node that should have it: the file is missing or outdated there, or
    /// its pool has failed. `None` if the VM or volume has no node.
    Missing(Option<NodeId>),
    /// A user has deleted it.
    Deleted,
}

impl State {
    /// Returns the place of a disk.
    pub fn original_of(&self, disk: DiskId) -> Original {
        if let Some(promotion) = self.storage.promotions.get(&disk) {
            return Original::Promoting(promotion.node);
        }
        if let Some(volume) = self.storage.volumes.get(&disk) {
            return match volume.node {
                Some(node) => original_on(self, disk, node),
                None => Original::Missing(None),
            };
        }

        let vm = match self.vm_with_disk(disk) {
            Some(vm) if !vm.desired.deleting => vm,
            _ => return Original::Deleted,
        };
        let node = vm.placement.map(|at| at.node);
        match (node, self.disks.get(&disk)) {
            (Some(node), Some(record)) if record.holders.contains(&node) => {
                original_on(self, disk, node)
            }
            _ => Original::Missing(node),
        }
    }

    /// Returns true if a failover could use a whole replica of this disk.
    pub fn may_use_replica(&self, disk: DiskId) -> bool {
        self.disk_group(self.group_id_of(disk))
            .is_some_and(|group| group.disks.iter().any(|own| own.id == disk))
    }

    /// Returns the nodes that are neither noted as lost nor fenced. The state learns of a loss only after some seconds.
    pub fn nodes_in_reach(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes.keys().copied();
        nodes.filter(|node| is_in_reach(self, *node)).collect()
    }

    /// Returns true if a disk has not been deleted, and no reachable node is known to have the disk itself. Any copy
    /// may then be the last one.
    pub fn needs_its_copies(&self, disk: DiskId) -> bool {
        match self.original_of(disk) {
            Original::On(node) => !is_in_reach(self, node),
            Original::Promoting(_) | Original::Missing(_) => true,
            Original::Deleted => false,
        }
    }
}

/// Returns the place of a disk that the records give to a node. A failed pool or an old copy makes the disk missing.
fn original_on(state: &State, disk: DiskId, node: NodeId) -> Original {
    if state.pools.obstacle_of_copy(node, disk).is_some() || state.lacks_its_content(disk) {
        return Original::Missing(Some(node));
    }
    Original::On(node)
}

fn is_in_reach(state: &State, node: NodeId) -> bool {
    !state.history.lost.contains(&node) && !state.is_fenced(node)
}

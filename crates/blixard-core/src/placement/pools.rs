//! The disk space that VMs and volumes need in the pools of a node, and that which the pools have left.

use super::refusal::{RefusalReason, Resource};
use crate::cluster::Node;
use crate::disk::{DiskGroup, Replica};
use crate::host::Unfit;
use crate::pool::Space;
use crate::vm::Vm;
use crate::{DiskId, NodeId, PoolName, State};

impl State {
    /// Returns the space in a pool that may be reserved, in MiB.
    pub fn allocatable_in(&self, node: &Node, pool: &PoolName) -> u64 {
        let mut capacity = node.capacity;
        if !pool.is_default() {
            let found = self.pools.get(node.id, pool);
            capacity.physical.disk_mib = found.map_or(0, |pool| pool.status.size_mib);
        }
        capacity.allocatable().disk_mib
    }

    /// Returns the space in a pool that is reserved, in MiB.
    pub fn reserved_in(&self, node: NodeId, pool: &PoolName) -> u64 {
        self.space_on(node).mib_in(pool)
    }

    /// Returns the space of a VM's disks of which a node has no replica.
    pub(crate) fn space_to_copy(&self, vm: &Vm, node: NodeId) -> Space {
        let mut space = Space::default();
        if !self
            .replica(DiskId::of_vm(vm.id), node)
            .is_some_and(Replica::is_wanted)
        {
            space.add_all(&Space::of_vm(&self.definition(vm)));
        }
        for (id, volume) in self.volumes_of(vm.id) {
            if !self.replica(id, node).is_some_and(Replica::is_wanted) {
                space.add(&volume.definition.pool, volume.definition.size.0);
            }
        }
        space
    }

    pub(crate) fn space_of_group(&self, group: &DiskGroup) -> Space {
        let mut space = Space::default();
        for disk in &group.disks {
            space.add(&self.pool_of_disk(disk.id).unwrap_or_default(), disk.size.0);
        }
        space
    }

    /// Returns the free space in MiB of the fullest pool that `needs` names. `needs` itself is not subtracted.
    pub(crate) fn free_mib_for(&self, node: &Node, used: &Space, needs: &Space) -> u64 {
        let in_named = needs.named.keys().map(|pool| {
            self.allocatable_in(node, pool)
                .saturating_sub(used.mib_in(pool))
        });
        let in_default = node
            .capacity
            .allocatable()
            .disk_mib
            .saturating_sub(used.default_mib);
        match in_named.min() {
            Some(in_named) if needs.default_mib == 0 => in_named,
            Some(in_named) => in_named.min(in_default),
            None => in_default,
        }
    }

    /// Checks that each pool of a node has the space that some disks need in it.
    pub(crate) fn check_pools(
        &self,
        node: &Node,
        used: &Space,
        needs: &Space,
    ) -> Result<(), RefusalReason> {
        let offered = node.capacity.allocatable().disk_mib;
        let free = offered.saturating_sub(used.default_mib);
        if needs.default_mib > free {
            let needs = needs.default_mib;
            return Err(RefusalReason::TooLittle {
                resource: Resource::Disk,
                needs,
                free,
                offered,
            });
        }

        for (pool, mib) in &needs.named {
            if let Some(unfit) = self.missing_pool(node.id, pool) {
                return Err(unfit.into());
            }
            let offered = self.allocatable_in(node, pool);
            let free = offered.saturating_sub(used.mib_in(pool));
            if *mib > free {
                let text = format!("needs {mib} MiB in pool {pool}, {free} free of {offered}");
                return Err(Unfit::Pool(text).into());
            }
        }
        Ok(())
    }
}

/// Returns the space of a VM's volumes that a node would have to make or fetch.
pub(super) fn volumes_space_for(state: &State, vm: &Vm, node: NodeId) -> Space {
    let mut space = Space::default();
    for (_, volume) in state.volumes_of(vm.id) {
        if volume.node != Some(node) {
            space.add(&volume.definition.pool, volume.definition.size.0);
        }
    }
    space
}

//! The VMs on a node, and the shares of it that they reserve.

use std::borrow::Cow;

use super::fit::WHOLE_PPM;
use crate::cluster::{Capacity, Node, Resources};
use crate::pool::Space;
use crate::vm::{Vm, VmDefinition};
use crate::{ImageId, NodeId, State};

/// A VM with what it needs of a node. The scheduler looks that up once for all nodes.
pub(crate) struct Demand<'a> {
    pub(crate) vm: &'a Vm,
    pub(crate) definition: Cow<'a, VmDefinition>,
    pub(super) images: Vec<ImageId>,
}

/// Vms on a node, with the resources that they take.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load<'a> {
    /// Processors and memory.
    pub(super) used: Resources,
    pub(crate) space: Space,
    /// Definitions of only those VMs that can conflict with another VM: by an anti-affinity group, a port or a device.
    pub(super) vms: Vec<Cow<'a, VmDefinition>>,
}

impl<'a> Load<'a> {
    pub(crate) fn add(&mut self, state: &'a State, vm: &Vm) {
        self.add_guest(state, vm);
        self.space.add_all(&Space::of_vm(&state.definition(vm)));
    }

    /// Adds a VM that is to migrate to this node, with the disk space that no replica has reserved.
    pub(crate) fn add_arriving(&mut self, state: &'a State, vm: &Vm, node: NodeId) {
        self.add_guest(state, vm);
        self.space.add_all(&state.space_to_copy(vm, node));
    }

    /// Adds a VM whose replica has reserved the disk space.
    pub(crate) fn add_guest(&mut self, state: &'a State, vm: &Vm) {
        self.used = self.used.plus(vm.reserved_for_guest());
        let definition = state.definition(vm);
        if definition.is_exclusive() {
            self.vms.push(definition);
        }
    }

    /// Removes the guest of a VM. Its disks may stay as a replica.
    pub(crate) fn remove(&mut self, vm: &Vm) {
        self.used = self.used.minus(vm.reserved_for_guest());
        self.vms.retain(|other| other.name != vm.name);
    }

    /// Returns the larger of the shares of processors and memory that would be reserved, in millionths.
    pub(crate) fn guest_share_ppm(&self, capacity: &Capacity, more: Resources) -> u64 {
        let used = self.used.plus(more);
        let offered = capacity.allocatable();
        share(used.vcpus, offered.vcpus).max(share(used.memory_mib, offered.memory_mib))
    }

    /// Returns the largest of the shares of processors, memory and the VM's pool that would be reserved, in millionths.
    pub(super) fn fullness_ppm(
        &self,
        state: &State,
        node: &Node,
        vm: &Vm,
        definition: &VmDefinition,
    ) -> u64 {
        let pool = &definition.pool;
        let used_mib = self
            .space
            .mib_in(pool)
            .saturating_add(definition.disk_mib());
        let of_guest = self.guest_share_ppm(&node.capacity, vm.reserved());
        of_guest.max(share(used_mib, state.allocatable_in(node, pool)))
    }
}

fn share(used: u64, offered: u64) -> u64 {
    match (used, offered) {
        (0, _) => 0,
        (_, 0) => u64::MAX,
        _ => u64::try_from(u128::from(used) * u128::from(WHOLE_PPM) / u128::from(offered))
            .unwrap_or(u64::MAX),
    }
}

//! The VMs on a node, and the shares of it that they reserve.

use std::borrow::Cow;

use super::{WHOLE_PPM, disk};
use crate::{Capacity, Resources, State, Vm, VmDefinition};

/// A VM with what it needs of a node. The scheduler looks that up once for all nodes.
pub(crate) struct Demand<'a> {
    pub(crate) vm: &'a Vm,
    pub(crate) definition: Cow<'a, VmDefinition>,
    pub(super) images: Vec<crate::ImageId>,
}

/// Vms on a node, with the resources that they take.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load<'a> {
    pub(super) used: Resources,
    /// Those of the VMs that can keep another one from the node.
    pub(super) vms: Vec<Cow<'a, VmDefinition>>,
}

impl<'a> Load<'a> {
    pub(crate) fn add(&mut self, state: &'a State, vm: &Vm) {
        self.used = self.used.plus(vm.reserved());
        self.vms
            .extend(Some(state.definition(vm)).filter(|it| it.is_exclusive()));
    }

    /// Adds a VM that moves here, with the disk space that no replica has reserved.
    pub(crate) fn add_moving(&mut self, state: &'a State, vm: &Vm, disk_mib: u64) {
        self.used = self.used.plus(Resources {
            disk_mib,
            ..vm.reserved()
        });
        self.vms
            .extend(Some(state.definition(vm)).filter(|it| it.is_exclusive()));
    }

    pub(crate) fn add_disk(&mut self, mib: u64) {
        self.used = self.used.plus(disk(mib));
    }

    /// Removes the guest of a VM. Its disks may stay as a replica.
    pub(crate) fn remove(&mut self, vm: &Vm) {
        self.used = self.used.minus(Resources {
            disk_mib: 0,
            ..vm.reserved()
        });
        self.vms.retain(|other| other.name != vm.name);
    }

    /// Returns the larger of the shares of processors and memory that would be reserved, in millionths.
    pub(crate) fn guest_share_ppm(&self, capacity: &Capacity, more: Resources) -> u64 {
        let used = self.used.plus(more);
        let offered = capacity.allocatable();
        share(used.vcpus, offered.vcpus).max(share(used.memory_mib, offered.memory_mib))
    }

    pub(crate) fn used(&self) -> Resources {
        self.used
    }

    /// Returns the largest of the three shares that would be reserved, in millionths.
    pub(super) fn fullness_ppm(&self, capacity: &Capacity, vm: &Vm) -> u64 {
        let used = self.used.plus(vm.reserved());
        let offered = capacity.allocatable();
        share(used.vcpus, offered.vcpus)
            .max(share(used.memory_mib, offered.memory_mib))
            .max(share(used.disk_mib, offered.disk_mib))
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

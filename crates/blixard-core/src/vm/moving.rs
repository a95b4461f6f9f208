//! Refuses commands for a VM that is moving or suspended, and finds the VMs that move to a node.

use super::record::Vm;
use super::refusal::VmRefusal;
use crate::limits::Checked;
use crate::{NodeId, State, VmId};

impl State {
    pub(crate) fn check_not_moving(&self, id: VmId) -> Checked {
        let Some((vm, migration)) = self.vms.get(&id).zip(self.moves.active.get(&id)) else {
            return Ok(());
        };
        let name = &vm.name;
        let to = migration.to;
        Err(VmRefusal::IsMoving {
            vm: name.clone(),
            node: to,
        }
        .into())
    }

    /// Checks that no saved guest depends on the hardware and the disks of a VM.
    pub(crate) fn check_not_suspended(&self, id: VmId) -> Checked {
        let Some(name) = self
            .vms
            .get(&id)
            .filter(|_| self.moves.suspended.contains_key(&id))
            .map(|vm| &vm.name)
        else {
            return Ok(());
        };
        Err(VmRefusal::IsSuspended { vm: name.clone() }.into())
    }

    /// Returns the VMs that are about to move to a node.
    pub(crate) fn vms_moving_to(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.moves
            .arrivals()
            .filter(move |(_, it)| it.to == node)
            .filter_map(|(vm, _)| self.vms.get(&vm))
    }
}

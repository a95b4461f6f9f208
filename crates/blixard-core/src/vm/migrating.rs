//! Refuses commands for a VM that is migrating or suspended, and finds the VMs that migrate to a node.

use super::record::Vm;
use super::refusal::VmRefusal;
use crate::limits::Checked;
use crate::{NodeId, State, VmId};

impl State {
    pub(crate) fn check_not_moving(&self, id: VmId) -> Checked {
        let (Some(vm), Some(migration)) = (self.vms.get(&id), self.moves.active.get(&id)) else {
            return Ok(());
        };
        Err(VmRefusal::IsMoving {
            vm: vm.name.clone(),
            node: migration.to,
        }
        .into())
    }

    /// Checks that no saved guest depends on the hardware and the disks of a VM.
    pub(crate) fn check_not_suspended(&self, id: VmId) -> Checked {
        if let Some(vm) = self.vms.get(&id)
            && self.moves.suspended.contains_key(&id)
        {
            return Err(VmRefusal::IsSuspended {
                vm: vm.name.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Returns the VMs that are about to migrate to a node.
    pub(crate) fn vms_moving_to(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.moves
            .arrivals()
            .filter(move |(_, migration)| migration.to == node)
            .filter_map(|(vm, _)| self.vms.get(&vm))
    }
}

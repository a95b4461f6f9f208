//! Finds a VM for a command, and checks that the command still applies to that VM.

use super::definition::VmDefinition;
use super::record::{Placement, Vm, VmName};
use crate::{NodeId, Rejection, Revision, State, VmId};

pub(crate) fn check_revision(
    definition: &VmDefinition,
    expected: Option<Revision>,
) -> Result<(), Rejection> {
    match expected.map(|expected| (expected, definition.revision())) {
        Some((expected, revision)) if expected != revision => Err(Rejection::StaleRevision {
            vm: definition.name.clone(),
            revision,
        }),
        _ => Ok(()),
    }
}

impl State {
    pub(crate) fn vm_name(&self, id: VmId) -> Option<VmName> {
        self.vms.get(&id).map(|vm| vm.name.clone())
    }

    /// Returns the id that a container gets when its node has deleted its old root disk.
    pub fn successor_of(&self, vm: VmId) -> Option<VmId> {
        self.storage.updates.get(&vm).map(|update| update.successor)
    }
}

/// Returns the VM, if it accepts commands: it must not be in deletion.
pub(crate) fn vm_not_deleting(state: &mut State, id: VmId) -> Result<&mut Vm, Rejection> {
    let vm = state.vms.get_mut(&id).ok_or(Rejection::UnknownVm)?;
    if vm.desired.deleting {
        Err(Rejection::VmDeleting(vm.name.clone()))
    } else {
        Ok(vm)
    }
}

/// Returns the VM, if it is placed on `node` under `epoch`.
pub(crate) fn vm_placed(
    state: &mut State,
    id: VmId,
    node: NodeId,
    epoch: u64,
) -> Result<&mut Vm, Rejection> {
    let vm = state.vms.get_mut(&id).ok_or(Rejection::UnknownVm)?;
    if vm.placement == Some(Placement { node, epoch }) {
        Ok(vm)
    } else {
        Err(Rejection::StaleEpoch { epoch: vm.epoch })
    }
}

/// Returns true if a VM is being deleted, and nothing takes its place.
pub(crate) fn is_leaving(state: &State, vm: &Vm) -> bool {
    vm.desired.deleting && state.successor_of(vm.id).is_none()
}

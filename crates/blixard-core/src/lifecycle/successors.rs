//! Updates of containers at feature level 4. At that level, a copy of a disk does not record its base image, so a VM
//! cannot change its image in place.
//!
//! Such an update deletes the VM. The command that removes the VM from the state also creates its successor, which has
//! another id and the same name, address, node and volumes. Until then, the old VM holds all that its successor needs.

use crate::disk::DiskRefusal;
use crate::disk::Update;
use crate::limits::Checked;
use crate::vm::Record;
use crate::{DiskId, NodeId, State, VmId};

/// Successor of a VM that is about to be removed.
pub(crate) struct Successor {
    record: Record,
    node: Option<NodeId>,
}

impl State {
    /// Ends the update of a VM that is about to be removed. The successor gets the VM's address.
    pub(crate) fn take_successor(&mut self, id: VmId) -> Option<Successor> {
        let Update { successor, image } = self.storage.updates.remove(&id)?;
        let vm = self.vms.get(&id)?;
        let mut definition = self.definition(vm).into_owned();
        definition.image = self.image_as_in(vm.name.project(), image)?.name.clone();
        let files = vm.config_files().to_vec();
        let taken = Successor {
            record: Record::new(successor, definition, image, files, vm.created_at),
            node: vm.placement.map(|at| at.node),
        };
        self.network.hand_over(id, successor);
        Some(taken)
    }

    /// Adds the successor of a VM that has been removed. It is off.
    pub(crate) fn add_successor(&mut self, Successor { record, node }: Successor) {
        let id = record.vm.id;
        if let (Ok(_), Some(node)) = (self.replace_vm(record), node) {
            // The scheduler finds another node if this one is gone, or takes no VMs any more.
            let _ = self.place_vm(id, node, 1);
        }
    }
}

pub(crate) fn check_successor(state: &State, successor: VmId) -> Checked {
    let disk = DiskId::of_vm(successor);
    if state.owner_of(disk).is_some() || state.storage.replicas.contains_key(&disk) {
        return Err(DiskRefusal::IdTaken { disk }.into());
    }
    Ok(())
}

//! Updates of containers to another image, from feature level 4 on.
//!
//! Each copy of a disk has only its differences from the image, so the image of a VM never changes. An update deletes
//! the VM instead. The command that removes the VM from the state also creates its successor, which has another id and
//! the same name, address, node and volumes. Until then, the old VM holds all that its successor needs.

use crate::limits::{self, impossible};
use crate::storage::volume::Update;
use crate::vm::definition::Record;
use crate::{
    Applies, DefineVm, Difference, DiskId, Image, Mebibytes, NodeId, Rejection, State, Vm, VmId,
};

/// The parts of an update.
pub(super) struct UpdateSteps {
    /// Gives the old VM all other changes of the definition.
    pub(super) change: DefineVm,
    pub(super) update: Update,
    pub(super) difference: Difference,
}

/// Successor of a VM that is about to be removed.
pub(super) struct Successor {
    record: Record,
    node: Option<NodeId>,
}

impl State {
    /// Returns the id that a container gets when its node has deleted its old root disk.
    pub fn successor_of(&self, vm: VmId) -> Option<VmId> {
        self.storage.updates.get(&vm).map(|update| update.successor)
    }

    /// Returns true if a VM is being deleted, and nothing takes its place.
    pub(crate) fn is_leaving(&self, vm: &Vm) -> bool {
        vm.desired.deleting && self.successor_of(vm.id).is_none()
    }

    /// Splits a command that gives a container another image.
    pub(super) fn update_steps(
        &self,
        command: &DefineVm,
        successor: VmId,
    ) -> Result<UpdateSteps, Rejection> {
        let vm = self.vms.get(&command.id).ok_or(Rejection::UnknownVm)?;
        let image = self.image_in(vm.name.project(), &command.definition.image);
        let image = image.ok_or(Rejection::UnknownImage)?;
        self.check_update(vm, image)?;
        let disk = DiskId::of_vm(successor);
        if self.owner_of(disk).is_some() || self.storage.replicas.contains_key(&disk) {
            return limits::invalid(format!("a disk with the id {disk} exists already"));
        }

        let present = self.definition(vm);
        let mut change = command.clone();
        change.successor = None;
        change.definition.image = present.image.clone();
        let needed = image.manifest.disk();
        let needed_mib = needed.map_or(0, |disk| disk.virtual_bytes.div_ceil(1 << 20));
        let size_mib = present.disk_mib().max(change.definition.disk_mib());
        if size_mib < needed_mib {
            change.definition.set_disk_size(Mebibytes(needed_mib));
        }

        let note =
            "the root disk is replaced, and the old one goes to the trash with the snapshots";
        Ok(UpdateSteps {
            change,
            update: Update {
                successor,
                image: image.id,
            },
            difference: Difference {
                property: "image".to_owned(),
                from: present.image.to_string(),
                to: image.name.to_string(),
                applies: Applies::Now,
                note: Some(note.to_owned()),
            },
        })
    }

    fn check_update(&self, vm: &Vm, image: &Image) -> Result<(), Rejection> {
        let name = &vm.name;
        if vm.desired.deleting {
            return Err(Rejection::VmDeleting(name.clone()));
        }
        if !self.is_container(vm) || !image.manifest.is_container() {
            return impossible(format!(
                "VM {name} cannot change to image {}: only a container changes to another container, so create a new VM",
                image.name
            ));
        }
        let architecture = self.architecture_of_image(vm.image());
        if self.architecture_of_image(image.id) != architecture {
            return impossible(format!(
                "VM {name} is for {architecture}, and image {} is not: import it with --architecture {architecture}",
                image.name
            ));
        }
        if self.definition(vm).protect {
            return impossible(format!(
                "VM {name} is locked, and an update replaces its root disk: first `blixard vm set {name} --locked=off`"
            ));
        }
        if self.awaits_failover(vm) {
            return impossible(format!("VM {name} waits for a failover to its replica"));
        }
        if !vm.is_off() {
            return impossible(format!(
                "the image of VM {name} cannot change while it runs: first `blixard vm stop {name}`"
            ));
        }
        self.check_not_moving(vm.id)?;
        self.check_not_suspended(vm.id)?;
        self.check_not_restoring(vm.id)
    }

    /// Returns true if the image of a VM was made from a container.
    pub fn is_container(&self, vm: &Vm) -> bool {
        let image = self.images.get(&vm.image());
        image.is_some_and(|image| image.manifest.is_container())
    }

    /// Ends the update of a VM that is about to be removed. The successor gets the VM's address.
    pub(super) fn take_successor(&mut self, id: VmId) -> Option<Successor> {
        let Update { successor, image } = self.storage.updates.remove(&id)?;
        let vm = self.vms.get(&id)?;
        let mut definition = self.definition(vm).into_owned();
        definition.image = self.images.get(&image)?.name.clone();
        let files = vm.config_files().to_vec();
        let taken = Successor {
            record: Record::new(successor, definition, image, files, vm.created_at),
            node: vm.placement.map(|at| at.node),
        };
        self.network.hand_over(id, successor);
        Some(taken)
    }

    /// Adds the successor of a VM that has been removed. It is off.
    pub(super) fn add_successor(&mut self, Successor { record, node }: Successor) {
        let id = record.vm.id;
        if let (Ok(_), Some(node)) = (self.replace_vm(record), node) {
            // The scheduler finds another node if this one is gone, or takes no VMs any more.
            let _ = self.place_vm(id, node, 1);
        }
    }
}

//! Updates of containers to another image, and the way back. The VM keeps its id.
//!
//! An update is a job that replaces the root disk by an empty one on the new image. The image of a VM follows its root
//! disk: it changes when that job ends, and whenever the VM gets a copy from before or after an update.
//!
//! ```text
//! update                 the command gives the job its image, and the end of the job gives that image to the VM
//! restore, clone         the node reports the image of the point for the job, which then ends in the same way
//! failover, trash        the node reports the image of the copy, and the VM gets that image at once
//! anything else          the stamp of the root disk names another image, as after a restore that was cancelled too late
//! ```

use crate::cluster::FeatureLevel;
use crate::image::Image;
use crate::limits::{Checked, impossible};
use crate::point::{Job, JobTask, RestoreSource};
use crate::vm::{Applies, DefineVm, Difference, Mebibytes, Vm};
use crate::{ImageId, PointId, Rejection, State, UnixMs, VmId};

/// The parts of a command that gives a container another image.
pub(super) struct UpdateSteps {
    /// Makes all other changes of the definition.
    pub(super) change: DefineVm,
    pub(super) image: ImageId,
    pub(super) difference: Difference,
}

impl State {
    /// Returns true if a command gives a container another image.
    pub(super) fn is_update(&self, command: &DefineVm) -> bool {
        if command.is_new {
            return false;
        }
        if command.successor.is_some() {
            return true;
        }
        let Some(vm) = self.vms.get(&command.id) else {
            return false;
        };
        self.level >= FeatureLevel::FIFTH
            && self.is_container(vm)
            && self.is_other_image(vm, &command.definition.image)
    }

    /// Checks and splits a command that gives a container another image.
    pub(super) fn update_steps(&self, command: &DefineVm) -> Result<UpdateSteps, Rejection> {
        let vm = self.vms.get(&command.id).ok_or(Rejection::UnknownVm)?;
        let project = vm.name.project();
        let named = self.image_in(project, &command.definition.image);
        let image = named.and_then(|image| self.image_as_in(project, image.id));
        let image = &*image.ok_or(Rejection::UnknownImage)?;
        self.check_update(vm, image)?;
        let note = match command.successor {
            Some(successor) => {
                self.check_successor(successor)?;
                "the root disk is replaced, and the old one goes to the trash with the snapshots"
            }
            None => {
                self.check_root_can_be_replaced(vm)?;
                "the root disk is replaced, and the old one goes to the trash"
            }
        };

        let present = self.definition(vm);
        let mut change = command.clone();
        change.successor = None;
        change.definition.image = present.image.clone();
        let needed_mib = image.disk_mib();
        if present.disk_mib().max(change.definition.disk_mib()) < needed_mib {
            change.definition.set_disk_size(Mebibytes(needed_mib));
        }

        Ok(UpdateSteps {
            change,
            image: image.id,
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

    /// Checks that the node of a VM can replace its root disk, if it has one.
    fn check_root_can_be_replaced(&self, vm: &Vm) -> Checked {
        // An update must not be a second way to an empty disk in place of a lost one.
        let members = self.nodes.keys().copied().collect();
        if let Some(advice) = self.advice_on_vm(vm, &members) {
            return impossible(format!("VM {} cannot be updated: {advice}", vm.name));
        }
        self.check_takes_job(vm)
    }

    /// Returns the job for an update. A VM that cannot have a root disk yet needs none.
    pub(crate) fn job_of_update(&self, command: &DefineVm, at: UnixMs) -> Option<Job> {
        if !self.is_update(command) || command.successor.is_some() {
            return None;
        }
        let vm = &self.vms[&command.id];
        if vm.placement.is_none() || !vm.has_been_started() {
            return None;
        }

        // The command has no id of its own.
        let facts = format!("{} {} {}", vm.id, self.operations.count, at.0);
        let mut id = PointId([0; 8]);
        let mut hasher = blake3::Hasher::new();
        hasher.update(facts.as_bytes());
        hasher.finalize_xof().fill(&mut id.0);
        Some(Job::new(id, JobTask::Restore(RestoreSource::Update)))
    }

    /// Orders the job of an update, or changes the image at once if the VM needs no job.
    pub(super) fn begin_update(&mut self, vm: VmId, job: Option<Job>, image: ImageId) {
        let Some(job) = job else {
            // Its first disk will have no stamp either, and lies on the new image.
            self.storage.first_images.remove(&vm);
            return self.pin_image(vm, image);
        };
        let id = job.id;
        self.points.vms.entry(vm).or_default().jobs.push(job);
        self.set_image_of_job(vm, id, image);
        self.hold_for_restore(vm);
    }
}

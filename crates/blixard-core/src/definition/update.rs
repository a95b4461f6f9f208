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

use super::refusal::DefinitionRefusal;
use crate::cluster::FeatureLevel;
use crate::container::check_data_is_on_volumes;
use crate::image::Image;
use crate::limits::Checked;
use crate::point::{Job, JobKind, RestoreSource};
use crate::vm::{Applies, DefineVm, Difference, Mebibytes, Vm, VmRefusal};
use crate::{ImageId, PointId, Rejection, State, UnixMs, VmId, lifecycle};

/// The parts of a command that gives a container another image.
pub(super) struct UpdateSteps {
    /// Makes all other changes of the definition.
    pub(super) change: DefineVm,
    pub(super) image: ImageId,
    pub(super) difference: Difference,
}

impl State {
    /// Returns the job that replaces the root disk in an update. `None` if the command is no update, if it replaces the
    /// VM by a successor, or if the VM cannot have a root disk yet.
    pub(crate) fn job_of_update(&self, command: &DefineVm, at: UnixMs) -> Option<Job> {
        if !is_update(self, command) || command.successor.is_some() {
            return None;
        }
        let vm = &self.vms[&command.id];
        if vm.placement.is_none() || !vm.has_been_started() {
            return None;
        }

        // The command carries no id for the job, and the core has no randomness, so the id is a hash.
        let facts = format!("{} {} {}", vm.id, self.operations.count, at.0);
        let mut id = PointId([0; 8]);
        let mut hasher = blake3::Hasher::new();
        hasher.update(facts.as_bytes());
        hasher.finalize_xof().fill(&mut id.0);
        Some(Job::new(id, JobKind::Restore(RestoreSource::Update)))
    }
}

/// Returns true if a command gives a container another image.
pub(super) fn is_update(state: &State, command: &DefineVm) -> bool {
    if command.is_new {
        return false;
    }
    if command.successor.is_some() {
        return true;
    }
    let Some(vm) = state.vms.get(&command.id) else {
        return false;
    };
    state.level >= FeatureLevel::FIFTH
        && state.is_container(vm)
        && state.is_other_image(vm, &command.definition.image)
}

/// Checks and splits a command that gives a container another image.
pub(super) fn update_steps(state: &State, command: &DefineVm) -> Result<UpdateSteps, Rejection> {
    let vm = state.vms.get(&command.id).ok_or(Rejection::UnknownVm)?;
    let project = vm.name.project();
    let named = state.image_in(project, &command.definition.image);
    let image = named.and_then(|image| state.image_as_in(project, image.id));
    let image = &*image.ok_or(Rejection::UnknownImage)?;
    check_update(state, vm, image)?;
    check_data_is_on_volumes(state, vm, &command.definition.container, image)?;
    let note = match command.successor {
        Some(successor) => {
            lifecycle::check_successor(state, successor)?;
            "the root disk is replaced, and the old one goes to the trash with the snapshots"
        }
        None => {
            check_root_can_be_replaced(state, vm)?;
            "the root disk is replaced, and the old one goes to the trash"
        }
    };

    let present = state.definition(vm);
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

fn check_update(state: &State, vm: &Vm, image: &Image) -> Result<(), Rejection> {
    let name = &vm.name;
    if vm.desired.deleting {
        return Err(Rejection::VmDeleting(name.clone()));
    }
    if !state.is_container(vm) || !image.manifest.is_container() {
        return Err(DefinitionRefusal::NoContainer {
            vm: name.clone(),
            image: image.name.clone(),
        }
        .into());
    }
    let architecture = state.architecture_of_image(vm.image());
    if state.architecture_of_image(image.id) != architecture {
        return Err(DefinitionRefusal::OtherArchitecture {
            vm: name.clone(),
            architecture,
            image: image.name.clone(),
        }
        .into());
    }
    if state.definition(vm).protect {
        return Err(DefinitionRefusal::Locked { vm: name.clone() }.into());
    }
    if state.awaits_failover(vm) {
        return Err(VmRefusal::AwaitsFailover { vm: name.clone() }.into());
    }
    if !vm.is_off() {
        return Err(DefinitionRefusal::ImageOfRunningGuest { vm: name.clone() }.into());
    }
    state.check_not_moving(vm.id)?;
    state.check_not_suspended(vm.id)?;
    state.check_not_restoring(vm.id)
}

/// Checks that the node of a VM can replace its root disk, if it has one.
fn check_root_can_be_replaced(state: &State, vm: &Vm) -> Checked {
    // Refuse while the VM's disks are lost or unusable. The update would otherwise replace a lost disk by an empty one,
    // which a user has to ask for explicitly.
    let members = state.nodes.keys().copied().collect();
    if let Some(advice) = state.advice_on_vm(vm, &members) {
        return Err(DefinitionRefusal::CannotBeUpdated {
            vm: vm.name.clone(),
            advice,
        }
        .into());
    }
    state.check_takes_job(vm)
}

/// Queues the job of an update, or changes the image at once if the VM needs no job.
pub(super) fn begin_update(state: &mut State, vm: VmId, job: Option<Job>, image: ImageId) {
    let Some(job) = job else {
        // A disk without a stamp counts as based on the image in `first_images`. The VM's first disk will have no stamp
        // and be based on the new image, so that entry must go.
        state.storage.first_images.remove(&vm);
        return state.pin_image(vm, image);
    };
    let id = job.id;
    state.points.vms.entry(vm).or_default().jobs.push(job);
    state.set_image_of_job(vm, id, image);
    state.hold_for_restore(vm);
}

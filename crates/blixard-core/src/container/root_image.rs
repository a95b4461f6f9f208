//! Lets the image of a container follow its root disk.
//!
//! The image changes when an update ends, and whenever the VM gets a copy from before or after an update.

use super::refusal::ContainerRefusal;
use crate::point::{JobKind, JobResult, RestoreSource};
use crate::vm::{Record, Vm};
use crate::{Answer, DiskId, EventKind, ImageId, NodeId, Outcome, PointId, Rejection, State, VmId};

#[doc(hidden)]
impl State {
    /// Checks that a VM can get a root disk that lies on an image.
    ///
    /// # Errors
    /// The reason why not, with the next step.
    pub fn check_can_use_image(&self, vm: &Vm, id: ImageId) -> Result<(), String> {
        if id == vm.image() {
            return Ok(());
        }
        let name = &vm.name;
        let image = match self.image_as_in(name.project(), id) {
            Some(image) if self.teams.has_image(name.project(), id) => image,
            _ => {
                let id = id.short();
                return Err(format!(
                    "its image, which has the id {id}, was deleted: import that image again"
                ));
            }
        };

        let is_alike = self.is_container(vm)
            && image.manifest.is_container()
            && self.architecture_of_image(id) == self.architecture_of_image(vm.image());
        if !is_alike {
            return Err(format!("VM {name} cannot change to image {}", image.name));
        }
        let needed_mib = image.disk_mib();
        if self.definition(vm).disk_mib() < needed_mib {
            return Err(format!(
                "image {} needs a larger disk: run `blixard vm set {name} --disk {needed_mib}M`",
                image.name
            ));
        }
        Ok(())
    }

    pub(crate) fn set_image_of_job(&mut self, vm: VmId, id: PointId, image: ImageId) {
        remember_first_image(self, vm);
        let jobs = &mut self.points.vms.entry(vm).or_default().jobs;
        if let Some(job) = jobs.iter_mut().find(|job| job.id == id) {
            job.image = Some(image);
        }
    }

    pub(crate) fn is_promotion_of(&self, vm: VmId, id: PointId) -> bool {
        let promotion = self.storage.promotions.get(&DiskId::of_vm(vm));
        promotion.is_some_and(|promotion| promotion.id == id)
    }

    /// Gives a VM the image on which its root disk now lies.
    pub(crate) fn follow_root_disk(&mut self, id: VmId, image: ImageId) {
        if is_other_usable_image(self, id, image) {
            remember_first_image(self, id);
            self.pin_image(id, image);
        }
    }

    /// Returns the event of `follow_root_disk`.
    pub(crate) fn image_event(&self, id: VmId, image: ImageId) -> Option<EventKind> {
        if !is_other_usable_image(self, id, image) {
            return None;
        }
        Some(EventKind::VmChanged {
            vm: self.vms[&id].name.clone(),
            properties: "image".to_owned(),
        })
    }

    pub(crate) fn pin_image(&mut self, id: VmId, image: ImageId) {
        let mut vm = self.vms[&id].clone();
        let mut definition = self.definition(&vm).into_owned();
        let resize = self.pending_resize(&vm);

        let image = self.image_as_in(vm.name.project(), image);
        let image = &*image.expect("the image of a VM stays in the catalog");
        definition.image = image.name.clone();
        vm.pin_image(image);
        self.store(Record {
            vm,
            definition,
            resize,
        });
    }
}

/// Records the image of the copy that a restore or a promotion on a node is about to give to a VM.
pub(crate) fn report_image_of_copy(
    state: &mut State,
    node: NodeId,
    id: VmId,
    work: PointId,
    image: ImageId,
) -> Outcome {
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    if vm.placement.is_none_or(|at| at.node != node) {
        return Err(Rejection::StaleEpoch { epoch: vm.epoch });
    }
    state
        .check_can_use_image(vm, image)
        .map_err(|reason| ContainerRefusal::ImageIsUnusable { reason })?;

    if state.is_promotion_of(id, work) {
        state.follow_root_disk(id, image);
        return Ok(Answer::Done);
    }
    match state.job(id, work).map(|job| &job.task) {
        Some(JobKind::Restore(_)) => state.set_image_of_job(id, work, image),
        _ => return Err(ContainerRefusal::NoRestoreOrPromotion { work }.into()),
    }
    Ok(Answer::Done)
}

/// Returns the event for a change of image at the end of a restore. Returns `None` for an update, whose command has
/// already caused that event.
pub(crate) fn image_event_of_job(
    state: &State,
    vm: VmId,
    id: PointId,
    result: &JobResult,
) -> Option<EventKind> {
    let job = state.job(vm, id)?;
    let is_update = job.task == JobKind::Restore(RestoreSource::Update);
    if is_update || !matches!(result, JobResult::Restored(_)) {
        return None;
    }
    state.image_event(vm, job.image?)
}

fn is_other_usable_image(state: &State, id: VmId, image: ImageId) -> bool {
    let Some(vm) = state.vms.get(&id) else {
        return false;
    };
    vm.image() != image && state.check_can_use_image(vm, image).is_ok()
}

/// Records a container's image before its first change. Copies without a stamp lie on that image.
fn remember_first_image(state: &mut State, id: VmId) {
    let present = state.vms[&id].image();
    state.storage.first_images.entry(id).or_insert(present);
}

//! The import of a VM from another hypervisor. From feature level 5 on.
//!
//! Only the client has the disks, so the client takes the first steps. The operation owns the images that these steps
//! add, and removes them at its end, whatever the result. So a client that goes away leaves no images behind once the
//! operation has expired.
//!
//! ```text
//!          AddDisk, for each disk
//!              ┌─────┐
//!              ▼     │     CreateVm               the volumes are filled
//! Begin ───► uploading ─────────────► filling ─────────────────────────► succeeded
//!                │
//!                └─ cancelled, overdue, or begun again ────────────────► failed
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::change::{check_new_operation, outdated};
use super::progress::{Progress, end_operation};
use super::record::{Operation, OperationFailure, OperationSteps};
use crate::cluster::Architecture;
use crate::image::Image;
use crate::limits::{Checked, IMPORTS_MAX, VOLUMES_PER_VM_MAX, at_most, check_limit};
use crate::project::ProjectImage;
use crate::vm::{BootMode, DefineVm, Firmware, VmName, VolumeDefinition};
use crate::volume::VolumeRefusal;
use crate::{
    Answer, Change, Command, DiskId, ErrorCode, EventKind, ImageId, OperationId, Outcome,
    ProjectName, State, UnixMs, definition, image, project, volume,
};

/// State of the import of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VmImport {
    /// Name of the new VM.
    pub vm: VmName,
    /// True if all projects share the images. Otherwise they belong to the project of the VM.
    pub shares_images: bool,
    /// Images that the import has added, and removes at its end.
    pub images: BTreeSet<ImageId>,
    /// True once the VM exists with its volumes.
    pub is_created: bool,
}

/// Step that the client of an import asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VmImportStep {
    /// Begins the import. An earlier import of the same name ends, unless it has created its VM.
    Begin {
        /// Name of the new VM.
        vm: VmName,
        /// See [`VmImport::shares_images`].
        shares_images: bool,
    },
    /// Adds an uploaded disk as an image.
    AddDisk {
        /// The image.
        image: Box<Image>,
        /// Its boot mode.
        mode: BootMode,
        /// Its architecture.
        architecture: Architecture,
    },
    /// Creates the VM and its volumes: all of them, or none.
    CreateVm {
        /// The VM.
        vm: Box<DefineVm>,
        /// The new volumes, each with its id.
        volumes: Vec<(DiskId, VolumeDefinition)>,
    },
}

impl VmImport {
    pub(super) fn new(vm: VmName, shares_images: bool) -> Self {
        Self {
            vm,
            shares_images,
            images: BTreeSet::new(),
            is_created: false,
        }
    }

    /// Returns the project that gets the images, or `None` if all projects share them.
    pub(super) fn owner(&self) -> Option<ProjectName> {
        if self.shares_images {
            return None;
        }
        Some(self.vm.project_name())
    }
}

pub(super) fn take_step(
    state: &mut State,
    id: OperationId,
    step: &VmImportStep,
    command: &Command,
) -> Outcome {
    match step {
        VmImportStep::Begin { vm, .. } => begin(state, id, vm).map(|()| Answer::Done),
        VmImportStep::AddDisk {
            image,
            mode,
            architecture,
        } => add_disk(state, id, image, *mode, *architecture, command.at),
        VmImportStep::CreateVm { vm, volumes } => create_vm(state, id, vm, volumes, command),
    }
}

/// Returns the events of a step that is about to be applied.
pub(super) fn step_events(state: &State, id: OperationId, step: &VmImportStep) -> Vec<EventKind> {
    match step {
        VmImportStep::Begin { .. } => Vec::new(),
        VmImportStep::AddDisk { image, .. } => match uploading(state, id) {
            Some(import) if !import.shares_images => state.import_events(&state.for_catalog(image)),
            _ => state.import_events(image),
        },
        VmImportStep::CreateVm { vm, volumes } => {
            let mut events = Vec::new();
            for (id, definition) in volumes.iter().cloned() {
                events.extend(state.storage_event(&Change::DefineVolume { id, definition }));
            }
            let vm = vm.definition.name.clone();
            events.push(EventKind::VmCreated { vm });
            events
        }
    }
}

/// Returns the import of an operation that waits for its client.
fn waiting_for_client(operation: &Operation) -> Option<&VmImport> {
    match &operation.task {
        OperationSteps::VmImport(import) if !import.is_created => Some(import),
        _ => None,
    }
}

fn uploading(state: &State, id: OperationId) -> Option<&VmImport> {
    waiting_for_client(state.operations.running.get(&id)?)
}

fn store(state: &mut State, id: OperationId, import: VmImport) {
    if let Some(operation) = state.operations.running.get_mut(&id) {
        operation.task = OperationSteps::VmImport(import);
    }
}

fn begin(state: &State, id: OperationId, vm: &VmName) -> Checked {
    check_new_operation(state, id)?;
    state.check_project(&vm.project_name())?;

    // The limit applies per project. An abandoned import counts for days, and must not block other projects.
    let waiting = state.operations.running().filter_map(waiting_for_client);
    let others = waiting.filter(|other| other.vm != *vm && other.vm.project() == vm.project());
    check_limit(others.count(), IMPORTS_MAX, "imports of VMs")
}

/// Ends the import that a new one replaces. Returns the events of its images.
pub(super) fn end_earlier_import(state: &mut State, new: &VmImport, at: UnixMs) -> Vec<EventKind> {
    let earlier = state.operations.running().find(|operation| {
        waiting_for_client(operation)
            .is_some_and(|old| old.vm == new.vm && old.shares_images == new.shares_images)
    });
    let Some(id) = earlier.map(|operation| operation.id) else {
        return Vec::new();
    };
    let reason = "another import of the VM has begun";
    let failure = OperationFailure::new(ErrorCode::Cancelled, reason);
    end_operation(state, id, Some(failure), at)
}

fn add_disk(
    state: &mut State,
    id: OperationId,
    image: &Image,
    mut mode: BootMode,
    architecture: Architecture,
    at: UnixMs,
) -> Outcome {
    let mut import = uploading(state, id).ok_or_else(outdated)?.clone();
    import.images.retain(|own| state.images.contains_key(own));
    // The VM's own disk, and one for each volume.
    check_limit(import.images.len(), 1 + VOLUMES_PER_VM_MAX, "disks of a VM")?;
    if architecture.is_arm() {
        mode.firmware = Firmware::Uefi;
    }

    let is_known = state.images.contains_key(&image.id)
        && (import.shares_images || state.teams.has_image(import.vm.project(), image.id));
    let answer = match import.owner() {
        None => image::add_image_for(state, image, mode, architecture, at)?,
        Some(project) => {
            let added = ProjectImage {
                project,
                image: image.clone(),
                mode,
                architecture,
            };
            project::add_project_image(state, &added, at)?
        }
    };

    // An image that was there before is not the import's to remove.
    if !is_known {
        import.images.insert(image.id);
    }
    store(state, id, import);
    Ok(answer)
}

fn create_vm(
    state: &mut State,
    id: OperationId,
    vm: &DefineVm,
    volumes: &[(DiskId, VolumeDefinition)],
    command: &Command,
) -> Outcome {
    let mut import = uploading(state, id).ok_or_else(outdated)?.clone();
    // The client's role was checked for the project of the import, so the step must stay within that project.
    let are_own = volumes
        .iter()
        .all(|(_, volume)| volume.name.project() == import.vm.project());
    if !vm.is_new || vm.definition.name != import.vm || !are_own {
        return Err(outdated());
    }
    at_most("volumes", volumes.len(), VOLUMES_PER_VM_MAX)?;

    let mut added = Vec::new();
    let created = add_volumes(state, volumes, &mut added, command.at)
        .and_then(|()| definition::define_vm_by(state, command.by, vm, command.at));
    if created.is_err() {
        // A rejected command changes nothing.
        for volume in added {
            state.storage.volumes.remove(&volume);
            state.reindex_disk(volume);
        }
        return created;
    }

    // The VM's own disk stays an image, also after the VM is deleted.
    if let Some(record) = state.vms.get(&vm.id) {
        import.images.remove(&record.image());
    }
    import.is_created = true;
    store(state, id, import);
    created
}

/// Adds volumes up to the first one that is refused, and lists them in `added`.
fn add_volumes(
    state: &mut State,
    volumes: &[(DiskId, VolumeDefinition)],
    added: &mut Vec<DiskId>,
    at: UnixMs,
) -> Checked {
    for (id, definition) in volumes {
        if state.storage.volumes.contains_key(id) {
            let volume = definition.name.clone();
            return Err(VolumeRefusal::NameTaken { volume }.into());
        }
        volume::define_volume(state, *id, definition, at)?;
        added.push(*id);
    }
    Ok(())
}

pub(super) fn progress_of_import(state: &State, import: &VmImport) -> Progress {
    let mut images = import.images.iter();
    let is_filling = images.any(|image| state.volumes_awaiting(*image).next().is_some());
    if import.is_created && !is_filling {
        return Progress::Ended(None);
    }
    Progress::Running
}

/// Removes the images of an import that ends. Returns their events.
pub(super) fn remove_images(state: &mut State, import: &mut VmImport) -> Vec<EventKind> {
    let mut events = Vec::new();
    for id in std::mem::take(&mut import.images) {
        let removal = state.image_removal_events(id);
        // Both refuse an image that a VM or volume has begun to use. Such an image stays.
        let _ = match import.owner() {
            None => image::delete_image(state, id),
            Some(project) => project::remove_project_image(state, &project, id),
        };
        if !state.images.contains_key(&id) {
            events.extend(removal);
        }
    }
    events
}

/// Keeps running imports from removing an image that another command has just added too. The user who has sent that
/// command wants the image to stay.
pub(crate) fn keep_added_image(state: &mut State, change: &Change, outcome: &Outcome) {
    let Ok(Answer::Image(image)) = outcome else {
        return;
    };
    if matches!(change, Change::Operation(..)) {
        return;
    }
    for operation in state.operations.running.values_mut() {
        if let OperationSteps::VmImport(import) = &mut operation.task {
            import.images.remove(image);
        }
    }
}

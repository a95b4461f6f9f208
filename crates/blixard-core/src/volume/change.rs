//! Volumes: their definitions, and their way from one VM to the next.

use std::collections::BTreeSet;

use super::refusal::VolumeRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::DiskRefusal;
use crate::disk::{Promotion, Replica, Volume};
use crate::limits::{
    Checked, DISK_MIB_MAX, REPLICAS_MAX, VOLUMES_MAX, VOLUMES_PER_VM_MAX, at_most, check_limit,
};
use crate::point::PointVolume;
use crate::pool::Space;
use crate::vm::{Vm, VmDefinition, VolumeDefinition};
use crate::{
    Answer, DiskId, ImageId, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId, VolumeName,
};

pub(crate) fn check_definition(definition: &VolumeDefinition) -> Checked {
    if !(1..=DISK_MIB_MAX).contains(&definition.size.0) {
        return Err(VolumeRefusal::SizeOutOfRange {
            size: definition.size.to_string(),
            max: DISK_MIB_MAX,
        }
        .into());
    }
    at_most("replicas", definition.replicas.into(), REPLICAS_MAX)
}

impl State {
    /// Checks that a volume can be created with this id, or that the volume with this id can be changed.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_volume(&self, id: DiskId, definition: &VolumeDefinition) -> Checked {
        let VolumeDefinition { name, size, .. } = definition;
        check_definition(definition)?;
        self.check_project(&name.project_name())?;
        self.check_pool_in(name.project(), id, &definition.pool)?;
        self.check_pool_of(id, &definition.pool)?;
        let Ok((known_id, known)) = self.volume_named(name) else {
            let is_taken =
                self.storage.volumes.contains_key(&id) || self.storage.replicas.contains_key(&id);
            if is_taken || self.vm_with_disk(id).is_some() {
                return Err(DiskRefusal::IdTaken { disk: id }.into());
            }
            source_of(self, definition)?;
            self.check_volume_quota(definition)?;
            return check_limit(self.storage.volumes.len(), VOLUMES_MAX, "volumes");
        };

        if known_id != id {
            return Err(VolumeRefusal::NameTaken {
                volume: name.clone(),
            }
            .into());
        }
        if *size < known.definition.size {
            return Err(VolumeRefusal::CannotShrink {
                volume: name.clone(),
                from: known.definition.size,
                to: *size,
            }
            .into());
        }
        self.check_volume_quota(definition)?;
        let more = Space::of_volume(definition).beyond(&Space::of_volume(&known.definition));
        known
            .node
            .map_or(Ok(()), |node| self.check_space(node, &more))
    }

    pub(crate) fn add_volume(
        &mut self,
        id: DiskId,
        definition: VolumeDefinition,
        serial: VolumeName,
        source: Option<ImageId>,
        created_at: UnixMs,
    ) {
        let volume = Volume {
            definition,
            serial,
            created_at,
            node: None,
            is_made: false,
            vm: None,
            releases: 0,
            source,
        };
        self.storage.volumes.insert(id, volume);
    }

    pub(crate) fn check_unused(&self, volume: &Volume) -> Checked {
        let (name, Some(vm)) = (
            &volume.definition.name,
            volume.vm.and_then(|vm| self.vms.get(&vm)),
        ) else {
            return Ok(());
        };
        // The usual advice, to detach the volume, cannot be followed for a VM that is being deleted. So that case has
        // its own refusal.
        if let Some(node) = vm.placement.map(|at| at.node)
            && vm.desired.deleting
            && self.level >= FeatureLevel::FOURTH
        {
            return Err(VolumeRefusal::InUseByDeletedVm {
                vm: vm.name.clone(),
                volume: name.clone(),
                node,
            }
            .into());
        }
        Err(VolumeRefusal::InUse {
            vm: vm.name.clone(),
            volume: name.clone(),
        }
        .into())
    }

    /// Assigns to a VM the volumes that it lists, and places those without a file on the VM's node. Releases an
    /// unlisted volume at once if that node has no file of it, because the guest cannot have it open.
    pub(crate) fn assign_volumes(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let node = vm.placement.map(|placement| placement.node);
        let listed = self.definition(vm).volumes.clone();
        let is_elsewhere =
            |volume: &Volume| !volume.is_made || volume.node.is_none() || volume.node != node;
        let unused = self
            .volumes_of(id)
            .filter(|(_, volume)| self.is_detaching(volume) && is_elsewhere(volume));
        for disk in unused.map(|(disk, _)| disk).collect::<Vec<_>>() {
            self.release(disk);
        }

        let disks: Vec<DiskId> = listed
            .iter()
            .filter_map(|name| Some(self.volume_named(name).ok()?.0))
            .collect();
        for disk in disks {
            let Some(volume) = self.storage.volumes.get_mut(&disk) else {
                continue;
            };
            volume.vm = Some(id);
            if !volume.is_made {
                volume.node = node;
            }
            self.storage.by_vm.entry(id).or_default().insert(disk);
            self.reindex_disk(disk);
        }
    }

    /// Takes a volume from its VM. The guest may have written to it, so `releases` rises, and the stamp is read again.
    pub(crate) fn release(&mut self, id: DiskId) {
        let Some(volume) = self.storage.volumes.get_mut(&id) else {
            return;
        };
        let Some(vm) = volume.vm.take() else { return };
        volume.releases += 1;
        if self
            .storage
            .by_vm
            .get_mut(&vm)
            .is_some_and(|volumes| volumes.remove(&id) && volumes.is_empty())
        {
            self.storage.by_vm.remove(&vm);
        }
        self.reread_stamp(id);
        self.end_needless_eviction(vm);
    }

    /// Checks that a VM has a volume with the same serial number, and at least the size, for each volume of a point.
    ///
    /// # Errors
    /// When it lacks one.
    pub fn check_volumes_of_point(&self, vm: &Vm, volumes: &[PointVolume]) -> Checked {
        let has = |wanted: &PointVolume| {
            let fits = |volume: &Volume| {
                volume.serial == wanted.serial && volume.definition.size >= wanted.size
            };
            self.volumes_of(vm.id)
                .any(|(_, volume)| fits(volume) && !self.is_detaching(volume))
        };
        let Some(PointVolume { serial, size, .. }) = volumes.iter().find(|wanted| !has(wanted))
        else {
            return Ok(());
        };
        Err(VolumeRefusal::MissingForPoint {
            vm: vm.name.clone(),
            serial: serial.clone(),
            size: *size,
        }
        .into())
    }

    /// Removes volumes that were just added. No VM has had them yet, so no node has a file to delete.
    pub(crate) fn remove_new_volumes(&mut self, names: &[VolumeName]) {
        self.storage
            .volumes
            .retain(|_, volume| !names.contains(&volume.definition.name));
    }
}

pub(crate) fn define_volume(
    state: &mut State,
    id: DiskId,
    definition: &VolumeDefinition,
    at: UnixMs,
) -> Outcome {
    state.check_volume(id, definition)?;
    // The image matters only until the file is made. A new volume keeps the image's id in `source`.
    let stored = VolumeDefinition {
        image: None,
        ..definition.clone()
    };
    state.leave_pool(id, &stored.pool);
    match state.storage.volumes.get_mut(&id) {
        Some(volume) => volume.definition = stored,
        None => state.add_volume(
            id,
            stored,
            definition.name.base(),
            source_of(state, definition)?,
            at,
        ),
    }
    state.reindex_disk(id);
    Ok(Answer::Done)
}

/// Returns the image that a new volume is a copy of, if it fits.
fn source_of(state: &State, definition: &VolumeDefinition) -> Result<Option<ImageId>, Rejection> {
    let Some(name) = &definition.image else {
        return Ok(None);
    };
    let image = state.disk_image_in(definition.name.project(), name)?;
    let mib = image
        .manifest
        .disk()
        .map_or(0, |disk| disk.virtual_bytes.div_ceil(1 << 20));
    if definition.size.0 < mib {
        return Err(VolumeRefusal::ImageIsTooLarge {
            image: name.clone(),
            size: definition.size,
            image_mib: mib,
        }
        .into());
    }
    Ok(Some(image.id))
}

fn volume(state: &State, id: DiskId) -> Result<&Volume, Rejection> {
    state
        .storage
        .volumes
        .get(&id)
        .ok_or_else(|| VolumeRefusal::NotFound.into())
}

pub(crate) fn delete_volume(state: &mut State, id: DiskId) -> Outcome {
    let volume = volume(state, id)?;
    state.check_unused(volume)?;
    let node = volume.node;
    state.record_deletion(id);
    state.storage.volumes.remove(&id);
    state.histories.remove(&id);
    state.drop_replicas_of(id);
    retire(state, id, node);
    state.finish_deletions();
    Ok(Answer::Done)
}

/// Orders a node to delete the file of a volume.
fn retire(state: &mut State, id: DiskId, node: Option<NodeId>) {
    if let Some(node) = node {
        state.set_replica(id, node, Replica::Retired);
    }
}

/// Checks that a VM on this node can have the volumes of its definition.
pub(crate) fn check_volumes(
    state: &State,
    vm: VmId,
    node: Option<NodeId>,
    definition: &VmDefinition,
) -> Checked {
    let mut all: Vec<&Volume> = state.volumes_of(vm).map(|(_, volume)| volume).collect();
    let mut listed = BTreeSet::new();
    let mut more = Space::default();
    for name in &definition.volumes {
        if !listed.insert(name) {
            return Err(VolumeRefusal::NamedTwice {
                volume: name.to_string(),
            }
            .into());
        }
        let (_, volume) = state.volume_named(name)?;
        if volume.vm == Some(vm) {
            continue;
        }

        state.check_unused(volume)?;
        state.check_not_restoring(vm)?;
        if let Some(other) = all.iter().find(|other| other.serial == volume.serial) {
            let other = &other.definition.name;
            let serial = &volume.serial;
            return Err(VolumeRefusal::SameSerial {
                other: other.clone(),
                volume: name.clone(),
                serial: serial.clone(),
            }
            .into());
        }
        if volume.node != node {
            more.add(&volume.definition.pool, volume.definition.size.0);
        }
        all.push(volume);
    }
    if all
        .iter()
        .any(|volume| !listed.contains(&volume.definition.name))
    {
        state.check_not_restoring(vm)?;
    }

    at_most(
        "volumes, with those that are being detached",
        all.len(),
        VOLUMES_PER_VM_MAX,
    )?;
    node.map_or(Ok(()), |node| state.check_space(node, &more))
}

fn volume_on(state: &mut State, id: DiskId, node: NodeId) -> Result<&mut Volume, Rejection> {
    let volume = state
        .storage
        .volumes
        .get_mut(&id)
        .filter(|volume| volume.node == Some(node));
    volume.ok_or_else(|| VolumeRefusal::IsElsewhere { disk: id, node }.into())
}

pub(crate) fn report_made(state: &mut State, id: DiskId, node: NodeId) -> Outcome {
    let volume = volume_on(state, id, node)?;
    volume.is_made = true;
    volume.source = None;
    Ok(Answer::Done)
}

pub(crate) fn report_released(state: &mut State, id: DiskId, node: NodeId, vm: VmId) -> Outcome {
    if volume_on(state, id, node)?.vm != Some(vm) || !state.is_detaching(volume(state, id)?) {
        return Err(VolumeRefusal::NotBeingDetached { disk: id }.into());
    }
    state.release(id);
    Ok(Answer::Done)
}

/// Applies the report that a node has a whole replica of a volume that moves there, and begins the promotion.
/// `releases` is the value of `Volume::releases` for the copied content. If it has risen since, the replica may be
/// stale.
pub(crate) fn report_arrival(
    state: &mut State,
    id: DiskId,
    promotion: Promotion,
    releases: u64,
) -> Outcome {
    let group = state
        .disk_group(id)
        .filter(|group| group.vm().is_none() && group.destination == Some(promotion.node));
    let group = group.filter(|group| state.promotion_of(group).is_none());
    let is_whole = state
        .replica(id, promotion.node)
        .is_some_and(Replica::is_whole);
    let is_current = volume(state, id).is_ok_and(|volume| volume.releases == releases);
    let group = match group {
        Some(group) if is_whole && is_current => group,
        _ => {
            return Err(VolumeRefusal::NotMoving {
                disk: id,
                node: promotion.node,
            }
            .into());
        }
    };
    retire(state, id, group.node);
    state.begin_promotion(id, promotion);
    Ok(Answer::Done)
}

/// Adds an empty volume for each volume of the point from which the new VM `vm` is made, and returns their names. Each
/// is in the pool that the point names, or else in the pool of `vm`. Adds no volume if it fails.
pub(crate) fn add_volumes_for(
    state: &mut State,
    vm: &VmDefinition,
    job: PointId,
    volumes: &[PointVolume],
    at: UnixMs,
) -> Result<Vec<VolumeName>, Rejection> {
    at_most("volumes", volumes.len(), VOLUMES_PER_VM_MAX)?;
    let mut names = Vec::new();
    for PointVolume { serial, size, pool } in volumes {
        let mut id = DiskId([0; 16]);
        blake3::Hasher::new()
            .update(&job.0)
            .update(serial.as_str().as_bytes())
            .finalize_xof()
            .fill(&mut id.0);
        let project = vm.name.project_name();
        let in_project = |text: String| Some(text.parse::<VolumeName>().ok()?.in_project(&project));
        let choices = [
            serial.base().to_string(),
            format!("{}-{}", vm.name.base(), serial.base()),
        ];
        let name = choices
            .into_iter()
            .filter_map(in_project)
            .find(|name| state.volume_named(name).is_err());
        let name = name
            .or_else(|| in_project(id.to_string()))
            .expect("hexadecimal digits are a name");

        let mut definition = VolumeDefinition::new(name.clone(), *size);
        definition.pool = pool.as_ref().unwrap_or(&vm.pool).clone();
        let is_new = !state.storage.volumes.contains_key(&id);
        let checked = if is_new {
            state.check_volume(id, &definition)
        } else {
            Err(VolumeRefusal::SerialNamedTwice {
                serial: serial.to_string(),
            }
            .into())
        };
        if let Err(rejection) = checked {
            state.remove_new_volumes(&names);
            return Err(rejection);
        }
        state.add_volume(id, definition, serial.clone(), None, at);
        names.push(name);
    }
    Ok(names)
}

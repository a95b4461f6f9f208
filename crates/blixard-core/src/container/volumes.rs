//! Keeps an update from losing the data of a folder that an image declares as `VOLUME`.

use std::collections::BTreeMap;

use super::refusal::ContainerRefusal;
use crate::cluster::FeatureLevel;
use crate::image::{Image, Manifest};
use crate::limits::Checked;
use crate::vm::Vm;
use crate::{ContainerSettings, State, VmId};

impl ContainerSettings {
    /// Returns the folders that an image declares as `VOLUME`, and that these settings leave on the root disk.
    #[doc(hidden)]
    pub fn unmounted_volumes(&self, image: &Manifest) -> Vec<String> {
        let mut declared = image.container_volumes();
        declared.retain(|folder| !self.is_mounted(folder));
        declared
    }
}

/// Records the folders at which a change has given a container a volume. `before` are its earlier settings.
pub(crate) fn note_new_mounts(state: &mut State, id: VmId, before: &ContainerSettings) {
    let Some(vm) = state.vms.get(&id) else {
        return;
    };
    if state.level < FeatureLevel::FIFTH || !vm.has_been_started() {
        return;
    }

    let known = state.storage.later_mounts.get(&id);
    let mut runs = BTreeMap::new();
    for folder in state.definition(vm).container.mounts.values() {
        if !before.mounts.values().any(|earlier| earlier == folder) {
            runs.insert(folder.clone(), vm.desired.run);
        } else if let Some(run) = known.and_then(|known| known.get(folder)) {
            runs.insert(folder.clone(), *run);
        }
    }

    if runs.is_empty() {
        state.storage.later_mounts.remove(&id);
    } else {
        state.storage.later_mounts.insert(id, runs);
    }
}

/// Checks that an update loses no folder that the old or the new image declares. `wanted` are the settings that come
/// with the update.
pub(crate) fn check_data_is_on_volumes(
    state: &State,
    vm: &Vm,
    wanted: &ContainerSettings,
    new: &Image,
) -> Checked {
    // Nodes of earlier releases apply the same command, and accept it.
    if state.level < FeatureLevel::FIFTH || !vm.has_been_started() {
        return Ok(());
    }
    let Some(old) = state.image_as_in(vm.name.project(), vm.image()) else {
        return Ok(());
    };
    // An import of release 0.4.0 has no list of such folders. The new version most likely declares the same ones.
    let declaring = if old.manifest.lists_container_volumes() {
        &old.manifest
    } else {
        &new.manifest
    };

    // A volume gets the content of its folder at a start. So a mount that comes with the update is too late.
    let mut settings = state.definition(vm).container.clone();
    let mut unmounted = settings.unmounted_volumes(declaring);
    unmounted.extend(wanted.unmounted_volumes(&new.manifest));
    if let Some(path) = unmounted.into_iter().next() {
        return Err(ContainerRefusal::DataOnRootDisk {
            vm: vm.name.clone(),
            path,
        }
        .into());
    }

    let last_run = vm.observed.as_ref().map_or(0, |observed| observed.run);
    if let Some(runs) = state.storage.later_mounts.get(&vm.id) {
        settings
            .mounts
            .retain(|_, folder| runs.get(folder).is_none_or(|run| *run < last_run));
    }
    match settings.unmounted_volumes(declaring).into_iter().next() {
        Some(path) => Err(ContainerRefusal::MountIsNew {
            vm: vm.name.clone(),
            path,
        }
        .into()),
        None => Ok(()),
    }
}

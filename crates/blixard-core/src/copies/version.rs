//! Versions of disks at rest, by which a replica is known to have all data.

use crate::cluster::FeatureLevel;
use crate::disk::DiskGroup;
use crate::migration::MigrationStage;
use crate::vm::Vm;
use crate::{BlobHash, PointId, State};

impl State {
    /// Returns a value while nothing writes to the disks of a group. Equal values mean equal content.
    pub fn version_at_rest(&self, group: &DiskGroup) -> Option<BlobHash> {
        let vm = group.vm().and_then(|vm| self.vms.get(&vm));
        if let Some(vm) = vm {
            let has_no_guest = vm.is_run_over() || stopped_migration(self, vm).is_some();
            if !has_no_guest || self.points_of(vm.id).is_restoring() {
                return None;
            }
        }

        let facts = if self.level >= FeatureLevel::FOURTH {
            facts_of_version(self, group, vm)
        } else {
            facts_of_released_version(self, group, vm).into_bytes()
        };
        Some(BlobHash(*blake3::hash(&facts).as_bytes()))
    }
}

/// Returns the id of a migration for which the guest of a VM has stopped.
fn stopped_migration(state: &State, vm: &Vm) -> Option<PointId> {
    let migration = state.moves.active.get(&vm.id)?;
    (migration.stage == MigrationStage::Stopped).then_some(migration.id)
}

fn last_job(state: &State, vm: &Vm) -> Option<PointId> {
    state.points_of(vm.id).ended.back().map(|job| job.id)
}

/// Encodes the facts of which at least one changes whenever the content of a group changes.
fn facts_of_version(state: &State, group: &DiskGroup, vm: Option<&Vm>) -> Vec<u8> {
    let of_vm = vm.map(|vm| {
        // A restart policy starts several guests in one run. The end of the last one tells them apart.
        let end = vm
            .observed
            .as_ref()
            .map(|observed| (observed.since, observed.restarts));
        let work = (stopped_migration(state, vm), last_job(state, vm));
        (vm.epoch, vm.desired.run, end, work)
    });
    let of_disks = group.disks.iter().map(|disk| {
        let volume = state.storage.volumes.get(&disk.id);
        (disk.id, disk.size.0, volume.map(|volume| volume.releases))
    });
    postcard::to_vec(&(group.node, of_vm, Vec::from_iter(of_disks)))
        .expect("plain data always encodes into memory")
}

/// Returns the text that release 0.3.0 hashes. Nodes of both releases must get the same version.
fn facts_of_released_version(state: &State, group: &DiskGroup, vm: Option<&Vm>) -> String {
    let mut facts = format!("{:?}", group.node);
    if let Some(vm) = vm {
        if let Some(id) = stopped_migration(state, vm) {
            facts += &format!(" {id}");
        }
        facts += &format!(" {} {} {:?}", vm.epoch, vm.desired.run, last_job(state, vm));
    }
    for disk in &group.disks {
        let volume = state.storage.volumes.get(&disk.id);
        let releases = volume.map(|volume| volume.releases);
        facts += &format!(" {} {} {releases:?}", disk.id, disk.size);
    }
    facts
}

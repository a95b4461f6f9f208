//! Lists the steps that volumes and replicas give a node.

use std::collections::BTreeSet;

use super::groups::volumes_on;
use super::volume::Volume;
use crate::{DiskId, NodeId, PointId, State, VmId};

/// Work of a node on volumes or replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DiskStep {
    /// Create the file of a volume.
    Create(DiskId),
    /// Take a volume from the guest of a VM that no longer lists it.
    Release(DiskId, VmId),
    /// Keep the replicas of a group up to date.
    Replicate(DiskId),
    /// Report the replicas of an own group that fall behind.
    Watch(DiskId),
    /// Promote the replicas of a group that wait for that.
    Promote(DiskId),
    /// Delete the replica of a disk.
    Delete(DiskId),
    /// Save the disks that a failover has left here as a snapshot, and turn them into a replica.
    Salvage(PointId),
    /// Get that snapshot from the old node of an own VM.
    Collect(PointId),
    /// Turn the files that a migration has left here into a replica.
    Vacate(PointId),
}

impl State {
    /// Returns all steps that a node has for volumes and replicas.
    pub fn disk_steps(&self, me: NodeId) -> BTreeSet<DiskStep> {
        let mut steps = BTreeSet::new();
        for (id, volume) in volumes_on(self, me) {
            if !volume.is_made && has_source_on(self, volume, me) {
                steps.insert(DiskStep::Create(id));
            }
            if let Some(vm) = volume.vm
                && self.is_detaching(volume)
            {
                steps.insert(DiskStep::Release(id, vm));
            }
        }
        for disk in self.disks_on(me) {
            steps.extend(replica_step(self, disk, me));
        }

        // These come last, because they hold back some of the steps above.
        adjust_for_salvages(self, me, &mut steps);
        adjust_for_migrations(self, me, &mut steps);
        steps
    }
}

/// Returns true if a volume begins empty, or if a node has the image that the volume begins from.
fn has_source_on(state: &State, volume: &Volume, node: NodeId) -> bool {
    let Some(source) = volume.source else {
        return true;
    };
    let image = state.images.get(&source);
    image.is_some_and(|image| image.holders.contains(&node))
}

/// Returns the step of a node for a disk that has replicas, here or on other nodes.
fn replica_step(state: &State, disk: DiskId, me: NodeId) -> Option<DiskStep> {
    let replica = state.storage.replicas.get(&disk)?.get(&me);
    let group = state.group_id_of(disk);
    let is_own_disk = state.node_of_disk(disk) == Some(me);

    match replica {
        Some(replica) if !replica.is_wanted() => Some(DiskStep::Delete(disk)),
        Some(_) if !is_own_disk => Some(DiskStep::Replicate(group)),
        None if !is_own_disk => None,
        _ if state.storage.promotions.contains_key(&disk) => Some(DiskStep::Promote(group)),
        _ => Some(DiskStep::Watch(group)),
    }
}

/// Adds the steps for the files that failovers have left, and removes the steps that would harm those files.
fn adjust_for_salvages(state: &State, me: NodeId, steps: &mut BTreeSet<DiskStep>) {
    for (id, salvage) in &state.storage.salvages {
        if state.collector_of(salvage) == Some(me) {
            steps.insert(DiskStep::Collect(*id));
        }
        if salvage.at.node != me {
            continue;
        }
        let own_disk = DiskId::of_vm(salvage.vm);

        // The node would report a snapshot in its trash as lost, although the VM may yet be restored from there.
        let may_come_back = salvage.name.is_some() && state.needs_its_copies(own_disk);
        if !may_come_back {
            steps.insert(DiskStep::Salvage(*id));
        }

        // Nothing may delete the snapshot before it is collected, or use the folders that the disks will get.
        steps.remove(&DiskStep::Delete(own_disk));
        if salvage.saved.is_none() {
            for disk in salvage.disks() {
                steps.remove(&DiskStep::Delete(disk));
                steps.remove(&DiskStep::Replicate(state.group_id_of(disk)));
            }
            // A VM that returns at once must not have its new disk taken for the old one.
            steps.remove(&DiskStep::Promote(own_disk));
        }
    }
}

/// Adds the steps for the files that migrations have left, and removes the steps that would disturb a migration.
fn adjust_for_migrations(state: &State, me: NodeId, steps: &mut BTreeSet<DiskStep>) {
    // A migration updates and promotes its own replicas.
    for (vm, migration) in &state.moves.active {
        if migration.to == me {
            steps.remove(&DiskStep::Replicate(DiskId::of_vm(*vm)));
            steps.remove(&DiskStep::Promote(DiskId::of_vm(*vm)));
        }
    }

    // The folders on the old node are not those of a replica yet.
    for (id, departure) in &state.moves.departures {
        if departure.at.node != me {
            continue;
        }
        steps.insert(DiskStep::Vacate(*id));
        for disk in &departure.disks {
            let group = state.group_id_of(*disk);
            steps.remove(&DiskStep::Delete(*disk));
            steps.remove(&DiskStep::Replicate(group));
            steps.remove(&DiskStep::Promote(group));
        }
    }
}

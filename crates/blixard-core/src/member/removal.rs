//! Removes a node, with all that the other topics have on that node. The recovery of a cluster removes its lost nodes
//! in the same way.

use std::collections::BTreeSet;

use super::refusal::MemberRefusal;
use crate::cluster::{FeatureLevel, LogPosition};
use crate::limits::{RECOVERIES_MAX, REMOVED_MAX, listed};
use crate::vm::Power;
use crate::{
    Answer, DiskId, ImageId, NodeId, Outcome, Rejection, State, domain, migration, replica,
};

pub(crate) fn remove_node(state: &mut State, id: NodeId, force: bool) -> Outcome {
    let endpoint = state
        .nodes
        .get(&id)
        .ok_or(Rejection::UnknownNode(id))?
        .endpoint;
    if state.nodes.len() == 1 {
        return Err(Rejection::LastNode(id));
    }
    if !force {
        check_removal(state, id)?;
    }
    state.nodes.remove(&id);
    state.availability.leases.remove(&id);
    state.availability.watchdog_failures.remove(&id);
    state.lans.offered.remove(&id);
    while state.removed.len() >= REMOVED_MAX {
        state.removed.pop_front();
    }
    state.removed.push_back(endpoint);
    migration::remove_moves_of(state, id);
    state.host_names.remove(&id);
    state.node_labels.remove(&id);
    replica::remove_storage_of(state, id);
    state.pools.by_node.remove(&id);
    state.pools.locations.remove(&id);
    state.devices.by_node.remove(&id);
    domain::distrust_keys(state);
    detach_vms_of(state, id);
    remove_copies_of(state, id);
    state.finish_deletions();
    if state.level >= FeatureLevel::FOURTH {
        state.last_removed = state.last_removed.max(Some(id));
    }
    Ok(Answer::Done)
}

/// Applies the first command of a generation: removes the lost nodes, with all data on them.
pub(crate) fn recover(
    state: &mut State,
    node: NodeId,
    lost: &BTreeSet<NodeId>,
    after: LogPosition,
) -> Outcome {
    if lost.contains(&node) {
        return Err(MemberRefusal::SurvivorIsLost { node }.into());
    }
    if let Some(unknown) = lost.iter().find(|node| !state.nodes.contains_key(node)) {
        return Err(Rejection::UnknownNode(*unknown));
    }
    for node in lost {
        remove_node(state, *node, true)?;
    }
    crate::lease::forget_all_syncs(state);
    while state.recoveries.len() >= RECOVERIES_MAX {
        state.recoveries.pop_front();
    }
    state.recoveries.push_back(after);
    Ok(Answer::Done)
}

/// Checks that the node can be removed without loss of a vm or of the last copy of an image.
fn check_removal(state: &State, id: NodeId) -> Result<(), Rejection> {
    if state.vms_on(id).next().is_some() {
        let vms = listed(state.vms_on(id).map(|vm| &vm.name));
        return Err(Rejection::NodeHasVms { node: id, vms });
    }
    let volumes = state
        .storage
        .volumes
        .values()
        .filter(|volume| volume.is_made && volume.node == Some(id));
    let volumes = listed(volumes.map(|volume| &volume.definition.name));
    if !volumes.is_empty() {
        return Err(MemberRefusal::InUse { node: id, volumes }.into());
    }
    if state.level >= FeatureLevel::FOURTH {
        state.check_last_copies(id, &state.nodes_in_reach(), &BTreeSet::new())?;
    }
    let last = || {
        state
            .images
            .values()
            .filter(|image| image.holders.iter().eq([&id]))
    };
    if last().next().is_some() {
        return Err(Rejection::NodeHasLastCopy {
            node: id,
            images: listed(last().map(|image| &image.name)),
        });
    }
    Ok(())
}

/// Takes the placement from the VMs of a removed node, which have lost their disks. The scheduler places them again,
/// and they stay off until a user has chosen a copy, or the bare image. VMs that were being deleted are removed at
/// once, because no files are left to delete. A VM with a complete replica keeps its records, and waits for a failover.
fn detach_vms_of(state: &mut State, id: NodeId) {
    let detached: Vec<_> = state.vms_on(id).map(|vm| vm.id).collect();
    let mut successors = Vec::new();
    for vm in &detached {
        if state.vms[vm].desired.deleting {
            state.record_deletion(DiskId::of_vm(*vm));
            // If the VM was deleted for an update of its image, a new VM (the successor) takes its place.
            successors.extend(state.take_successor(*vm));
        }
    }
    state.vms.retain(|_, vm| {
        if vm.placement.is_none_or(|placement| placement.node != id) {
            return true;
        }
        vm.placement = None;
        vm.observed = None;
        vm.desired.power = Power::Off;
        !vm.desired.deleting
    });
    detached.iter().for_each(|vm| state.reindex(*vm));
    for vm in detached {
        state.guests.remove(&vm);
        state.halts.remove(&vm);
        state.availability.protections.remove(&vm);
        state.cancel_jobs(vm, "the VM's node was removed");
        state.abandon_run(vm, "its node was removed");
        state.assign_volumes(vm);
        state
            .disks
            .entry(DiskId::of_vm(vm))
            .and_modify(|disk| disk.holders.clear());
        if !state.has_copy_for_failover(vm) {
            state.forget_own_disk(vm);
        }
        state.finish_resize(vm);
        if !state.vms.contains_key(&vm) {
            state.forget_details(vm);
        }
    }
    for successor in successors {
        state.add_successor(successor);
    }
}

/// Removes a node from the holders of all images. An image without any copy stays in the catalog while vms use it,
/// so that users see what those vms lack. If no vm uses it, it is removed.
fn remove_copies_of(state: &mut State, id: NodeId) {
    let images: Vec<ImageId> = state.prefetches.keys().copied().collect();
    images
        .into_iter()
        .for_each(|image| state.forget_prefetch(image, id));
    let mut lost = Vec::new();
    for image in state.images.values_mut() {
        image.wanted.remove(&id);
        if image.holders.remove(&id) && image.holders.is_empty() {
            lost.push(image.id);
        }
    }
    for image in lost {
        if state.vms_using(image).next().is_none() && state.volumes_awaiting(image).next().is_none()
        {
            state.forget_image(image);
        }
    }
}

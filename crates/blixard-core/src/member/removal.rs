//! Removes a node, with all that the other topics have on that node.

use std::collections::BTreeSet;

use crate::cluster::{FeatureLevel, LogPosition};
use crate::limits::{self, RECOVERIES_MAX, REMOVED_MAX, listed};
use crate::vm::Power;
use crate::{Answer, DiskId, ImageId, NodeId, Outcome, Rejection, State};

impl State {
    pub(crate) fn remove_node(&mut self, id: NodeId, force: bool) -> Outcome {
        let endpoint = self
            .nodes
            .get(&id)
            .ok_or(Rejection::UnknownNode(id))?
            .endpoint;
        if self.nodes.len() == 1 {
            return Err(Rejection::LastNode(id));
        }
        if !force {
            self.check_removal(id)?;
        }
        self.nodes.remove(&id);
        self.availability.leases.remove(&id);
        self.availability.watchdog_failures.remove(&id);
        self.lans.offered.remove(&id);
        while self.removed.len() >= REMOVED_MAX {
            self.removed.pop_front();
        }
        self.removed.push_back(endpoint);
        self.remove_moves_of(id);
        self.host_names.remove(&id);
        self.node_labels.remove(&id);
        self.remove_storage_of(id);
        self.pools.by_node.remove(&id);
        self.pools.locations.remove(&id);
        self.devices.by_node.remove(&id);
        self.detach_vms_of(id);
        self.remove_copies_of(id);
        self.finish_deletions();
        if self.level >= FeatureLevel::FOURTH {
            self.last_removed = self.last_removed.max(Some(id));
        }
        Ok(Answer::Done)
    }

    /// Applies the first command of a generation: removes the lost nodes, with all data on them.
    pub(crate) fn recover(
        &mut self,
        node: NodeId,
        lost: &BTreeSet<NodeId>,
        after: LogPosition,
    ) -> Outcome {
        if lost.contains(&node) {
            return limits::invalid(format!("node {node} goes on, and cannot be lost"));
        }
        if let Some(unknown) = lost.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(Rejection::UnknownNode(*unknown));
        }
        for node in lost {
            self.remove_node(*node, true)?;
        }
        while self.recoveries.len() >= RECOVERIES_MAX {
            self.recoveries.pop_front();
        }
        self.recoveries.push_back(after);
        Ok(Answer::Done)
    }

    /// Checks that the node can be removed without loss of a vm or of the last copy of an image.
    fn check_removal(&self, id: NodeId) -> Result<(), Rejection> {
        if self.vms_on(id).next().is_some() {
            let vms = listed(self.vms_on(id).map(|vm| &vm.name));
            return Err(Rejection::NodeHasVms { node: id, vms });
        }
        let volumes = self
            .storage
            .volumes
            .values()
            .filter(|volume| volume.is_made && volume.node == Some(id));
        let volumes = listed(volumes.map(|volume| &volume.definition.name));
        if !volumes.is_empty() {
            return Err(Rejection::Impossible(format!(
                "node {id} has the volumes {volumes}: run `blixard cluster drain {id}`, delete them, or add --force"
            )));
        }
        if self.level >= FeatureLevel::FOURTH {
            self.check_last_copies(id, &self.nodes_in_reach(), &BTreeSet::new())?;
        }
        let last = || {
            self.images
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

    /// Detaches the vms of a removed node, which have lost their disks. The scheduler places them again, and they stay
    /// off until a user has chosen a copy, or the bare image. Vms that were being deleted are removed at
    /// once, because no files are left to delete. A VM with a whole replica keeps its records, and waits for a failover.
    fn detach_vms_of(&mut self, id: NodeId) {
        let detached: Vec<_> = self.vms_on(id).map(|vm| vm.id).collect();
        let mut successors = Vec::new();
        for vm in &detached {
            if self.vms[vm].desired.deleting {
                self.record_deletion(DiskId::of_vm(*vm));
                successors.extend(self.take_successor(*vm));
            }
        }
        self.vms.retain(|_, vm| {
            if vm.placement.is_none_or(|placement| placement.node != id) {
                return true;
            }
            vm.placement = None;
            vm.observed = None;
            vm.desired.power = Power::Off;
            !vm.desired.deleting
        });
        detached.iter().for_each(|vm| self.reindex(*vm));
        for vm in detached {
            self.guests.remove(&vm);
            self.halts.remove(&vm);
            self.availability.protections.remove(&vm);
            self.cancel_jobs(vm, "the VM's node was removed");
            self.abandon_run(vm, "its node was removed");
            self.assign_volumes(vm);
            self.disks
                .entry(DiskId::of_vm(vm))
                .and_modify(|disk| disk.holders.clear());
            if !self.has_copy_for_failover(vm) {
                self.forget_own_disk(vm);
            }
            self.finish_resize(vm);
            if !self.vms.contains_key(&vm) {
                self.forget_details(vm);
            }
        }
        for successor in successors {
            self.add_successor(successor);
        }
    }

    /// Removes a node from the holders of all images. An image without any copy stays in the catalog while vms use it,
    /// so that users see what those vms lack. If no vm uses it, it is removed.
    fn remove_copies_of(&mut self, id: NodeId) {
        let images: Vec<ImageId> = self.prefetches.keys().copied().collect();
        images
            .into_iter()
            .for_each(|image| self.forget_prefetch(image, id));
        let mut lost = Vec::new();
        for image in self.images.values_mut() {
            image.wanted.remove(&id);
            if image.holders.remove(&id) && image.holders.is_empty() {
                lost.push(image.id);
            }
        }
        for image in lost {
            if self.vms_using(image).next().is_none()
                && self.volumes_awaiting(image).next().is_none()
            {
                self.forget_image(image);
            }
        }
    }
}

//! Members: admission, updates and removal.

use std::collections::BTreeSet;

use crate::cluster::{FeatureLevel, LabelChange, LogPosition, Node, NodeLabels};
use crate::limits::{self, NODES_MAX, RECOVERIES_MAX, REMOVED_MAX, check_limit, listed};
use crate::vm::Power;
use crate::{
    Answer, DiskId, ImageId, NodeId, Outcome, Rejection, SecretHash, State, TokenId, UnixMs, VmId,
};

impl State {
    pub(crate) fn name_host(&mut self, node: NodeId, name: &str) -> Outcome {
        self.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
        limits::at_most(
            "bytes in the name of a host",
            name.len(),
            limits::HOST_NAME_BYTES_MAX,
        )?;
        self.host_names.insert(node, name.to_owned());
        Ok(Answer::Done)
    }

    /// Checks that the cluster would admit a node at the time `at` with the token that it presents.
    ///
    /// # Errors
    /// The reason why it would not.
    pub fn may_admit(
        &self,
        node: &Node,
        presented: Option<&(TokenId, SecretHash)>,
        at: UnixMs,
    ) -> Result<(), Rejection> {
        limits::node(node)?;
        if self.removed.contains(&node.endpoint) {
            return Err(Rejection::NodeRemoved);
        }
        self.check_version(node)?;
        if let Some(known) = self.nodes.get(&node.id) {
            if known.endpoint != node.endpoint {
                return Err(Rejection::NodeIdTaken(node.id));
            }
            // A member that rejoins presents no token and uses none up: its key is enough.
            return Ok(());
        }
        if let Some(known) = self.node_of(&node.endpoint) {
            return Err(Rejection::NodeKnownAs(known.id));
        }
        check_limit(self.nodes.len(), NODES_MAX, "nodes")?;
        self.check_token(presented, at)
    }

    pub(crate) fn admit_node(
        &mut self,
        node: &Node,
        presented: Option<&(TokenId, SecretHash)>,
        at: UnixMs,
    ) -> Outcome {
        self.may_admit(node, presented, at)?;
        if self.nodes.contains_key(&node.id) {
            return self.update_node(node);
        }
        if let Some(token) = presented.and_then(|(id, _)| self.tokens.get_mut(id)) {
            token.uses_left = token.uses_left.map(|uses| uses.saturating_sub(1));
        }
        self.nodes.insert(
            node.id,
            Node {
                joined_at: at,
                ..node.clone()
            },
        );
        Ok(Answer::Done)
    }

    /// Replaces a member's record with the one that it sends, even if it now offers less than its vms take. The true
    /// numbers keep the scheduler from placing more vms there.
    pub(crate) fn update_node(&mut self, node: &Node) -> Outcome {
        limits::node(node)?;
        self.check_version(node)?;
        let known = self
            .nodes
            .get_mut(&node.id)
            .ok_or(Rejection::UnknownNode(node.id))?;
        if known.endpoint != node.endpoint {
            return Err(Rejection::NodeIdTaken(node.id));
        }
        *known = Node {
            joined_at: known.joined_at,
            ..node.clone()
        };
        if let Some(labels) = self.node_labels.get_mut(&node.id) {
            labels.configured.clone_from(&node.labels);
            known.labels = labels.merged();
        }
        Ok(Answer::Done)
    }

    pub(crate) fn label_node(&mut self, id: NodeId, change: &LabelChange) -> Outcome {
        limits::labels(&change.set)?;
        limits::at_most("labels", change.unset.len(), limits::LABELS_MAX)?;
        let node = self.nodes.get_mut(&id).ok_or(Rejection::UnknownNode(id))?;
        let mut labels = match self.node_labels.get(&id) {
            Some(labels) => labels.clone(),
            None => NodeLabels {
                assigned: Default::default(),
                configured: node.labels.clone(),
            },
        };

        for key in &change.unset {
            if labels.assigned.remove(key).is_none() && labels.configured.contains_key(key) {
                return Err(Rejection::Impossible(format!(
                    "the label {key} is in the configuration of node {id}: remove it there, and restart the node"
                )));
            }
        }
        labels.assigned.extend(change.set.clone());
        let keys: BTreeSet<_> = labels
            .assigned
            .keys()
            .chain(labels.configured.keys())
            .collect();
        // A node whose configuration has grown past the limit can still lose labels.
        if !change.set.is_empty() {
            limits::at_most("labels", keys.len(), limits::LABELS_MAX)?;
        }

        node.labels = labels.merged();
        if labels.assigned.is_empty() {
            self.node_labels.remove(&id);
        } else {
            self.node_labels.insert(id, labels);
        }
        Ok(Answer::Done)
    }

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

    /// Forgets what belongs to a VM's disk of which no whole copy is left.
    pub(crate) fn forget_own_disk(&mut self, vm: VmId) {
        // Without the record, the VM would start on an empty disk.
        let is_lost = self.has_stamps() && self.is_disk_made(vm);
        if !is_lost && !self.may_have_copy_in_trash(vm) {
            self.forget_disk_of(vm);
        }
        self.add_lost_snapshots(vm, self.points_of(vm).snapshots.clone());
        self.leave_salvages_of(vm);
        self.drop_replicas_of(DiskId::of_vm(vm));
        self.points
            .vms
            .entry(vm)
            .and_modify(|points| points.snapshots.clear());
        self.logins.unfinished.remove(&vm);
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

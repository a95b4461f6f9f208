//! Checks that a replica can become a disk, and records the end of that promotion.

use std::collections::{BTreeMap, BTreeSet};

use super::refusal::ReplicaRefusal;
use crate::disk::{self, DiskGroup, Promotion, Replica};
use crate::limits::Checked;
use crate::point::PointLogin;
use crate::vm::{Vm, VmDefinition};
use crate::{DiskId, NodeId, PointId, Rejection, State, lease, placement};

impl State {
    pub(crate) fn replicas_for_failover(&self, vm: &Vm) -> BTreeMap<NodeId, Replica> {
        self.group_for_failover(DiskId::of_vm(vm.id))
            .map(|group| self.replicas_of(&group))
            .unwrap_or_default()
    }

    /// Returns the nodes with a whole replica of a VM.
    pub fn whole_replicas(&self, vm: &Vm) -> BTreeSet<NodeId> {
        self.replicas_for_failover(vm)
            .into_iter()
            .filter(|(_, it)| it.is_whole())
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the disks that a failover of a group needs. It leaves out the volumes that are being detached.
    pub fn group_for_failover(&self, id: DiskId) -> Option<DiskGroup> {
        let mut group = self.disk_group(id)?;
        if group.vm().is_some() {
            group.disks.retain(|disk| {
                self.storage
                    .volumes
                    .get(&disk.id)
                    .is_none_or(|volume| !self.is_detaching(volume))
            });
        }
        Some(group).filter(|group| !group.disks.is_empty())
    }

    /// Checks that a node can run a VM, apart from the space for its disks.
    pub(crate) fn check_can_run(&self, vm: &Vm, definition: &VmDefinition, to: NodeId) -> Checked {
        let node = self.nodes.get(&to).ok_or(Rejection::UnknownNode(to))?;
        if self.is_fenced(to) {
            return Err(ReplicaRefusal::NodeIsFenced { node: to }.into());
        }
        placement::can_take_over_as(self, node, vm, definition).map_err(|reason| {
            Rejection::DoesNotFit {
                node: to,
                reason: reason.to_string(),
            }
        })
    }

    pub(crate) fn check_has_replica(&self, group: &DiskGroup, to: NodeId) -> Checked {
        self.nodes.get(&to).ok_or(Rejection::UnknownNode(to))?;
        // The state marks the replicas of a group as whole only together. So the replica of a detached volume may be
        // complete although it is not marked, because another disk of its former VM was incomplete. The answer of the
        // replica's node decides.
        let may_be_complete = self.has_stamps() && group.vm().is_none();
        let is_usable =
            |replica: &Replica| replica.is_whole() || may_be_complete && replica.is_wanted();
        if !self.replicas_of(group).get(&to).is_some_and(is_usable) {
            return Err(ReplicaRefusal::NoWholeReplica {
                node: to,
                group: group.name.clone(),
            }
            .into());
        }
        let mut disks = group.disks.iter();
        if let Some(obstacle) = disks.find_map(|disk| self.pools.obstacle_of_copy(to, disk.id)) {
            return Err(ReplicaRefusal::ReplicaIsUnusable { node: to, obstacle }.into());
        }
        Ok(())
    }

    pub(crate) fn check_promotion_id(&self, id: PointId) -> Checked {
        if self
            .storage
            .promotions
            .values()
            .any(|promotion| promotion.id == id)
            || self.storage.salvages.contains_key(&id)
        {
            return Err(ReplicaRefusal::PromotionIdTaken { id }.into());
        }
        Ok(())
    }
}

/// Checks that node `to` has a usable replica of a group, and can run the group's VM once the present guest has ended.
pub(crate) fn check_replica_can_take_over(state: &State, group: &DiskGroup, to: NodeId) -> Checked {
    state.check_has_replica(group, to)?;
    match group.vm().and_then(|vm| state.vms.get(&vm)) {
        Some(vm) => state.check_can_run(vm, &state.definition(vm), to),
        None => Ok(()),
    }
}

/// Applies a node's report that its replicas have become the disks. `snapshots` are those that came with the replica.
pub(super) fn end_promotion(
    state: &mut State,
    promotion: Promotion,
    snapshots: &[PointId],
    login: Option<PointLogin>,
) -> Checked {
    let waiting = state
        .storage
        .promotions
        .iter()
        .filter(|(_, known)| **known == promotion);
    let disks: Vec<DiskId> = waiting.map(|(disk, _)| *disk).collect();
    if disks.is_empty() {
        return Err(ReplicaRefusal::NoSuchPromotion {
            promotion: promotion.id,
        }
        .into());
    }

    for disk in disks {
        state.storage.promotions.remove(&disk);
        disk::forget_replica(state, disk, promotion.node);
        lease::forget_sync(state, state.group_id_of(disk).owning_vm());
        let vm = disk.owning_vm();
        if state.vms.contains_key(&vm) {
            state.record_restore(vm, promotion.node, login);
            // The pool may have lost snapshots since the promotion was ordered. Another node may still have them.
            if state.has_stamps() {
                state.seek_snapshots_apart_from(vm, snapshots);
            } else {
                state.keep_snapshots(vm, snapshots);
            }
        }
    }
    Ok(())
}

//! Records the snapshots that a VM has to get back from other nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::volume::Salvage;
use crate::point::Snapshot;
use crate::vm::Placement;
use crate::{DiskId, NodeId, PointId, State, UnixMs, VmId};

impl Salvage {
    pub(crate) fn of_snapshot(
        vm: VmId,
        at: Placement,
        point_at: UnixMs,
        snapshot: Snapshot,
    ) -> Self {
        Self {
            vm,
            at,
            point_at,
            volumes: BTreeMap::new(),
            saved: Some(snapshot.point),
            name: Some(snapshot.name),
            schedule: snapshot.schedule,
            login: None,
            missing_on: BTreeSet::new(),
        }
    }
}

impl State {
    /// Returns the snapshots that a VM's node lacks, and that the replica of the VM's disk on `node` may still have.
    /// That replica must not be deleted while it has one of them.
    #[doc(hidden)]
    pub fn sought_snapshots(&self, disk: DiskId, node: NodeId) -> Vec<PointId> {
        let Some(vm) = self.vm_with_disk(disk).filter(|vm| !vm.desired.deleting) else {
            return Vec::new();
        };
        // A replica on the VM's own node may go to the trash. That node also searches its trash for snapshots, and a
        // recovery can use this replica only from the trash.
        if self.node_of_disk(disk) == Some(node) {
            return Vec::new();
        }

        let mut sought = Vec::new();
        for (id, salvage) in &self.storage.salvages {
            if salvage.vm == vm.id && salvage.name.is_some() && !salvage.missing_on.contains(&node)
            {
                sought.push(*id);
            }
        }
        sought
    }

    /// Asks the node of a VM to look for each snapshot again, after its pool has lost files. Replicas may have the rest.
    pub(crate) fn seek_snapshots_again(&mut self, vm: VmId) {
        self.seek_snapshots_apart_from(vm, &[]);
    }

    /// Asks the node of a VM to look for each snapshot that is not `present` on that node.
    pub(crate) fn seek_snapshots_apart_from(&mut self, vm: VmId, present: &[PointId]) {
        let Some(at) = self.vms.get(&vm).and_then(|vm| vm.placement) else {
            return;
        };
        let mut missing = self.points_of(vm).snapshots.clone();
        missing.retain(|snapshot| !present.contains(&snapshot.point.id));
        for snapshot in missing {
            let point_at = snapshot.point.created_at;
            let entry = self.storage.salvages.entry(snapshot.point.id);
            entry.or_insert(Salvage::of_snapshot(vm, at, point_at, snapshot));
        }
        self.keep_snapshots(vm, present);
    }

    /// Removes from a VM's list the snapshots that are not `present` on its node, and ends the salvages of the present
    /// ones. A removed snapshot returns to the list when the node has fetched it.
    pub(crate) fn keep_snapshots(&mut self, vm: VmId, present: &[PointId]) {
        if let Some(points) = self.points.vms.get_mut(&vm) {
            points
                .snapshots
                .retain(|snapshot| present.contains(&snapshot.point.id));
            for snapshot in &points.snapshots {
                self.storage.salvages.remove(&snapshot.point.id);
            }
        }
    }
}

//! The files that a failover leaves on the old node of a VM: they become a snapshot, and then a replica.

use std::collections::{BTreeMap, BTreeSet};

use super::refusal::ReplicaRefusal;
use crate::cluster::FeatureLevel;
use crate::disk::{self, DiskGroup, Failover, Replica, Salvage, StorageReport};
use crate::lease::AvailabilityEventKind;
use crate::limits::{self, EVENT_REASON_BYTES_MAX, SALVAGES_PER_VM_MAX, SNAPSHOTS_PER_VM_MAX};
use crate::point::{JobKind, Point, PointVolume, Snapshot, SnapshotName};
use crate::vm::Placement;
use crate::{Answer, DiskId, EventKind, NodeId, Outcome, PointId, Rejection, State, UnixMs, VmId};

fn unknown(id: PointId) -> Rejection {
    ReplicaRefusal::NoSuchSalvage { failover: id }.into()
}

impl Salvage {
    /// Returns the name that its snapshot gets, unless another snapshot has it.
    fn snapshot_name(&self) -> String {
        match &self.name {
            Some(name) => name.to_string(),
            None => format!("before-failover-{}", self.at.epoch),
        }
    }

    fn into_snapshot(self) -> Option<Snapshot> {
        Some(Snapshot {
            name: self.snapshot_name().parse().ok()?,
            point: self.saved?,
            schedule: self.schedule,
            image: None,
        })
    }
}

impl State {
    /// Records the disks and snapshots that a VM is about to leave on its old node. Does nothing if the VM has no node,
    /// or if `group` lacks the VM's own disk.
    pub(crate) fn add_salvage(&mut self, group: &DiskGroup, failover: &Failover) {
        let Some(vm) = group.vm() else {
            return;
        };
        let Some(at) = self.vms.get(&vm).and_then(|vm| vm.placement) else {
            return;
        };
        if !group.disks.iter().any(|disk| disk.id == group.id) {
            return;
        }

        // Record the snapshots even if no guest has run on the old node: a node that has yet to promote its replica may
        // have the last copy of a snapshot.
        let is_fourth_level = self.level >= FeatureLevel::FOURTH;
        if is_fourth_level {
            salvage_snapshots(self, vm, at, failover);
        }

        // No guest has run on a node that has yet to report its promotion, except in a migration: that guest resumes
        // before the report.
        let may_have_written =
            self.promotion_of(group).is_none() || self.moves.active.contains_key(&vm);
        if !may_have_written {
            return;
        }

        let salvages = self.storage.salvages.values();
        let last_writes = salvages.filter(|salvage| salvage.vm == vm && salvage.name.is_none());
        if last_writes.count() >= SALVAGES_PER_VM_MAX {
            return;
        }

        let volumes = group
            .disks
            .iter()
            .filter_map(|disk| Some((disk.id, PointVolume::new(disk.serial.clone()?, disk.size))));
        let salvage = Salvage {
            vm,
            at,
            point_at: failover.point_at,
            volumes: volumes.collect(),
            saved: None,
            name: None,
            schedule: None,
            login: if is_fourth_level {
                self.login_of_guest(vm)
            } else {
                None
            },
            missing_on: BTreeSet::new(),
        };
        self.storage.salvages.insert(failover.to.id, salvage);
    }

    /// Asks the node of a VM to look for the VM's lost snapshots. The VM's folder has come back, from the trash or with
    /// its pool, and may contain them.
    pub(crate) fn seek_lost_snapshots(&mut self, vm: VmId, point_at: UnixMs) {
        let Some(at) = self.vms.get(&vm).and_then(|vm| vm.placement) else {
            return;
        };
        for snapshot in self.storage.lost_snapshots.remove(&vm).unwrap_or_default() {
            let id = snapshot.point.id;
            if self
                .points_of(vm)
                .snapshots
                .iter()
                .any(|listed| listed.point.id == id)
            {
                continue;
            }
            let mut salvage = Salvage::of_snapshot(vm, at, point_at, snapshot);
            // The other nodes have been asked before.
            while let Some(other) = next_source(self, &salvage) {
                salvage.missing_on.insert(other);
            }
            self.storage.salvages.entry(id).or_insert(salvage);
        }
    }

    /// Returns the snapshot of salvage `id`, which the VM's present `node` has to fetch from the old node.
    ///
    /// # Errors
    /// When `node` does not have to fetch the snapshot, or the VM has too many snapshots.
    pub fn snapshot_to_collect(
        &self,
        id: PointId,
        node: NodeId,
    ) -> Result<(VmId, Snapshot), Rejection> {
        let salvage = match self.storage.salvages.get(&id) {
            Some(salvage) if self.collector_of(salvage) == Some(node) => salvage,
            _ => return Err(unknown(id)),
        };
        let point = salvage.saved.clone().ok_or_else(|| unknown(id))?;

        let Some(name) = free_snapshot_name(self, id, salvage) else {
            return Err(ReplicaRefusal::SnapshotLimitReached {
                vm: self.vms[&salvage.vm].name.clone(),
                node: salvage.at.node,
            }
            .into());
        };
        Ok((
            salvage.vm,
            Snapshot {
                name,
                point,
                schedule: salvage.schedule,
                image: None,
            },
        ))
    }

    /// Forgets what belongs to a VM's disk of which no whole copy is left.
    pub(crate) fn forget_own_disk(&mut self, vm: VmId) {
        // Keep the disk's record if the disk is lost or may be in a trash. Without the record, the VM would start on an
        // empty disk.
        let is_lost = self.has_stamps() && self.is_disk_made(vm);
        if !is_lost && !self.may_have_copy_in_trash(vm) {
            self.forget_disk_of(vm);
        }
        add_lost_snapshots(self, vm, self.points_of(vm).snapshots.clone());
        leave_salvages_of(self, vm);
        self.drop_replicas_of(DiskId::of_vm(vm));
        if let Some(points) = self.points.vms.get_mut(&vm) {
            points.snapshots.clear();
        }
        self.logins.unfinished.remove(&vm);
    }
}

/// Returns a name for the snapshot of a salvage that no snapshot or queued job has, unless the VM has too many snapshots.
fn free_snapshot_name(state: &State, id: PointId, salvage: &Salvage) -> Option<SnapshotName> {
    let points = state.points_of(salvage.vm);
    let mut taken: Vec<&SnapshotName> = points
        .snapshots
        .iter()
        .map(|snapshot| &snapshot.name)
        .collect();
    for job in &points.jobs {
        if let JobKind::Snapshot(name) = &job.task {
            taken.push(name);
        }
    }
    if taken.len() >= SNAPSHOTS_PER_VM_MAX {
        return None;
    }

    [salvage.snapshot_name(), format!("before-failover-{id}")]
        .iter()
        .filter_map(|name| name.parse().ok())
        .find(|name| !taken.contains(&name))
}

/// Records the snapshots of a VM as being on its old node. The promotion shows which of them the new node has.
fn salvage_snapshots(state: &mut State, vm: VmId, at: Placement, failover: &Failover) {
    for snapshot in state.points_of(vm).snapshots.clone() {
        let entry = state.storage.salvages.entry(snapshot.point.id);
        entry.or_insert(Salvage::of_snapshot(vm, at, failover.point_at, snapshot));
    }
}

/// Records the snapshots of a VM whose disk is lost as being in one of its replicas.
pub(crate) fn salvage_snapshots_of_replicas(state: &mut State, vm: VmId, failover: &Failover) {
    let record = &state.vms[&vm];
    let epoch = record.epoch;
    match state.whole_replicas(record).first().copied() {
        Some(node) => salvage_snapshots(state, vm, Placement { node, epoch }, failover),
        None => add_lost_snapshots(state, vm, state.points_of(vm).snapshots.clone()),
    }
}

/// Keeps the records of snapshots that a VM loses, for a later restore from the trash.
fn add_lost_snapshots(state: &mut State, vm: VmId, snapshots: impl IntoIterator<Item = Snapshot>) {
    if state.level < FeatureLevel::FOURTH {
        return;
    }
    for snapshot in snapshots {
        let lost = state.storage.lost_snapshots.entry(vm).or_default();
        lost.retain(|other| other.point.id != snapshot.point.id);
        lost.push(snapshot);
        if lost.len() > SNAPSHOTS_PER_VM_MAX {
            lost.remove(0);
        }
    }
}

/// Forgets the old files on a removed node.
pub(super) fn remove_salvages_on(state: &mut State, node: NodeId) {
    let salvages = state.storage.salvages.iter();
    let on_node = salvages.filter(|(_, salvage)| salvage.at.node == node);
    for id in Vec::from_iter(on_node.map(|(id, _)| *id)) {
        give_up_source(state, id);
    }
}

/// Handles a salvage whose node lacks the files. A snapshot from before the failover is sought on the next node that
/// may have it, because nodes delete a snapshot that the state has forgotten. Without such a node, the salvage ends.
fn give_up_source(state: &mut State, id: PointId) {
    let Some(mut salvage) = state.storage.salvages.remove(&id) else {
        return;
    };
    if let Some(next) = next_source(state, &salvage) {
        salvage.missing_on.insert(salvage.at.node);
        salvage.at.node = next;
        state.storage.salvages.insert(id, salvage);
    } else {
        add_lost_snapshots(state, salvage.vm, salvage.into_snapshot());
    }
}

/// Returns a further node that may have the earlier snapshot of a salvage. Lost nodes come last.
fn next_source(state: &State, salvage: &Salvage) -> Option<NodeId> {
    // Only the old node has the snapshot of the last writes, which has no name yet.
    salvage.name.as_ref()?;

    let replicas = state.storage.replicas.get(&DiskId::of_vm(salvage.vm));
    let with_replica = replicas.into_iter().flat_map(BTreeMap::keys).copied();
    let salvages = state.storage.salvages.values();
    let with_old_files = salvages
        .filter(|other| other.vm == salvage.vm)
        .map(|other| other.at.node);
    let placement = state.vms.get(&salvage.vm)?.placement;

    with_replica
        .chain(with_old_files)
        .chain(placement.map(|at| at.node))
        .filter(|node| *node != salvage.at.node && !salvage.missing_on.contains(node))
        .min_by_key(|node| (state.history.lost.contains(node), *node))
}

/// Applies the old node's report that its disks have become replicas. `point` is the snapshot of their last writes, or
/// `None` if the node has saved no snapshot.
pub(super) fn report_salvaged(
    state: &mut State,
    id: PointId,
    node: NodeId,
    point: Option<&Point>,
) -> Outcome {
    let salvage = state
        .storage
        .salvages
        .get_mut(&id)
        .ok_or_else(|| unknown(id))?;
    let is_awaited = salvage.at.node == node && salvage.saved.is_none();
    if !is_awaited || point.is_some_and(|point| point.id != id) {
        return Err(unknown(id));
    }

    salvage.saved = point.cloned();
    let vm = salvage.vm;
    let disks: Vec<DiskId> = salvage.disks().collect();
    if point.is_none() {
        state.storage.salvages.remove(&id);
    }

    // List the old disks as replicas. The leader drops them later if the VM has enough other replicas.
    for disk in disks {
        let replica = match state.storage.volumes.get(&disk) {
            Some(volume) if volume.node == Some(node) => continue,
            // This volume was deleted after the failover.
            None if disk != DiskId::of_vm(vm) => Replica::Dropped,
            // The disks are intact, so the VM can return to them if its new node is lost as well.
            _ if state.level >= FeatureLevel::FOURTH => {
                state.set_replica(disk, node, Replica::Lagging);
                continue;
            }
            _ => Replica::Copying,
        };
        state.add_replica(disk, node, replica);
    }
    Ok(Answer::Done)
}

pub(super) fn report_not_salvaged(
    state: &mut State,
    id: PointId,
    node: NodeId,
    reason: &str,
) -> Outcome {
    limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)?;
    let vm = match state.storage.salvages.get(&id) {
        Some(salvage) if salvage.at.node == node => salvage.vm,
        _ => return Err(unknown(id)),
    };

    let was_waiting = state.awaits_failover(&state.vms[&vm]);
    give_up_source(state, id);
    if was_waiting && !state.has_copy_for_failover(vm) {
        state.forget_own_disk(vm);
    }
    Ok(Answer::Done)
}

pub(super) fn report_collected(state: &mut State, id: PointId, node: NodeId) -> Outcome {
    let (vm, snapshot) = state.snapshot_to_collect(id, node)?;
    let is_earlier = state
        .storage
        .salvages
        .remove(&id)
        .is_some_and(|salvage| salvage.name.is_some());

    // A snapshot from before the failover returns to its old place in the list. The last writes go to the end.
    let snapshots = &mut state.points.vms.entry(vm).or_default().snapshots;
    let next = snapshots
        .iter()
        .position(|other| other.point.order() > snapshot.point.order());
    match next {
        Some(position) if is_earlier => snapshots.insert(position, snapshot),
        _ => snapshots.push(snapshot),
    }
    Ok(Answer::Done)
}

/// Forgets the salvages of a VM that has lost its disk. The old nodes get no order to delete the files, because those
/// may be all that is left of the VM.
fn leave_salvages_of(state: &mut State, vm: VmId) {
    let ended: Vec<_> = state
        .storage
        .salvages
        .extract_if(.., |_, salvage| salvage.vm == vm)
        .collect();
    for (_, salvage) in ended {
        disk::forget_replica(state, DiskId::of_vm(vm), salvage.at.node);
        add_lost_snapshots(state, vm, salvage.into_snapshot());
    }
}

/// Returns the event of a report about old files that is about to be applied.
pub(super) fn salvage_event(
    state: &State,
    node: NodeId,
    report: &StorageReport,
) -> Option<EventKind> {
    let (id, what) = match report {
        StorageReport::Collected(id) => {
            let (_, snapshot) = state.snapshot_to_collect(*id, node).ok()?;
            (id, AvailabilityEventKind::Salvaged(snapshot.name))
        }
        StorageReport::NotSalvaged(id, reason) => {
            (id, AvailabilityEventKind::NotSalvaged(reason.clone()))
        }
        _ => return None,
    };

    // A snapshot from before the failover gets an event only when no node is left that may have it.
    let salvage = state.storage.salvages.get(id)?;
    let what = match (&salvage.name, what) {
        (Some(_), AvailabilityEventKind::Salvaged(_)) => return None,
        (Some(_), _) if next_source(state, salvage).is_some() => return None,
        (Some(name), _) => AvailabilityEventKind::NotSalvaged(format!("snapshot {name} is lost")),
        (None, what) => what,
    };
    state.vm_event(salvage.vm, salvage.at.node, what)
}

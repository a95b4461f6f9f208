//! The record that a replica has every flushed write of a VM with an RPO of zero.
//!
//! The guard of such a VM sends all writes to one replica, as a *stream*, and holds each flush until that replica has
//! the earlier writes on its disk. Only the log decides whether the VM may go on alone, or may fail over.
//!
//! ```text
//!             the guard holds, the replica has caught up: EnterSync
//!  degraded ---------------------------------------------------------> in sync ---- MoveInSync ----> failed over
//!     ^                                                                   |
//!     +----------------- LeaveSync, and only then the guard releases -----+
//! ```
//!
//! So the guard holds flushes for as long as the record exists. Removing the record is always safe.

use crate::copies::ReplicaCopy;
use crate::disk::DiskGroup;
use crate::host::HostFeature;
use crate::lease::{self, SyncAttempt, SyncRecord};
use crate::limits::{self, Checked, EVENT_REASON_BYTES_MAX};
use crate::point::PointInfo;
use crate::stamp::Stamp;
use crate::vm::{Placement, Rpo, Vm};
use crate::{
    BlobHash, BranchId, DiskBus, DiskId, HolderId, NodeId, Rejection, State, StreamId, VmId,
};

#[doc(hidden)]
impl State {
    /// Returns true if a VM asks that no failover loses a flushed write.
    pub fn is_lossless(&self, vm: &Vm) -> bool {
        self.rpo_of(vm).is_zero() && self.has_ha(vm) && !self.is_stateless(vm)
    }

    /// Returns the time of writes that an automatic failover of a VM may lose.
    pub fn max_loss_of(&self, vm: &Vm) -> Rpo {
        let definition = self.definition(vm);
        match definition.max_loss {
            None if self.rpo_of(vm).is_zero() => Rpo::ZERO,
            _ => definition.max_loss(),
        }
    }

    /// Returns the record of a VM that is in sync.
    pub fn sync_of(&self, vm: VmId) -> Option<SyncRecord> {
        let record = self.availability.protections.get(&vm)?.sync?;
        let group = self.disk_group(DiskId::of_vm(vm))?;
        let replica = *self.replicas_of(&group).get(&record.replica)?;

        // A volume that was attached later is not in the stream.
        let covers_disks = record.disks == fingerprint(self, &group);
        if !covers_disks || !replica.is_whole() || self.points_of(vm).is_restoring() {
            return None;
        }
        Some(record)
    }

    /// Returns true if the replica on a node, whose point belongs to `stream`, has every flushed write of a VM.
    pub fn is_in_sync(&self, vm: VmId, node: NodeId, stream: Option<StreamId>) -> bool {
        self.sync_of(vm)
            .is_some_and(|record| record.replica == node && Some(record.stream) == stream)
    }

    /// Returns the stamp by which a recovery ranks the replica of a disk on a node.
    ///
    /// A replica in sync has the stamp of its last checkpoint, but more flushed writes than any later point.
    pub fn stamp_for_recovery(&self, node: NodeId, copy: &ReplicaCopy) -> Option<Stamp> {
        let stamp = copy.stamp.as_ref()?;
        let vm = self.group_id_of(stamp.disk()).owning_vm();
        if self.is_in_sync(vm, node, copy.point.stream) {
            return Some(stamp.at_end_of_branch());
        }
        Some(stamp.clone())
    }

    /// Returns the stamp that stands for the content of a replica when its promotion begins a branch.
    ///
    /// A replica that was in sync has every flushed write of its branch. Other copies may have a later position, and
    /// must not count as newer content.
    pub fn origin_of_promotion(&self, stamp: &Stamp, point: &PointInfo, branch: BranchId) -> Stamp {
        let vm = self.group_id_of(stamp.disk()).owning_vm();
        let protection = self.availability.protections.get(&vm);
        let was_in_sync = point.stream.is_some()
            && protection.is_some_and(|protection| protection.promoted_stream == point.stream);
        // An interrupted attempt may have begun the branch already.
        if was_in_sync && !stamp.has_begun_with(branch) {
            return stamp.at_end_of_branch();
        }
        stamp.clone()
    }

    /// Returns true if a VM has a record, or may get one. Its node must then propose `LeaveSync` before it starts a
    /// guest, because that guest could read and trust a write that only the local disk has.
    pub fn has_to_leave_sync(&self, vm: VmId) -> bool {
        // Each attempt begins with `LeaveSync`.
        let protection = self.availability.protections.get(&vm);
        protection.is_some_and(|protection| protection.sync_leaves > 0)
    }

    /// Returns the facts that must stay the same while a stream from `me` to `replica` lasts.
    ///
    /// # Errors
    /// The reason why the VM cannot have that stream now.
    pub fn sync_attempt(
        &self,
        id: VmId,
        me: NodeId,
        replica: NodeId,
    ) -> Result<SyncAttempt, &'static str> {
        let vm = self.vms.get(&id).ok_or("the VM was deleted")?;
        if !self.is_lossless(vm) {
            return Err("its RPO is no longer 0");
        }
        let hardware = &self.definition(vm).hardware;
        if hardware.disk_bus == DiskBus::Nvme {
            return Err("a guest with NVMe disks cannot wait for a replica");
        }
        if hardware.tpm {
            return Err("the state of a TPM cannot be kept in sync");
        }

        let group = self.disk_group(DiskId::of_vm(id));
        let group = group.filter(|group| group.node == Some(me));
        let (Some(group), Some(at)) = (group, vm.placement) else {
            return Err("the VM has another host");
        };
        if self.host_lacks(me, HostFeature::WriteLog) {
            return Err(
                "the QEMU of its host cannot hold flushes, as `blixard doctor` there explains",
            );
        }
        if vm.is_run_over() {
            return Err("the guest does not run");
        }
        if self.check_source(&group).is_err() {
            return Err("its disks are being replaced");
        }
        if group.destination == Some(replica) {
            return Err("the VM migrates to the host of its replica");
        }
        if changes_pool(self, &group, me) || changes_pool(self, &group, replica) {
            return Err("a disk moves to another pool");
        }

        let replicas = self.replicas_of(&group);
        let is_whole = replicas.get(&replica).is_some_and(|copy| copy.is_whole());
        match self.availability.protections.get(&id) {
            Some(protection) if protection.is_enforced && is_whole => Ok(SyncAttempt {
                at,
                replica,
                protection: protection.number,
                leaves: protection.sync_leaves,
                disks: fingerprint(self, &group),
            }),
            _ => Err("HA is not active yet"),
        }
    }
}

fn changes_pool(state: &State, group: &DiskGroup, node: NodeId) -> bool {
    let mut disks = group.disks.iter();
    disks.any(|disk| state.relocation_of(disk.id, node).is_some())
}

/// Returns a hash that changes when a VM gets, loses or grows a disk. It also changes when a volume is detached and
/// attached again.
fn fingerprint(state: &State, group: &DiskGroup) -> BlobHash {
    let mut hasher = blake3::Hasher::new();
    for disk in &group.disks {
        let volume = state.storage.volumes.get(&disk.id);
        let releases = volume.map_or(0, |volume| volume.releases);
        hasher.update(&disk.id.0);
        hasher.update(&disk.size.0.to_le_bytes());
        hasher.update(&releases.to_le_bytes());
    }
    BlobHash(*hasher.finalize().as_bytes())
}

/// Records that a replica has every flushed write.
pub(super) fn enter_sync(
    state: &mut State,
    vm: VmId,
    attempt: SyncAttempt,
    holder: HolderId,
    stream: StreamId,
) -> Checked {
    // A copy of the node's data directory is not the holder, and its guest is not the one that executes.
    let lease = state.availability.leases.get(&attempt.at.node);
    let is_holder = lease.is_some_and(|lease| lease.holder == Some(holder));
    // A `LeaveSync` has raised `leaves`, so this refuses a command that arrives after the guard has released.
    let present = state.sync_attempt(vm, attempt.at.node, attempt.replica);
    if !is_holder || present != Ok(attempt) {
        return Err(lease::outdated());
    }

    state.protection_mut(vm)?.sync = Some(SyncRecord {
        replica: attempt.replica,
        stream,
        disks: attempt.disks,
    });
    Ok(())
}

/// Lets a VM go on without its replica.
pub(super) fn leave_sync(state: &mut State, id: VmId, at: Placement, reason: &str) -> Checked {
    limits::at_most("bytes in a reason", reason.len(), EVENT_REASON_BYTES_MAX)?;
    let vm = state.vms.get(&id).ok_or(Rejection::UnknownVm)?;
    // A fenced node executes no guest, and must not prevent the failover.
    if vm.placement != Some(at) || state.is_fenced(at.node) {
        return Err(lease::outdated());
    }

    // Without a protection there is no record, and no earlier attempt can make one.
    if let Some(protection) = state.availability.protections.get_mut(&id) {
        protection.sync = None;
        protection.sync_leaves += 1;
    }
    Ok(())
}

//! Snapshots and backups that a running guest has as read-only disks, from feature level 4 on.
//!
//! An attachment lasts only until the guest shuts down or reboots. The attached file systems often have the same UUIDs
//! as the guest's own, so the guest could mount one of them as its root at the next boot.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::vm::{Phase, Vm, VmName};
use crate::{PointId, TargetName, UnixMs, VmId, VolumeName};

/// Length of the serial number of a SCSI disk.
const SERIAL_CHARS_MAX: usize = 36;

/// One start of a guest, which corresponds to one hypervisor process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuestStart {
    /// Epoch of its placement.
    pub epoch: u64,
    /// Time at which it began, by the clock of its node. A guest that reboots keeps its run, and gets another time.
    pub since: UnixMs,
}

/// The points that one start of a guest has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuestAttachments {
    /// The start.
    pub start: GuestStart,
    /// The points, oldest attachment first.
    pub points: Vec<Attachment>,
}

/// A snapshot or backup that a guest reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attachment {
    /// Id of the point.
    pub id: PointId,
    /// Place of the point.
    pub source: AttachmentSource,
    /// Name of the VM that the point is of.
    pub vm: VmName,
    /// Instant of the point.
    pub created_at: UnixMs,
    /// Serial numbers that its volumes had.
    pub volumes: Vec<VolumeName>,
}

/// Place of an attached point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AttachmentSource {
    /// The snapshots of this VM, on whichever node has it.
    Snapshot(VmId),
    /// A target for backups.
    Backup(TargetName),
}

/// Change of the points that a guest has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AttachmentChange {
    /// Gives the guest a point, unless it has it.
    Attach(Box<Attachment>),
    /// Takes a point from the guest.
    Detach(PointId),
}

impl GuestStart {
    /// Returns the start of a VM's guest, if its node has last reported that it runs.
    pub(crate) fn of(vm: &Vm) -> Option<Self> {
        let seen = vm.observed.as_ref()?;
        if seen.phase != Phase::Running {
            return None;
        }
        Some(Self {
            epoch: seen.epoch,
            since: seen.since,
        })
    }

    /// Returns true unless the last report about a VM shows that this start has ended.
    pub(crate) fn goes_on_in(self, vm: &Vm) -> bool {
        let is_placed = vm.placement.is_some_and(|at| at.epoch == self.epoch);
        let seen = match &vm.observed {
            Some(seen) if is_placed => seen,
            _ => return false,
        };
        match seen.phase {
            Phase::Running => seen.since == self.since,
            // A guest that is paused, for example on a full disk, is reported as failed.
            Phase::Stopping | Phase::Failed { retrying: true, .. } => true,
            Phase::Preparing | Phase::Stopped { .. } | Phase::Failed { .. } => false,
        }
    }
}

impl Attachment {
    /// Returns the serial number of each disk that the guest gets, with the volume that it is. The VM's own disk is first.
    pub fn disks(&self) -> Vec<(String, Option<&VolumeName>)> {
        let id = self.id;
        let mut disks = vec![(id.to_string(), None)];
        for (position, volume) in self.volumes.iter().enumerate() {
            let mut serial = format!("{id}-{volume}");
            if serial.len() > SERIAL_CHARS_MAX {
                serial = format!("{id}_{}", position + 1);
            }
            disks.push((serial, Some(volume)));
        }
        disks
    }
}

impl fmt::Display for Attachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.source {
            AttachmentSource::Snapshot(_) => "snapshot",
            AttachmentSource::Backup(_) => "backup",
        };
        write!(f, "{kind} {} of VM {}", self.id, self.vm)
    }
}

//! Records of leases and of the protection of VMs, from feature level 3 on.
//!
//! A protected guest executes only while its node has a lease. The leader fences a node whose lease has certainly
//! ended, and then fails its VMs over. The state has the holder of each lease. The end of a lease changes twice a
//! second, so only the leader and the holder know it.
//!
//! ```text
//! lease:       vacant --SetHolder--> held <--SetHolder--> fenced        each step takes a new lease epoch
//! protection:  (none) --Protect--> pending --Enforced--> enforced --Unprotect--> (none)
//! ```
//!
//! A VM whose pool has failed leaves a node that still has its lease. The leader evicts the VM, which begins a run that
//! the node never launches. Once the node has reported that run, the earlier guest has ended, and the VM fails over.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::disk::Promotion;
use crate::point::SnapshotName;
use crate::vm::{Placement, VmName};
use crate::{BlobHash, HolderId, NodeId, StreamId, UnixMs, VmId};

/// Leases of nodes, and the VMs that depend on them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Availability {
    /// Leases of the nodes that have had a protected VM.
    pub leases: BTreeMap<NodeId, Lease>,
    /// VMs whose guests have to run under the lease of their node.
    pub protections: BTreeMap<VmId, Protection>,
    /// Last number that a lease epoch or a protection has got. No number is used twice.
    pub last_number: u64,
    /// Nodes whose hardware watchdog is configured and does not run, each with the cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub watchdog_failures: BTreeMap<NodeId, String>,
}

/// Lease of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lease {
    /// Number that changes with the holder. The leader grants the lease only to a node that has applied it.
    pub epoch: u64,
    /// The data directory and boot that may renew it. Without one, no protected guest executes on the node.
    pub holder: Option<HolderId>,
    /// Longest time for which a grant may still be valid.
    pub length_ms: u64,
    /// Time of the fence, while the node is fenced.
    pub fenced_at: Option<UnixMs>,
}

/// Protection of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Protection {
    /// Number by which guards tell it from earlier and later ones.
    pub number: u64,
    /// True once the guard has confirmed it. All later guards enforce the lease from their start.
    pub is_enforced: bool,
    /// Reason why the VM is still on its fenced node, or in its failed pool.
    pub obstacle: Option<String>,
    /// True while its node launches no guest, because the VM is about to leave a failed pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_evicted: bool,
    /// Present while the guard holds each flush for a replica. Read it through `State::sync_of`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sync: Option<SyncRecord>,
    /// Number of `LeaveSync` commands.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) sync_leaves: u64,
    /// Stream that was in sync when the VM has moved to the node of that stream's replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) promoted_stream: Option<StreamId>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Record that a replica has every flushed write of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SyncRecord {
    /// Node of the replica.
    pub replica: NodeId,
    /// Stream that has carried the writes.
    pub stream: StreamId,
    /// Hash of the list of disks in the stream.
    pub(crate) disks: BlobHash,
}

/// Facts under which a node tries to bring a replica in sync. Apply refuses the result if one of them has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncAttempt {
    /// Placement of the guest.
    pub at: Placement,
    /// Node of the replica.
    pub replica: NodeId,
    pub(crate) protection: u64,
    pub(crate) leaves: u64,
    pub(crate) disks: BlobHash,
}

/// Decision of the leader, or report of a node, about leases and protection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AvailabilityChange {
    /// Gives a lease to another holder, or fences its node. Only the leader that has decided this change may write it,
    /// and only in the same term: a later leader may have granted the lease again.
    SetHolder {
        /// The node.
        node: NodeId,
        /// Lease epoch that ends.
        epoch: u64,
        /// The new holder; `None` for a fence.
        holder: Option<HolderId>,
        /// Length of the lease from now on.
        length_ms: u64,
    },
    /// Changes the length of a lease. As with `SetHolder`, only the deciding leader may write it, in the same term.
    SetLength {
        /// The node.
        node: NodeId,
        /// Its lease epoch.
        epoch: u64,
        /// The new length.
        length_ms: u64,
    },
    /// Asks the node of a VM to put its guest under the lease.
    Protect(VmId),
    /// Ends the protection of a VM. Only then may its guard ignore the lease.
    Unprotect(VmId),
    /// Reports that the guard of a VM enforces the lease.
    Enforced {
        /// The VM.
        vm: VmId,
        /// Placement of its guest.
        at: Placement,
        /// Number of the protection.
        number: u64,
    },
    /// Fails a protected VM over from its fenced node, or after its eviction.
    MoveVm {
        /// The VM.
        vm: VmId,
        /// Epoch of its present placement.
        epoch: u64,
        /// Its new node, which promotes its replica.
        to: Promotion,
        /// Instant of that replica's point. A VM without disks has none.
        point_at: Option<UnixMs>,
    },
    /// Records why a VM cannot leave its fenced node, or its failed pool.
    Strand {
        /// The VM.
        vm: VmId,
        /// The reason.
        reason: String,
    },
    /// Ends the guest of a protected VM whose pool has failed, so that the VM can fail over.
    Evict {
        /// The VM.
        vm: VmId,
        /// Epoch of its present placement.
        epoch: u64,
    },
    /// Reports whether the hardware watchdog of a node fails.
    ReportWatchdog {
        /// The node.
        node: NodeId,
        /// The cause; `None` if the watchdog runs, or is not needed.
        failure: Option<String>,
    },
    /// Reports that a replica has every flushed write of a VM, and that the guard holds further flushes for it.
    EnterSync {
        /// The VM.
        vm: VmId,
        /// Facts at the beginning of the stream.
        attempt: SyncAttempt,
        /// Holder in the permit of the VM's node.
        holder: HolderId,
        /// The stream.
        stream: StreamId,
    },
    /// Asks that a VM may go on without its replica. Its guard holds flushes until this is applied.
    LeaveSync {
        /// The VM.
        vm: VmId,
        /// Placement of its guest.
        at: Placement,
        /// The reason, for the event.
        reason: String,
    },
    /// Fails a VM over like `MoveVm`, but only if the replica is still in sync.
    MoveInSync {
        /// The VM.
        vm: VmId,
        /// Epoch of its present placement.
        epoch: u64,
        /// Its new node, which promotes its replica.
        to: Promotion,
        /// Instant of that replica's last point. The replica also has the flushed writes after it.
        point_at: UnixMs,
        /// Stream that the replica has.
        stream: StreamId,
    },
}

/// Request of a node for its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseRequest {
    /// The data directory and boot that asks.
    pub holder: HolderId,
    /// Lease epoch that the node has applied.
    pub epoch: u64,
    /// Wanted length. The leader may grant less.
    pub length_ms: u64,
}

/// A granted lease, as a node passes it to its guards. Readers ignore fields that they do not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Permit {
    /// The holder of the lease.
    pub holder: HolderId,
    /// End of the lease, in milliseconds since the host has booted.
    pub end_ms: u64,
    /// VMs that were placed on the node under this lease, each with the epoch of its placement.
    pub vms: BTreeMap<VmId, u64>,
}

/// Event about a lease, a protection, or the files that a failover has left behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AvailabilityEvent {
    /// Node on which it happened.
    pub node: NodeId,
    /// VM that it is about.
    pub vm: Option<VmName>,
    /// Its kind.
    pub what: AvailabilityEventKind,
}

/// Kind of an [`AvailabilityEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AvailabilityEventKind {
    /// The lease of a node has ended.
    Fenced,
    /// A fenced node has its lease again.
    Unfenced,
    /// The guard of a VM enforces the lease.
    Protected,
    /// A VM no longer depends on the lease.
    Unprotected,
    /// A VM has left a fenced node.
    Restarted {
        /// That node.
        from: NodeId,
        /// Instant of the point from which it continues. A VM without disks has none.
        point_at: Option<UnixMs>,
    },
    /// A VM cannot leave its fenced node or its failed pool, for this reason.
    Stranded(String),
    /// The last writes of a VM on its old node are in this snapshot.
    Salvaged(SnapshotName),
    /// The old node of a VM keeps its files as they are, for this reason.
    NotSalvaged(String),
    /// A VM has left a node on which its pool has failed.
    LeftPool {
        /// That node.
        from: NodeId,
        /// Instant of the point from which it continues.
        point_at: Option<UnixMs>,
    },
    /// The replica on the event's node has every flushed write of a VM.
    EnteredSync,
    /// A VM goes on without its replica on the event's node, for this reason.
    LeftSync(String),
    /// A VM has left a fenced node or a failed pool, with every flushed write.
    RestartedInSync {
        /// The node that it has left.
        from: NodeId,
        /// True if that node is fenced, and false if only its pool has failed.
        is_fenced: bool,
    },
}

impl LeaseRequest {
    /// Creates a request.
    pub fn new(holder: HolderId, epoch: u64, length_ms: u64) -> Self {
        Self {
            holder,
            epoch,
            length_ms,
        }
    }
}

impl Permit {
    /// Creates a permit for these VMs.
    pub fn new(holder: HolderId, end_ms: u64, vms: BTreeMap<VmId, u64>) -> Self {
        Self {
            holder,
            end_ms,
            vms,
        }
    }

    /// Returns the time until which the guest of a placement may execute, if the permit covers it.
    pub fn end_for(&self, vm: VmId, epoch: u64) -> Option<u64> {
        (self.vms.get(&vm) == Some(&epoch)).then_some(self.end_ms)
    }
}

impl AvailabilityEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self.what {
            AvailabilityEventKind::Fenced => "node fenced",
            AvailabilityEventKind::Unfenced => "node unfenced",
            AvailabilityEventKind::Protected => "vm protected",
            AvailabilityEventKind::Unprotected => "vm unprotected",
            AvailabilityEventKind::Restarted { .. }
            | AvailabilityEventKind::RestartedInSync { .. }
            | AvailabilityEventKind::LeftPool { .. } => "failed over",
            AvailabilityEventKind::EnteredSync => "vm in sync",
            AvailabilityEventKind::LeftSync(_) => "vm degraded",
            AvailabilityEventKind::Stranded(_) => "failover blocked",
            AvailabilityEventKind::Salvaged(_) => "last writes saved",
            AvailabilityEventKind::NotSalvaged(_) => "last writes left",
        }
    }
}

//! State of the guards, permits and replicas of all hosts.

mod flushes;
mod oracle;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_core::steps::{FollowedMigrations, PointInfo};
use blixard_core::{
    Enforcer, OperationId, Permit, Point, PointId, PointMark, State, StreamId, VmId,
};

use super::executor::virtual_ns;
pub(crate) use flushes::FlushOracle;
pub(crate) use oracle::{Guest, Oracle};
pub(crate) use records::{DISK, Records, Writer};

/// Everything of the scenario with protected VMs that outlives the process of a node.
#[derive(Default)]
pub(crate) struct Fleet {
    pub(crate) hosts: BTreeMap<u64, HostState>,
    pub(crate) guards: Vec<Guard>,
    pub(crate) oracle: Oracle,
    /// The VMs with an RPO of zero. Only their guests write records.
    pub(crate) lossless: BTreeSet<VmId>,
    pub(crate) flushes: FlushOracle,
    /// True in a run whose faults must pause no guest.
    pub(crate) is_gentle: bool,
}

#[derive(Default)]
pub(crate) struct HostState {
    /// Content of the permit file, which the host keeps only in memory. A reboot loses it, and a copy of the data
    /// directory lacks it.
    pub(crate) permit: Option<Permit>,
    /// True times until which the host is suspended, its guards are stopped, and its guests cannot write.
    pub(crate) suspended_until_ms: u64,
    pub(crate) guards_stopped_until_ms: u64,
    pub(crate) full_until_ms: u64,
    /// Time for which the node's process stalls after its next grant.
    pub(crate) stall_after_grant: Option<Duration>,
    /// True while the node asks for a long lease, as before a restart.
    pub(crate) is_stopping: bool,
    /// Migrations that the node's process follows.
    pub(crate) followed: FollowedMigrations,
    pub(crate) leaving: BTreeMap<VmId, Leaving>,
    /// Streams that the node's process sends.
    pub(crate) sending: BTreeMap<VmId, Sending>,
    pub(crate) files: Files,
}

/// Stream that a node is sending. The task that opens it has the entry before the stream has an id.
#[derive(Default)]
pub(crate) struct Sending {
    pub(crate) stream: Option<StreamId>,
    /// Positions of the last entry that was sent, of the last confirmation, and of each marker.
    pub(crate) sent: u64,
    pub(crate) confirmed: u64,
    pub(crate) markers: Vec<u64>,
    /// Time of the host's clock at which the replica has last asked for entries.
    pub(crate) heard_ms: u64,
}

/// Guest that a node is sending.
pub(crate) struct Leaving {
    pub(crate) id: OperationId,
    /// True once the hypervisor has stopped the guest's writes for the switchover.
    pub(crate) is_paused: bool,
    /// Time of the host's clock since which the guest is held paused for the new node.
    pub(crate) held_ms: Option<u64>,
}

/// Flushed files of a host, which outlast a power loss.
#[derive(Default)]
pub(crate) struct Files {
    pub(crate) replicas: BTreeMap<VmId, Copy>,
    /// Content of the disk or replica of each VM with an RPO of zero.
    pub(crate) records: BTreeMap<VmId, Records>,
    /// Points of the disks that promotions have made.
    pub(crate) promoted: BTreeMap<PointId, PointInfo>,
    /// Snapshots of the writes that failovers have left.
    pub(crate) snapshots: BTreeMap<PointId, Point>,
}

impl Files {
    pub(crate) fn point_of(&self, vm: VmId) -> Option<PointInfo> {
        self.replicas.get(&vm)?.point
    }
}

impl Fleet {
    pub(crate) fn host(&mut self, number: u64) -> &mut HostState {
        self.hosts.entry(number).or_default()
    }

    /// Records a state that a node has applied.
    pub(crate) fn applied(&mut self, index: u64, state: &State) {
        self.oracle.applied(index, state);
        self.flushes.applied(index, state);
    }
}

/// A guest together with its guard, the process that pauses the guest when its lease ends.
pub(crate) struct Guard {
    pub(crate) guest: Guest,
    pub(crate) enforcer: Enforcer,
    pub(crate) has_ended: bool,
    /// Times of the host's clock at which the kernel kills the guest, and at which the guard wakes up.
    pub(crate) timer_ms: Option<u64>,
    pub(crate) look_ms: Option<u64>,
    pub(crate) executes: bool,
    /// True time at which the hypervisor carries out a pause.
    pub(crate) pause_ms: Option<u64>,
    /// True time at which the guard asks to repeat a write, while the hypervisor has paused the guest for a full disk.
    pub(crate) retry_ms: Option<u64>,
    /// Set if the guest runs on the original of a cloned host: the original is cut off for good, and a copy of its data
    /// directory runs in its place. Holds the original's last permit, which no node renews.
    pub(crate) of_original: Option<Permit>,
    /// Migration for which the guest is held.
    pub(crate) held_for: Option<PointId>,
    /// True while the guest waits in the folder of a replica.
    pub(crate) is_arriving: bool,
    pub(crate) writer: Writer,
}

/// A replica.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Copy {
    pub(crate) point: Option<PointInfo>,
    /// Last point that another node was told of.
    pub(crate) confirmed: Option<PointMark>,
}

impl Copy {
    /// Returns true if the replica is older than the last point that it has confirmed.
    pub(crate) fn has_lost_a_point(self) -> bool {
        self.point.map(|point| point.mark) < self.confirmed
    }
}

/// Returns the true time: the virtual time of the run, without the error of any host's clock.
pub(crate) fn true_ms() -> u64 {
    virtual_ns() / 1_000_000
}

//! The order in which a node changes the record that a VM is in sync, and instructs the VM's guard.
//!
//! The guard has to hold flushes for as long as the record may exist. So it begins to hold before the record is
//! created, and releases its stream only after the record is removed.

use super::{PlantedBug, reason_of};
use crate::lease::{AvailabilityChange, SyncAttempt};
use crate::stamp::DiskUse;
use crate::{DiskId, HolderId, NodeId, State, StreamId, VmId};

/// Step by which a VM gets in sync, once the entries of its stream count on the replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnterStep {
    /// Has the guard hold flushes, and waits until the replica has confirmed all earlier entries.
    Hold,
    /// Proposes `EnterSync`.
    Record(AvailabilityChange),
}

/// Step by which a VM goes on without its replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaveStep {
    /// Proposes `LeaveSync`. An unknown outcome is a failure, because the record may still exist.
    Record(AvailabilityChange),
    /// Has the guard end this stream, and answer the flushes that it holds.
    Release(StreamId),
}

/// Steps in their order. A step that fails ends the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncPlan<S> {
    steps: Vec<S>,
    /// Planted bug that takes these steps in the wrong order.
    reversed_by: PlantedBug,
}

impl SyncPlan<EnterStep> {
    /// Plans how a stream gets its VM in sync.
    pub fn entering(vm: VmId, attempt: SyncAttempt, holder: HolderId, stream: StreamId) -> Self {
        let change = AvailabilityChange::EnterSync {
            vm,
            attempt,
            holder,
            stream,
        };
        Self {
            steps: vec![EnterStep::Hold, EnterStep::Record(change)],
            reversed_by: PlantedBug::RecordBeforeHold,
        }
    }
}

impl<S> SyncPlan<S> {
    /// Plants a bug.
    #[must_use]
    pub fn with_bug(mut self, bug: Option<PlantedBug>) -> Self {
        if bug == Some(self.reversed_by) {
            self.steps.reverse();
        }
        self
    }

    /// Returns the steps.
    pub fn steps(self) -> Vec<S> {
        self.steps
    }
}

impl State {
    /// Returns true if a VM of this node should have a stream.
    pub fn wants_stream(&self, id: VmId, me: NodeId) -> bool {
        let Some(vm) = self.vms.get(&id) else {
            return false;
        };
        vm.placement.is_some_and(|at| at.node == me)
            && self.use_of(DiskId::of_vm(id)) == DiskUse::Open
            && self.is_lossless(vm)
    }

    /// Returns true if a node has to leave sync before it opens a stream. `held` is the stream that the guard has.
    ///
    /// The first stream of a protection also begins with `LeaveSync`. Only then does each later launch propose its own
    /// `LeaveSync`, which makes apply refuse a late `EnterSync` for the earlier guest.
    pub fn leaves_before_stream(&self, vm: VmId, held: Option<StreamId>) -> bool {
        held.is_some() || !self.has_to_leave_sync(vm)
    }

    /// Plans how a VM goes on without its replica. `held` is the stream that its guard has. Returns `None` if the VM is
    /// on another node, because its old guard must then keep holding.
    pub fn plan_leaving(
        &self,
        vm: VmId,
        me: NodeId,
        held: Option<StreamId>,
        reason: &str,
    ) -> Option<SyncPlan<LeaveStep>> {
        let at = self.vms.get(&vm)?.placement.filter(|at| at.node == me)?;
        let reason = reason_of(reason);
        let record = LeaveStep::Record(AvailabilityChange::LeaveSync { vm, at, reason });

        let mut steps = vec![record];
        steps.extend(held.map(LeaveStep::Release));
        Some(SyncPlan {
            steps,
            reversed_by: PlantedBug::ReleaseBeforeRecord,
        })
    }
}

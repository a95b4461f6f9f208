//! The streams of VMs with an RPO of zero. Each write of a guest counts as flushed, and a checkpoint takes no time.

use blixard_core::steps::{EnterStep, LeaveStep, SyncPlan};
use blixard_core::{Change, DiskId, NodeId, StreamId, SyncAttempt, VmId};

use super::World;
use super::hosts::{HOLDER, is_running};

/// The stream that the guard of a guest has.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Stream {
    id: StreamId,
    attempt: SyncAttempt,
    /// True after a point that was no checkpoint.
    needs_checkpoint: bool,
}

impl World {
    /// Returns true if the replica of a group on a node follows a stream, and so takes no points.
    pub(super) fn follows_stream(&self, node: NodeId, group: DiskId) -> bool {
        let vm = group.owning_vm();
        let stream = self
            .node_of(vm)
            .and_then(|source| self.live_stream(source, vm));
        stream.is_some_and(|stream| stream.attempt.replica == node)
    }

    /// Returns the stream of a guest, unless that stream has ended.
    fn live_stream(&self, node: NodeId, vm: VmId) -> Option<Stream> {
        let stream = *self.hosts[&node].streams.get(&vm)?;
        let replica = stream.attempt.replica;
        if !self.is_up(replica) || self.state.sync_attempt(vm, node, replica) != Ok(stream.attempt)
        {
            return None;
        }
        let group = self.state.disk_group(DiskId::of_vm(vm))?;
        let has_stream = self.point_on(replica, &group)?.stream == Some(stream.id);
        (has_stream && !self.hosts[&replica].is_full).then_some(stream)
    }

    /// Lets a VM go on without its replica. Returns false if the cluster refuses that.
    pub(super) fn leave_sync(&mut self, node: NodeId, vm: VmId) -> bool {
        let held = self.hosts[&node].streams.get(&vm).map(|stream| stream.id);
        let Some(plan) = self.state.plan_leaving(vm, node, held, "a fault") else {
            return false;
        };
        let changes = self.changes;
        for step in plan.steps() {
            match step {
                LeaveStep::Record(change) => {
                    if !self.propose(node, Change::Availability(change)) {
                        return false;
                    }
                }
                LeaveStep::Release(_) => _ = self.host(node).streams.remove(&vm),
            }
        }
        // A stream that cannot begin is tried again without an end.
        self.changes = changes;
        true
    }

    /// Leaves a stream that has ended. Returns false if the guest's flushes have to wait.
    pub(super) fn may_flush(&mut self, node: NodeId, vm: VmId) -> bool {
        let has_ended =
            self.hosts[&node].streams.contains_key(&vm) && self.live_stream(node, vm).is_none();
        !has_ended || self.leave_sync(node, vm)
    }

    /// Gives the replica in sync the writes of a guest, as one segment. Its stamps stay.
    pub(super) fn pass_writes_on(&mut self, node: NodeId, vm: VmId) {
        let Some(stream) = self.live_stream(node, vm) else {
            return;
        };
        for disk in self.state.disk_group(DiskId::of_vm(vm)).unwrap().disk_ids() {
            let content = self.hosts[&node].disks[&disk].content;
            let replicas = &mut self.host(stream.attempt.replica).replicas;
            let file = replicas.get_mut(&disk).unwrap();
            let before = std::mem::replace(&mut file.content, content);
            file.before_stream.get_or_insert(before);
            let mut point = file.stamps.noted_point.unwrap();
            point.segment = point.segment.map(|number| number + 1);
            file.set_point(Some(point));
            self.oracle.record_streamed(before, content);
        }
    }

    /// Notes a point of a disk, after which the replica in sync needs a checkpoint.
    pub(super) fn note_point(&mut self, node: NodeId, disk: DiskId) {
        let content = self.hosts[&node].disks[&disk].content;
        self.oracle.record_point(content);
        let vm = self.state.group_id_of(disk).owning_vm();
        if let Some(stream) = self.host(node).streams.get_mut(&vm) {
            stream.needs_checkpoint = true;
        }
    }

    /// Takes the checkpoint that another point has made necessary.
    pub(super) fn take_due_checkpoint(&mut self, node: NodeId, vm: VmId) {
        if let Some(stream) = self.live_stream(node, vm)
            && stream.needs_checkpoint
        {
            self.take_checkpoint(node, vm, stream);
        }
    }

    /// Gives a replica a point that belongs to its stream. Returns false if that has failed.
    fn take_checkpoint(&mut self, node: NodeId, vm: VmId, stream: Stream) -> bool {
        let replica = stream.attempt.replica;
        let group = DiskId::of_vm(vm);
        let Some(mut point) = self.take_round(replica, group) else {
            return false;
        };
        point.stream = Some(stream.id);
        point.segment = Some(0);
        for disk in self.state.disk_group(group).unwrap().disk_ids() {
            let file = self.host(replica).replicas.get_mut(&disk).unwrap();
            file.set_point(Some(point));
        }
        let stream = Stream {
            needs_checkpoint: false,
            ..stream
        };
        self.host(node).streams.insert(vm, stream);
        true
    }

    /// Begins the stream to a replica that has just got a point, if its VM wants a stream and has none.
    pub(super) fn begin_stream(&mut self, replica: NodeId, group: DiskId) {
        let vm = group.owning_vm();
        let Some(node) = self.node_of(vm) else { return };
        let host = &self.hosts[&node];
        let has_guest = host.vms.get(&vm).is_some_and(is_running);
        if !has_guest
            || host.streams.contains_key(&vm)
            || self.state.sync_attempt(vm, node, replica).is_err()
        {
            return;
        }
        if self.state.leaves_before_stream(vm, None) && !self.leave_sync(node, vm) {
            return;
        }

        let stream = Stream {
            id: StreamId(self.new_id().0),
            attempt: self.state.sync_attempt(vm, node, replica).unwrap(),
            needs_checkpoint: false,
        };
        if !self.take_checkpoint(node, vm, stream) {
            return;
        }
        for step in SyncPlan::entering(vm, stream.attempt, HOLDER, stream.id).steps() {
            if let EnterStep::Record(change) = step
                && !self.propose(node, Change::Availability(change))
            {
                self.leave_sync(node, vm);
            }
        }
    }

    /// Checks that each replica which counts as in sync has the newest content.
    pub(super) fn false_sync(&self, vm: VmId) -> Option<(&'static str, String)> {
        let replica = self.state.sync_of(vm)?.replica;
        let group = self.state.disk_group(DiskId::of_vm(vm))?;
        if !self
            .state
            .is_in_sync(vm, replica, self.point_on(replica, &group)?.stream)
        {
            return None;
        }
        let files = &self.hosts[&replica].replicas;
        let mut disks = group.disk_ids().into_iter();
        let behind = disks.find(|disk| !self.lacks_nothing(*disk, files[disk].content))?;
        Some((
            "a false \"in sync\"",
            format!("disk {behind} on node {replica}"),
        ))
    }
}

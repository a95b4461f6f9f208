//! Steps about snapshots that no user deletes: schedules expire them, and guests that read them keep them.

use blixard_core::{
    AttachmentChange, AttachmentSource, Change, DiskId, JobKind, LocalVmState, NodeId, PointId,
    UnixMs, VmId,
};

use super::World;
use crate::generator::vm_id;

impl World {
    /// Has the node of a VM do the next job of its schedule. Only a replica that is up tells which snapshots it has.
    pub(super) fn follow_schedule(&mut self, vm: VmId) {
        let job_id = self.new_id();
        let Some(node) = self
            .node_of(vm)
            .filter(|node| self.up_nodes().contains(node))
        else {
            return;
        };
        let has_copy = |node, id| {
            let host = &self.hosts[&node];
            let replica = host.replicas.get(&DiskId::of_vm(vm));
            !host.is_dead && replica.is_some_and(|replica| replica.snapshots.contains_key(&id))
        };
        let now = self.time_on(node);
        let state = &self.state;
        let Some(job) = state.plan_snapshot(&state.vms[&vm], job_id, now, &has_copy) else {
            return;
        };

        let task = job.task.clone();
        if self.propose(node, Change::AddJob { id: vm, job })
            && let JobKind::DeleteSnapshot(id) = task
        {
            self.expect_expiry(vm, id);
        }
        self.work(node);
    }

    /// A replica that loses a snapshot by a schedule must keep a newer one.
    fn expect_expiry(&mut self, vm: VmId, expired: PointId) {
        self.expect_snapshot_deletion(expired);
        self.expect_expiry_of_snapshot(vm, expired);
        let listed = self.listed_snapshots(vm);
        for node in self.state.whole_replicas(&self.state.vms[&vm]) {
            let Some(replica) = self.hosts[&node].replicas.get(&DiskId::of_vm(vm)) else {
                continue;
            };
            let has = |id| replica.snapshots.contains_key(id);
            if has(&expired) && !listed.iter().any(has) {
                let detail = format!("snapshot {expired} on node {node}");
                self.oracle.report("a snapshot expires early", detail);
            }
        }
    }

    /// Returns the time at which the guest of a VM on a node has started, if it runs.
    fn start_of_guest(&self, node: NodeId, vm: VmId) -> Option<UnixMs> {
        let host = self.hosts.get(&node).filter(|host| !host.is_dead)?;
        match host.vms.get(&vm)?.state {
            LocalVmState::Running { since, .. } => Some(since),
            _ => None,
        }
    }

    /// Gives a guest the last snapshot of the first VM.
    pub(super) fn attach_snapshot(&mut self, reader: VmId) {
        let owner = vm_id(1);
        let Some(snapshot) = self.state.points_of(owner).snapshots.last() else {
            return;
        };
        let name = self.state.vms[&owner].name.clone();
        let attachment = snapshot
            .point
            .attachment(AttachmentSource::Snapshot(owner), name);
        let point = attachment.id;
        let change = AttachmentChange::Attach(Box::new(attachment));
        if !self.ask(Change::Attachment(reader, change)) {
            return;
        }

        // A guest that has started since the last report gets nothing.
        let vm = &self.state.vms[&reader];
        let node = vm.placement.unwrap().node;
        if let Some(since) = self.start_of_guest(node, reader)
            && vm
                .observed
                .as_ref()
                .is_some_and(|observed| observed.since == since)
        {
            self.oracle.readers.insert(reader, (point, node, since));
        }
    }

    /// Notes that a snapshot may go. No guest may still read it.
    pub(super) fn expect_snapshot_deletion(&mut self, deleted: PointId) {
        self.oracle.snapshots.remove(&deleted);
        for (vm, (point, node, since)) in self.oracle.readers.clone() {
            let is_its_node = self.node_of(vm) == Some(node);
            if point == deleted && is_its_node && self.start_of_guest(node, vm) == Some(since) {
                let detail = format!("snapshot {point} in VM {vm}");
                self.oracle
                    .report("an attached snapshot is deleted", detail);
            }
        }
    }
}

//! The steps that the state gives to a node. A step is attempted again and again, until the state no longer lists it.

use std::collections::BTreeSet;

use super::copy::ReplicaSource;
use crate::disk::{DiskStep, Replica};
use crate::point::GuestAttachments;
use crate::pool::Relocation;
use crate::stamp::{DiskHistory, DiskUse};
use crate::{DiskId, NodeId, OperationId, PointId, State, VmId};

/// Work of a node that takes time. Each attempt may be interrupted at any moment, and can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeStep {
    /// The next job of a VM: a snapshot, backup, restore or clone.
    Job(VmId, OperationId),
    /// Adds the jobs for the backups and snapshots that are due.
    Schedules,
    /// Work on volumes or replicas.
    Disk(DiskStep),
    /// Follows the migration or the suspension of a VM, and cleans up after it.
    Moves(VmId),
    /// Imports the image that an operation needs.
    Import(OperationId),
    /// Serves the snapshots and backups that the guest of a VM has attached.
    Attachments(VmId),
    /// Moves the copy of a disk to another pool.
    Relocate(DiskId),
    /// Reads the stamp of a disk that this node has itself, not as a replica, and reports the stamp.
    Stamp(DiskId),
    /// Lets a VM with an RPO of zero go on when its stream has ended, and invites its replicas to a new stream.
    Lossless(VmId),
}

/// Facts that a step waits for between two attempts. A change ends the wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AwaitedFacts {
    /// The source of a replica.
    Source(Option<Box<ReplicaSource>>),
    /// The node that has a snapshot from before a failover.
    OldNode {
        /// True while the leader does not hear from it.
        is_lost: bool,
        /// Its replica of the VM.
        replica: Option<Replica>,
    },
    /// The snapshots and backups that have to be attached to a guest.
    Attachments(Option<GuestAttachments>),
    /// The change of pool that is due.
    Relocation(Option<Relocation>),
    /// The history of a disk, and its use.
    Stamp(Option<Box<DiskHistory>>, DiskUse),
}

impl NodeStep {
    /// Returns the longest wait after this number of failed attempts in a row, in milliseconds.
    pub fn retry_wait_ms(self, failures: u32) -> u64 {
        let doublings = failures.saturating_sub(1).min(20);
        let (first_ms, longest_ms) = match self {
            // These give up after a few attempts, so their waits grow faster.
            Self::Job(..) | Self::Disk(DiskStep::Salvage(_)) => {
                return (1_000_u64 << (2 * doublings)).min(15_000);
            }
            Self::Disk(DiskStep::Replicate(_)) => (1_000_u64, 15_000),
            // Each attempt may read a whole disk.
            Self::Disk(DiskStep::Collect(_)) => (200, 600_000),
            Self::Import(_) => (1_000, 30_000),
            Self::Attachments(_) => (500, 8_000),
            Self::Relocate(_) => (500, 60_000),
            Self::Stamp(_) => (200, 15_000),
            Self::Schedules | Self::Disk(_) | Self::Moves(_) => (200, 5_000),
            // The flushes of a guest may wait meanwhile.
            Self::Lossless(_) => (100, 1_000),
        };
        (first_ms << doublings).min(longest_ms)
    }

    /// Returns true if the step has to report its failure, in place of another attempt.
    pub fn gives_up_after(self, failures: u32) -> bool {
        match self {
            // A guest that stops or reboots during a point fails one attempt.
            Self::Job(..) => failures > 2,
            Self::Disk(DiskStep::Salvage(_)) => failures > 3,
            Self::Schedules
            | Self::Disk(_)
            | Self::Moves(_)
            | Self::Import(_)
            | Self::Relocate(_)
            | Self::Stamp(_)
            | Self::Lossless(_)
            | Self::Attachments(_) => false,
        }
    }
}

impl State {
    /// Returns the steps of a node, apart from those of its [migrations](super::FollowedMigrations).
    pub fn steps_of(&self, me: NodeId) -> BTreeSet<NodeStep> {
        let mut steps = BTreeSet::from_iter(self.disk_steps(me).into_iter().map(NodeStep::Disk));
        for vm in self.vms_on(me).filter(|vm| !vm.desired.deleting) {
            if let Some(job) = self.points_of(vm.id).next_job() {
                steps.insert(NodeStep::Job(vm.id, job.id.into()));
            }
            if self.backup_policy(vm).is_some() || self.snapshot_policy(vm).is_some() {
                steps.insert(NodeStep::Schedules);
            }
            if self.attachments_of(vm.id).is_some() {
                steps.insert(NodeStep::Attachments(vm.id));
            }
        }

        if self.has_stamps() {
            let of_vms = self.vms_on(me).map(|vm| DiskId::of_vm(vm.id));
            let disks = of_vms.chain(self.disks_on(me));
            let due = disks.filter(|disk| self.is_stamp_due(*disk, me));
            steps.extend(due.map(NodeStep::Stamp));
        }

        let located = self.pools.located_on(me);
        let misplaced = located.filter(|disk| self.relocation_of(*disk, me).is_some());
        steps.extend(misplaced.map(NodeStep::Relocate));
        // The leader gives the import of a witness to another node.
        if self.nodes.get(&me).is_some_and(|node| !node.is_witness()) {
            let imports = self.operations.running();
            let own = imports.filter(|operation| operation.importing_node() == Some(me));
            steps.extend(own.map(|operation| NodeStep::Import(operation.id)));
        }
        steps
    }

    /// Returns the facts whose change ends a wait of this step, if there are any.
    pub fn awaited_facts(&self, step: NodeStep, me: NodeId) -> Option<AwaitedFacts> {
        match step {
            NodeStep::Disk(DiskStep::Replicate(group)) => {
                let mut source = self.replica_source(group, me);
                // The step's own report changes this flag, which must not end the wait. So the flag is masked.
                if let Some(source) = &mut source {
                    source.is_listed_as_whole = false;
                }
                Some(AwaitedFacts::Source(source.map(Box::new)))
            }
            NodeStep::Disk(DiskStep::Collect(id)) => {
                let salvage = self.storage.salvages.get(&id)?;
                Some(AwaitedFacts::OldNode {
                    is_lost: self.history.lost.contains(&salvage.at.node),
                    replica: self.replica(DiskId::of_vm(salvage.vm), salvage.at.node),
                })
            }
            NodeStep::Relocate(disk) => {
                Some(AwaitedFacts::Relocation(self.relocation_of(disk, me)))
            }
            NodeStep::Stamp(disk) => {
                let history = self.histories.get(&disk).cloned().map(Box::new);
                Some(AwaitedFacts::Stamp(history, self.use_of(disk)))
            }
            NodeStep::Attachments(vm) => {
                Some(AwaitedFacts::Attachments(self.attachments_of(vm).cloned()))
            }
            _ => None,
        }
    }

    /// Describes a step for the log.
    pub fn describe_task(&self, step: NodeStep) -> String {
        let (work, disk) = match step {
            NodeStep::Schedules => {
                return "begin the backups and snapshots that are due".to_owned();
            }
            NodeStep::Import(id) => return format!("import the image for operation {id}"),
            NodeStep::Job(vm, _) => ("carry out a job of", Some(DiskId::of_vm(vm))),
            NodeStep::Attachments(vm) => ("serve what is attached to", Some(DiskId::of_vm(vm))),
            NodeStep::Relocate(disk) => ("change the pool of", Some(disk)),
            NodeStep::Stamp(disk) => ("read the stamp of", Some(disk)),
            NodeStep::Lossless(vm) => ("end the stream of", Some(DiskId::of_vm(vm))),
            NodeStep::Moves(vm) => ("clean up after a move of", Some(DiskId::of_vm(vm))),
            NodeStep::Disk(disk_step) => match disk_step {
                DiskStep::Create(disk) => ("create", Some(disk)),
                DiskStep::Release(disk, _) => ("detach", Some(disk)),
                DiskStep::Replicate(disk) => ("update the replica of", Some(disk)),
                DiskStep::Watch(disk) => ("watch the replicas of", Some(disk)),
                DiskStep::Promote(disk) => ("promote the replica of", Some(disk)),
                DiskStep::Delete(disk) => ("delete the replica of", Some(disk)),
                DiskStep::Salvage(id) => ("save the last writes of", salvaged_disk(self, id)),
                DiskStep::Collect(id) => ("fetch a snapshot of", salvaged_disk(self, id)),
                DiskStep::Vacate(id) => {
                    let departure = self.moves.departures.get(&id);
                    let disk = departure.map(|departure| DiskId::of_vm(departure.vm));
                    ("make a replica from the old disks of", disk)
                }
            },
        };
        match disk.and_then(|disk| self.name_of_disk(disk)) {
            Some(name) => format!("{work} {name}"),
            None => format!("{work} a deleted VM or volume"),
        }
    }
}

/// Returns the own disk of the VM that a salvage belongs to.
fn salvaged_disk(state: &State, id: PointId) -> Option<DiskId> {
    Some(DiskId::of_vm(state.storage.salvages.get(&id)?.vm))
}

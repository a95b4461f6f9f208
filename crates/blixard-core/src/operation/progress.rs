//! Keeps the records of operations in step with the state.
//!
//! Many commands end a job or a move as a side effect, such as a failover or the removal of a node. So the ends are not
//! recorded by each of them, but are found in the state after each command.

use std::collections::VecDeque;

use super::change::CANCELLED;
use super::record::{
    Detach, Operation, OperationChange, OperationEnd, OperationFailure, OperationTask, OperationVm,
    RestoreStep,
};
use super::restore::{new_import, new_takeover};
use crate::cluster::{Actor, FeatureLevel};
use crate::limits::{
    ENDED_OPERATIONS_MAX, ENDED_OPERATIONS_PER_VM_MAX, ENDED_OTHER_OPERATIONS_MAX,
};
use crate::migration::{MoveChange, MoveStep};
use crate::point::{JobTask, RestoreSource, SnapshotName};
use crate::vm::DefineVm;
use crate::{Change, Command, ErrorCode, EventKind, NodeId, OperationId, State, UnixMs, VmId};

/// Condition of an operation, as the state shows it.
pub(super) enum Progress {
    Running,
    Ended(Option<OperationFailure>),
}

pub(super) fn failed(code: ErrorCode, reason: &str) -> Progress {
    Progress::Ended(Some(OperationFailure::new(code, reason)))
}

impl State {
    /// Returns the records of the operations that a command begins if it is applied to this state.
    pub(crate) fn operations_begun_by(&self, command: &Command) -> Vec<Operation> {
        if self.level < FeatureLevel::FOURTH {
            return match command.change {
                Change::RaiseLevel { level } if level >= FeatureLevel::FOURTH => {
                    self.operations_under_way(command)
                }
                _ => Vec::new(),
            };
        }

        let operation = match &command.change {
            Change::AddJob { id, job } => {
                let task = self.job_task(*id, &job.task);
                self.new_operation(command, job.id.into(), Some(*id), task)
            }
            Change::DefineVm(vm) => {
                let Some(job) = self.job_of_update(vm, command.at) else {
                    return Vec::new();
                };
                let task = self.job_task(vm.id, &job.task);
                self.new_operation(command, job.id.into(), Some(vm.id), task)
            }
            Change::DefineVmFrom {
                vm, job, source, ..
            } => {
                let task = self.job_task(vm.id, &JobTask::Restore(source.clone()));
                self.operation_of_new_vm(command, (*job).into(), vm, task)
            }
            Change::Move(MoveChange::Begin(vm, migration)) => {
                let task = OperationTask::Migration(*migration);
                let operation = self.new_operation(command, migration.id.into(), Some(*vm), task);
                // The leader begins moves by this command only for drains.
                match (command.by, self.running_drain(migration.from.node)) {
                    (Actor::Node(_), Some(drain)) => as_part_of(operation, drain),
                    _ => operation,
                }
            }
            Change::Move(MoveChange::Drain(node, _)) if self.running_drain(*node).is_none() => {
                self.new_drain(command, *node)
            }
            Change::Operation(id, change) => {
                return Vec::from_iter(self.requested_operation(command, *id, change));
            }
            _ => return Vec::new(),
        };
        vec![operation]
    }

    fn requested_operation(
        &self,
        command: &Command,
        id: OperationId,
        change: &OperationChange,
    ) -> Option<Operation> {
        let (vm, task) = match change {
            OperationChange::Restore(vm, source, restart) => {
                let restore = self.new_restore(self.vms.get(vm)?, source, *restart, command.at);
                (Some(*vm), OperationTask::Restore(restore))
            }
            OperationChange::Recover(recovery) => {
                let restore = self.new_recovery(recovery, command.at);
                (Some(recovery.vm), OperationTask::Restore(restore))
            }
            OperationChange::Import(node, request) => {
                let restore = new_import(*node, request, command.at);
                (None, OperationTask::Restore(restore))
            }
            OperationChange::TakeOver(takeover) => {
                let restore = new_takeover(takeover, command.at);
                let task = OperationTask::Restore(restore);
                return Some(self.operation_of_new_vm(command, id, &takeover.vm, task));
            }
            OperationChange::Rebalance(rebalance) => {
                let mut rebalance = rebalance.clone();
                rebalance.due_at = command.at;
                (None, OperationTask::Rebalance(rebalance))
            }
            OperationChange::Detach(disk, is_forced) => {
                let volume = self.storage.volumes.get(disk)?;
                let detach = Detach {
                    volume: *disk,
                    name: volume.definition.name.clone(),
                    is_forced: *is_forced,
                };
                (volume.vm, OperationTask::Detach(detach))
            }
            OperationChange::Download(download) => {
                (None, OperationTask::Download(download.clone()))
            }
            OperationChange::Move(vm, migration) => {
                let task = OperationTask::Migration(*migration);
                let operation = self.new_operation(command, migration.id.into(), Some(*vm), task);
                return Some(as_part_of(operation, self.operations.running.get(&id)?));
            }
            OperationChange::Cancel
            | OperationChange::Assign(_)
            | OperationChange::Expire
            | OperationChange::End(_) => return None,
        };
        Some(self.new_operation(command, id, vm, task))
    }

    /// Returns records for the jobs, moves and drains that an earlier feature level has begun.
    fn operations_under_way(&self, command: &Command) -> Vec<Operation> {
        let mut all = Vec::new();
        for (vm, points) in &self.points.vms {
            for job in &points.jobs {
                let task = self.job_task(*vm, &job.task);
                all.push(self.new_operation(command, job.id.into(), Some(*vm), task));
            }
        }
        for (vm, migration) in &self.moves.active {
            let task = OperationTask::Migration(*migration);
            all.push(self.new_operation(command, migration.id.into(), Some(*vm), task));
        }
        for (node, cordon) in &self.moves.cordons {
            if cordon.drain.is_some() {
                all.push(self.new_drain(command, *node));
            }
        }
        all
    }

    fn new_operation(
        &self,
        command: &Command,
        id: OperationId,
        vm: Option<VmId>,
        task: OperationTask,
    ) -> Operation {
        let vm = vm.and_then(|id| self.vms.get(&id));
        Operation {
            id,
            number: 0,
            by: command.by,
            begun_at: command.at,
            vm: vm.map(|vm| OperationVm {
                id: vm.id,
                name: vm.name.clone(),
            }),
            parent: None,
            task,
            end: None,
        }
    }

    /// Describes an operation whose VM the same command creates.
    fn operation_of_new_vm(
        &self,
        command: &Command,
        id: OperationId,
        vm: &DefineVm,
        task: OperationTask,
    ) -> Operation {
        let mut operation = self.new_operation(command, id, None, task);
        operation.vm = Some(OperationVm {
            id: vm.id,
            name: vm.definition.name.clone(),
        });
        operation
    }

    /// Describes a new drain. Its released command has no id, so the id is derived.
    fn new_drain(&self, command: &Command, node: NodeId) -> Operation {
        let facts = format!("{node} {} {}", self.operations.count, command.at.0);
        let mut id = OperationId([0; 8]);
        let mut hasher = blake3::Hasher::new();
        hasher.update(facts.as_bytes());
        hasher.finalize_xof().fill(&mut id.0);
        self.new_operation(command, id, None, OperationTask::Drain(node))
    }

    fn running_drain(&self, node: NodeId) -> Option<&Operation> {
        let mut running = self.operations.running();
        running.find(|it| it.task == OperationTask::Drain(node))
    }

    fn job_task(&self, vm: VmId, task: &JobTask) -> OperationTask {
        let snapshot = match task {
            JobTask::Restore(source) => self.name_of_source(source),
            JobTask::DeleteSnapshot(id) => self.name_of_source(&RestoreSource::Snapshot(vm, *id)),
            _ => None,
        };
        OperationTask::Job(task.clone(), snapshot)
    }

    pub(super) fn name_of_source(&self, source: &RestoreSource) -> Option<SnapshotName> {
        let RestoreSource::Snapshot(vm, id) = source else {
            return None;
        };
        let mut snapshots = self.points_of(*vm).snapshots.iter();
        Some(snapshots.find(|it| it.point.id == *id)?.name.clone())
    }

    /// Records what an accepted command has begun and ended, and takes the steps that follow. Returns their events.
    pub(crate) fn update_operations(
        &mut self,
        command: &Command,
        begun: Vec<Operation>,
    ) -> Vec<EventKind> {
        for operation in begun {
            self.record_operation(operation, command.at);
        }

        self.advance_operations(only_vm_of(&command.change), command)
    }

    /// Takes the next steps of the operations of one VM, or of all operations. Returns their events.
    fn advance_operations(&mut self, only: Option<VmId>, command: &Command) -> Vec<EventKind> {
        let running = self.operations.running();
        let affected = running.filter(|it| only.is_none() || it.vm_id() == only);
        let mut events = Vec::new();
        for id in Vec::from_iter(affected.map(|operation| operation.id)) {
            let original = self.original_of_takeover(id);
            let progress = match self.operations.running.get(&id) {
                // The end of its move has ended a rebalancing.
                None => continue,
                Some(it) if it.restore_step().is_some() => self.advance_restore(id, command),
                Some(it) => self.progress_of(it, &command.change),
            };
            let Progress::Ended(failure) = progress else {
                continue;
            };
            events.extend(self.end_operation(id, failure, command.at));
            // The end of a takeover stops the original, which ends a live move of that VM.
            if original.is_some() {
                events.extend(self.advance_operations(original, command));
            }
        }
        events
    }

    fn original_of_takeover(&self, id: OperationId) -> Option<VmId> {
        match &self.operations.running.get(&id)?.task {
            OperationTask::Restore(restore) => restore.original,
            _ => None,
        }
    }

    fn record_operation(&mut self, mut operation: Operation, at: UnixMs) {
        if let Some(known) = self.operations.running.get_mut(&operation.id) {
            // A restore keeps its record after the import of its image.
            if let Some(RestoreStep::Importing(..)) = known.restore_step() {
                known.vm = operation.vm;
                known.task = operation.task;
            }
            return;
        }
        if let OperationTask::Detach(detach) = &operation.task {
            self.end_earlier_detach(detach.volume, at);
        }
        self.operations.count = self.operations.count.saturating_add(1);
        operation.number = self.operations.count;
        self.operations.running.insert(operation.id, operation);
    }

    fn progress_of(&self, operation: &Operation, change: &Change) -> Progress {
        match &operation.task {
            OperationTask::Job(..) | OperationTask::Restore(_) => {
                self.progress_of_job(operation, change)
            }
            OperationTask::Migration(_) => self.progress_of_move(operation, change),
            OperationTask::Detach(detach) => self.progress_of_detach(operation, detach),
            OperationTask::Drain(node) if !self.nodes.contains_key(node) => {
                failed(ErrorCode::Failed, "its node was removed")
            }
            OperationTask::Drain(node) if self.moves.drain_of(*node).is_none() => {
                failed(ErrorCode::Cancelled, "another request has ended it")
            }
            // Its node ends it.
            OperationTask::Download(_) => Progress::Running,
            // The leader ends these two.
            OperationTask::Drain(_) | OperationTask::Rebalance(_) => Progress::Running,
        }
    }

    pub(super) fn progress_of_job(&self, operation: &Operation, change: &Change) -> Progress {
        if let OperationTask::Restore(restore) = &operation.task
            && let RestoreSource::CopyOn(node) = restore.source
        {
            return self.progress_of_promotion(operation, node);
        }
        let Some(vm) = operation.vm_id().filter(|id| self.vms.contains_key(id)) else {
            return failed(ErrorCode::VmNotFound, "the VM was deleted");
        };
        let id = operation.id.into();
        if self.job(vm, id).is_some() {
            return Progress::Running;
        }
        match self.points_of(vm).ended.iter().rfind(|job| job.id == id) {
            Some(ended) => ended_by(change, ended.failure.as_deref()),
            None => failed(ErrorCode::OutcomeUnknown, "its result was not recorded"),
        }
    }

    fn progress_of_move(&self, operation: &Operation, change: &Change) -> Progress {
        let Some(vm) = operation.vm_id().filter(|id| self.vms.contains_key(id)) else {
            return failed(ErrorCode::VmNotFound, "the VM was deleted");
        };
        let id = operation.id.into();
        if self.migration(vm, id).is_some() {
            return Progress::Running;
        }
        match self.moves.ended.get(&vm).filter(|ended| ended.id == id) {
            Some(ended) => ended_by(change, ended.failure.as_deref()),
            None => failed(ErrorCode::OutcomeUnknown, "its result was not recorded"),
        }
    }

    /// Moves a record to its history. Returns the events of a guest that the operation starts again.
    pub(super) fn end_operation(
        &mut self,
        id: OperationId,
        failure: Option<OperationFailure>,
        at: UnixMs,
    ) -> Vec<EventKind> {
        let Some(mut operation) = self.operations.running.remove(&id) else {
            return Vec::new();
        };
        if let OperationTask::Rebalance(rebalance) = &mut operation.task {
            rebalance.remaining.clear();
        }
        operation.end = Some(OperationEnd { at, failure });
        let events = self.restart_after_restore(&operation);
        self.continue_rebalancing_after(&operation, at);

        let per_vm = ENDED_OPERATIONS_MAX / self.vms.len().max(1);
        let vm = operation.vm_id().and_then(|id| self.vms.get(&id));
        // The history of a VM goes with the VM, and a client may still wait for this result.
        match vm.filter(|vm| !vm.desired.deleting) {
            Some(vm) => {
                let history = self.operations.ended_of_vms.entry(vm.id).or_default();
                let limit = per_vm.clamp(2, ENDED_OPERATIONS_PER_VM_MAX);
                add_to_history(history, operation, limit);
            }
            None => {
                let history = &mut self.operations.ended_others;
                add_to_history(history, operation, ENDED_OTHER_OPERATIONS_MAX);
            }
        }
        events
    }

    /// Checks that the records agree with the jobs and moves, and keep their limits.
    pub(crate) fn check_operations(&self) -> Result<(), String> {
        let operations = &self.operations;
        for operation in operations.running() {
            let is_waiting = matches!(
                operation.restore_step(),
                Some(RestoreStep::Importing(..) | RestoreStep::Stopping(..))
            );
            // Any change will do, because it decides only the code of a failure.
            let progress = self.progress_of(operation, &Change::DeleteVm(VmId([0; 16])));
            if operation.end.is_some() || !is_waiting && !matches!(progress, Progress::Running) {
                return Err(format!("operation {} runs after its end", operation.id));
            }
        }
        if operations.ended().any(|operation| operation.end.is_none()) {
            return Err("an ended operation has no result".to_owned());
        }
        for (vm, history) in &operations.ended_of_vms {
            if !self.vms.contains_key(vm) || history.len() > ENDED_OPERATIONS_PER_VM_MAX {
                return Err(format!("VM {vm} is unknown, or has too long a history"));
            }
        }
        Ok(())
    }
}

fn as_part_of(mut operation: Operation, parent: &Operation) -> Operation {
    operation.parent = Some(parent.id);
    operation.by = parent.by;
    operation
}

/// Returns the result of a job or move that a change has ended.
fn ended_by(change: &Change, failure: Option<&str>) -> Progress {
    let Some(reason) = failure else {
        return Progress::Ended(None);
    };
    let is_cancellation = match change {
        Change::CancelJobs(_) | Change::Operation(_, OperationChange::Cancel) => true,
        // A node reports the failure of a move by the same step.
        Change::Move(MoveChange::Step(.., MoveStep::Cancel(_))) => reason == CANCELLED,
        _ => false,
    };
    if is_cancellation {
        return failed(ErrorCode::Cancelled, reason);
    }
    failed(ErrorCode::Failed, reason)
}

/// Returns the VM of a frequent change that affects the operations of no other VM.
fn only_vm_of(change: &Change) -> Option<VmId> {
    match change {
        Change::AddJob { id, .. }
        | Change::EndJob { id, .. }
        | Change::PlaceVm { id, .. }
        | Change::ReportVm { id, .. }
        | Change::ReportGuest { id, .. }
        | Change::ReportRun { id, .. } => Some(*id),
        Change::ReportStamp(_, report) => Some(report.stamp().disk.owning_vm()),
        _ => None,
    }
}

/// Adds a record, and drops the oldest ones. Scheduled work displaces at most half of the records of users.
fn add_to_history(history: &mut VecDeque<Operation>, operation: Operation, limit: usize) {
    let is_scheduled = |operation: &Operation| matches!(operation.by, Actor::Node(_));
    history.push_back(operation);
    while history.len() > limit {
        let scheduled = history.iter().filter(|it| is_scheduled(it)).count();
        let oldest_scheduled = history.iter().position(is_scheduled);
        match oldest_scheduled {
            Some(position) if scheduled > limit / 2 => history.remove(position),
            _ => history.pop_front(),
        };
    }
}

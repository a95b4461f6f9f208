//! Keeps the records of operations in step with the state.
//!
//! Many commands end a job or a move as a side effect, such as a failover or the removal of a node. So the ends are not
//! recorded by each of them, but are found in the state after each command.

use std::collections::VecDeque;

use super::change::CANCELLED;
use super::detach::{end_earlier_detach, progress_of_detach};
use super::rebalance::continue_rebalancing_after;
use super::record::{
    Detach, Operation, OperationChange, OperationEnd, OperationFailure, OperationSteps,
    OperationVm, RestoreStep,
};
use super::recovery::{new_recovery, progress_of_promotion};
use super::restore::{
    advance_restore, new_import, new_restore, new_takeover, restart_after_restore,
};
use super::vm_import::{
    VmImport, VmImportStep, end_earlier_import, progress_of_import, remove_images,
};
use crate::cluster::{Actor, FeatureLevel};
use crate::limits::{
    ENDED_OPERATIONS_MAX, ENDED_OPERATIONS_PER_VM_MAX, ENDED_OTHER_OPERATIONS_MAX,
};
use crate::migration::{MigrationChange, MigrationStep};
use crate::point::{JobKind, RestoreSource, SnapshotName};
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

/// Returns the records of the operations that a command begins if it is applied to this state.
pub(crate) fn operations_begun_by(state: &State, command: &Command) -> Vec<Operation> {
    if state.level < FeatureLevel::FOURTH {
        return match command.change {
            Change::RaiseLevel { level } if level >= FeatureLevel::FOURTH => {
                operations_under_way(state, command)
            }
            _ => Vec::new(),
        };
    }

    let operation = match &command.change {
        Change::AddJob { id, job } => {
            let task = job_task(state, *id, &job.task);
            new_operation(state, command, job.id.into(), Some(*id), task)
        }
        Change::DefineVm(vm) => {
            let Some(job) = state.job_of_update(vm, command.at) else {
                return Vec::new();
            };
            let task = job_task(state, vm.id, &job.task);
            new_operation(state, command, job.id.into(), Some(vm.id), task)
        }
        Change::DefineVmFrom {
            vm, job, source, ..
        } => {
            let task = job_task(state, vm.id, &JobKind::Restore(source.clone()));
            operation_of_new_vm(state, command, (*job).into(), vm, task)
        }
        Change::Move(MigrationChange::Begin(vm, migration)) => {
            let task = OperationSteps::Migration(*migration);
            let operation = new_operation(state, command, migration.id.into(), Some(*vm), task);
            // The leader begins moves by this command only for drains.
            match (command.by, running_drain(state, migration.from.node)) {
                (Actor::Node(_), Some(drain)) => as_part_of(operation, drain),
                _ => operation,
            }
        }
        Change::Move(MigrationChange::Drain(node, _)) if running_drain(state, *node).is_none() => {
            new_drain(state, command, *node)
        }
        Change::Operation(id, change) => {
            return Vec::from_iter(requested_operation(state, command, *id, change));
        }
        _ => return Vec::new(),
    };
    vec![operation]
}

fn requested_operation(
    state: &State,
    command: &Command,
    id: OperationId,
    change: &OperationChange,
) -> Option<Operation> {
    let (vm, task) = match change {
        OperationChange::Restore(vm, source, restart) => {
            let restore = new_restore(state, state.vms.get(vm)?, source, *restart, command.at);
            (Some(*vm), OperationSteps::Restore(restore))
        }
        OperationChange::Recover(recovery) => {
            let restore = new_recovery(state, recovery, command.at);
            (Some(recovery.vm), OperationSteps::Restore(restore))
        }
        OperationChange::Import(node, request) => {
            let restore = new_import(*node, request, command.at);
            (None, OperationSteps::Restore(restore))
        }
        OperationChange::TakeOver(takeover) => {
            let restore = new_takeover(takeover, command.at);
            let task = OperationSteps::Restore(restore);
            return Some(operation_of_new_vm(state, command, id, &takeover.vm, task));
        }
        OperationChange::Rebalance(rebalance) => {
            let mut rebalance = rebalance.clone();
            rebalance.due_at = command.at;
            (None, OperationSteps::Rebalance(rebalance))
        }
        OperationChange::Detach(disk, is_forced) => {
            let volume = state.storage.volumes.get(disk)?;
            let detach = Detach {
                volume: *disk,
                name: volume.definition.name.clone(),
                is_forced: *is_forced,
            };
            (volume.vm, OperationSteps::Detach(detach))
        }
        OperationChange::Download(download) => (None, OperationSteps::Download(download.clone())),
        OperationChange::ImportVm(step) => {
            let VmImportStep::Begin { vm, shares_images } = &**step else {
                return None;
            };
            let import = VmImport::new(vm.clone(), *shares_images);
            (None, OperationSteps::VmImport(import))
        }
        OperationChange::Move(vm, migration) => {
            let task = OperationSteps::Migration(*migration);
            let operation = new_operation(state, command, migration.id.into(), Some(*vm), task);
            return Some(as_part_of(operation, state.operations.running.get(&id)?));
        }
        OperationChange::Cancel
        | OperationChange::Assign(_)
        | OperationChange::Expire
        | OperationChange::End(_) => return None,
    };
    Some(new_operation(state, command, id, vm, task))
}

/// Returns records for the jobs, moves and drains that an earlier feature level has begun.
fn operations_under_way(state: &State, command: &Command) -> Vec<Operation> {
    let mut all = Vec::new();
    for (vm, points) in &state.points.vms {
        for job in &points.jobs {
            let task = job_task(state, *vm, &job.task);
            all.push(new_operation(
                state,
                command,
                job.id.into(),
                Some(*vm),
                task,
            ));
        }
    }
    for (vm, migration) in &state.moves.active {
        let task = OperationSteps::Migration(*migration);
        all.push(new_operation(
            state,
            command,
            migration.id.into(),
            Some(*vm),
            task,
        ));
    }
    for (node, cordon) in &state.moves.cordons {
        if cordon.drain.is_some() {
            all.push(new_drain(state, command, *node));
        }
    }
    all
}

fn new_operation(
    state: &State,
    command: &Command,
    id: OperationId,
    vm: Option<VmId>,
    task: OperationSteps,
) -> Operation {
    let vm = vm.and_then(|id| state.vms.get(&id));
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
    state: &State,
    command: &Command,
    id: OperationId,
    vm: &DefineVm,
    task: OperationSteps,
) -> Operation {
    let mut operation = new_operation(state, command, id, None, task);
    operation.vm = Some(OperationVm {
        id: vm.id,
        name: vm.definition.name.clone(),
    });
    operation
}

/// Describes a new drain. `MigrationChange::Drain` is older than operations and carries no id, so the id is derived
/// from a hash.
fn new_drain(state: &State, command: &Command, node: NodeId) -> Operation {
    let facts = format!("{node} {} {}", state.operations.count, command.at.0);
    let mut id = OperationId([0; 8]);
    let mut hasher = blake3::Hasher::new();
    hasher.update(facts.as_bytes());
    hasher.finalize_xof().fill(&mut id.0);
    new_operation(state, command, id, None, OperationSteps::Drain(node))
}

fn running_drain(state: &State, node: NodeId) -> Option<&Operation> {
    let mut running = state.operations.running();
    running.find(|operation| operation.task == OperationSteps::Drain(node))
}

fn job_task(state: &State, vm: VmId, task: &JobKind) -> OperationSteps {
    let snapshot = match task {
        JobKind::Restore(source) => name_of_source(state, source),
        JobKind::DeleteSnapshot(id) => name_of_source(state, &RestoreSource::Snapshot(vm, *id)),
        _ => None,
    };
    OperationSteps::Job(task.clone(), snapshot)
}

pub(super) fn name_of_source(state: &State, source: &RestoreSource) -> Option<SnapshotName> {
    let RestoreSource::Snapshot(vm, id) = source else {
        return None;
    };
    let mut snapshots = state.points_of(*vm).snapshots.iter();
    Some(
        snapshots
            .find(|snapshot| snapshot.point.id == *id)?
            .name
            .clone(),
    )
}

/// Records what an accepted command has begun and ended, and takes the steps that follow. Returns their events.
pub(crate) fn update_operations(
    state: &mut State,
    command: &Command,
    begun: Vec<Operation>,
) -> Vec<EventKind> {
    let mut events = Vec::new();
    for operation in begun {
        if let OperationSteps::VmImport(import) = &operation.task {
            events.extend(end_earlier_import(state, import, command.at));
        }
        record_operation(state, operation, command.at);
    }

    events.extend(advance_operations(
        state,
        only_vm_of(&command.change),
        command,
    ));
    events
}

/// Takes the next steps of the operations of one VM, or of all operations. Returns their events.
fn advance_operations(state: &mut State, only: Option<VmId>, command: &Command) -> Vec<EventKind> {
    let running = state.operations.running();
    let affected = running.filter(|operation| only.is_none() || operation.vm_id() == only);
    let mut events = Vec::new();
    for id in Vec::from_iter(affected.map(|operation| operation.id)) {
        let original = original_of_takeover(state, id);
        let progress = match state.operations.running.get(&id) {
            // A rebalancing that has ended earlier in this loop, together with its failed migration.
            None => continue,
            Some(it) if it.restore_step().is_some() => advance_restore(state, id, command),
            Some(operation) => progress_of(state, operation, &command.change),
        };
        let Progress::Ended(failure) = progress else {
            continue;
        };
        events.extend(end_operation(state, id, failure, command.at));
        // The end of a takeover stops the original, which ends a live move of that VM.
        if original.is_some() {
            events.extend(advance_operations(state, original, command));
        }
    }
    events
}

fn original_of_takeover(state: &State, id: OperationId) -> Option<VmId> {
    match &state.operations.running.get(&id)?.task {
        OperationSteps::Restore(restore) => restore.original,
        _ => None,
    }
}

fn record_operation(state: &mut State, mut operation: Operation, at: UnixMs) {
    if let Some(known) = state.operations.running.get_mut(&operation.id) {
        // A restore keeps its record after the import of its image.
        if let Some(RestoreStep::Importing(..)) = known.restore_step() {
            known.vm = operation.vm;
            known.task = operation.task;
        }
        return;
    }
    if let OperationSteps::Detach(detach) = &operation.task {
        end_earlier_detach(state, detach.volume, at);
    }
    state.operations.count = state.operations.count.saturating_add(1);
    operation.number = state.operations.count;
    state.operations.running.insert(operation.id, operation);
}

fn progress_of(state: &State, operation: &Operation, change: &Change) -> Progress {
    match &operation.task {
        OperationSteps::Job(..) | OperationSteps::Restore(_) => {
            progress_of_job(state, operation, change)
        }
        OperationSteps::Migration(_) => progress_of_move(state, operation, change),
        OperationSteps::Detach(detach) => progress_of_detach(state, operation, detach),
        OperationSteps::Drain(node) if !state.nodes.contains_key(node) => {
            failed(ErrorCode::Failed, "its node was removed")
        }
        OperationSteps::Drain(node) if state.moves.drain_of(*node).is_none() => {
            failed(ErrorCode::Cancelled, "another request has ended it")
        }
        OperationSteps::VmImport(import) => progress_of_import(state, import),
        // Its node ends it.
        OperationSteps::Download(_) => Progress::Running,
        // The leader ends these two.
        OperationSteps::Drain(_) | OperationSteps::Rebalance(_) => Progress::Running,
    }
}

pub(super) fn progress_of_job(state: &State, operation: &Operation, change: &Change) -> Progress {
    if let OperationSteps::Restore(restore) = &operation.task
        && let RestoreSource::CopyOn(node) = restore.source
    {
        return progress_of_promotion(state, operation, node);
    }
    let Some(vm) = operation.vm_id().filter(|id| state.vms.contains_key(id)) else {
        return failed(ErrorCode::VmNotFound, "the VM was deleted");
    };
    let id = operation.id.into();
    if state.job(vm, id).is_some() {
        return Progress::Running;
    }
    match state.points_of(vm).ended.iter().rfind(|job| job.id == id) {
        Some(ended) => ended_by(change, ended.failure.as_deref()),
        None => failed(ErrorCode::OutcomeUnknown, "its result was not recorded"),
    }
}

fn progress_of_move(state: &State, operation: &Operation, change: &Change) -> Progress {
    let Some(vm) = operation.vm_id().filter(|id| state.vms.contains_key(id)) else {
        return failed(ErrorCode::VmNotFound, "the VM was deleted");
    };
    let id = operation.id.into();
    if state.migration(vm, id).is_some() {
        return Progress::Running;
    }
    match state.moves.ended.get(&vm).filter(|ended| ended.id == id) {
        Some(ended) => ended_by(change, ended.failure.as_deref()),
        None => failed(ErrorCode::OutcomeUnknown, "its result was not recorded"),
    }
}

/// Moves a record to its history. Returns the events of a guest that the operation starts again, and of the images
/// that it removes.
pub(super) fn end_operation(
    state: &mut State,
    id: OperationId,
    failure: Option<OperationFailure>,
    at: UnixMs,
) -> Vec<EventKind> {
    let Some(mut operation) = state.operations.running.remove(&id) else {
        return Vec::new();
    };
    if let OperationSteps::Rebalance(rebalance) = &mut operation.task {
        rebalance.remaining.clear();
    }
    operation.end = Some(OperationEnd { at, failure });
    let mut events = restart_after_restore(state, &operation);
    if let OperationSteps::VmImport(import) = &mut operation.task {
        events.extend(remove_images(state, import));
    }
    continue_rebalancing_after(state, &operation, at);

    let per_vm = ENDED_OPERATIONS_MAX / state.vms.len().max(1);
    let vm = operation.vm_id().and_then(|id| state.vms.get(&id));
    // A VM's history is deleted with the VM, but a client may still wait for this result. So the record of a VM that is
    // being deleted goes to `ended_others`.
    match vm.filter(|vm| !vm.desired.deleting) {
        Some(vm) => {
            let history = state.operations.ended_of_vms.entry(vm.id).or_default();
            let limit = per_vm.clamp(2, ENDED_OPERATIONS_PER_VM_MAX);
            add_to_history(history, operation, limit);
        }
        None => {
            let history = &mut state.operations.ended_others;
            add_to_history(history, operation, ENDED_OTHER_OPERATIONS_MAX);
        }
    }
    events
}

/// Checks that the records agree with the jobs and moves, and keep their limits.
pub(crate) fn check_operations(state: &State) -> Result<(), String> {
    let operations = &state.operations;
    for operation in operations.running() {
        let is_waiting = matches!(
            operation.restore_step(),
            Some(RestoreStep::Importing(..) | RestoreStep::Stopping(..))
        );
        // The change is a dummy: `progress_of` uses it only to choose the error code of a failure.
        let progress = progress_of(state, operation, &Change::DeleteVm(VmId([0; 16])));
        if operation.end.is_some() || !is_waiting && !matches!(progress, Progress::Running) {
            return Err(format!("operation {} runs after its end", operation.id));
        }
    }
    if operations.ended().any(|operation| operation.end.is_none()) {
        return Err("an ended operation has no result".to_owned());
    }
    for (vm, history) in &operations.ended_of_vms {
        if !state.vms.contains_key(vm) || history.len() > ENDED_OPERATIONS_PER_VM_MAX {
            return Err(format!("VM {vm} is unknown, or has too long a history"));
        }
    }
    Ok(())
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
        // A node also reports a failed migration with `Cancel`, so only the reason shows that a user has cancelled.
        Change::Move(MigrationChange::Step(.., MigrationStep::Cancel(_))) => reason == CANCELLED,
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

/// Adds a record, and drops the oldest ones above `limit`. Operations that nodes have begun are dropped first while
/// they fill more than half of the history, so that they do not push out all operations of users.
fn add_to_history(history: &mut VecDeque<Operation>, operation: Operation, limit: usize) {
    let is_scheduled = |operation: &Operation| matches!(operation.by, Actor::Node(_));
    history.push_back(operation);
    while history.len() > limit {
        let scheduled = history.iter().filter(|ended| is_scheduled(ended)).count();
        let oldest_scheduled = history.iter().position(is_scheduled);
        match oldest_scheduled {
            Some(position) if scheduled > limit / 2 => history.remove(position),
            _ => history.pop_front(),
        };
    }
}

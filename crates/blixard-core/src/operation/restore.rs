//! The steps of a restore. A guest that the restore has shut down runs again afterwards, unless the job has failed.
//!
//! A takeover restores a backup as a new VM. The command that starts the new VM also stops the original, whose host may
//! be lost. So the original stays off when that host returns, and a takeover that fails leaves the original as it was.

use super::change::{check_new_operation, expiry_of, outdated};
use super::new_vm::define_vm_from;
use super::progress::{Progress, failed, name_of_source, progress_of_job};
use super::record::{BackupRestore, Operation, OperationSteps, Restore, RestoreStep, Takeover};
use super::refusal::OperationRefusal;
use crate::limits::{Checked, IMPORTS_MAX, STOP_TIMEOUT_MS_DEFAULT, check_limit};
use crate::point::{Job, JobKind, RestoreSource};
use crate::vm::{Power, Vm};
use crate::{
    Change, Command, ErrorCode, EventKind, NodeId, OperationId, Rejection, State, UnixMs, VmId,
    VmRequest, job, lifecycle,
};

/// Time for the shutdown of a guest. Its node forces it off much sooner, so only a node that is away misses this.
const STOPPING_MS_MAX: u64 = STOP_TIMEOUT_MS_DEFAULT + 5 * 60 * 1000;
/// Time for the import of an image: a day.
const IMPORTING_MS_MAX: u64 = 24 * 60 * 60 * 1000;

pub(super) fn new_import(node: NodeId, request: &BackupRestore, at: UnixMs) -> Restore {
    Restore {
        source: request.source(),
        snapshot: None,
        step: RestoreStep::Importing(node, request.clone()),
        restarts: false,
        original: None,
        deadline: at.plus_ms(IMPORTING_MS_MAX),
    }
}

pub(super) fn new_takeover(takeover: &Takeover, at: UnixMs) -> Restore {
    Restore {
        source: takeover.source.clone(),
        snapshot: None,
        step: RestoreStep::Restoring,
        restarts: true,
        original: Some(takeover.original),
        // Only the earlier steps have a deadline.
        deadline: at,
    }
}

fn is_import(operation: &Operation) -> bool {
    matches!(operation.restore_step(), Some(RestoreStep::Importing(..)))
}

pub(super) fn new_restore(
    state: &State,
    vm: &Vm,
    source: &RestoreSource,
    restart: bool,
    at: UnixMs,
) -> Restore {
    Restore {
        source: source.clone(),
        snapshot: name_of_source(state, source),
        step: RestoreStep::Stopping(vm.desired.run, vm.placement),
        restarts: restart && vm.should_run(),
        original: None,
        deadline: at.plus_ms(STOPPING_MS_MAX),
    }
}

pub(super) fn check_import(
    state: &State,
    id: OperationId,
    node: NodeId,
    request: &BackupRestore,
) -> Checked {
    check_new_operation(state, id)?;
    state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
    state.target(&request.target)?;
    let imports = state
        .operations
        .running()
        .filter(|operation| is_import(operation));
    check_limit(
        imports.count(),
        IMPORTS_MAX,
        "restores that import an image",
    )
}

pub(super) fn assign_import(state: &mut State, id: OperationId, to: NodeId) -> Checked {
    state.nodes.get(&to).ok_or(Rejection::UnknownNode(to))?;
    match state
        .operations
        .running
        .get_mut(&id)
        .map(|operation| &mut operation.task)
    {
        Some(OperationSteps::Restore(Restore {
            step: RestoreStep::Importing(node, _),
            ..
        })) => *node = to,
        Some(OperationSteps::Download(download)) if !download.has_secret => download.node = to,
        _ => return Err(outdated()),
    }
    Ok(())
}

/// A restore that had to import its image continues with a second command of the same id. Rejects that command if the
/// restore was cancelled meanwhile, is overdue, or is past its import. An unknown id passes.
pub(super) fn check_import_goes_on(state: &State, id: OperationId, at: UnixMs) -> Checked {
    let has_ended = match state.operations.running.get(&id) {
        Some(operation) => !is_import(operation) || operation.is_overdue(at),
        None => {
            let mut ended = state.operations.ended_others.iter();
            ended.any(|operation| operation.id == id && is_import(operation))
        }
    };
    if has_ended {
        return Err(outdated());
    }
    Ok(())
}

/// Checks all that the job will need, so that no guest is shut down in vain. Then orders the shutdown.
pub(super) fn begin_restore(
    state: &mut State,
    id: OperationId,
    vm: VmId,
    source: &RestoreSource,
    restart: bool,
    at: UnixMs,
) -> Checked {
    check_import_goes_on(state, id, at)?;
    let found = state.vms.get(&vm).ok_or(Rejection::UnknownVm)?;
    let job = Job::new(id.into(), JobKind::Restore(source.clone()));
    state.check_job(found, &job, restart)?;
    if state.operations.is_stopping_for_restore(vm) {
        return Err(OperationRefusal::RestoreRuns {
            vm: found.name.clone(),
        }
        .into());
    }
    if restart {
        lifecycle::stop_vm(state, vm, STOP_TIMEOUT_MS_DEFAULT)?;
    }
    Ok(())
}

pub(super) fn begin_takeover(
    state: &mut State,
    id: OperationId,
    takeover: &Takeover,
    at: UnixMs,
) -> Checked {
    if !matches!(takeover.source, RestoreSource::Backup(..)) {
        return Err(OperationRefusal::TakeoverNeedsBackup.into());
    }
    if let Some(original) = state.vms.get(&takeover.original) {
        original
            .name
            .check_same_project(&takeover.vm.definition.name)?;
    }
    define_vm_from(
        state,
        &takeover.vm,
        id.into(),
        &takeover.source,
        &takeover.volumes,
        at,
    )
    .map(drop)
}

/// Stops the VM from which another has taken over. Returns the events of that.
fn stop_original(state: &mut State, original: VmId) -> Vec<EventKind> {
    for operation in state.operations.running.values_mut() {
        // An earlier restore would start the original again.
        if operation.vm_id() == Some(original)
            && let OperationSteps::Restore(restore) = &mut operation.task
        {
            restore.restarts = false;
        }
    }

    // A stop would discard the memory of a suspended guest.
    let vm = state.vms.get(&original);
    if vm.is_none_or(|vm| vm.desired.power == Power::Off) {
        return Vec::new();
    }
    let events = state.order_events(original, VmRequest::Stop);
    let suspended_run = state.moves.suspended.get(&original).copied();
    if lifecycle::stop_vm(state, original, STOP_TIMEOUT_MS_DEFAULT).is_err() {
        // The original is being deleted.
        return Vec::new();
    }

    // A guest that was about to resume stays suspended.
    if let Some(run) = suspended_run {
        state.moves.suspended.insert(original, run);
    }
    events
}

fn restore_mut(state: &mut State, id: OperationId) -> Option<&mut Restore> {
    match &mut state.operations.running.get_mut(&id)?.task {
        OperationSteps::Restore(restore) => Some(restore),
        _ => None,
    }
}

/// Takes the next step of a restore, if a command has made that possible.
pub(super) fn advance_restore(state: &mut State, id: OperationId, command: &Command) -> Progress {
    let Some(operation) = state.operations.running.get(&id).cloned() else {
        return Progress::Running;
    };
    let Some(restore) = restore_mut(state, id) else {
        return Progress::Running;
    };
    // A user who stops the VM meanwhile wants it to stay off.
    if matches!(command.change, Change::StopVm { id, .. } if Some(id) == operation.vm_id()) {
        restore.restarts = false;
    }
    let (run, placement) = match restore.step {
        RestoreStep::Importing(..) => return Progress::Running,
        RestoreStep::Stopping(run, placement) => (run, placement),
        RestoreStep::Restoring => return progress_of_job(state, &operation, &command.change),
    };
    let job = Job::new(id.into(), JobKind::Restore(restore.source.clone()));

    let vm = operation.vm_id().and_then(|id| state.vms.get(&id));
    let Some(vm) = vm.filter(|vm| !vm.desired.deleting) else {
        return failed(ErrorCode::VmNotFound, "the VM was deleted");
    };
    if vm.placement != placement {
        let reason = "the VM has left its node, and its disk was not replaced";
        return failed(ErrorCode::Conflict, reason);
    }
    if vm.desired.run != run || vm.desired.power == Power::On && !vm.is_run_over() {
        let reason = "the VM was started meanwhile, and its disk was not replaced";
        return failed(ErrorCode::Conflict, reason);
    }
    if !vm.is_off() {
        return Progress::Running;
    }

    // The node may have been away for days, while its guest went on writing.
    if operation.is_overdue(command.at) {
        return Progress::Ended(Some(expiry_of(&operation)));
    }
    if let Err(rejection) = job::add_job(state, vm.id, &job, command.at) {
        // The record stores the text, which must be equal in all releases.
        return failed(ErrorCode::Conflict, &rejection.into_released().to_string());
    }
    if let Some(restore) = restore_mut(state, id) {
        restore.step = RestoreStep::Restoring;
    }
    Progress::Running
}

/// Returns the events of a restore that is about to end before its job.
pub(super) fn restart_events(state: &State, id: OperationId) -> Vec<EventKind> {
    let Some(operation) = state.operations.running.get(&id) else {
        return Vec::new();
    };
    match (&operation.task, operation.vm_id()) {
        (OperationSteps::Restore(restore), Some(vm))
            if restore.restarts && restore.step != RestoreStep::Restoring =>
        {
            state.order_events(vm, VmRequest::Start)
        }
        _ => Vec::new(),
    }
}

/// Starts the guest that an ended restore has shut down. After a failed job the VM stays off, because its user has to
/// decide whether it should run on the old disk.
pub(super) fn restart_after_restore(state: &mut State, operation: &Operation) -> Vec<EventKind> {
    let OperationSteps::Restore(restore) = &operation.task else {
        return Vec::new();
    };
    let Some(vm) = operation.vm_id().and_then(|id| state.vms.get(&id)) else {
        return Vec::new();
    };
    let has_failed = operation
        .end
        .as_ref()
        .is_some_and(|end| end.failure.is_some());
    let may_start = match restore.step {
        // The disk is untouched, so the guest may start, unless the VM has lost its placement, and so its disk, with a
        // removed node. A VM that had no placement before had no disk to lose.
        RestoreStep::Stopping(_, placement) => vm.placement.is_some() || placement.is_none(),
        _ => !has_failed,
    };
    if !restore.restarts || !may_start {
        return Vec::new();
    }

    let id = vm.id;
    let mut events = state.order_events(id, VmRequest::Start);
    if lifecycle::start_vm(state, id).is_err() {
        // The VM is being deleted.
        return Vec::new();
    }
    if let Some(original) = restore.original {
        events.extend(stop_original(state, original));
    }
    events
}

//! The commands about operations, and the rules by which a user may cancel one.

use super::detach::{begin_detach, detach_events};
use super::download::{self, check_download};
use super::progress::end_operation;
use super::rebalance::{begin_next_move, check_rebalance};
use super::record::{Operation, OperationChange, OperationFailure, OperationSteps, RestoreStep};
use super::recovery::{begin_recovery, recovery_event};
use super::refusal::OperationRefusal;
use super::restore::{assign_import, begin_restore, begin_takeover, check_import, restart_events};
use super::vm_import;
use crate::cluster::{Actor, ClientRole};
use crate::limits::{self, Checked};
use crate::migration::{Cordon, MigrationChange, MigrationStep};
use crate::point::JobKind;
use crate::state::check_reporter;
use crate::{
    Answer, Command, ErrorCode, EventKind, OperationId, Outcome, Rejection, State, UnixMs,
    VmRequest, job,
};

pub(super) const CANCELLED: &str = "a user has cancelled it";

pub(super) fn outdated() -> Rejection {
    OperationRefusal::Outdated.into()
}

impl State {
    /// Checks that an operation can be cancelled at its present step.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn check_cancellation(&self, operation: &Operation) -> Checked {
        let is_committed = |vm| {
            let migration = self.migration(vm, operation.id.into());
            migration.is_none_or(|migration| migration.is_committed())
        };
        let problem = match &operation.task {
            _ if operation.end.is_some() => "it has ended",
            // With stamps, a restore can be cancelled at any step: its node replaces all disks or none, and the stamps
            // show later which of the two has happened.
            OperationSteps::Job(JobKind::Restore(_), _) | OperationSteps::Restore(_)
                if self.has_stamps() =>
            {
                return Ok(());
            }
            OperationSteps::Job(task, _) if !task.can_be_cancelled() => {
                "its node may have changed data already: wait for its end"
            }
            OperationSteps::Restore(restore) if restore.step == RestoreStep::Restoring => {
                "its node may have replaced the disk already: wait for its end"
            }
            OperationSteps::Migration(_) if operation.vm_id().is_none_or(is_committed) => {
                "the new node takes the VM over already: wait for its end"
            }
            OperationSteps::Detach(_) => {
                "the VM no longer lists the volume: `blixard volume attach` gives it back"
            }
            OperationSteps::VmImport(import) if import.is_created => {
                "the VM exists already, and its node fills the volumes"
            }
            _ => return Ok(()),
        };
        Err(OperationRefusal::CannotBeCancelled {
            operation: operation.id,
            reason: problem.to_owned(),
        }
        .into())
    }
}

pub(crate) fn change_operation(
    state: &mut State,
    id: OperationId,
    change: &OperationChange,
    command: &Command,
) -> Outcome {
    let at = command.at;
    match change {
        OperationChange::Restore(vm, source, restart) => {
            begin_restore(state, id, *vm, source, *restart, at)?;
        }
        OperationChange::Import(node, request) => check_import(state, id, *node, request)?,
        OperationChange::TakeOver(takeover) => begin_takeover(state, id, takeover, at)?,
        OperationChange::Recover(recovery) => begin_recovery(state, id, recovery, at)?,
        OperationChange::Rebalance(rebalance) => check_rebalance(state, id, rebalance)?,
        OperationChange::Detach(volume, _) => begin_detach(state, id, *volume, at)?,
        OperationChange::Download(download) => check_download(state, id, download)?,
        OperationChange::ImportVm(step) => return vm_import::take_step(state, id, step, command),
        OperationChange::Cancel => cancel_operation(state, id, command.by, at)?,
        OperationChange::Assign(node) => assign_import(state, id, *node)?,
        OperationChange::Move(vm, migration) => begin_next_move(state, id, *vm, *migration)?,
        OperationChange::Expire => expire_operation(state, id, at)?,
        OperationChange::End(failure) => {
            check_end(state, id, failure.as_ref(), command.by)?;
            end_operation(state, id, failure.clone(), at);
        }
    }
    Ok(Answer::Done)
}

/// Returns the events of a change that is about to be applied.
pub(crate) fn operation_events(
    state: &State,
    id: OperationId,
    change: &OperationChange,
) -> Vec<EventKind> {
    match change {
        OperationChange::Restore(vm, _, true) => state.order_events(*vm, VmRequest::Stop),
        OperationChange::TakeOver(takeover) => {
            let vm = takeover.vm.definition.name.clone();
            vec![EventKind::VmCreated { vm }]
        }
        OperationChange::Recover(recovery) => Vec::from_iter(recovery_event(state, recovery)),
        OperationChange::ImportVm(step) => vm_import::step_events(state, id, step),
        OperationChange::Detach(volume, _) => detach_events(state, *volume),
        OperationChange::Move(vm, migration) => {
            Vec::from_iter(state.move_event(&MigrationChange::Begin(*vm, *migration)))
        }
        OperationChange::Cancel | OperationChange::Expire => restart_events(state, id),
        _ => Vec::new(),
    }
}

fn running_operation(state: &State, id: OperationId) -> Result<&Operation, Rejection> {
    state.operations.running.get(&id).ok_or_else(outdated)
}

pub(super) fn check_new_operation(state: &State, id: OperationId) -> Checked {
    if state.operations.running.contains_key(&id) {
        return Err(OperationRefusal::IdTaken { id }.into());
    }
    Ok(())
}

fn cancel_operation(state: &mut State, id: OperationId, by: Actor, at: UnixMs) -> Checked {
    let operation = state.operations.get(id).ok_or_else(outdated)?.clone();
    state.check_cancellation(&operation)?;
    let vm = operation.vm_id().ok_or(Rejection::UnknownVm);
    let cancel_move = MigrationStep::Cancel(CANCELLED.to_owned());

    match &operation.task {
        OperationSteps::Job(JobKind::Restore(_), _) | OperationSteps::Restore(_) => {
            if let Ok(vm) = vm {
                job::cancel_restore(state, vm, id.into());
            }
        }
        // These two arms return early: they end the job or migration, and `progress.rs` then ends the operation.
        OperationSteps::Job(..) => {
            return job::cancel_points(state, vm?, Some(id.into()), at).map(drop);
        }
        OperationSteps::Migration(_) => return state.step_move(vm?, id.into(), &cancel_move, by),
        OperationSteps::Drain(node) => {
            if let Actor::Client(key) = by {
                state.check_cluster_role(key, ClientRole::Admin, at)?;
            }
            state.set_cordon(*node, Some(Cordon::default()))?;
        }
        OperationSteps::Rebalance(rebalance) => {
            let current = rebalance.current.and_then(|id| state.operations.get(id));
            if let Some((child, vm)) = current.and_then(|child| Some((child.id, child.vm_id()?))) {
                // A committed move ends by itself in a moment.
                let _ = state.step_move(vm, child.into(), &cancel_move, by);
            }
        }
        OperationSteps::Detach(_) | OperationSteps::Download(_) | OperationSteps::VmImport(_) => {}
    }
    let failure = OperationFailure::new(ErrorCode::Cancelled, CANCELLED);
    end_operation(state, id, Some(failure), at);
    Ok(())
}

fn expire_operation(state: &mut State, id: OperationId, at: UnixMs) -> Checked {
    let operation = running_operation(state, id)?;
    if !operation.is_overdue(at) {
        return Err(outdated());
    }
    let failure = expiry_of(operation);
    end_operation(state, id, Some(failure), at);
    Ok(())
}

/// Checks that the sender of an `End` may end the operation, and that the result is not outdated.
fn check_end(
    state: &State,
    id: OperationId,
    failure: Option<&OperationFailure>,
    by: Actor,
) -> Checked {
    if let Some(failure) = failure {
        limits::reason(&failure.reason)?;
    }
    let operation = running_operation(state, id)?;
    if let Some(RestoreStep::Importing(node, _)) = operation.restore_step()
        && failure.is_some()
    {
        return check_reporter(by, *node);
    }
    match &operation.task {
        OperationSteps::Download(download) => download::check_end(download, failure, by),
        OperationSteps::Drain(node) if state.count_vms_on(*node) == 0 => Ok(()),
        OperationSteps::Rebalance(rebalance) if rebalance.current.is_none() => Ok(()),
        _ => Err(outdated()),
    }
}

pub(super) fn expiry_of(operation: &Operation) -> OperationFailure {
    let reason = match operation.restore_step() {
        Some(RestoreStep::Importing(..)) => {
            "the image was not imported in time, and no disk was replaced: begin the restore again"
        }
        Some(_) => {
            "the guest did not shut down in time, and its disk was not replaced: check its node, and begin the \
             restore again"
        }
        None if matches!(operation.task, OperationSteps::Download(_)) => {
            "it has taken more than a day"
        }
        None if matches!(operation.task, OperationSteps::VmImport(_)) => {
            "its client has not uploaded the disks within a week"
        }
        None => {
            "the VM's node has not taken the volume away in time, and now waits until the guest has it unmounted: \
             run `blixard volume detach --force` again"
        }
    };
    OperationFailure::new(ErrorCode::TimedOut, reason)
}

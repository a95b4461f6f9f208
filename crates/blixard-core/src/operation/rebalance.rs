//! The steps of a rebalancing. The leader begins each move, and the end of a move ends or continues the rebalancing.

use super::change::{check_new_operation, outdated};
use super::progress::end_operation;
use super::record::{Operation, OperationFailure, OperationSteps, Rebalance};
use super::refusal::OperationRefusal;
use crate::limits::{self, Checked, PACE_MS_MAX, REBALANCE_MOVES_MAX};
use crate::migration::Migration;
use crate::{OperationId, State, UnixMs, VmId};

pub(super) fn check_rebalance(state: &State, id: OperationId, rebalance: &Rebalance) -> Checked {
    check_new_operation(state, id)?;
    limits::at_most("moves", rebalance.remaining.len(), REBALANCE_MOVES_MAX)?;
    limits::reason(rebalance.staying.as_deref().unwrap_or_default())?;
    if rebalance.pace_ms > PACE_MS_MAX || rebalance.current.is_some() {
        return Err(OperationRefusal::PaceIsTooSlow.into());
    }

    let mut running = state.operations.running();
    match running.find(|operation| matches!(operation.task, OperationSteps::Rebalance(_))) {
        Some(other) => Err(OperationRefusal::RebalancingRuns {
            operation: other.id,
        }
        .into()),
        None => Ok(()),
    }
}

fn rebalance_mut(state: &mut State, id: OperationId) -> Option<&mut Rebalance> {
    match &mut state.operations.running.get_mut(&id)?.task {
        OperationSteps::Rebalance(rebalance) => Some(rebalance),
        _ => None,
    }
}

/// Begins a remaining move, and drops those before it: their VMs no longer have to move.
pub(super) fn begin_next_move(
    state: &mut State,
    id: OperationId,
    vm: VmId,
    migration: Migration,
) -> Checked {
    check_new_operation(state, migration.id.into())?;
    let rebalance = rebalance_mut(state, id).ok_or_else(outdated)?;
    let mut remaining = rebalance.remaining.iter();
    let position = remaining.position(|planned| *planned == (vm, migration.to));
    let Some(position) = position.filter(|_| rebalance.current.is_none()) else {
        return Err(outdated());
    };

    state.begin_move(vm, migration)?;
    if let Some(rebalance) = rebalance_mut(state, id) {
        rebalance.remaining.drain(..=position);
        rebalance.current = Some(migration.id.into());
    }
    Ok(())
}

/// Lets the rebalancing of an ended move go on, or ends it with the failure of that move.
pub(super) fn continue_rebalancing_after(state: &mut State, ended: &Operation, at: UnixMs) {
    let (Some(parent), Some(vm), Some(end)) = (ended.parent, &ended.vm, &ended.end) else {
        return;
    };
    let Some(rebalance) = rebalance_mut(state, parent) else {
        return;
    };
    rebalance.current = None;
    rebalance.due_at = at.plus_ms(rebalance.pace_ms);

    if let Some(failure) = &end.failure {
        let reason = format!("VM {} has not moved: {}", vm.name, failure.reason);
        end_operation(
            state,
            parent,
            Some(OperationFailure::new(failure.code, reason)),
            at,
        );
    }
}

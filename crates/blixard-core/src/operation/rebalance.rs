//! The steps of a rebalancing. The leader begins each move, and the end of a move ends or continues the rebalancing.

use super::change::outdated;
use super::record::{Operation, OperationFailure, OperationTask, Rebalance};
use crate::limits::{self, Checked, PACE_MS_MAX, REBALANCE_MOVES_MAX};
use crate::migration::Migration;
use crate::{OperationId, Rejection, State, UnixMs, VmId};

impl State {
    pub(super) fn check_rebalance(&self, id: OperationId, rebalance: &Rebalance) -> Checked {
        self.check_new_operation(id)?;
        limits::at_most("moves", rebalance.remaining.len(), REBALANCE_MOVES_MAX)?;
        limits::reason(rebalance.staying.as_deref().unwrap_or_default())?;
        if rebalance.pace_ms > PACE_MS_MAX || rebalance.current.is_some() {
            return limits::invalid(
                "a rebalancing waits at most a day between two moves: choose a shorter --pace"
                    .into(),
            );
        }

        let mut running = self.operations.running();
        match running.find(|it| matches!(it.task, OperationTask::Rebalance(_))) {
            Some(other) => Err(Rejection::Impossible(format!(
                "another rebalancing runs: see `blixard operation show {}`",
                other.id
            ))),
            None => Ok(()),
        }
    }

    fn rebalance_mut(&mut self, id: OperationId) -> Option<&mut Rebalance> {
        match &mut self.operations.running.get_mut(&id)?.task {
            OperationTask::Rebalance(rebalance) => Some(rebalance),
            _ => None,
        }
    }

    /// Begins a remaining move, and drops those before it: their VMs no longer have to move.
    pub(super) fn begin_next_move(
        &mut self,
        id: OperationId,
        vm: VmId,
        migration: Migration,
    ) -> Checked {
        self.check_new_operation(migration.id.into())?;
        let rebalance = self.rebalance_mut(id).ok_or_else(outdated)?;
        let mut remaining = rebalance.remaining.iter();
        let position = remaining.position(|planned| *planned == (vm, migration.to));
        let Some(position) = position.filter(|_| rebalance.current.is_none()) else {
            return Err(outdated());
        };

        self.begin_move(vm, migration)?;
        if let Some(rebalance) = self.rebalance_mut(id) {
            rebalance.remaining.drain(..=position);
            rebalance.current = Some(migration.id.into());
        }
        Ok(())
    }

    /// Lets the rebalancing of an ended move go on, or ends it with the failure of that move.
    pub(super) fn continue_rebalancing_after(&mut self, ended: &Operation, at: UnixMs) {
        let (Some(parent), Some(vm), Some(end)) = (ended.parent, &ended.vm, &ended.end) else {
            return;
        };
        let Some(rebalance) = self.rebalance_mut(parent) else {
            return;
        };
        rebalance.current = None;
        rebalance.due_at = at.plus_ms(rebalance.pace_ms);

        if let Some(failure) = &end.failure {
            let reason = format!("VM {} has not moved: {}", vm.name, failure.reason);
            self.end_operation(
                parent,
                Some(OperationFailure::new(failure.code, reason)),
                at,
            );
        }
    }
}

//! The migrations and suspended guests that a node follows, and what they leave behind.
//!
//! Neither node ends its paused guest, or resumes it, before it has applied the end of the migration.

use std::collections::BTreeMap;

use super::node_step::NodeStep;
use super::reason_of;
use crate::migration::{Migration, MigrationStep};
use crate::{HolderId, NodeId, OperationId, State, VmId};

/// Longest time for which the other node of a migration may be silent, for example while it restarts.
pub const SILENCE_MS_MAX: u64 = 20_000;

/// Part that a node has in what happens to a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationRole {
    /// The VM migrates here.
    NewNode(Migration),
    /// The VM migrates away, and the migration is not committed.
    OldNode(Migration),
    /// The VM is suspended here.
    Suspended,
}

/// Work that follows the end of a migration or suspension. A guest that waits in the folder of a replica always ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanUp {
    /// Epoch of the guest that may execute again.
    pub resumed_epoch: Option<u64>,
    /// True if no start needs saved memory.
    pub discards_memory: bool,
}

/// The VMs for which a node has a part in a migration or suspension, or has yet to clean up after one.
#[derive(Debug, Default)]
pub struct FollowedMigrations(BTreeMap<VmId, Followed>);

#[derive(Debug, Default)]
struct Followed {
    is_cleaning_up: bool,
    /// True if a migration or suspension was seen after the last clean-up began.
    has_news: bool,
}

impl FollowedMigrations {
    /// Records that a VM may have a guest or files of a migration.
    pub fn note(&mut self, vm: VmId) {
        self.0.entry(vm).or_default().has_news = true;
    }

    /// Notes the migrations that the state has for this node, and returns a step for each followed VM.
    pub fn tasks(&mut self, state: &State, me: NodeId) -> impl Iterator<Item = NodeStep> {
        let migrations = &state.moves;
        for vm in migrations.active.keys().chain(migrations.suspended.keys()) {
            if state.move_role(*vm, me).is_some() {
                self.note(*vm);
            }
        }
        self.0.keys().map(|vm| NodeStep::Moves(*vm))
    }

    /// Returns the role that this node has to take next for a VM. Returns `None` until a clean-up that has begun
    /// succeeds.
    pub fn next_role(&self, state: &State, vm: VmId, me: NodeId) -> Option<MigrationRole> {
        if self.0.get(&vm)?.is_cleaning_up {
            return None;
        }
        state.move_role(vm, me)
    }

    /// Records the start of a clean-up.
    pub fn begin_clean_up(&mut self, vm: VmId) {
        if let Some(followed) = self.0.get_mut(&vm) {
            followed.is_cleaning_up = true;
            followed.has_news = false;
        }
    }

    /// Records the end of a clean-up. Returns true if the VM has to be followed again.
    pub fn end_clean_up(&mut self, vm: VmId) -> bool {
        let has_news = self.0.remove(&vm).is_some_and(|followed| followed.has_news);
        if has_news {
            self.note(vm);
        }
        has_news
    }
}

pub(super) fn cancellation(reason: impl ToString) -> MigrationStep {
    MigrationStep::Cancel(reason_of(reason))
}

impl State {
    /// Returns the part that a node has in the migration or suspension of a VM.
    pub fn move_role(&self, vm: VmId, me: NodeId) -> Option<MigrationRole> {
        match self.moves.active.get(&vm) {
            Some(migration) if migration.to == me => Some(MigrationRole::NewNode(*migration)),
            Some(migration) if migration.from.node == me && !migration.is_committed() => {
                Some(MigrationRole::OldNode(*migration))
            }
            _ if self.moves.suspended.contains_key(&vm) && epoch_on(self, vm, me).is_some() => {
                Some(MigrationRole::Suspended)
            }
            _ => None,
        }
    }

    /// Returns true while a node has its part in the migration with this id.
    pub fn takes_part_in(&self, vm: VmId, id: OperationId, me: NodeId) -> bool {
        match self.move_role(vm, me) {
            Some(MigrationRole::NewNode(migration) | MigrationRole::OldNode(migration)) => {
                migration.id == id.into()
            }
            Some(MigrationRole::Suspended) | None => false,
        }
    }

    /// Checks that this node may send its guest to the node that asks. `holder` is the holder of its lease.
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_sending(
        &self,
        vm: VmId,
        id: OperationId,
        me: NodeId,
        asking: NodeId,
        holder: Option<HolderId>,
    ) -> Result<(), &'static str> {
        match self.move_role(vm, me) {
            Some(MigrationRole::OldNode(migration))
                if migration.id == id.into() && migration.is_live && migration.to == asking =>
            {
                self.check_handover(vm, holder)
            }
            _ => Err("the move has ended"),
        }
    }

    /// Plans the clean-up for a VM. `sending` is the migration for which this node sends its guest now.
    pub fn plan_clean_up(&self, vm: VmId, me: NodeId, sending: Option<OperationId>) -> CleanUp {
        let is_sending = sending.is_some_and(|id| self.takes_part_in(vm, id, me));
        let should_run = self.vms.get(&vm).is_some_and(|vm| vm.should_run());
        CleanUp {
            resumed_epoch: if is_sending {
                None
            } else {
                epoch_on(self, vm, me)
            },
            discards_memory: !should_run && !self.moves.suspended.contains_key(&vm),
        }
    }
}

/// Returns the epoch of a VM, if the VM is placed on this node.
fn epoch_on(state: &State, vm: VmId, node: NodeId) -> Option<u64> {
    let placement = state.vms.get(&vm)?.placement?;
    (placement.node == node).then_some(placement.epoch)
}

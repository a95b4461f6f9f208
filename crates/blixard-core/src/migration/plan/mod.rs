//! Decisions about moves. `moves.rs` has their records.

mod drain;
mod rebalance;
mod target;

use super::record::Migration;
use crate::vm::Vm;
use crate::{NodeId, PointId, State, VmId};

pub use target::{MoveKind, MoveMode, Obstacle, PlannedMove};

pub(crate) use drain::ATTEMPTS_MAX;

impl State {
    /// Returns the move of a VM, if it has this id.
    pub fn migration(&self, vm: VmId, id: PointId) -> Option<Migration> {
        self.moves
            .active
            .get(&vm)
            .copied()
            .filter(|migration| migration.id == id)
    }

    /// Returns the VMs that are about to move to a node.
    pub(crate) fn vms_moving_to(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.moves
            .arrivals()
            .filter(move |(_, it)| it.to == node)
            .filter_map(|(vm, _)| self.vms.get(&vm))
    }
}

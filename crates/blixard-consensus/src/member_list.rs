//! A copy of the numbers of the members, and of the feature level.
//!
//! The view of the group needs both. Its caller may hold the lock of the state, so it must not take that lock again.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_core::{FeatureLevel, NodeId, State};
use parking_lot::Mutex;

/// The members and the level of one state. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberList(Arc<Mutex<(Arc<BTreeSet<NodeId>>, FeatureLevel)>>);

impl MemberList {
    pub(crate) fn get(&self) -> (Arc<BTreeSet<NodeId>>, FeatureLevel) {
        self.0.lock().clone()
    }

    pub(crate) fn replace(&self, state: &State) {
        let members = state.nodes.keys().copied().collect();
        *self.0.lock() = (Arc::new(members), state.level);
    }

    /// Follows the state after one entry. An admission is never part of a batch, so no entry both adds and removes
    /// members.
    pub(crate) fn update(&self, state: &State) {
        let (members, level) = self.get();
        if members.len() != state.nodes.len() || level != state.level {
            self.replace(state);
        }
    }
}

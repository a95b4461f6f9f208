//! Rises of the feature level, and the commands and nodes that a level allows.

use super::refusal::MemberRefusal;
use crate::cluster::{FeatureLevel, Node};
use crate::{Answer, Change, Outcome, Rejection, State, disk};

impl State {
    /// Returns the next feature level, if the records of all members allow it.
    pub fn plan_level(&self) -> Option<FeatureLevel> {
        self.cluster?;
        self.level
            .next()
            .filter(|next| next.held_back_by(self.nodes.values()).is_none())
    }

    /// Checks that every member can read a change. The leader calls this before it writes the change to the log: a
    /// member stops at an entry that it cannot decode, even if the others reject it.
    ///
    /// # Errors
    /// When the change needs a higher feature level, or is a rise that a member holds back.
    pub fn check_level(&self, change: &Change) -> Result<(), Rejection> {
        let needed = change.level();
        let level = self.level;
        let is_rise = matches!(change, Change::RaiseLevel { .. });
        if needed <= level || is_rise && self.plan_level() == Some(needed) {
            return Ok(());
        }
        Err(MemberRefusal::NeedsLevel { needed, level }.into())
    }
}

/// Checks that a node can read what the cluster writes. The rejection is one that all releases can decode.
pub(super) fn check_version(state: &State, node: &Node) -> Result<(), Rejection> {
    if state.level.is_readable_by(&node.version) {
        return Ok(());
    }
    Err(MemberRefusal::ReleaseIsTooOld {
        node: node.id,
        version: node.version.to_string(),
        level: state.level,
        release: state.level.first_release().to_string(),
    }
    .into())
}

pub(crate) fn raise_level(state: &mut State, level: FeatureLevel) -> Outcome {
    if state.level < FeatureLevel::THIRD && level >= FeatureLevel::THIRD {
        disk::add_disks_of_placed_vms(state);
    }
    if state.level < FeatureLevel::FOURTH && level >= FeatureLevel::FOURTH {
        // The VMs that exist already keep nested virtualisation, unless their definition says otherwise.
        state.runs.nested_by_default = state.vms.keys().copied().collect();
    }
    state.level = state.level.max(level);
    Ok(Answer::Done)
}

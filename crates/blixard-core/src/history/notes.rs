//! Choice of the notes that the leader proposes for what no command shows, such as an election or a silent node.

use crate::cluster::{HEALTHY_WITHIN_MS, RaftView};
use crate::{Note, State};

/// Silence of a member, in milliseconds, after which it counts as lost and an event says so. This is longer than an
/// election, during which no node answers the leader, and short enough that users learn of a loss in time to act.
pub const SILENT_AFTER_MS: u64 = 5_000;

impl State {
    /// Returns the notes that the leader of this term should propose: the differences between the present situation and
    /// the last notes.
    pub fn plan_notes(&self, view: &RaftView, term: u64) -> Vec<Note> {
        let mut notes = Vec::new();
        if self.history.leader != Some((view.leader, term)) {
            notes.push(Note::Leads { term });
        }
        if self.history.voters != view.voters {
            notes.push(Note::Voters(view.voters.clone()));
        }
        for (node, silent_ms) in view
            .silent_ms
            .iter()
            .filter(|(node, _)| self.nodes.contains_key(node))
        {
            let is_noted = self.history.lost.contains(node);
            if *silent_ms >= SILENT_AFTER_MS && !is_noted {
                notes.push(Note::Lost(*node));
            } else if *silent_ms <= HEALTHY_WITHIN_MS && is_noted {
                notes.push(Note::Back(*node));
            }
        }
        // The leader can reach itself, so a note that it is lost is out of date.
        if self.history.lost.contains(&view.leader) {
            notes.push(Note::Back(view.leader));
        }
        notes
    }
}

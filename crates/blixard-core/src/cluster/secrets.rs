//! Finds out when the state loses the secrets of a target or of a recipient, which nodes then erase from their files.

use crate::{Change, State};

impl State {
    /// Returns true if a change removes or replaces such secrets, unless it is rejected.
    pub fn removes_secret(&self, change: &Change) -> bool {
        let targets = &self.points.targets;
        let recipients = &self.notifications.recipients;
        match change {
            Change::RemoveTarget(name) => targets.contains_key(name),
            Change::AddTarget { name, target } => {
                targets.get(name).is_some_and(|known| known != target)
            }
            Change::RemoveRecipient(name) => recipients.contains_key(name),
            Change::AddRecipient { name, recipient } => recipients
                .get(name)
                .is_some_and(|(known, _)| known != recipient),
            _ => false,
        }
    }
}

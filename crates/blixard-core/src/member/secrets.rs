//! Finds out when the state loses the secrets of a target, a recipient or the identity provider,
//! which nodes then erase from their files.

use crate::domain::DomainChange;
use crate::team::TeamChange;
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
            Change::Domain(name, DomainChange::Delete) => self.domains.contains_key(name),
            Change::Authority(suffix, _) => self.authorities.contains_key(suffix),
            Change::RemoveRecipient(name) => recipients.contains_key(name),
            Change::AddRecipient { name, recipient } => recipients
                .get(name)
                .is_some_and(|(known, _)| known != recipient),
            Change::Team(TeamChange::SetProvider(provider)) => {
                let known = self
                    .teams
                    .provider
                    .as_ref()
                    .and_then(|provider| provider.client_secret.as_ref());
                let new = provider
                    .as_ref()
                    .and_then(|provider| provider.client_secret.as_ref());
                known.is_some() && known != new
            }
            _ => false,
        }
    }
}

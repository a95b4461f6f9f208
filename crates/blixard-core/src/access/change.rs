//! Grants and revokes the permanent roles of clients, and removes grants.

use super::record::{Identity, RoleGrant};
use crate::cluster::{Client, ClientRole};
use crate::limits::{self, CLIENTS_MAX, check_limit};
use crate::{Answer, EndpointId, Outcome, Rejection, State, UnixMs};

impl State {
    /// Returns true if this key belongs to the only admin whose role does not end. Without one, no client could grant
    /// access any more.
    pub(crate) fn is_last_admin(&self, key: EndpointId) -> bool {
        let mut admins = self
            .clients
            .values()
            .filter(|client| client.role == ClientRole::Admin);
        admins.next().is_some_and(|admin| admin.key == key) && admins.next().is_none()
    }

    /// Removes the grants of a key for which `keeps` returns false. A key without any role left loses its address in
    /// the private network.
    pub(crate) fn retain_grants_of(&mut self, key: EndpointId, keeps: impl Fn(&RoleGrant) -> bool) {
        if let Some(known) = self.teams.keys.get_mut(&key) {
            known.grants.retain(keeps);
            // The identity is kept only while the key has a grant from single sign-on.
            if known.grants.iter().all(|grant| grant.rule.is_none()) {
                known.identity = None;
            }
            if known.grants.is_empty() {
                self.teams.keys.remove(&key);
            }
        }
        if self.name_of_client(key).is_none() {
            self.network.disconnect(key);
        }
    }

    /// Removes grants of all keys.
    pub(crate) fn retain_grants(&mut self, keeps: impl Fn(Option<&Identity>, &RoleGrant) -> bool) {
        let mut affected = Vec::new();
        for (key, known) in &self.teams.keys {
            if !known
                .grants
                .iter()
                .all(|grant| keeps(known.identity.as_ref(), grant))
            {
                affected.push((*key, known.identity.clone()));
            }
        }
        for (key, identity) in affected {
            self.retain_grants_of(key, |grant| keeps(identity.as_ref(), grant));
        }
    }
}

/// Adds a client. A known key gets the new role and name, and keeps the time when it was added.
pub(crate) fn grant_client(state: &mut State, client: &Client, at: UnixMs) -> Outcome {
    limits::client(client)?;
    if client.role != ClientRole::Admin && state.is_last_admin(client.key) {
        return Err(Rejection::LastAdmin);
    }
    if !state.clients.contains_key(&client.key) {
        check_limit(state.clients.len(), CLIENTS_MAX, "client keys")?;
    }

    let key = client.key;
    let mut added_at = state.clients.get(&key).map(|known| known.added_at);
    if let Some(known) = state.teams.keys.get_mut(&key) {
        known.name.clone_from(&client.name);
        added_at = added_at.or(Some(known.added_at));
    }
    let added_at = added_at.unwrap_or(at);
    state.clients.insert(
        key,
        Client {
            added_at,
            ..client.clone()
        },
    );
    // The permanent role replaces an admin's temporary grant for the whole cluster. Grants for a project, and those
    // from single sign-on, stay.
    state.retain_grants_of(key, |grant| grant.project.is_some() || grant.rule.is_some());
    Ok(Answer::Done)
}

pub(crate) fn revoke_client(state: &mut State, key: EndpointId) -> Outcome {
    if state.name_of_client(key).is_none() {
        return Err(Rejection::UnknownClient);
    }
    if state.is_last_admin(key) {
        return Err(Rejection::LastAdmin);
    }
    state.clients.remove(&key);
    state.retain_grants_of(key, |_| false);
    Ok(Answer::Done)
}

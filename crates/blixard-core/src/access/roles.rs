//! Finds the grants, the rights and the name of a key.

use super::record::{Rights, RoleGrant};
use crate::cluster::{Actor, Client, ClientRole};
use crate::{EndpointId, Rejection, State, UnixMs};

impl State {
    /// Returns all grants of a key, also those that have ended and are not removed yet.
    pub fn grants_of(&self, key: EndpointId) -> Vec<RoleGrant> {
        let permanent = self.clients.get(&key);
        let mut grants = Vec::from_iter(permanent.map(|it| RoleGrant::new(it.role, None, None)));
        if let Some(limited) = self.teams.keys.get(&key) {
            grants.extend_from_slice(&limited.grants);
        }
        grants
    }

    /// Returns the keys that have a grant.
    pub fn client_keys(&self) -> impl Iterator<Item = EndpointId> {
        let others = self.teams.keys.keys();
        self.clients
            .keys()
            .chain(others.filter(|key| !self.clients.contains_key(key)))
            .copied()
    }

    /// Returns the roles that a key has at a time.
    pub fn rights_of(&self, key: EndpointId, now: UnixMs) -> Rights {
        Rights::of(&self.grants_of(key), now)
    }

    /// Returns the roles of a key by all its grants that the leader has not removed.
    pub fn recorded_rights_of(&self, key: EndpointId) -> Rights {
        self.rights_of(key, UnixMs(0))
    }

    /// Returns the name of a key that has a grant.
    pub fn name_of_client(&self, key: EndpointId) -> Option<&str> {
        match self.clients.get(&key) {
            Some(client) => Some(&client.name),
            None => Some(&self.teams.keys.get(&key)?.name),
        }
    }

    /// Returns the time at which a key loses a role in a project, or `None` if it keeps the role.
    pub fn end_of_role(&self, key: EndpointId, role: ClientRole, project: &str) -> Option<UnixMs> {
        let mut last = UnixMs(0);
        for grant in self.grants_of(key) {
            if grant.role >= role && grant.project.is_none_or(|it| it.as_str() == project) {
                last = last.max(grant.expires_at?);
            }
        }
        Some(last)
    }

    /// Checks that a key has a role for the whole cluster.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`], with the role that it needs.
    pub fn check_cluster_role(
        &self,
        key: EndpointId,
        required: ClientRole,
        now: UnixMs,
    ) -> Result<(), Rejection> {
        // The state stores the released texts of these rejections.
        if !self.teams.keys.contains_key(&key) {
            return self.client_may(key, required).map(drop);
        }
        if self.rights_of(key, now).in_cluster() >= Some(required) {
            return Ok(());
        }
        let name = self.name_of_client(key).unwrap_or_default();
        Err(Rejection::NotAllowed(format!(
            "this needs the role {required} for the whole cluster, which client {name} does not have: ask an admin"
        )))
    }

    pub(crate) fn is_admin(&self, by: Actor, at: UnixMs) -> bool {
        matches!(by, Actor::Client(key) if self.rights_of(key, at).in_cluster() == Some(ClientRole::Admin))
    }

    /// Returns the client with this key, if its permanent role for the whole cluster is `required` or higher.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`], with the role that the client has and the one that it needs.
    pub fn client_may(&self, key: EndpointId, required: ClientRole) -> Result<&Client, Rejection> {
        let Some(client) = self.clients.get(&key) else {
            return Err(Rejection::NotAllowed(format!(
                "the client key {key} is not known to the cluster"
            )));
        };
        if client.role >= required {
            return Ok(client);
        }
        let name = &client.name;
        let role = client.role;
        Err(Rejection::NotAllowed(format!(
            "this needs the role {required}, and client {name} has the role {role}: an admin can give it with `blixard \
             cluster grant {key} --role {required}`"
        )))
    }
}

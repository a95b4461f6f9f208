//! Finds the grants, the rights and the name of a key.

use super::record::{Rights, RoleGrant};
use super::refusal::AccessRefusal;
use crate::cluster::{Actor, Client, ClientRole};
use crate::{EndpointId, Rejection, State, UnixMs};

impl State {
    /// Returns all grants of a key, also those that have ended and are not removed yet.
    pub fn grants_of(&self, key: EndpointId) -> Vec<RoleGrant> {
        let permanent = self.clients.get(&key);
        let mut grants =
            Vec::from_iter(permanent.map(|client| RoleGrant::new(client.role, None, None)));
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

    /// Returns the roles of a key by all its recorded grants, including expired ones that the leader has not removed
    /// yet.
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
            if grant.role >= role
                && grant
                    .project
                    .is_none_or(|granted| granted.as_str() == project)
            {
                last = last.max(grant.expires_at?);
            }
        }
        Some(last)
    }

    /// Checks that a key has a role for the whole cluster.
    ///
    /// # Errors
    /// A refusal that names the missing role.
    pub fn check_cluster_role(
        &self,
        key: EndpointId,
        required: ClientRole,
        now: UnixMs,
    ) -> Result<(), Rejection> {
        // A key with only a permanent role gets the refusal that names this role.
        if !self.teams.keys.contains_key(&key) {
            return self.client_with_role(key, required).map(drop);
        }
        if self.rights_of(key, now).in_cluster() >= Some(required) {
            return Ok(());
        }
        let name = self.name_of_client(key).unwrap_or_default();
        Err(AccessRefusal::NoRoleInCluster {
            required,
            client: name.to_string(),
        }
        .into())
    }

    pub(crate) fn is_admin(&self, by: Actor, at: UnixMs) -> bool {
        matches!(by, Actor::Client(key) if self.rights_of(key, at).in_cluster() == Some(ClientRole::Admin))
    }

    /// Returns the client with this key, if its permanent role for the whole cluster is `required` or higher.
    pub(crate) fn client_with_role(
        &self,
        key: EndpointId,
        required: ClientRole,
    ) -> Result<&Client, Rejection> {
        let Some(client) = self.clients.get(&key) else {
            return Err(AccessRefusal::UnknownKey { key }.into());
        };
        if client.role >= required {
            return Ok(client);
        }
        let name = &client.name;
        let role = client.role;
        Err(AccessRefusal::RoleIsTooLow {
            required,
            client: name.to_string(),
            role,
            key,
        }
        .into())
    }
}

//! Grants that end or hold for one project, and the rights that all grants of a key add up to.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::ClientRole;
use crate::{ProjectName, RuleId, UnixMs};

/// One role of a key.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RoleGrant {
    /// The role.
    pub role: ClientRole,
    /// Project in which it holds; `null` for the whole cluster.
    pub project: Option<ProjectName>,
    /// Time at which it ends; `null` if it does not.
    pub expires_at: Option<UnixMs>,
    /// Rule of single sign-on that has given it; `null` if an admin has.
    pub rule: Option<RuleId>,
}

impl RoleGrant {
    /// Creates a grant of an admin.
    pub fn new(role: ClientRole, project: Option<ProjectName>, expires_at: Option<UnixMs>) -> Self {
        Self {
            role,
            project,
            expires_at,
            rule: None,
        }
    }

    /// Returns true if it has not ended at this time.
    pub fn holds_at(&self, now: UnixMs) -> bool {
        self.expires_at.is_none_or(|end| now < end)
    }
}

/// Grants of one key, apart from a permanent one for the whole cluster. [`crate::State::clients`] has that one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyGrants {
    /// Name for people.
    pub name: String,
    /// Time of its first grant.
    pub added_at: UnixMs,
    /// The grants; at least one.
    pub grants: Vec<RoleGrant>,
    /// User or job that has last signed in with the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Identity>,
}

/// Roles that a key has at one time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    cluster: Option<ClientRole>,
    projects: BTreeMap<ProjectName, ClientRole>,
}

impl Rights {
    /// Adds up the grants that hold at a time.
    pub fn of<'a>(grants: impl IntoIterator<Item = &'a RoleGrant>, now: UnixMs) -> Self {
        let mut rights = Self::default();
        for grant in grants.into_iter().filter(|grant| grant.holds_at(now)) {
            match &grant.project {
                None => rights.cluster = rights.cluster.max(Some(grant.role)),
                Some(project) => {
                    let role = rights.projects.entry(project.clone()).or_insert(grant.role);
                    *role = grant.role.max(*role);
                }
            }
        }
        rights
    }

    /// Returns the role for the whole cluster.
    pub fn in_cluster(&self) -> Option<ClientRole> {
        self.cluster
    }

    /// Returns the role in a project. A role for the whole cluster holds in each project.
    pub fn in_project(&self, project: &str) -> Option<ClientRole> {
        self.cluster.max(self.projects.get(project).copied())
    }

    /// Returns the highest role, wherever it holds.
    pub fn highest(&self) -> Option<ClientRole> {
        self.cluster.max(self.projects.values().max().copied())
    }

    /// Returns the projects that have a grant of their own.
    pub fn projects(&self) -> impl Iterator<Item = &ProjectName> {
        self.projects.keys()
    }

    /// Returns the project of a key that has a role in only that one.
    pub fn only_project(&self) -> Option<&ProjectName> {
        if self.cluster.is_some() || self.projects.len() != 1 {
            return None;
        }
        self.projects.keys().next()
    }

    /// Returns true if these rights allow all that the others do.
    pub fn include(&self, others: &Self) -> bool {
        let has_projects = others
            .projects
            .iter()
            .all(|(project, role)| self.in_project(project.as_str()) >= Some(*role));
        self.cluster >= others.cluster && has_projects
    }
}

/// User or CI job, as its issuer knows it.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Identity {
    /// URL of the issuer.
    pub issuer: String,
    /// The claim `sub`.
    pub subject: String,
}

impl Identity {
    /// Creates an identity.
    pub fn new(issuer: String, subject: String) -> Self {
        Self { issuer, subject }
    }
}

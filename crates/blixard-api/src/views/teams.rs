//! Projects, grants and single sign-on.

use blixard_core::{
    ClientRole, ClusterId, IdentityProvider, Project, ProjectName, ProjectUse, RuleId, SignOnRule,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ClientView;
use crate::Fault;

/// A project, with its use beside its limits.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProjectView {
    /// Its name, its limits, and what it may use.
    pub definition: Project,
    /// Sums that count against the limits.
    pub used: ProjectUse,
}

impl ProjectView {
    /// Creates the view.
    pub fn new(definition: Project, used: ProjectUse) -> Self {
        Self { definition, used }
    }
}

/// Request to create a project, or to replace its definition.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutProject {
    /// The whole definition, with the name of the path.
    pub definition: Project,
    /// True to fail if the project exists.
    #[serde(default)]
    pub only_new: bool,
    /// True to check the request, and to change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

impl PutProject {
    /// Creates a request that creates the project, or changes it if it exists.
    pub fn new(definition: Project) -> Self {
        Self {
            definition,
            only_new: false,
            dry_run: false,
        }
    }
}

/// Request to give a client a role. It replaces the role that an admin has given the client for the same project.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutGrant {
    /// The role. In a project, it is viewer or operator.
    pub role: ClientRole,
    /// Project in which the role holds. Without a value, the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectName>,
    /// Seconds after which the role ends. Without a value, it does not end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub ttl_s: Option<u64>,
    /// Display name. Without a value, a known client keeps its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = blixard_core::limits::WORD_CHARS_MAX), regex(pattern = blixard_core::limits::TEXT_PATTERN))]
    pub name: Option<String>,
}

impl PutGrant {
    /// Creates the request for a role that does not end.
    pub fn new(role: ClientRole, project: Option<ProjectName>) -> Self {
        Self {
            role,
            project,
            ttl_s: None,
            name: None,
        }
    }
}

/// Single sign-on of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignOnView {
    /// Provider at which users sign in, without its secret; `null` if there is none.
    pub provider: Option<IdentityProvider>,
    /// True if the cluster has a secret for that provider.
    pub has_secret: bool,
    /// Audience that the token of a CI job must have: the id of the cluster.
    pub audience: ClusterId,
    /// The rules.
    pub rules: Vec<RuleView>,
}

impl SignOnView {
    /// Creates the view, without the secret of the provider.
    pub fn new(
        mut provider: Option<IdentityProvider>,
        audience: ClusterId,
        rules: Vec<RuleView>,
    ) -> Self {
        let mut has_secret = false;
        if let Some(provider) = &mut provider {
            has_secret = provider.client_secret.take().is_some();
            if let Some(client) = &mut provider.device_client {
                client.secret = None;
            }
        }
        Self {
            provider,
            has_secret,
            audience,
            rules,
        }
    }
}

/// A rule of single sign-on.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RuleView {
    /// Its id.
    pub id: RuleId,
    /// Its conditions and its role.
    pub rule: SignOnRule,
}

impl From<SignOnRule> for RuleView {
    fn from(rule: SignOnRule) -> Self {
        Self {
            id: rule.id(),
            rule,
        }
    }
}

/// Request over `blixard/login/1`. The key of the connection gets the roles.
#[derive(Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignInRequest {
    /// ID token of a CI job. Without one, a user confirms the login in a browser.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// Line of the response to a [`SignInRequest`]. One without a field only shows that the node still waits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SignInLine {
    /// Page that the user has to open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Code that the user enters or compares there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The client with its new roles, in the last line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<ClientView>,
    /// Reason why the login has failed, in the last line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
}

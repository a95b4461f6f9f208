//! The part of the state that teams use, and the commands that change it. From feature level 4 on.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::sign_on::{IdentityProvider, SignIn, SignOnRule};
use crate::access::{KeyGrants, RoleGrant};
use crate::cluster::ClientRole;
use crate::project::{Project, ProjectImage};
use crate::{EndpointId, ImageId, ImageName, ProjectName, RuleId};

/// Projects, the grants that `State::clients` cannot describe, and single sign-on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Teams {
    /// The projects. `default` always exists, and is here only while it has a quota.
    pub projects: BTreeMap<ProjectName, Project>,
    /// Keys with grants that end, or that hold for one project.
    pub keys: BTreeMap<EndpointId, KeyGrants>,
    /// Projects that have imported an image. All projects share the images that are not here.
    pub image_projects: BTreeMap<ImageId, BTreeSet<ProjectName>>,
    /// Names that projects have for an image, where those differ from its name in the catalog. From feature level 5 on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) image_names: BTreeMap<ImageId, BTreeMap<ProjectName, ImageName>>,
    /// Provider at which users sign in.
    pub provider: Option<IdentityProvider>,
    /// Rules of single sign-on.
    pub rules: BTreeMap<RuleId, SignOnRule>,
}

impl Teams {
    /// Returns true if there is a project besides `default`.
    pub fn has_projects(&self) -> bool {
        self.projects.keys().any(|name| !name.is_default())
    }

    /// Returns true if a project may see and use an image.
    pub fn has_image(&self, project: &str, image: ImageId) -> bool {
        self.image_projects
            .get(&image)
            .is_none_or(|projects| projects.contains(project))
    }
}

/// Change of [`Teams`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TeamChange {
    /// Creates a project that must not exist yet.
    CreateProject(Project),
    /// Creates a project, or replaces its definition.
    DefineProject(Project),
    /// Deletes an empty project, with its grants and rules.
    DeleteProject(ProjectName),
    /// Gives a key a role under a name. It replaces the role that an admin has given it for the same project.
    Grant(EndpointId, String, RoleGrant),
    /// Takes from a key its roles in a project, or those for the whole cluster.
    Revoke(EndpointId, Option<ProjectName>),
    /// Removes the grants that have ended. The leader decides this.
    Expire,
    /// Adds an image that only its project sees.
    AddImage(Box<ProjectImage>),
    /// Takes an image from a project, and deletes it unless another project has it too.
    RemoveImage(ProjectName, ImageId),
    /// Sets or removes the identity provider. Users of another issuer lose their grants.
    SetProvider(Option<IdentityProvider>),
    /// Adds a rule of single sign-on.
    AddRule(SignOnRule),
    /// Removes a rule, and the grants that it has given.
    RemoveRule(RuleId),
    /// Replaces the grants that a key has from rules.
    SignIn(SignIn),
}

impl TeamChange {
    /// Returns true if release 0.4.0 cannot read the change.
    pub(crate) fn needs_fifth_level(&self) -> bool {
        match self {
            Self::CreateProject(project) | Self::DefineProject(project) => {
                !project.pools.is_empty() || !project.domains.is_empty()
            }
            Self::SetProvider(Some(provider)) => provider.device_client.is_some(),
            _ => false,
        }
    }

    /// Returns the least role of a client that may request it, or `None` if only nodes may.
    pub(crate) fn least_role(&self) -> Option<ClientRole> {
        match self {
            Self::AddImage(_) | Self::RemoveImage(..) => Some(ClientRole::Operator),
            Self::Expire | Self::SignIn(_) => None,
            Self::CreateProject(_)
            | Self::DefineProject(_)
            | Self::DeleteProject(_)
            | Self::Grant(..)
            | Self::Revoke(..)
            | Self::SetProvider(_)
            | Self::AddRule(_)
            | Self::RemoveRule(_) => Some(ClientRole::Admin),
        }
    }
}

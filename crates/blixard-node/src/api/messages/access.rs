//! Rights of a request: the roles of its caller, and the project that the request has chosen.

use crate::api::faults::{AccessFault, VmFault};
use axum::extract::FromRequestParts;
use blixard_api::Fault;
use blixard_api::headers::{ALL_PROJECTS, PROJECT_HEADER};
use blixard_core::{
    ClientRole, Image, ImageId, ImageName, ProjectName, Rights, State, VmName, VolumeName,
};
use http::HeaderMap;
use http::request::Parts;

/// Projects that a request has chosen by its header.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Choice {
    /// The request has no header. Its client may be of an old release, which cannot parse names that include a project.
    Unaware,
    All,
    One(ProjectName),
}

/// Rights of a caller for one request. The layer that checks the role of the route adds it to the request.
#[derive(Debug, Clone)]
pub(crate) struct Access {
    rights: Rights,
    /// Role that the route needs.
    least: ClientRole,
    choice: Choice,
    home: ProjectName,
}

impl Access {
    pub(crate) fn new(
        headers: &HeaderMap,
        rights: Rights,
        least: ClientRole,
    ) -> Result<Self, Fault> {
        let text = headers
            .get(PROJECT_HEADER)
            .map(|header| String::from_utf8_lossy(header.as_bytes()));
        let choice = match text.as_deref() {
            None => Choice::Unaware,
            Some(ALL_PROJECTS) => Choice::All,
            Some(name) => Choice::One(
                name.parse()
                    .map_err(|error| Fault::invalid_field(PROJECT_HEADER, error))?,
            ),
        };
        let home = match &choice {
            Choice::One(project) => project.clone(),
            Choice::Unaware | Choice::All => rights.only_project().cloned().unwrap_or_default(),
        };
        Ok(Self {
            rights,
            least,
            choice,
            home,
        })
    }

    pub(crate) fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Returns the project that a name belongs to if the name does not include a project.
    pub(crate) fn home(&self) -> &ProjectName {
        &self.home
    }

    /// Returns true if the request has no project header. Its client may be unable to parse names that include a
    /// project, so the response must not mention projects other than the caller's only one.
    pub(crate) fn is_unaware(&self) -> bool {
        self.choice == Choice::Unaware
    }

    /// Returns true if the request names one project.
    pub(crate) fn has_chosen(&self) -> bool {
        matches!(self.choice, Choice::One(_))
    }

    /// Returns true if the caller has the role of the route for the whole cluster.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        self.rights.in_cluster() >= Some(self.least)
    }

    /// Returns true if the caller has the role of the route in a project.
    pub(crate) fn may_use(&self, project: &str) -> bool {
        self.rights.in_project(project) >= Some(self.least)
    }

    /// Returns true if a list in the response to this request includes the objects of a project.
    pub(crate) fn lists(&self, project: &str) -> bool {
        self.may_use(project) && (self.choice == Choice::All || project == self.home.as_str())
    }

    /// Returns the projects whose objects a list in the response includes, or `None` for all projects.
    pub(crate) fn listed_projects(&self) -> Option<Vec<&ProjectName>> {
        let mut projects = match self.choice {
            Choice::All if self.is_cluster_wide() => return None,
            Choice::All => Vec::from_iter(self.rights.projects()),
            Choice::Unaware | Choice::One(_) => vec![&self.home],
        };
        projects.retain(|project| self.may_use(project.as_str()));
        Some(projects)
    }

    /// Keeps the names of those VMs that a list in the response includes.
    pub(crate) fn listed_vms<'a>(&self, names: impl Iterator<Item = &'a VmName>) -> Vec<VmName> {
        names
            .filter(|name| self.lists(name.project()))
            .cloned()
            .collect()
    }

    /// Returns true if the caller sees an image: a shared one, or one of a listed project.
    pub(crate) fn sees_image(&self, state: &State, image: ImageId) -> bool {
        let owners = state.teams.image_projects.get(&image);
        owners.is_none_or(|owners| owners.iter().any(|owner| self.lists(owner.as_str())))
    }

    /// Checks that the caller has the role of the route in a project. The fault tells nothing about its objects.
    pub(crate) fn check_project(&self, project: &str) -> Result<(), Fault> {
        if self.may_use(project) {
            return Ok(());
        }
        let project = project.to_owned();
        let fault = match self.rights.in_project(&project) {
            Some(role) => AccessFault::RoleTooLow {
                project,
                role,
                needed: self.least,
            },
            None => AccessFault::NoRoleInProject { project },
        };
        Err(fault.into())
    }

    /// Checks the role for an object that a request names. If the caller has no role at all in the object's project,
    /// and that is not the home project, returns the fault from `missing`, as if the object did not exist.
    pub(crate) fn check_named(
        &self,
        project: &str,
        missing: impl FnOnce() -> Fault,
    ) -> Result<(), Fault> {
        if self.rights.in_project(project).is_none() && project != self.home.as_str() {
            return Err(missing());
        }
        self.check_project(project)
    }

    /// Returns the name under which the caller knows an image that it sees.
    pub(crate) fn name_of_image<'a>(&self, state: &'a State, image: &'a Image) -> &'a ImageName {
        if self.choice == Choice::All && self.is_cluster_wide() {
            return &image.name;
        }
        let owners = state
            .teams
            .image_projects
            .get(&image.id)
            .into_iter()
            .flatten();
        let listed = Vec::from_iter(owners.filter(|owner| self.lists(owner.as_str())));
        let project = match listed.first() {
            Some(first) if !listed.contains(&&self.home) => first,
            _ => &self.home,
        };
        state.name_of_image_in(project.as_str(), image)
    }

    /// Returns the image that the caller sees under a name.
    pub(crate) fn image<'a>(&self, state: &'a State, name: &ImageName) -> Option<&'a Image> {
        // A cluster-wide caller who lists all projects sees each image under its cluster-wide name (`Image::name`).
        if self.choice == Choice::All
            && self.is_cluster_wide()
            && let Some(listed) = state.image_named(name)
        {
            return Some(listed);
        }
        if let Some(at_home) = state.image_in(self.home.as_str(), name)
            && self.sees_image(state, at_home.id)
        {
            return Some(at_home);
        }
        state.images.values().find(|image| {
            self.sees_image(state, image.id) && self.name_of_image(state, image) == name
        })
    }

    /// Finds an image like `image`, or else by its cluster-wide name, whichever project owns it. Only for routes that
    /// need a role in the whole cluster.
    pub(crate) fn any_image<'a>(&self, state: &'a State, name: &ImageName) -> Option<&'a Image> {
        self.image(state, name).or_else(|| state.image_named(name))
    }

    /// Returns the full name of a VM that the caller may use.
    pub(crate) fn vm(&self, name: &VmName) -> Result<VmName, Fault> {
        let name = name.in_project(&self.home);
        self.check_named(name.project(), || VmFault::VmNotFound(name.clone()).into())?;
        Ok(name)
    }

    /// Returns the full name of a volume that the caller may use.
    pub(crate) fn volume(&self, name: &VolumeName) -> Result<VolumeName, Fault> {
        let name = name.in_project(&self.home);
        self.check_named(name.project(), || {
            blixard_core::Rejection::UnknownVolume(name.clone()).into()
        })?;
        Ok(name)
    }

    /// Returns the owner of the images that the caller imports for a project, or `None` if all projects share them.
    pub(crate) fn image_owner(&self, project: &ProjectName) -> Result<Option<ProjectName>, Fault> {
        self.check_project(project.as_str())?;
        if project.is_default() && self.is_cluster_wide() {
            return Ok(None);
        }
        Ok(Some(project.clone()))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Access {
    type Rejection = Fault;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Fault> {
        let access = parts.extensions.get::<Self>().cloned();
        Ok(access.ok_or(AccessFault::UnknownCaller)?)
    }
}

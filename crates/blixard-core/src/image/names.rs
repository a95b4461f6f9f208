//! The names that projects have for images.
//!
//! The catalog has each content once, under a name that is unique in the cluster. From feature level 5 on, a project
//! has a name of its own for an image whenever the catalog cannot use that name. So no project blocks another, and none
//! learns the names of another.

use std::borrow::Cow;

use super::record::Image;
use crate::cluster::FeatureLevel;
use crate::limits::Checked;
use crate::vm::Vm;
use crate::{ImageId, ImageName, ProjectName, Rejection, State};

/// Characters of a wanted name that stay in a name which the catalog makes up.
const STEM_CHARS_MAX: usize = 40;

/// Returns the first free name of a series that begins with the name and the id of an image.
fn made_up_name(image: &Image, is_free: impl Fn(&ImageName) -> bool) -> ImageName {
    let stem = image.name.as_str();
    let digits = image.id.short();
    let mut names = (1..).filter_map(|number: u32| {
        let name = match number {
            1 => format!("{stem:.STEM_CHARS_MAX$}-{digits}"),
            _ => format!("{stem:.STEM_CHARS_MAX$}-{digits}-{number}"),
        };
        name.parse::<ImageName>().ok()
    });
    let free = names.find(is_free);
    free.expect("a cluster has fewer names than there are numbers")
}

impl State {
    /// Returns the image with this name, if a project may use it.
    pub fn image_in(&self, project: &str, name: &ImageName) -> Option<&Image> {
        let mut renamed = self.teams.image_names.iter();
        if let Some((id, _)) = renamed.find(|(_, names)| names.get(project) == Some(name)) {
            return self.images.get(id);
        }
        let image = self.image_named(name)?;
        let is_shared = !self.teams.image_projects.contains_key(&image.id);
        let is_own = self.teams.has_image(project, image.id)
            && self.name_of_image_in(project, image) == name;
        (is_shared || is_own).then_some(image)
    }

    /// Returns the name under which a project knows an image.
    #[doc(hidden)]
    pub fn name_of_image_in<'a>(&'a self, project: &str, image: &'a Image) -> &'a ImageName {
        let names = self.teams.image_names.get(&image.id);
        let own = names.and_then(|names| names.get(project));
        own.unwrap_or(&image.name)
    }

    /// Returns an image with the name under which a project knows it.
    pub(crate) fn image_as_in(&self, project: &str, id: ImageId) -> Option<Cow<'_, Image>> {
        let image = self.images.get(&id)?;
        let name = self.name_of_image_in(project, image);
        if *name == image.name {
            return Some(Cow::Borrowed(image));
        }
        let name = name.clone();
        Some(Cow::Owned(Image {
            name,
            ..image.clone()
        }))
    }

    /// Returns true if `name` does not refer to the present image of a VM. Comparing names is not enough, because a
    /// shared image can have two names in one project.
    #[doc(hidden)]
    pub fn is_other_image(&self, vm: &Vm, name: &ImageName) -> bool {
        let named = self.image_in(vm.name.project(), name);
        self.definition(vm).image != *name && named.is_none_or(|image| image.id != vm.image())
    }

    pub(crate) fn has_image_names(&self) -> bool {
        self.level >= FeatureLevel::FIFTH
    }

    /// Returns an image that a project imports, under the name that the catalog has or can have for it.
    pub(crate) fn for_catalog(&self, image: &Image) -> Image {
        let name = match self.images.get(&image.id) {
            _ if !self.has_image_names() => image.name.clone(),
            Some(known) => known.name.clone(),
            None if self.image_named(&image.name).is_some() => unused_name(self, image),
            None => image.name.clone(),
        };
        Image {
            name,
            ..image.clone()
        }
    }

    /// Records the name that a project has for an image of the catalog.
    pub(crate) fn set_name_in(&mut self, project: &ProjectName, id: ImageId, name: &ImageName) {
        if self.images[&id].name == *name {
            self.forget_name_in(project, id);
            return;
        }
        let names = self.teams.image_names.entry(id).or_default();
        names.insert(project.clone(), name.clone());
    }

    pub(crate) fn forget_name_in(&mut self, project: &ProjectName, id: ImageId) {
        if let Some(names) = self.teams.image_names.get_mut(&id) {
            names.remove(project);
            if names.is_empty() {
                self.teams.image_names.remove(&id);
            }
        }
    }
}

/// Checks that a project can have an image under its name.
pub(crate) fn check_name_in(state: &State, project: &str, image: &Image) -> Checked {
    if let Some(named) = state.image_in(project, &image.name) {
        if named.id == image.id {
            return Ok(());
        }
        return Err(Rejection::ImageNameTaken(image.name.clone()));
    }
    match state.images.get(&image.id) {
        Some(known) if state.teams.has_image(project, known.id) => Err(Rejection::ImageKnownAs(
            state.name_of_image_in(project, known).clone(),
        )),
        _ => Ok(()),
    }
}

fn unused_name(state: &State, image: &Image) -> ImageName {
    made_up_name(image, |name| state.image_named(name).is_none())
}

/// Renames the images of projects that are in the way of an image which all projects are to share.
pub(super) fn make_way_for_shared(state: &mut State, image: &Image) {
    let is_known = state.images.contains_key(&image.id);
    let namesake = state.image_named(&image.name);
    let namesake = namesake.filter(|other| other.id != image.id);

    // Only images of single projects are renamed. If the content or the name is shared already, `add_to_catalog`
    // rejects a conflict.
    let private = &state.teams.image_projects;
    let is_shared_already = is_known && !private.contains_key(&image.id);
    let has_shared_namesake = namesake.is_some_and(|other| !private.contains_key(&other.id));
    if !state.has_image_names() || is_shared_already || has_shared_namesake {
        return;
    }

    if let Some(other) = namesake {
        let name = unused_name(state, other);
        rename_in_catalog(state, other.id, name);
    }
    if is_known {
        rename_in_catalog(state, image.id, image.name.clone());
    }
}

/// Makes up a name for a shared image in each project that already uses the image's name for another image. Otherwise
/// that project could not refer to the shared image.
pub(super) fn name_hidden_image(state: &mut State, image: &Image) {
    let others = state.teams.image_names.values().flatten();
    let hiding = others.filter(|(project, name)| {
        let own = state.name_of_image_in(project.as_str(), image);
        *name == own
            && state
                .image_in(project.as_str(), own)
                .is_some_and(|named| named.id != image.id)
    });
    for project in Vec::from_iter(hiding.map(|(project, _)| project.clone())) {
        let name = made_up_name(image, |name| {
            state.image_in(project.as_str(), name).is_none()
        });
        state.set_name_in(&project, image.id, &name);
    }
}

/// Gives the image of some projects another name in the catalog. Each of them keeps the name that it has.
fn rename_in_catalog(state: &mut State, id: ImageId, name: ImageName) {
    let mut kept = Vec::new();
    for project in &state.teams.image_projects[&id] {
        let own = state.name_of_image_in(project.as_str(), &state.images[&id]);
        kept.push((project.clone(), own.clone()));
    }
    if let Some(image) = state.images.get_mut(&id) {
        image.name = name;
    }
    for (project, own) in kept {
        state.set_name_in(&project, id, &own);
    }
}

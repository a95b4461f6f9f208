//! Defines and deletes projects, and records which images they have.

use super::record::{Project, ProjectImage};
use super::refusal::ProjectRefusal;
use crate::limits::{self, Checked, PROJECTS_MAX, PUBLISH_MAX, check_limit, listed};
use crate::pool::PoolRefusal;
use crate::vm::{self, Outbound};
use crate::{Answer, ImageId, Outcome, ProjectName, Rejection, State, UnixMs, domain, image};

/// Last labels of the names under which ssh and DNS know guests.
const RESERVED_NAMES: [&str; 2] = ["blixard", "internal"];

impl State {
    /// Checks that a project can get a definition. With `is_new`, it must not exist yet.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_project_definition(&self, project: &Project, is_new: bool) -> Checked {
        let name = &project.name;
        if RESERVED_NAMES.contains(&name.as_str()) {
            return Err(ProjectRefusal::NameIsReserved {
                project: name.to_string(),
            }
            .into());
        }
        match self.check_project(name) {
            Ok(()) if is_new => return Err(Rejection::ProjectNameTaken(name.clone())),
            Ok(()) => {}
            Err(_) => check_limit(self.teams.projects.len(), PROJECTS_MAX, "projects")?,
        }

        if name.is_default() {
            let has_allowances = !project.lans.is_empty()
                || !project.targets.is_empty()
                || !project.ports.is_empty()
                || !project.devices.is_empty()
                || !project.domains.is_empty()
                || !project.pools.is_empty();
            if has_allowances || project.outbound != Outbound::All {
                return Err(ProjectRefusal::DefaultHasAllowances.into());
            }
            return Ok(());
        }

        limits::at_most("ranges of ports", project.ports.len(), PUBLISH_MAX)?;
        limits::at_most(
            "devices",
            project.devices.len(),
            limits::DEVICES_PER_NODE_MAX,
        )?;
        let present = self
            .teams
            .projects
            .get(name)
            .map(|project| &project.devices);
        self.check_added_devices(&project.devices, present)?;
        check_granted_pools(self, project)?;
        domain::check_grants(self, name, &project.domains)?;
        for lan in &project.lans {
            self.lan(lan)?;
        }
        for target in &project.targets {
            self.target(target)?;
        }
        for policy in self.policies.of_project(name.as_str()) {
            if let Some(backup) = &policy.backup
                && !project.targets.contains(&backup.target)
            {
                return Err(ProjectRefusal::TargetInUse {
                    policy: policy.name.clone(),
                    target: backup.target.clone(),
                    project: name.clone(),
                }
                .into());
            }
        }
        let vms = self.vms_of_project(name.as_str(), None);
        let affected = vms.filter(|vm| {
            !vm::is_leaving(self, vm) && project.check_allowances(&self.definition(vm)).is_err()
        });
        match listed(affected.map(|vm| &vm.name)) {
            vms if vms.is_empty() => Ok(()),
            vms => Err(ProjectRefusal::AllowanceInUse {
                project: name.clone(),
                vms,
            }
            .into()),
        }
    }
}

/// Checks that each pool which a project is about to get exists.
fn check_granted_pools(state: &State, project: &Project) -> Checked {
    limits::at_most("pools", project.pools.len(), limits::POOLS_PER_NODE_MAX)?;
    let present = state.teams.projects.get(&project.name);
    for pool in &project.pools {
        if pool.is_default() {
            return Err(ProjectRefusal::DefaultPoolIsOpen.into());
        }
        let is_kept = present.is_some_and(|present| present.pools.contains(pool));
        if !is_kept
            && state
                .pools
                .all()
                .all(|known| known.definition.name != *pool)
        {
            return Err(PoolRefusal::NotFound { pool: pool.clone() }.into());
        }
    }
    Ok(())
}

pub(crate) fn define_project(state: &mut State, project: &Project, is_new: bool) -> Outcome {
    state.check_project_definition(project, is_new)?;
    let projects = &mut state.teams.projects;
    if project.name.is_default() && !project.has_quota() {
        projects.remove(&project.name);
    } else {
        projects.insert(project.name.clone(), project.clone());
    }
    Ok(Answer::Done)
}

pub(crate) fn delete_project(state: &mut State, name: &ProjectName) -> Outcome {
    if name.is_default() {
        return Err(ProjectRefusal::IsDefault.into());
    }
    state.check_project(name)?;

    let vms = state.vms_of_project(name.as_str(), None);
    let volumes = state
        .storage
        .volumes
        .values()
        .map(|volume| &volume.definition.name);
    let volumes = volumes.filter(|volume| volume.project() == name.as_str());
    let images = state.teams.image_projects.iter();
    let images = images.filter(|(_, projects)| projects.contains(name));
    let images = images.filter_map(|(id, _)| state.image_as_in(name.as_str(), *id));
    let objects = listed(
        vms.map(|vm| format!("VM {}", vm.name))
            .chain(volumes.map(|volume| format!("volume {volume}")))
            .chain(images.map(|image| format!("image {}", image.name))),
    );
    if !objects.is_empty() {
        return Err(ProjectRefusal::InUse {
            project: name.clone(),
            objects,
        }
        .into());
    }
    domain::check_grants(state, name, &[])?;

    state.teams.projects.remove(name);
    state.policies.by_project.remove(name);
    for image in Vec::from_iter(state.teams.image_names.keys().copied()) {
        state.forget_name_in(name, image);
    }
    state
        .teams
        .rules
        .retain(|_, rule| rule.project.as_ref() != Some(name));
    state.retain_grants(|_, grant| grant.project.as_ref() != Some(name));
    Ok(Answer::Done)
}

pub(crate) fn add_project_image(state: &mut State, added: &ProjectImage, at: UnixMs) -> Outcome {
    let ProjectImage { project, image, .. } = added;
    state.check_project(project)?;
    if state.has_image_names() {
        image::check_name_in(state, project.as_str(), image)?;
    }
    let listed = state.for_catalog(image);
    let Some(known) = state.images.get(&image.id) else {
        let answer = image::add_image_for(state, &listed, added.mode, added.architecture, at)?;
        let projects = [project.clone()].into();
        state.teams.image_projects.insert(image.id, projects);
        state.set_name_in(project, image.id, &image.name);
        return Ok(answer);
    };

    let is_new_to_project = !state.teams.has_image(project.as_str(), image.id);
    if known.name != listed.name && is_new_to_project {
        return Err(ProjectRefusal::ImageHasAnotherName.into());
    }
    // Other projects rely on the boot mode and the architecture that the image has.
    let answer = state.add_to_catalog(&listed, at)?;
    if is_new_to_project {
        let projects = state.teams.image_projects.entry(image.id).or_default();
        projects.insert(project.clone());
        state.set_name_in(project, image.id, &image.name);
    }
    Ok(answer)
}

pub(crate) fn remove_project_image(
    state: &mut State,
    project: &ProjectName,
    id: ImageId,
) -> Outcome {
    state.check_project(project)?;
    let image = state.images.get(&id).ok_or(Rejection::UnknownImage)?;
    let name = state.name_of_image_in(project.as_str(), image);
    let Some(projects) = state.teams.image_projects.get(&id) else {
        return Err(ProjectRefusal::ImageIsShared {
            image: name.to_string(),
        }
        .into());
    };
    if !projects.contains(project) {
        return Err(Rejection::UnknownImage);
    }
    if projects.len() == 1 {
        return image::delete_image(state, id);
    }

    state.check_image_unused(id, |other| other == project.as_str())?;
    if let Some(projects) = state.teams.image_projects.get_mut(&id) {
        projects.remove(project);
    }
    state.forget_name_in(project, id);
    Ok(Answer::Done)
}

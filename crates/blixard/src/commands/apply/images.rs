//! Plans and imports the images of a file. Each belongs to the projects whose VMs and volumes use it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use blixard_api::{Client, ErrorCode};
use blixard_core::{ImageId, ImageName, ProjectName};

use super::super::image::{self, Purpose};
use super::super::vm::retry::patiently;
use super::file::{ImageEntry, Source};
use crate::failure::{Exit, Failure};

/// An image that a project lacks.
#[derive(Debug)]
pub(super) struct Import {
    pub(super) name: ImageName,
    project: ProjectName,
    /// Position among the images of the file.
    index: usize,
}

/// Returns the projects that use an image as a CD or as the content of a volume.
fn projects_with_data(source: &Source, name: &ImageName) -> BTreeSet<ProjectName> {
    let mut projects = BTreeSet::new();
    for vm in source.vms.iter().map(|vm| &vm.value) {
        if vm.hardware.cd_images().any(|cd| cd == name) {
            projects.insert(vm.name.project_name());
        }
    }
    for volume in source.volumes.iter().map(|volume| &volume.value) {
        if volume.image.as_ref() == Some(name) {
            projects.insert(volume.name.project_name());
        }
    }
    projects
}

/// Returns the projects that need an image. The project of the command gets one that nothing in the file uses.
fn owners(source: &Source, name: &ImageName, home: &ProjectName) -> BTreeSet<ProjectName> {
    let mut projects = projects_with_data(source, name);
    let users = source.vms.iter().filter(|vm| vm.value.image == *name);
    projects.extend(users.map(|vm| vm.value.name.project_name()));
    // All projects share what the project `default` imports.
    if projects.is_empty() || home.is_default() && projects.contains(home) {
        return [home.clone()].into();
    }
    projects
}

fn client_in(client: &Client, project: &ProjectName, home: &ProjectName) -> Client {
    if project == home {
        return client.clone();
    }
    client.clone().in_project(Some(project))
}

async fn images_of(
    client: &Client,
    source: &Source,
) -> anyhow::Result<BTreeMap<ImageName, ImageId>> {
    let list = async |client: &Client| client.images().await;
    let images = match patiently(client, list).await {
        // The file is going to create the project, which then has only the shared images.
        Err(error) if error.code() == ErrorCode::NotFound && !source.projects.is_empty() => {
            let shared = client.clone().in_project(Some(&ProjectName::default()));
            patiently(&shared, list).await?
        }
        images => images?,
    };
    Ok(images
        .into_iter()
        .map(|image| (image.name, image.id))
        .collect())
}

/// Returns the images of the file that projects lack. Fails for one that a project has with another id, or cannot get.
pub(super) async fn missing(
    client: &Client,
    source: &Source,
    home: &ProjectName,
) -> anyhow::Result<Vec<Import>> {
    let mut present = BTreeMap::new();
    let mut imports = Vec::new();
    for (index, entry) in source.images.iter().enumerate() {
        let name = &entry.value.name;
        let place = source.position(entry.referenced);
        for project in owners(source, name, home) {
            if let Entry::Vacant(vacant) = present.entry(project.clone()) {
                vacant.insert(images_of(&client_in(client, &project, home), source).await?);
            }
            match present[&project].get(name) {
                Some(found) => check_id(&entry.value, *found, &place)?,
                None => {
                    check_origin(&entry.value, source, &place)?;
                    let name = name.clone();
                    imports.push(Import {
                        name,
                        project,
                        index,
                    });
                }
            }
        }
    }
    Ok(imports)
}

fn check_id(entry: &ImageEntry, found: ImageId, place: &str) -> Result<(), Failure> {
    if entry.id.is_none_or(|id| id == found) {
        return Ok(());
    }
    let name = &entry.name;
    let reason =
        format!("{place}: image {name} of the cluster has other content, with the id {found}");
    let next_step = "remove `id` to use that image, or give this one another name";
    Err(Failure::new(Exit::Conflict, reason).next_step(next_step))
}

/// Checks that a missing image can be imported, as far as that shows without a download.
fn check_origin(entry: &ImageEntry, source: &Source, place: &str) -> anyhow::Result<()> {
    let name = &entry.name;
    let Some(from) = &entry.from else {
        let next_step =
            "add `from:` with a file, a URL or a name of `blixard image search`, or import it";
        let reason = format!("{place}: the cluster has no image named {name}");
        return Err(Failure::new(Exit::NotFound, reason)
            .next_step(next_step)
            .into());
    };
    image::check_source(from, entry.checksum.as_deref(), &source.folder)
        .with_context(|| format!("{place}: import image {name}"))
}

/// Imports the images of a plan, and checks their ids.
pub(super) async fn import(
    client: &Client,
    source: &Source,
    home: &ProjectName,
    imports: &[Import],
) -> anyhow::Result<()> {
    for Import {
        name,
        project,
        index,
    } in imports
    {
        let entry = &source.images[*index];
        let from = entry
            .value
            .from
            .as_deref()
            .context("the plan has an image without an origin")?;
        let purpose = if projects_with_data(source, name).is_empty() {
            Purpose::Boot
        } else {
            Purpose::Data
        };
        let importer = client_in(client, project, home);
        let checksum = entry.value.checksum.as_deref();
        image::import_source(&importer, name, from, checksum, &source.folder, purpose)
            .await
            .with_context(|| {
                format!("{}: import image {name}", source.position(entry.referenced))
            })?;
    }
    missing(client, source, home).await.map(drop)
}

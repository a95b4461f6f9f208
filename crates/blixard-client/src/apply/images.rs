//! Plans and imports the images of a file. Each belongs to the projects whose VMs and volumes use it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use blixard_api::{ErrorCode, ImageView};
use blixard_core::{ImageId, ImageName, ProjectName};

use super::file::{ClusterFile, ImageEntry};
use super::frontend::{Frontend, ImageOrigin};
use crate::cluster::ClusterClient;
use crate::error::{Failure, FailureKind};

/// An image that a project lacks.
#[derive(Debug)]
pub(super) struct Import {
    pub(super) name: ImageName,
    project: ProjectName,
    /// Position among the images of the file.
    index: usize,
}

/// Returns the projects that use an image as a CD or as the content of a volume.
pub(super) fn projects_with_data(file: &ClusterFile, name: &ImageName) -> BTreeSet<ProjectName> {
    let mut projects = BTreeSet::new();
    for vm in file.vms.iter().map(|vm| &vm.value) {
        if vm.hardware.cd_images().any(|cd| cd == name) {
            projects.insert(vm.name.project_name());
        }
    }
    for volume in file.volumes.iter().map(|volume| &volume.value) {
        if volume.image.as_ref() == Some(name) {
            projects.insert(volume.name.project_name());
        }
    }
    projects
}

/// Returns the projects that need an image. The home project gets an image that nothing in the file uses.
fn owners(file: &ClusterFile, name: &ImageName, home: &ProjectName) -> BTreeSet<ProjectName> {
    let mut projects = projects_with_data(file, name);
    let users = file.vms.iter().filter(|vm| vm.value.image == *name);
    projects.extend(users.map(|vm| vm.value.name.project_name()));
    // All projects share what the project `default` imports. So if `default` is the home project and needs the image,
    // one import serves all.
    if projects.is_empty() || home.is_default() && projects.contains(home) {
        return [home.clone()].into();
    }
    projects
}

pub(super) fn client_in(
    cluster: &ClusterClient,
    project: &ProjectName,
    home: &ProjectName,
) -> ClusterClient {
    if project == home {
        return cluster.clone();
    }
    cluster.in_project(Some(project))
}

pub(super) async fn images_of(
    cluster: &ClusterClient,
    file: &ClusterFile,
) -> anyhow::Result<Vec<ImageView>> {
    let images = match cluster
        .patiently(async |client| client.images().await)
        .await
    {
        // The file is going to create the project, which then has only the shared images.
        Err(error) if error.code() == ErrorCode::NotFound && !file.projects.is_empty() => {
            let shared = cluster.in_project(Some(&ProjectName::default()));
            shared
                .patiently(async |client| client.images().await)
                .await?
        }
        images => images?,
    };
    Ok(images)
}

/// Returns the images of the file that projects lack. Fails for one that a project has with another id, or cannot get.
pub(super) async fn missing(
    cluster: &ClusterClient,
    file: &ClusterFile,
    home: &ProjectName,
    frontend: &impl Frontend,
) -> anyhow::Result<Vec<Import>> {
    let mut present = BTreeMap::new();
    let mut imports = Vec::new();
    for (index, entry) in file.images.iter().enumerate() {
        let name = &entry.value.name;
        let place = file.position(entry.referenced);
        for project in owners(file, name, home) {
            if let Entry::Vacant(vacant) = present.entry(project.clone()) {
                vacant.insert(images_of(&client_in(cluster, &project, home), file).await?);
            }
            match present[&project].iter().find(|image| image.name == *name) {
                Some(found) => check_id(&entry.value, found.id, &place)?,
                None => {
                    check_origin(&entry.value, file, &place, frontend)?;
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
    Err(Failure::new(FailureKind::Conflict, reason).next_step(next_step))
}

/// Checks that a missing image can be imported, as far as that shows without a download.
fn check_origin(
    entry: &ImageEntry,
    file: &ClusterFile,
    place: &str,
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    let name = &entry.name;
    let Some(from) = &entry.from else {
        let next_step =
            "add `from:` with a file, a URL or a name of `blixard image search`, or import it";
        let reason = format!("{place}: the cluster has no image named {name}");
        return Err(Failure::new(FailureKind::NotFound, reason)
            .next_step(next_step)
            .into());
    };
    let source = ImageOrigin {
        from,
        checksum: entry.checksum.as_deref(),
        folder: &file.folder,
    };
    frontend
        .check_image(source)
        .with_context(|| format!("{place}: import image {name}"))
}

/// Imports the images of a plan, and checks their ids.
pub(super) async fn import(
    cluster: &ClusterClient,
    file: &ClusterFile,
    home: &ProjectName,
    imports: &[Import],
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    for Import {
        name,
        project,
        index,
    } in imports
    {
        let entry = &file.images[*index];
        let from = entry
            .value
            .from
            .as_deref()
            .context("the plan has an image without an origin")?;
        let source = ImageOrigin {
            from,
            checksum: entry.value.checksum.as_deref(),
            folder: &file.folder,
        };
        let is_data = !projects_with_data(file, name).is_empty();
        let importer = client_in(cluster, project, home);
        frontend
            .import_image(&importer.client, name, source, is_data)
            .await
            .with_context(|| format!("{}: import image {name}", file.position(entry.referenced)))?;
    }
    // The second comparison checks the ids of the new images.
    missing(cluster, file, home, frontend).await.map(drop)
}

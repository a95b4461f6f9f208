//! Finds the image of each VM whose file names a reference to a registry, and pulls those that the cluster lacks.
//!
//! A label of the VM records its reference and the image that was chosen for it. While both match, the registry is not
//! asked. So a tag that moves updates nothing by surprise, and an unchanged file applies while the registry is down.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::Context;
use blixard_api::{DefinitionView, ImageView};
use blixard_core::limits::LABEL_VALUE_CHARS_MAX;
use blixard_core::{Architecture, ImageName, ProjectName, VmDefinition, VmName};
use blixard_images::registry::Reference;

use super::file::ClusterFile;
use super::frontend::Frontend;
use super::images::{client_in, images_of, projects_with_data};
use super::{PlanOptions, refuse_all};
use crate::cluster::{ClusterClient, Progress};
use crate::import::{Pinned, reference_of, usual_architecture};

/// Label whose value is the reference of a VM, a space, and the name of the image that was chosen for it.
pub(super) const IMAGE_LABEL: &str = "blixard.image";

/// An image that a project has to pull.
#[derive(Debug)]
pub(super) struct Pull {
    pub(super) name: ImageName,
    project: ProjectName,
    content: Pinned,
    architecture: Architecture,
    /// Position and name of the first VM that needs the image.
    context: String,
}

/// Result of the lookup of all references of a file.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    pub(super) pulls: Vec<Pull>,
    /// For each VM with a reference, the folders that its image declares as `VOLUME`.
    pub(super) declared_volumes: BTreeMap<VmName, Vec<String>>,
}

/// The image that a file wants for a VM.
struct Wanted {
    reference: Reference,
    /// Name of the entry of `images` that has the reference.
    name: Option<ImageName>,
    architecture: Option<Architecture>,
    follows_tag: bool,
}

/// The image that a VM gets.
struct Choice {
    name: ImageName,
    volumes: Vec<String>,
    label: Option<String>,
}

impl Choice {
    fn of(image: &ImageView, label: Option<String>) -> Self {
        Self {
            name: image.name.clone(),
            volumes: image.manifest.container_volumes(),
            label,
        }
    }
}

/// Gives each VM with a reference the name of its image.
pub(super) async fn resolve(
    cluster: &ClusterClient,
    file: &mut ClusterFile,
    home: &ProjectName,
    options: &PlanOptions,
    present: &BTreeMap<VmName, DefinitionView>,
    frontend: &impl Frontend,
) -> anyhow::Result<Resolved> {
    let entries = take_entries(file);
    let mut catalogs = BTreeMap::new();
    let mut resolver = Resolver {
        cluster,
        frontend,
        found: BTreeMap::new(),
        resolved: Resolved::default(),
    };
    let mut refusals = Vec::new();
    for index in 0..file.vms.len() {
        let Some(mut wanted) = wanted_by(file, index, &entries) else {
            continue;
        };
        wanted.follows_tag |= options.follows_tags;
        let name = file.vms[index].value.name.clone();
        let project = name.project_name();
        if let Entry::Vacant(vacant) = catalogs.entry(project.clone()) {
            vacant.insert(images_of(&client_in(cluster, &project, home), file).await?);
        }

        let context = format!("{}: VM {name}", file.position_of_vm(index));
        let present = present.get(&name).filter(|view| !view.deleting);
        let present = present.map(|view| &view.definition);
        let images = &catalogs[&project];
        match resolver
            .choose(&wanted, present, images, project, &context)
            .await
        {
            Ok(choice) => {
                let vm = &mut file.vms[index].value;
                vm.image = choice.name;
                vm.labels
                    .extend(choice.label.map(|label| (IMAGE_LABEL.to_owned(), label)));
                resolver
                    .resolved
                    .declared_volumes
                    .insert(name, choice.volumes);
            }
            Err(error) => refusals.push(error.context(context)),
        }
    }
    refuse_all(cluster, refusals)?;
    Ok(resolver.resolved)
}

/// Removes the entries of `images` that only give VMs a reference, and returns their references. An entry with an `id`
/// has fixed content, so it stays.
fn take_entries(file: &mut ClusterFile) -> BTreeMap<ImageName, Reference> {
    let mut references = BTreeMap::new();
    for entry in file.images.iter().map(|entry| &entry.value) {
        if let Some(from) = &entry.from
            && entry.id.is_none()
            && let Ok(Some(reference)) = reference_of(from, entry.checksum.as_deref(), &file.folder)
            && file.vms.iter().any(|vm| vm.value.image == entry.name)
            && projects_with_data(file, &entry.name).is_empty()
        {
            references.insert(entry.name.clone(), reference);
        }
    }
    file.images
        .retain(|entry| !references.contains_key(&entry.value.name));
    references
}

fn wanted_by(
    file: &ClusterFile,
    index: usize,
    entries: &BTreeMap<ImageName, Reference>,
) -> Option<Wanted> {
    if let Some(service) = file.service(index) {
        return Some(Wanted {
            reference: service.reference.clone()?,
            name: None,
            architecture: service.architecture,
            follows_tag: service.follows_tag,
        });
    }
    let image = &file.vms[index].value.image;
    let (reference, name) = match file.references.get(image) {
        Some(reference) => (reference, None),
        None => (entries.get(image)?, Some(image.clone())),
    };
    Some(Wanted {
        reference: reference.clone(),
        name,
        architecture: None,
        follows_tag: false,
    })
}

/// Records on a VM that its image is the content of this reference.
pub fn record_reference(vm: &mut VmDefinition, reference: &Reference) {
    vm.labels
        .insert(IMAGE_LABEL.to_owned(), label_for(reference, &vm.image));
}

/// Returns the reference that a VM has recorded. The VM may have got another image since, as by a restore.
pub fn recorded_reference(vm: &VmDefinition) -> Option<Reference> {
    let (reference, _) = vm.labels.get(IMAGE_LABEL)?.split_once(' ')?;
    // The label has only a hash of a long reference.
    if !Reference::is_meant(reference) {
        return None;
    }
    reference.parse().ok()
}

/// Removes the record of a reference.
pub fn forget_reference(vm: &mut VmDefinition) {
    vm.labels.remove(IMAGE_LABEL);
}

fn label_for(reference: &Reference, image: &ImageName) -> String {
    let label = format!("{reference} {image}");
    if label.len() <= LABEL_VALUE_CHARS_MAX {
        return label;
    }
    format!("{} {image}", blake3::hash(reference.to_string().as_bytes()))
}

struct Resolver<'a, F> {
    cluster: &'a ClusterClient,
    frontend: &'a F,
    /// Answers of registries, by reference and architecture. Many VMs may share one.
    found: BTreeMap<String, Pinned>,
    resolved: Resolved,
}

impl<F: Frontend> Resolver<'_, F> {
    /// Chooses among the `images` of the VM's project, or plans a pull.
    async fn choose(
        &mut self,
        wanted: &Wanted,
        present: Option<&VmDefinition>,
        images: &[ImageView],
        project: ProjectName,
        context: &str,
    ) -> anyhow::Result<Choice> {
        let own = present.and_then(|vm| images.iter().find(|image| image.name == vm.image));
        let own_label = present.and_then(|vm| vm.labels.get(IMAGE_LABEL)).cloned();
        let own_architecture = own.and_then(|image| image.architecture.parse().ok());
        let architecture = wanted.architecture.or(own_architecture);
        let named = images
            .iter()
            .find(|image| Some(&image.name) == wanted.name.as_ref());

        // Only a container can be updated, so a disk with the name of its entry needs no lookup.
        if let Some(disk) = named.filter(|image| !image.manifest.is_container()) {
            return Ok(Choice::of(disk, own_label));
        }
        if let Some(own) = own
            && own_label == Some(label_for(&wanted.reference, &own.name))
            && architecture == own_architecture
            && !wanted.follows_tag
        {
            return Ok(Choice::of(own, own_label));
        }

        let architecture = match architecture {
            Some(known) => known,
            None => usual_architecture(&self.cluster.client).await?,
        };
        let content = match (self.find(&wanted.reference, architecture).await, named) {
            (Ok(content), _) => content,
            // An entry whose image exists has never needed its registry.
            (Err(error), Some(named)) if own_label.is_none() && !wanted.follows_tag => {
                let note = format!("warning: image {} is used as it is: {error:#}", named.name);
                self.cluster.report(Progress::Note(&note));
                return Ok(Choice::of(named, None));
            }
            (Err(error), _) => return Err(error),
        };

        // Release 0.4.0 has recorded no reference. So the file may be unchanged, and only its tag may have moved.
        if let (Some(own), Some(named)) = (own, named)
            && own.id == named.id
            && own_label.is_none()
            && !wanted.follows_tag
            && !content.is_content_of(own)
        {
            let note = format!(
                "warning: image {} differs from {}; --pull updates its VMs",
                own.name, wanted.reference
            );
            self.cluster.report(Progress::Note(&note));
            return Ok(Choice::of(own, None));
        }

        // A VM keeps its own import, even if there is a newer one of the same content.
        let mut preferred = own.into_iter().chain(named);
        let imported = preferred.find(|image| content.is_content_of(image));
        let name = match imported.or_else(|| content.newest_among(images)) {
            Some(image) => image.name.clone(),
            None => self.plan_pull(Pull {
                name: match &wanted.name {
                    Some(name) if named.is_none() => name.clone(),
                    _ => content.name.clone(),
                },
                project,
                content: content.clone(),
                architecture,
                context: context.to_owned(),
            }),
        };
        Ok(Choice {
            label: Some(label_for(&wanted.reference, &name)),
            name,
            volumes: content.volumes,
        })
    }

    async fn find(
        &mut self,
        reference: &Reference,
        architecture: Architecture,
    ) -> anyhow::Result<Pinned> {
        let key = format!("{reference} {architecture}");
        if let Some(known) = self.found.get(&key) {
            return Ok(known.clone());
        }
        let content = Pinned::find(&self.frontend.downloader(), reference, architecture).await?;
        self.found.insert(key, content.clone());
        Ok(content)
    }

    /// Adds a pull, unless an earlier one gives the project the same content. Returns the name of the image.
    fn plan_pull(&mut self, pull: Pull) -> ImageName {
        let pulls = &mut self.resolved.pulls;
        // All projects share the images of the project `default`.
        let earlier = pulls.iter().find(|earlier| {
            earlier.content.id == pull.content.id
                && (earlier.project == pull.project || earlier.project.is_default())
        });
        if let Some(earlier) = earlier {
            return earlier.name.clone();
        }
        let name = pull.name.clone();
        pulls.push(pull);
        name
    }
}

pub(super) async fn pull(
    cluster: &ClusterClient,
    home: &ProjectName,
    pulls: &[Pull],
    frontend: &impl Frontend,
) -> anyhow::Result<()> {
    for pull in pulls {
        let importer = client_in(cluster, &pull.project, home);
        frontend
            .pull_image(
                &importer.client,
                &pull.name,
                &pull.content.reference,
                pull.architecture,
            )
            .await
            .with_context(|| format!("{}: import image {}", pull.context, pull.name))?;
    }
    Ok(())
}

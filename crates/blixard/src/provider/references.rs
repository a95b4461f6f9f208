//! What the steps of one plan make and free, and what each resource needs of the others.
//!
//! A node checks each step alone. Its refusal fails the plan, unless another step of the plan removes the cause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use blixard_api::{Client, ErrorCode, Fault, FaultKind};
use blixard_core::{ImageName, VmName, VolumeName};

use super::resources::{Json, Resource, decode, existing};
use crate::failure::{Exit, Failure};
use crate::support::retry::patiently;

/// Kind and name of a resource. The name is without its project or host, because configurations may leave those out.
type Key = (Resource, String);

/// The steps that a plan has so far.
#[derive(Default)]
pub(super) struct Steps {
    /// Resources that the plan creates or changes.
    written: RefCell<BTreeSet<Key>>,
    /// Resources of the state. The plan may delete or replace each.
    stored: RefCell<BTreeSet<Key>>,
    /// Resources of the state that another client has deleted.
    gone: RefCell<BTreeSet<Key>>,
    /// True if the plan changes or deletes a resource, which may free its volumes, ports and addresses.
    frees_something: Cell<bool>,
}

fn key(resource: Resource, name: &str) -> Key {
    let name = match resource {
        Resource::Vm | Resource::Volume | Resource::Policy => {
            name.split('.').next().unwrap_or(name)
        }
        _ => name,
    };
    (resource, name.to_owned())
}

fn own_key(resource: Resource, fields: &Json) -> Key {
    match resource {
        Resource::Pool | Resource::Device => {
            key(resource, fields["name"].as_str().unwrap_or_default())
        }
        _ => key(resource, &resource.name_for_import(fields)),
    }
}

/// Returns the resources that a resource names, with the names as its configuration has them.
fn references(fields: &Json) -> Vec<(Resource, &str)> {
    fn items(list: &Json) -> impl Iterator<Item = &Json> {
        list.as_array().into_iter().flatten()
    }
    let hardware = &fields["hardware"];
    let mut all = vec![
        (Resource::Image, &fields["image"]),
        (Resource::Pool, &fields["pool"]),
        (Resource::Vm, &fields["to"]),
    ];
    all.extend(items(&hardware["cds"]).map(|cd| (Resource::Image, &cd["image"])));
    all.extend(items(&fields["volumes"]).map(|name| (Resource::Volume, name)));
    all.extend(items(&fields["network_cards"]).map(|card| (Resource::Network, &card["network"])));
    all.extend(items(&fields["lans"]).map(|name| (Resource::Network, name)));
    all.extend(items(&fields["pools"]).map(|name| (Resource::Pool, name)));
    all.extend(items(&hardware["devices"]).map(|name| (Resource::Device, name)));
    all.extend(items(&fields["devices"]).map(|name| (Resource::Device, name)));
    let named = all
        .into_iter()
        .filter_map(|(kind, name)| Some((kind, name.as_str()?)));
    named.collect()
}

impl Steps {
    /// Records that the state has a resource.
    pub(super) fn add_stored(&self, resource: Resource, stored: &Json) {
        self.stored.borrow_mut().insert(own_key(resource, stored));
    }

    /// Records that a resource of the state no longer exists.
    pub(super) fn add_gone(&self, resource: Resource, stored: &Json) {
        self.gone.borrow_mut().insert(own_key(resource, stored));
    }

    /// Returns true if the state had a resource of this name, which no longer exists.
    pub(super) fn is_gone(&self, resource: Resource, wanted: &Json) -> bool {
        self.gone.borrow().contains(&own_key(resource, wanted))
    }

    /// Records that the plan creates or changes a resource.
    pub(super) fn add_write(&self, resource: Resource, wanted: &Json) {
        self.written.borrow_mut().insert(own_key(resource, wanted));
    }

    /// Records that the plan changes or deletes a resource that exists.
    pub(super) fn add_release(&self) {
        self.frees_something.set(true);
    }

    fn writes(&self, resource: Resource, name: &str) -> bool {
        self.written.borrow().contains(&key(resource, name))
    }

    /// Returns true if another step of the plan may remove the cause of a refusal.
    pub(super) fn may_remove(&self, fault: &Fault, resource: Resource, wanted: &Json) -> bool {
        if fault.code == ErrorCode::NameTaken {
            return self.stored.borrow().contains(&own_key(resource, wanted));
        }
        let writes_project = self
            .written
            .borrow()
            .iter()
            .any(|(kind, _)| *kind == Resource::Project);
        let writes_reference = references(wanted)
            .into_iter()
            .any(|(kind, name)| self.writes(kind, name));
        match fault.kind {
            FaultKind::Conflict => writes_project || writes_reference || self.frees_something.get(),
            FaultKind::NotFound | FaultKind::Forbidden => writes_project || writes_reference,
            _ => false,
        }
    }

    /// Checks that each image, volume and network of a VM exists, or is made by the plan.
    ///
    /// A dry run reports only its first refusal. If that refusal is left to the apply, a missing reference stays
    /// unnoticed. `-replace` would then delete a VM whose successor cannot be created.
    pub(super) async fn check_references(&self, client: &Client, vm: &Json) -> anyhow::Result<()> {
        let name = decode::<VmName>(&vm["name"])?.in_project(&client.home_project().await?);
        let in_project = client.clone().in_project(Some(&name.project_name()));
        for (kind, reference) in references(vm) {
            if self.writes(kind, reference) {
                continue;
            }
            // The VM's project may not exist until the apply, so the provider's own project is searched too. The new
            // project will have the shared images.
            if exists(&in_project, kind, reference).await?
                || exists(client, kind, reference).await?
            {
                continue;
            }
            let kind = kind.name().trim_start_matches("blixard_");
            let text = format!("VM {name} needs {kind} {reference}, which does not exist");
            let next_step =
                format!("correct the name, or refer to the resource: blixard_{kind}.NAME.name");
            return Err(Failure::new(Exit::NotFound, text)
                .next_step(next_step)
                .into());
        }
        Ok(())
    }
}

/// Returns false for an image, volume or network that the cluster lacks.
async fn exists(client: &Client, kind: Resource, name: &str) -> anyhow::Result<bool> {
    match kind {
        Resource::Image => {
            let name: ImageName = decode(&name.into())?;
            let found = patiently(client, async |client| client.image(&name).await).await;
            Ok(existing(found)?.is_some())
        }
        Resource::Volume => {
            let name: VolumeName = decode(&name.into())?;
            let found = patiently(client, async |client| client.volume(&name).await).await;
            Ok(existing(found)?.is_some())
        }
        Resource::Network if !matches!(name, "private" | "user") => {
            let lans = existing(patiently(client, async |client| client.lans().await).await)?;
            Ok(lans.is_none_or(|lans| lans.iter().any(|lan| lan.name.as_str() == name)))
        }
        _ => Ok(true),
    }
}

//! `blixard export`: prints the definitions of VMs as a file for `blixard apply`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use blixard_api::{Client, ClientError, DefinitionView, LanView, VolumeView};
use blixard_client::internal::apply::{ImageEntry, PROJECT_LABEL, Plain, encode};
use blixard_core::{ImageName, Policy, ProjectName, VmDefinition, VmName};
use clap::Args;

use super::super::vm::Labels;
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::{hosts, output};

/// Arguments of `blixard export`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Export {
    /// The names of the VMs. Default: all.
    #[arg(value_name = "NAME", conflicts_with = "filters")]
    names: Vec<VmName>,
    #[command(flatten)]
    labels: Labels,
}

/// Returns the images that VMs use. If one name means different images in two projects, its entry gets no id.
async fn images_of(client: &Client, views: &[DefinitionView]) -> anyhow::Result<Vec<ImageEntry>> {
    let mut used = BTreeMap::<ProjectName, BTreeSet<&ImageName>>::new();
    for view in views.iter().filter(|view| !view.deleting) {
        let vm = &view.definition;
        let names = used.entry(vm.name.project_name()).or_default();
        names.extend(vm.hardware.cd_images().chain([&vm.image]));
    }

    let mut ids = BTreeMap::new();
    for (project, names) in used {
        for image in client.clone().in_project(Some(&project)).images().await? {
            if names.contains(&image.name) {
                let id = ids.entry(image.name).or_insert(Some(image.id));
                *id = id.filter(|id| *id == image.id);
            }
        }
    }
    let entries = ids.into_iter().map(|(name, id)| ImageEntry {
        name,
        id,
        from: None,
        checksum: None,
    });
    Ok(entries.collect())
}

pub(in crate::commands) async fn run(node: NodeAddress, export: Export) -> anyhow::Result<()> {
    let read = async |client: &Client| {
        let views = export.select(client).await?;
        let images = images_of(client, &views).await?;
        Ok((
            views,
            images,
            or_none(client.lans().await)?,
            or_none(client.volumes().await)?,
            or_none(client.policies().await)?,
        ))
    };
    let (views, images, mut lans, mut volumes, policies) = node.ask(read).await?;
    if let Some(view) = views
        .iter()
        .find(|view| view.lacks_user_data() || view.lacks_env() || view.lacks_inline_files())
    {
        let reason = format!(
            "VM {} has user data, files or variables, which the role viewer may not read",
            view.definition.name
        );
        bail!(
            Failure::new(Exit::Refused, reason)
                .next_step("export as an operator, or select other VMs")
        );
    }

    let mut vms: Vec<_> = views
        .into_iter()
        .filter(|view| !view.deleting)
        .map(|view| view.definition)
        .collect();
    // The label identifies the file that has created a VM. The export is a different file, so it omits the label.
    for vm in &mut vms {
        vm.labels.remove(PROJECT_LABEL);
    }

    let is_everything = export.names.is_empty() && export.labels.filters.is_empty();
    volumes
        .retain(|volume| is_everything || vms.iter().any(|vm| vm.volumes.contains(&volume.name)));
    let volumes =
        (!volumes.is_empty()).then(|| volumes.iter().map(VolumeView::definition).collect());
    lans.retain(|lan| is_everything || vms.iter().any(|vm| lan.vms.contains(&vm.name)));
    let networks = (!lans.is_empty()).then(|| lans.iter().map(LanView::definition).collect());
    // Without its policy, a VM would have no backups in the cluster that gets the file.
    let is_needed = |policy: &Policy| {
        let is_own = |vm: &VmDefinition| vm.name.project() == policy.name.project();
        is_everything || vms.iter().any(|vm| is_own(vm) && policy.selects(vm))
    };
    let policies = policies.into_iter().map(|view| view.definition);
    let content = Plain {
        policies: policies.filter(is_needed).collect(),
        projects: Vec::new(),
        grants: Vec::new(),
        sso: Vec::new(),
        pools: Vec::new(),
        devices: Vec::new(),
        attachments: Vec::new(),
        project: None,
        images: Some(images),
        networks,
        volumes,
        vms,
    };
    let hosts = hosts::shown_directory().unwrap_or_default();
    output::print(encode(&content, &hosts)?.as_bytes())
}

/// Returns an empty list if the node's release is too old to know the request.
fn or_none<T>(list: Result<Vec<T>, ClientError>) -> Result<Vec<T>, ClientError> {
    match list {
        Err(error) if error.needs_upgrade() => Ok(Vec::new()),
        list => list,
    }
}

impl Export {
    async fn select(&self, client: &Client) -> anyhow::Result<Vec<DefinitionView>> {
        if self.names.is_empty() {
            return Ok(client.definitions(&self.labels.filters).await?);
        }
        let mut views = Vec::new();
        for name in self.names.iter().collect::<BTreeSet<_>>() {
            views.push(client.definition(name).await?);
        }
        Ok(views)
    }
}

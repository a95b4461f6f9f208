//! Fits the translation of a Compose project to the cluster: the owners of its names, its hosts, and its volumes.

use std::collections::BTreeMap;

use anyhow::bail;
use blixard_api::{DefinitionView, VolumeView};
use blixard_core::{
    Applies, Difference, DomainRoute, ErrorCode, Mebibytes, NodeId, Power, ProjectName,
    Publication, VmDefinition, VmName, VolumeDefinition,
};
use serde_saphyr::{Location, Spanned};

use super::file::ClusterFile;
use super::{PROJECT_LABEL, refuse_all};
use crate::cluster::ClusterClient;
use crate::compose::{Service, Volume, volume_for_path};
use crate::error::{Failure, FailureKind};
use crate::hosts::publication_with_number;
use crate::text::clean;

/// Size of a volume for which the file names none. The volume is sparse, and can grow later.
const VOLUME_SIZE_DEFAULT: Mebibytes = Mebibytes(8 << 10);
/// Properties whose old or new value may come from a secret variable. The node hides those of `env` itself.
const HIDDEN_PROPERTIES: [&str; 8] = [
    "container.command",
    "container.entrypoint",
    "container.hostname",
    "container.hosts",
    "container.shares",
    "container.sysctls",
    "container.user",
    "container.workdir",
];

/// Refuses each service whose name belongs to a VM from elsewhere. Many projects have a service `db`, and the apply of
/// one must not update the database of another.
pub(super) fn check_owners(
    cluster: &ClusterClient,
    file: &ClusterFile,
    present: &BTreeMap<VmName, DefinitionView>,
) -> anyhow::Result<()> {
    if file.stack.is_none() {
        return Ok(());
    }
    let mut refusals = Vec::new();
    for (index, vm) in file.vms.iter().enumerate() {
        let name = &vm.value.name;
        let Some(view) = present.get(name).filter(|view| !view.deleting) else {
            continue;
        };
        let owner = match view.definition.labels.get(PROJECT_LABEL) {
            owner if owner == file.project.as_ref() => continue,
            Some(owner) => format!("belongs to {}", clean(owner)),
            None => "was not made from this Compose project".to_owned(),
        };
        let reason = format!(
            "{}: the VM {name} exists, and {owner}",
            file.position_of_vm(index)
        );
        let failure = Failure::new(FailureKind::Conflict, reason).code(ErrorCode::NameTaken);
        let next_step = "give these services names of their own: run `blixard project create NAME`, \
                         and add `--project NAME`; nothing was changed";
        refusals.push(failure.next_step(next_step).into());
    }
    refuse_all(cluster, refusals)
}

/// Completes the definitions of the services, and lists their volumes. `declared` has the folders of each image's
/// `VOLUME`.
pub(super) async fn complete(
    cluster: &ClusterClient,
    file: &mut ClusterFile,
    home: &ProjectName,
    present: &BTreeMap<VmName, DefinitionView>,
    declared: &BTreeMap<VmName, Vec<String>>,
) -> anyhow::Result<()> {
    let Some(stack) = &mut file.stack else {
        return Ok(());
    };
    let existing = cluster
        .in_project(None)
        .patiently(async |client| client.volumes().await)
        .await?;

    let mut refusals = Vec::new();
    for (service, vm) in stack.services.iter().zip(&mut file.vms) {
        let vm = &mut vm.value;
        if let Err(error) = set_hosts(cluster, service, vm).await {
            refusals.push(error.context(service.position.clone()));
        }

        // A folder keeps its own volume when a later image no longer declares it. The snapshot from before that update
        // can be restored only while the VM has the volume.
        let earlier_mounts = present
            .get(&vm.name)
            .map(|view| &view.definition.container.mounts);
        let kept = earlier_mounts
            .into_iter()
            .flatten()
            .filter_map(|(name, folder)| {
                let is_own = *name == volume_for_path(&stack.name, &service.name, folder);
                is_own.then_some(folder)
            });
        let mut folders = Vec::from_iter(declared.get(&vm.name).into_iter().flatten().chain(kept));
        // A folder comes before its subfolders, which then need no volume.
        folders.sort();
        for folder in folders {
            if vm.container.is_mounted(folder) {
                continue;
            }
            let name = volume_for_path(&stack.name, &service.name, folder);
            vm.volumes.push(name.in_project(home));
            vm.container.mounts.insert(name.clone(), folder.clone());
            stack
                .volumes
                .push(Volume::new(name, service.position.clone()));
        }

        for volume in &stack.volumes {
            if !vm.container.mounts.contains_key(&volume.name) {
                continue;
            }
            let name = volume.name.in_project(home);
            let known = existing.iter().find(|view| view.name == name);
            match define_volume(volume, known, service, vm) {
                Ok(definition) => {
                    let entry = Spanned::new(definition, Location::UNKNOWN, Location::UNKNOWN);
                    file.volumes.push(entry);
                }
                Err(failure) => refusals.push(failure.into()),
            }
        }
    }
    refuse_all(cluster, refusals)
}

/// Sets the properties that name hosts.
async fn set_hosts(
    cluster: &ClusterClient,
    service: &Service,
    vm: &mut VmDefinition,
) -> anyhow::Result<()> {
    if !service.names_hosts() {
        return Ok(());
    }
    let hosts = cluster.hosts().await?;
    if let Some(host) = &service.host {
        let node = host.parse::<NodeId>().or_else(|_| hosts.find(host));
        vm.placement.node = Some(node.map_err(Failure::input)?);
    }

    for text in &service.domains {
        let text =
            publication_with_number(text, |name| hosts.find(name)).map_err(Failure::input)?;
        let route = text.parse::<DomainRoute>().map_err(Failure::input)?;
        vm.card_mut().domains.push(route);
    }

    let Some(listeners) = &service.publish_on else {
        return Ok(());
    };
    for publication in &mut vm.card_mut().publish {
        let text = format!("{}@{listeners}", publication.port);
        let text =
            publication_with_number(&text, |name| hosts.find(name)).map_err(Failure::input)?;
        let Ok(parsed) = text.parse::<Publication>() else {
            bail!(Failure::input(
                "`publish_on` is not `all`, a host, or KEY=VALUE"
            ));
        };
        *publication = parsed;
    }
    Ok(())
}

/// Returns the definition of a volume. An existing volume keeps each property that the file does not name.
fn define_volume(
    volume: &Volume,
    known: Option<&VolumeView>,
    service: &Service,
    vm: &VmDefinition,
) -> Result<VolumeDefinition, Failure> {
    let name = volume.name.in_project(&vm.name.project_name());
    let mut definition = match known {
        Some(view) => view.definition(),
        None if volume.is_external => {
            let reason = format!(
                "{}: the external volume {name} does not exist",
                volume.position
            );
            let next_step =
                format!("run `blixard volume create {name} --size SIZE`; nothing was changed");
            return Err(Failure::new(FailureKind::NotFound, reason).next_step(next_step));
        }
        None => {
            let mut new =
                VolumeDefinition::new(name, service.volume_size.unwrap_or(VOLUME_SIZE_DEFAULT));
            new.pool = vm.pool.clone();
            new
        }
    };

    if let Some(least) = service.volume_size {
        definition.size = definition.size.max(least);
    }
    definition.size = volume.size.unwrap_or(definition.size);
    definition.replicas = volume.replicas.unwrap_or(definition.replicas);
    if let Some(pool) = &volume.pool {
        definition.pool = pool.clone();
    }
    Ok(definition)
}

/// Returns a warning if an existing service does not run. `docker compose up` would start it, and apply does not.
pub(super) async fn warning_about_state(
    cluster: &ClusterClient,
    name: &VmName,
) -> anyhow::Result<Option<String>> {
    let vm = cluster
        .patiently(async |client| client.vm(name).await)
        .await?;
    let state = match (vm.desired.power, vm.settled()) {
        (Power::Off, _) => "is stopped",
        (Power::On, Some(Err(_))) => "had failed before this apply",
        (Power::On, _) => return Ok(None),
    };
    Ok(Some(format!(
        "it {state}; `blixard vm start {name}` starts it"
    )))
}

/// Returns true if a running service gets one of these changes only by a restart.
pub(super) fn needs_restart(differences: &[Difference]) -> bool {
    let mut differences = differences.iter();
    differences.any(|difference| difference.applies == Applies::NextStart)
}

/// Prepares the differences of a service for people: it hides values, and announces the restart.
pub(super) fn describe(differences: &mut [Difference]) {
    for difference in differences {
        if HIDDEN_PROPERTIES.contains(&difference.property.as_str()) {
            difference.from = "old value".to_owned();
            difference.to = "new value".to_owned();
        }
        if difference.applies == Applies::NextStart {
            difference.note = Some("apply restarts a running service".to_owned());
        }
    }
}

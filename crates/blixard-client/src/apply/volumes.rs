//! Plans and writes the volumes of a file. They come before the VMs that list them.

use anyhow::Context;
use blixard_api::{PutVolume, VolumeView};
use blixard_core::{ImageName, VolumeDefinition};
use serde::Serialize;

use super::file::ClusterFile;
use super::teams::TeamSteps;
use crate::cluster::ClusterClient;

/// A volume that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct VolumeStep {
    #[serde(flatten)]
    pub(super) definition: VolumeDefinition,
    pub(super) is_new: bool,
    /// True if the request has to name the pool. Otherwise it names none, because nodes of earlier releases refuse a
    /// request with a pool.
    #[serde(skip)]
    changes_pool: bool,
    #[serde(skip)]
    position: String,
}

/// Returns the volumes of a file that differ from the cluster's, after the node has checked those that need
/// none of the `missing` images.
pub(super) async fn plan(
    cluster: &ClusterClient,
    file: &ClusterFile,
    missing: &[ImageName],
    teams: &TeamSteps,
    missing_pools: &[&str],
) -> anyhow::Result<Vec<VolumeStep>> {
    if file.volumes.is_empty() {
        return Ok(Vec::new());
    }
    let present = cluster
        .in_project(None)
        .patiently(async |client| client.volumes().await)
        .await?;

    let mut steps = Vec::new();
    for wanted in &file.volumes {
        let known = present
            .iter()
            .find(|view| view.name == wanted.value.name)
            .map(VolumeView::definition);
        let mut definition = wanted.value.clone();
        if known.is_some() {
            // The image gives a volume only its first content.
            definition.image = None;
        }
        if known.as_ref() != Some(&definition) {
            let present_pool = known
                .as_ref()
                .map(|volume| volume.pool.clone())
                .unwrap_or_default();
            let step = VolumeStep {
                changes_pool: definition.pool != present_pool,
                definition,
                is_new: known.is_none(),
                position: file.position_of_volume(wanted),
            };
            let lacks_image = step
                .definition
                .image
                .as_ref()
                .is_some_and(|image| missing.contains(image));
            let lacks_pool = missing_pools.contains(&step.definition.pool.as_str());
            if !lacks_image && !lacks_pool && !teams.changes_project(step.definition.name.project())
            {
                write(cluster, std::slice::from_ref(&step), true).await?;
            }
            steps.push(step);
        }
    }
    Ok(steps)
}

pub(super) async fn write(
    cluster: &ClusterClient,
    steps: &[VolumeStep],
    dry_run: bool,
) -> anyhow::Result<()> {
    for VolumeStep {
        definition:
            VolumeDefinition {
                name,
                size,
                replicas,
                image,
                pool,
                ..
            },
        changes_pool,
        position,
        ..
    } in steps
    {
        let mut request = PutVolume::default();
        request.image.clone_from(image);
        request.size = Some(*size);
        request.replicas = Some(*replicas);
        if *changes_pool {
            request.pool = Some(pool.clone());
        }
        request.dry_run = dry_run;
        let written = cluster
            .patiently(async |client| client.put_volume(name, &request).await)
            .await;
        written.with_context(|| format!("{position}: volume {name}"))?;
    }
    Ok(())
}

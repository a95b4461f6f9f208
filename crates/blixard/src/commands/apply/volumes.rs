//! Plans and writes the volumes of a file. They come before the VMs that list them.

use anyhow::Context;
use blixard_api::{Client, PutVolume, VolumeView};
use blixard_core::{ImageName, VolumeDefinition};
use serde::Serialize;

use super::super::vm::retry::{RETRY_TIMEOUT, retry};
use super::file::Source;
use super::teams::TeamSteps;

/// A volume that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct VolumeStep {
    #[serde(flatten)]
    pub(super) definition: VolumeDefinition,
    pub(super) is_new: bool,
    /// Nodes of earlier releases refuse a request that names a pool.
    #[serde(skip)]
    changes_pool: bool,
    #[serde(skip)]
    position: String,
}

/// Returns the volumes of a file that differ from the cluster's, after the node has checked those that need
/// none of the `missing` images.
pub(super) async fn plan(
    client: &Client,
    source: &Source,
    missing: &[ImageName],
    teams: &TeamSteps,
    missing_pools: &[&str],
) -> anyhow::Result<Vec<VolumeStep>> {
    if source.volumes.is_empty() {
        return Ok(Vec::new());
    }
    let present = retry(
        &mut client.clone().in_project(None),
        RETRY_TIMEOUT,
        "the cluster",
        async |client| client.volumes().await,
    )
    .await?;

    let mut steps = Vec::new();
    for wanted in &source.volumes {
        let known = present
            .iter()
            .find(|view| view.name == wanted.value.name)
            .map(VolumeView::definition);
        let mut definition = wanted.value.clone();
        definition.image = definition.image.filter(|_| known.is_none());
        if known.as_ref() != Some(&definition) {
            let present_pool = known.as_ref().map(|it| it.pool.clone()).unwrap_or_default();
            let step = VolumeStep {
                changes_pool: definition.pool != present_pool,
                definition,
                is_new: known.is_none(),
                position: source.position(wanted.referenced),
            };
            if step
                .definition
                .image
                .as_ref()
                .is_none_or(|image| !missing.contains(image))
                && !missing_pools.contains(&step.definition.pool.as_str())
                && !teams.changes_project(step.definition.name.project())
            {
                write(client, std::slice::from_ref(&step), true).await?;
            }
            steps.push(step);
        }
    }
    Ok(steps)
}

pub(super) async fn write(
    client: &Client,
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
        request.pool = changes_pool.then(|| pool.clone());
        request.dry_run = dry_run;
        let put = async |client: &Client| client.put_volume(name, &request).await;
        let written = retry(&mut client.clone(), RETRY_TIMEOUT, "the cluster", put).await;
        written.with_context(|| format!("{position}: volume {name}"))?;
    }
    Ok(())
}

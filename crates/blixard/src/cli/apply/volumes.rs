//! Plans and writes the volumes of a file. They come before the VMs that list them.

use anyhow::Context;
use blixard_api::{Client, PutVolume, VolumeView};
use blixard_core::VolumeDefinition;
use serde::Serialize;

use super::super::vm::retry::{RETRY_TIMEOUT, retry};
use super::file::Source;

/// A volume that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct VolumeStep {
    #[serde(flatten)]
    pub(super) definition: VolumeDefinition,
    pub(super) is_new: bool,
    #[serde(skip)]
    position: String,
}

/// Returns the volumes of a file that differ from the cluster's, after the node has checked them.
pub(super) async fn plan(client: &Client, source: &Source) -> anyhow::Result<Vec<VolumeStep>> {
    if source.volumes.is_empty() {
        return Ok(Vec::new());
    }
    let present =
        retry(&mut client.clone(), RETRY_TIMEOUT, "the cluster", async |client| client.volumes().await).await?;

    let mut steps = Vec::new();
    for wanted in &source.volumes {
        let known = present.iter().find(|view| view.name == wanted.value.name).map(VolumeView::definition);
        if known.as_ref() != Some(&wanted.value) {
            let position = source.position(wanted.referenced);
            steps.push(VolumeStep { definition: wanted.value.clone(), is_new: known.is_none(), position });
        }
    }
    write(client, &steps, true).await.map(|()| steps)
}

pub(super) async fn write(client: &Client, steps: &[VolumeStep], dry_run: bool) -> anyhow::Result<()> {
    for VolumeStep { definition: VolumeDefinition { name, size, replicas, .. }, position, .. } in steps {
        let mut request = PutVolume::default();
        (request.size, request.replicas, request.dry_run) = (Some(*size), Some(*replicas), dry_run);
        let put = async |client: &Client| client.put_volume(name, &request).await;
        let written = retry(&mut client.clone(), RETRY_TIMEOUT, "the cluster", put).await;
        written.with_context(|| format!("{position}: volume {name}"))?;
    }
    Ok(())
}

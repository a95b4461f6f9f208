//! Plans and writes the LANs of a file. They come before the VMs that have cards in them.

use anyhow::Context;
use blixard_api::{LanView, PutLan};
use blixard_core::LanDefinition;
use blixard_core::limits::LANS_MAX;
use serde::Serialize;

use super::check_count;
use super::file::ClusterFile;
use crate::cluster::ClusterClient;
use crate::network::wait_for_bridge;

/// A LAN that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct NetworkStep {
    #[serde(flatten)]
    pub(super) definition: LanDefinition,
    pub(super) is_new: bool,
    #[serde(skip)]
    position: String,
}

/// Returns the LANs of a file that differ from the cluster's, after the node has checked them.
pub(super) async fn plan(
    cluster: &ClusterClient,
    file: &ClusterFile,
) -> anyhow::Result<Vec<NetworkStep>> {
    if file.networks.is_empty() {
        return Ok(Vec::new());
    }
    let present = cluster
        .patiently(async |client| client.lans().await)
        .await?;

    let mut steps = Vec::new();
    for wanted in &file.networks {
        let known = present
            .iter()
            .find(|view| view.name == wanted.value.name)
            .map(LanView::definition);
        if known.as_ref() != Some(&wanted.value) {
            let position = file.position(wanted.referenced);
            steps.push(NetworkStep {
                definition: wanted.value.clone(),
                is_new: known.is_none(),
                position,
            });
        }
    }
    let added = steps.iter().filter(|step| step.is_new).count();
    check_count(present.len() + added, LANS_MAX, "networks")?;
    write(cluster, &steps, true).await?;
    Ok(steps)
}

pub(super) async fn write(
    cluster: &ClusterClient,
    steps: &[NetworkStep],
    dry_run: bool,
) -> anyhow::Result<()> {
    for NetworkStep {
        definition,
        position,
        ..
    } in steps
    {
        let request = PutLan::new(definition, dry_run);
        let written = cluster
            .patiently(async |client| client.put_lan(&definition.name, &request).await)
            .await;
        let view = written.with_context(|| format!("{position}: network {}", definition.name))?;
        if !dry_run {
            wait_for_bridge(cluster, view).await?;
        }
    }
    Ok(())
}

//! Plans and writes the LANs of a file. They come before the VMs that have cards in them.

use anyhow::Context;
use blixard_api::{Client, LanView, PutLan};
use blixard_core::LanDefinition;
use blixard_core::limits::LANS_MAX;
use serde::Serialize;

use super::super::net::wait_for_bridge;
use super::super::vm::retry::{RETRY_TIMEOUT, retry};
use super::check_count;
use super::file::Source;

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
pub(super) async fn plan(client: &Client, source: &Source) -> anyhow::Result<Vec<NetworkStep>> {
    if source.networks.is_empty() {
        return Ok(Vec::new());
    }
    let present = retry(
        &mut client.clone(),
        RETRY_TIMEOUT,
        "the cluster",
        async |client| client.lans().await,
    )
    .await?;

    let mut steps = Vec::new();
    for wanted in &source.networks {
        let known = present
            .iter()
            .find(|view| view.name == wanted.value.name)
            .map(LanView::definition);
        if known.as_ref() != Some(&wanted.value) {
            let position = source.position(wanted.referenced);
            steps.push(NetworkStep {
                definition: wanted.value.clone(),
                is_new: known.is_none(),
                position,
            });
        }
    }
    let added = steps.iter().filter(|step| step.is_new).count();
    check_count(present.len() + added, LANS_MAX, "networks")?;
    write(client, &steps, true).await.map(|()| steps)
}

pub(super) async fn write(
    client: &Client,
    steps: &[NetworkStep],
    dry_run: bool,
) -> anyhow::Result<()> {
    for NetworkStep {
        definition,
        position,
        ..
    } in steps
    {
        let put = async |client: &Client| {
            client
                .put_lan(&definition.name, &PutLan::new(definition, dry_run))
                .await
        };
        let written = retry(&mut client.clone(), RETRY_TIMEOUT, "the cluster", put).await;
        let view = written.with_context(|| format!("{position}: network {}", definition.name))?;
        if !dry_run {
            wait_for_bridge(client, view).await?;
        }
    }
    Ok(())
}

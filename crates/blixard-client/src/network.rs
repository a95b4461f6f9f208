//! Waits until a node has the bridge of a new LAN.

use std::time::Duration;

use blixard_api::LanView;
use blixard_core::LanName;
use tokio::time::Instant;

use crate::cluster::{ClusterClient, Progress};
use crate::text::clean;

/// Time in which nodes report that they have the bridge of a new LAN, and the interval of checks.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(200);
/// Nodes that are asked why they cannot use a LAN.
const ASKED_MAX: usize = 5;

/// Waits until a node can use a new LAN. If no node can, reports why.
pub async fn wait_for_bridge(
    cluster: &ClusterClient,
    mut view: LanView,
) -> anyhow::Result<LanView> {
    let name = view.name.clone();
    let begun = Instant::now();
    while view.nodes.is_empty() && begun.elapsed() < REPORT_TIMEOUT {
        tokio::time::sleep(POLL).await;
        let lans = cluster.client.lans().await?;
        if let Some(newer) = lans.into_iter().find(|lan| lan.name == name) {
            view = newer;
        }
    }
    if view.nodes.is_empty() {
        report_unusable(cluster, &name).await?;
    }
    Ok(view)
}

async fn report_unusable(cluster: &ClusterClient, lan: &LanName) -> anyhow::Result<()> {
    let warning = format!("warning: no host can use network {lan} yet, so its VMs will wait");
    cluster.report(Progress::Note(&warning));

    let client = &cluster.client;
    let nodes = client.cluster_without_digest(true).await?.nodes;
    let requests = nodes
        .iter()
        .take(ASKED_MAX)
        .map(async |node| (node.id, client.router(Some(node.id)).await));
    for (node, answer) in futures::future::join_all(requests).await {
        if let Ok(router) = answer
            && let Some(reason) = router.unusable_lans.get(lan)
        {
            cluster.report(Progress::Note(&format!("node {node}: {}", clean(reason))));
        }
    }
    Ok(())
}

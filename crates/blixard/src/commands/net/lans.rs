//! Creates, lists and deletes LANs.

use std::time::Duration;

use blixard_api::{Client, LanView, PutLan};
use blixard_core::{LanDefinition, LanName};
use tokio::time::Instant;

use crate::support::hosts;
use crate::support::listing;
use crate::support::output::{self, Output, Table};

/// Time in which nodes report that they have the bridge of a new LAN, and the interval of checks.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(200);
/// Nodes that are asked why they cannot use a LAN.
const ASKED_MAX: usize = 5;

pub(super) async fn create(
    client: &Client,
    lan: &LanDefinition,
    output: Output,
) -> anyhow::Result<()> {
    let view = wait_for_bridge(
        client,
        client.put_lan(&lan.name, &PutLan::new(lan, false)).await?,
    )
    .await?;
    let text = format!("network {} has {lan}. Add a VM: `--net {0}`\n", view.name);
    output.show(&view, |_| text, |view| vec![view.name.clone()])
}

/// Waits until a node can use a new LAN. If no node can, says why.
pub(in crate::commands) async fn wait_for_bridge(
    client: &Client,
    mut view: LanView,
) -> anyhow::Result<LanView> {
    let lan = view.definition();
    let begun = Instant::now();
    while view.nodes.is_empty() && begun.elapsed() < REPORT_TIMEOUT {
        tokio::time::sleep(POLL).await;
        view = client
            .lans()
            .await?
            .into_iter()
            .find(|listed| listed.name == lan.name)
            .unwrap_or(view);
    }

    if view.nodes.is_empty() {
        output::note(&format!(
            "warning: no node can use network {} yet, so its VMs will wait",
            lan.name
        ));
        let nodes = client.cluster_without_digest(true).await?.nodes;
        let asked = nodes
            .iter()
            .take(ASKED_MAX)
            .map(async |node| (node.id, client.router(Some(node.id)).await));
        for (node, router) in futures::future::join_all(asked).await {
            if let Ok(mut router) = router
                && let Some(reason) = router.unusable_lans.remove(&lan.name)
            {
                output::note(&format!("node {node}: {}", output::clean(&reason)));
            }
        }
    }
    Ok(view)
}

pub(super) async fn delete(
    client: &Client,
    names: &[LanName],
    output: Output,
) -> anyhow::Result<()> {
    let delete = async |name: &LanName| {
        client.delete_lan(name).await?;
        output.show(
            name,
            |_| format!("network {name} is deleted\n"),
            |_| vec![name],
        )
    };
    listing::for_each(names, delete).await
}

pub(super) const LANS: listing::Kind<LanView> = listing::Kind {
    noun: "network",
    list_command: "net list",
    name: |view| view.name.to_string(),
    table,
};

fn table(views: &[LanView]) -> Table {
    let mut table = Table::new(&["NAME", "BRIDGE", "VLAN", "HOSTS", "VMS"]);
    for view in views {
        table.row([
            &view.name,
            &view.bridge,
            &output::list(view.vlan),
            &hosts::names(&view.nodes),
            &output::list(&view.vms),
        ]);
    }
    table
}

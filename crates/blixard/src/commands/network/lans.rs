//! Creates, lists and deletes LANs.

use blixard_api::{Client, LanView, PutLan};
use blixard_client::internal::wait_for_bridge;
use blixard_core::{LanDefinition, LanName};

use crate::support::hosts;
use crate::support::listing;
use crate::support::output::{self, Output, Table};
use crate::support::retry::cluster_client;

pub(super) async fn create(
    client: &Client,
    lan: &LanDefinition,
    output: Output,
) -> anyhow::Result<()> {
    let created = client.put_lan(&lan.name, &PutLan::new(lan, false)).await?;
    let view = wait_for_bridge(&cluster_client(client), created).await?;
    let text = |view: &LanView| format!("LAN {} has {lan}. Add a VM: `--net {0}`\n", view.name);
    output.show(&view, text, |view| vec![view.name.clone()])
}

pub(super) async fn delete(
    client: &Client,
    names: &[LanName],
    output: Output,
) -> anyhow::Result<()> {
    let delete = async |name: &LanName| {
        client.delete_lan(name).await?;
        output.show(name, |_| format!("LAN {name} is deleted\n"), |_| vec![name])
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

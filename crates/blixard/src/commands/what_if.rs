//! `blixard cluster what-if`: says what the loss of nodes would do to their VMs.

use blixard_api::{Client, WhatIfView, WhatIfVm};
use clap::Args;

use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Arguments of `blixard cluster what-if`.
#[derive(Debug, Args)]
pub(super) struct WhatIf {
    /// Assume the loss of this host, or of all hosts of this zone. May be repeated.
    #[arg(long, value_name = "HOST|ZONE", required = true)]
    lose: Vec<String>,
    #[command(flatten)]
    output: Output,
}

impl WhatIf {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let cluster = client.cluster_without_digest(true).await?;
        let directory = hosts::load(client).await?;

        // Replaces the names of hosts by node numbers. A word that names both a host and a zone means the zone, as in
        // earlier releases.
        let mut lose = Vec::new();
        for word in self.lose {
            let mut zones = cluster.zones.iter();
            let is_zone = zones.any(|zone| zone.name.as_ref() == Some(&word));
            match directory.find(&word) {
                Ok(node) if !is_zone && word.parse::<u64>().is_err() => lose.push(node.to_string()),
                _ => lose.push(word),
            }
        }
        self.output
            .show(&client.what_if(&lose).await?, text, staying_down)
    }
}

fn staying_down(view: &WhatIfView) -> Vec<blixard_core::VmName> {
    view.vms
        .iter()
        .filter(|vm| vm.to.is_none())
        .map(|vm| vm.name.clone())
        .collect()
}

fn text(view: &WhatIfView) -> String {
    let nodes = output::list(view.lost.iter().map(hosts::mention));
    let moving = view.vms.iter().filter(|vm| vm.to.is_some()).count();
    let mut text = format!(
        "without {nodes}: {moving} of {} running VMs would restart elsewhere\n",
        view.vms.len()
    );
    if !view.has_majority {
        text.push_str(
            "no majority of the voters would be left: guests with HA would pause on all hosts\n",
        );
    }
    if view.vms.is_empty() {
        return text;
    }

    let mut table = Table::new(&["VM", "HOST", "PRIORITY", "TO", "LOSES", "WHY NOT"]);
    for vm in &view.vms {
        let to = match vm.to {
            Some(node) => hosts::name(node),
            None => "stays down".to_owned(),
        };
        table.row([
            &vm.name,
            &hosts::name(vm.node),
            &vm.priority,
            &to,
            &loss(vm),
            &output::sentence(vm.reason.as_deref().unwrap_or_default()),
        ]);
    }
    format!("{text}\n{}", table.render())
}

fn loss(vm: &WhatIfVm) -> String {
    match (vm.loss_ms, vm.loss_bytes) {
        (None, _) => String::new(),
        _ if vm.is_in_sync => "no flushed write".to_owned(),
        (Some(0), _) => "nothing".to_owned(),
        (Some(ms), None) => output::span(ms),
        (Some(ms), Some(bytes)) => format!("{}, {}", output::span(ms), output::bytes(bytes)),
    }
}

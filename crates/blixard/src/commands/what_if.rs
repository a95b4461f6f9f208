//! `blixard cluster what-if`: says what the loss of nodes would do to their VMs.

use blixard_api::{Client, WhatIfView, WhatIfVm};
use clap::Args;

use crate::support::output::{self, Output, Table};

/// Arguments of `blixard cluster what-if`.
#[derive(Debug, Args)]
pub(super) struct WhatIf {
    /// Assume the loss of this node, or of all nodes of this zone. May be repeated.
    #[arg(long, value_name = "NODE|ZONE", required = true)]
    lose: Vec<String>,
    #[command(flatten)]
    output: Output,
}

impl WhatIf {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let staying_down = |view: &WhatIfView| {
            view.vms
                .iter()
                .filter(|vm| vm.to.is_none())
                .map(|vm| vm.name.clone())
                .collect()
        };
        self.output
            .show(&client.what_if(&self.lose).await?, text, staying_down)
    }
}

fn text(view: &WhatIfView) -> String {
    let nodes = output::list(&view.lost);
    let moving = view.vms.iter().filter(|vm| vm.to.is_some()).count();
    let mut text = format!(
        "without node {nodes}: {moving} of {} running VMs would restart elsewhere\n",
        view.vms.len()
    );
    if !view.has_majority {
        text.push_str(
            "no majority of the voters would be left: protected guests on all nodes would pause\n",
        );
    }
    if view.vms.is_empty() {
        return text;
    }

    let mut table = Table::new(&["VM", "NODE", "PRIORITY", "TO", "LOSES", "WHY NOT"]);
    for vm in &view.vms {
        let to = vm
            .to
            .map_or_else(|| "stays down".to_owned(), |node| node.to_string());
        table.row([
            &vm.name,
            &vm.node,
            &vm.priority,
            &to,
            &loss(vm),
            &vm.reason.as_deref().unwrap_or_default(),
        ]);
    }
    format!("{text}\n{}", table.render())
}

fn loss(vm: &WhatIfVm) -> String {
    match (vm.loss_ms, vm.loss_bytes) {
        (None, _) => String::new(),
        (Some(0), _) => "nothing".to_owned(),
        (Some(ms), None) => output::span(ms),
        (Some(ms), Some(bytes)) => format!("{}, {}", output::span(ms), output::bytes(bytes)),
    }
}

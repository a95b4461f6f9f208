//! Commands for a host that belongs to no cluster yet: find clusters, and check whether one would accept this host.

use std::time::Duration;

use blixard_transport::{Neighbour, look_around};
use clap::Subcommand;

use super::local;
use crate::support::output::{self, Output, Table};

/// Time limit for answers. Nodes answer within a second, and are asked twice in this time.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2500);

/// Commands of `blixard cluster` that need no cluster.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the clusters and hosts that answer on the local network, by mDNS. This needs no cluster and no key.
    #[command(after_help = "Examples:
  blixard cluster discover
  blixard cluster discover -o json

A host does not answer if enable_mdns_discovery or p2p_enabled is off, or if it listens only on loopback. To join a cluster, you \
need a ticket from `blixard cluster token create`.")]
    Discover {
        #[command(flatten)]
        output: Output,
    },
    /// Check whether a cluster would accept this host, without joining. Takes the arguments of `blixard node`.
    #[command(after_help = "Examples:
  blixard cluster join --id 3 --join TICKET
  blixard cluster join --id 3 --peers dns:cluster.example.org --explain
  blixard cluster join --config /etc/blixard/blixard.toml --explain       also for a member that cannot reconnect

--explain shows each discovery method in the order of use, the addresses that it finds, and the answers of the hosts there. The \
command changes nothing: `blixard node` joins.")]
    Join(Box<local::JoinArgs>),
}

/// Runs the command.
pub(super) async fn run(verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Discover { output } => discover(output).await,
        Verb::Join(arguments) => local::join(*arguments).await,
    }
}

async fn discover(output: Output) -> anyhow::Result<()> {
    let found = look_around(ANSWER_TIMEOUT).await?;
    output.show(
        &found,
        |found| neighbours(found),
        |found| found.iter().map(|node| node.endpoint_id).collect(),
    )?;
    if found.is_empty() {
        output::note("no host answers on the local network");
    }
    Ok(())
}

fn neighbours(found: &[Neighbour]) -> String {
    let mut table = Table::new(&["CLUSTER", "NODE", "KEY", "ADDRESSES"]);
    for node in found {
        let addresses = output::list(node.addresses.iter());
        table.row([
            &node.cluster_id.short(),
            &node.node_id,
            &node.endpoint_id.short(),
            &addresses,
        ]);
    }
    table.render()
}

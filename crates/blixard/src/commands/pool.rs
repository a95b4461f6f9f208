//! `blixard pool`: the folders of hosts in which disks live.

use blixard_api::{Client, DiskPoolView, PoolMoveView, PoolView, PutPool};
use blixard_core::{NodeId, PoolName};
use clap::Subcommand;

use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, listing};

/// Commands of `blixard pool`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Add a folder of a host as a pool. A replica is stored in the pool of the same name on another host.
    #[command(after_help = "Examples:
  blixard pool add fast /mnt/nvme/blixard --host rack
  blixard vm create db --image debian --pool fast")]
    Add {
        /// The name of the pool.
        #[arg(value_name = "POOL")]
        name: PoolName,
        /// The folder on the host. Its file system must be mounted.
        #[arg(value_name = "FOLDER")]
        path: String,
        /// Adopt the disks that another cluster has left in the folder. That cluster must no longer use them.
        #[arg(long)]
        adopt: bool,
        /// The host that has the folder.
        #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
        host: NodeId,
        #[command(flatten)]
        output: Output,
    },
    /// List the pools, and their space.
    #[command(after_help = "Examples:
  blixard pool list
  blixard pool list --host rack")]
    List {
        /// List only the pools of this host.
        #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
        host: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the pools of one name on all hosts.
    #[command(after_help = "Examples:
  blixard pool show fast")]
    Show {
        /// The name of the pool.
        #[arg(value_name = "POOL")]
        name: PoolName,
        #[command(flatten)]
        output: Output,
    },
    /// Remove empty pools from a host. No file is deleted.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard pool remove fast --host rack"
    )]
    Remove {
        /// The names of the pools.
        #[arg(value_name = "POOL", required = true)]
        names: Vec<PoolName>,
        /// The host that has the pools.
        #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
        host: NodeId,
        /// Remove a pool that still has disks, because its file system is gone for good.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

const POOLS: listing::Kind<PoolView> = listing::Kind {
    noun: "pool",
    list_command: "pool list",
    name: |view| view.name.to_string(),
    table,
};

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Add {
            name,
            path,
            adopt,
            host,
            output,
        } => {
            let mut request = PutPool::new(path, false);
            request.adopt = adopt;
            add(client, &name, &request, host, output).await
        }
        Verb::List { host, output } => {
            let mut pools = client.pools().await?;
            if let Some(host) = host {
                pools.retain(|pool| pool.node == host);
            }
            POOLS.list(&pools, output)
        }
        Verb::Show { name, output } => {
            let mut pools = client.pools().await?;
            pools.retain(|pool| pool.name == name);
            if pools.is_empty() {
                return Err(POOLS.missing(name.as_str()).into());
            }
            POOLS.list(&pools, output)
        }
        Verb::Remove {
            names,
            host,
            force,
            confirmation,
            output,
        } => {
            let remove = async |name: PoolName| {
                if force {
                    let host = hosts::name(host);
                    let question =
                        format!("This gives up the disks in pool {name} of {host}. Remove?");
                    confirmation.ask(&question).await?;
                }
                client.delete_pool(host, &name, force).await?;
                let text = format!(
                    "pool {name} is removed from {}; its folder stays\n",
                    hosts::mention(host)
                );
                output.show(&name, |_| text, |_| vec![&name])
            };
            listing::for_each(names, remove).await
        }
    })
    .await
}

async fn add(
    client: &Client,
    name: &PoolName,
    request: &PutPool,
    host: NodeId,
    output: Output,
) -> anyhow::Result<()> {
    let view = client.put_pool(host, name, request).await?;
    let view = view.ok_or_else(|| POOLS.missing(name.as_str()))?;
    if let Some(warning) = &view.warning {
        output::note(&format!("warning: {}", output::sentence(warning)));
    }

    let size = output::mebibytes(view.size_mib);
    let found = view.found.as_ref().map(describe_found).unwrap_or_default();
    let text = format!(
        "{} has pool {name} with {size}. Put a disk into it: `--pool {name}`\n{found}",
        hosts::mention(host)
    );
    output.show(&view, |_| text, |_| vec![name])
}

fn describe_found(found: &blixard_api::FoundDisks) -> String {
    let mut text = String::new();
    if !found.taken.is_empty() {
        text += &format!(
            "The pool has found {}. `blixard vm recover NAME` brings a VM back. For a volume without a VM, run `blixard trash restore NAME`.\n",
            output::list(&found.taken)
        );
    }
    if !found.foreign.is_empty() {
        text += &format!(
            "The folder has {} of another cluster. If that cluster is gone, run this command again with --adopt.\n",
            output::list(&found.foreign)
        );
    }
    for node in &found.hosts {
        text += &format!(
            "Note: {} has a pool in this folder. If that host is gone for good, remove it, and \
             run this command again.\n",
            hosts::mention(node)
        );
    }
    text
}

fn table(views: &[PoolView]) -> Table {
    let mut table = Table::new(&["NAME", "HOST", "SIZE", "FREE", "RESERVED", "PATH", "STATE"]);
    for view in views {
        let [reserved, allocatable] =
            [view.reserved_mib, view.allocatable_mib].map(output::mebibytes);
        let state = match &view.problem {
            Some(problem) => format!("unavailable: {}", output::sentence(problem)),
            None => "ok".to_owned(),
        };
        table.row([
            &view.name,
            &hosts::name(view.node),
            &output::mebibytes(view.size_mib),
            &output::list(view.free_mib.map(output::mebibytes)),
            &format!("{reserved} of {allocatable}"),
            &view.path.as_deref().unwrap_or("data directory"),
            &state,
        ]);
    }
    table
}

/// Describes the pool of a disk, with the copies that are not there yet.
pub(super) fn disk_text(view: &DiskPoolView) -> String {
    let mut parts = vec![view.name.to_string()];
    parts.extend(view.problem.as_ref().map(output::sentence));
    parts.extend(view.moves.iter().map(move_text));
    parts.join("; ")
}

fn move_text(view: &PoolMoveView) -> String {
    let from = match &view.from {
        Some(pool) => pool.as_str(),
        None => "a removed pool",
    };
    let progress = match (&view.failure, view.percent) {
        (Some(failure), _) => output::sentence(failure),
        (None, Some(percent)) => format!("{percent} % moved"),
        (None, None) => "waiting".to_owned(),
    };
    format!("on {} still in {from} ({progress})", hosts::name(view.node))
}

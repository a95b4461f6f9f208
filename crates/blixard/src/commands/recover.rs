//! `blixard cluster recover`: restores a cluster that has lost the majority of its voters.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use blixard_api::{Client, ClientError, RecoveryView};
use blixard_core::NodeId;
use clap::Args;

use crate::failure::{Exit, Failure};
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Time limit for the remaining node to become leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the state of the cluster is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Arguments of `blixard cluster recover`.
#[derive(Debug, Args)]
pub(super) struct Recover {
    /// The hosts that are destroyed or switched off for good. Default: all hosts that do not answer.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = hosts::parse)]
    lost: Option<Vec<NodeId>>,
    /// Skip the confirmation. Requires --lost.
    #[arg(long, requires = "lost", conflicts_with = "dry_run")]
    yes: bool,
    /// Only show the consequences, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(client: &Client, recover: Recover) -> anyhow::Result<()> {
    let Recover {
        lost,
        yes,
        dry_run,
        output,
    } = recover;
    let plan = client.recovery(lost.as_deref()).await?;
    if dry_run {
        return output.show(&plan, text, lost_names);
    }

    output::note(&text(&plan));
    let lost: BTreeSet<NodeId> = plan.lost.iter().map(|node| node.id).collect();
    if !yes {
        confirm(&lost)?;
    }

    match client
        .recover(&lost.iter().copied().collect::<Vec<_>>())
        .await
    {
        // The connection breaks if the node that answered is the one that restarts.
        Ok(_) | Err(ClientError::Lost(_)) => {}
        Err(error) => return Err(error.into()),
    }

    let deadline = Instant::now() + LEADER_TIMEOUT;
    let leader = loop {
        match client.cluster_without_digest(false).await {
            Ok(view)
                if !view.nodes.iter().any(|node| lost.contains(&node.id))
                    && view.leader.is_some() =>
            {
                break view.leader;
            }
            _ if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            _ => {
                let message = format!(
                    "{} is not the leader after {} s",
                    hosts::mention(plan.node),
                    LEADER_TIMEOUT.as_secs()
                );
                let next_step = "check its log, and run this again: a recovery takes effect completely or not at all";
                return Err(Failure::new(Exit::WaitFailed, message)
                    .next_step(next_step)
                    .into());
            }
        }
    };

    let leader = leader.unwrap_or(plan.node);
    output.show(
        &plan,
        |_| {
            format!("the cluster is recovered: {} is the leader. Lost hosts can join again with an empty data directory and a \
                 ticket from `blixard cluster token create`\n", hosts::mention(leader))
        },
        lost_names,
    )
}

fn lost_names(plan: &RecoveryView) -> Vec<NodeId> {
    plan.lost.iter().map(|node| node.id).collect()
}

/// Asks the user to confirm by typing the numbers of the lost nodes.
fn confirm(lost: &BTreeSet<NodeId>) -> anyhow::Result<()> {
    let named = output::list(lost);
    if !io::stdin().is_terminal() {
        let next_step = format!(
            "name them, and confirm: --lost {} --yes",
            named.replace(' ', "")
        );
        return Err(Failure::usage("name the hosts that are lost for good")
            .next_step(next_step)
            .into());
    }
    output::note(&format!(
        "These hosts must be destroyed, or switched off and never started again: a host that still runs continues to run its \n\
         VMs until it reaches this cluster. To confirm, type their numbers ({named}):"
    ));
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    if is_confirmed(lost, &line) {
        return Ok(());
    }
    let next_step = "to keep a host that is only stopped, name the others with --lost";
    Err(Failure::usage(format!(
        "nothing was changed: {:?} is not {named}",
        line.trim()
    ))
    .next_step(next_step)
    .into())
}

fn is_confirmed(lost: &BTreeSet<NodeId>, typed: &str) -> bool {
    let words = typed
        .split([',', ' '])
        .map(str::trim)
        .filter(|word| !word.is_empty());
    let typed: Result<BTreeSet<NodeId>, _> = words.map(str::parse).collect();
    // An empty line does not confirm.
    typed.is_ok_and(|typed| !typed.is_empty() && typed == *lost)
}

fn text(plan: &RecoveryView) -> String {
    let mut facts = Table::of_pairs();
    facts.row([
        &"reachable",
        &hosts::mention_all(plan.survivors.iter().copied()),
    ]);
    facts.row([
        &"continues with",
        &format!(
            "{}, which has the most recent log; the others follow it, and all keep their VMs",
            hosts::mention(plan.node)
        ),
    ]);
    for lost in &plan.lost {
        let vms = match lost.vms.as_slice() {
            [] => "it had no VMs".to_owned(),
            vms => format!(
                "these VMs lose their disks, unless `blixard vm recover` finds a copy: {}",
                output::list(vms)
            ),
        };
        facts.row([&"removes", &format!("{}: {vms}", hosts::mention(lost.id))]);
    }
    if !plan.lost_images.is_empty() {
        facts.row([
            &"lost images",
            &format!(
                "{} (no other host has a copy)",
                output::list(&plan.lost_images)
            ),
        ]);
    }
    if !plan.away.is_empty() {
        facts.row([
            &"keeps",
            &format!(
                "{}, which stay members and reconnect when they run",
                hosts::mention_all(plan.away.iter().copied())
            ),
        ]);
    }
    let age = match plan.last_change {
        Some(at) => format!("{} ago, ", output::age(at)),
        None => String::new(),
    };
    facts.row([
        &"last change",
        &format!("{age}at index {}", plan.last_index),
    ]);
    let changes = if plan.may_lose_changes {
        "may be lost: the unreachable hosts could have committed some without the others"
    } else {
        "none is lost: the reachable hosts have every acknowledged change"
    };
    facts.row([&"later changes", &changes]);
    facts.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_numbers_of_the_lost_nodes_confirm() {
        let lost = BTreeSet::from([NodeId(2), NodeId(3)]);
        for typed in ["2,3\n", "3 2", " 2, 3 "] {
            assert!(is_confirmed(&lost, typed), "{typed}");
        }
        for typed in ["", "\n", "yes", "2", "2,3,4", "2-3"] {
            assert!(!is_confirmed(&lost, typed), "{typed}");
        }
        assert!(!is_confirmed(&BTreeSet::new(), "\n"));
    }
}

//! `blixard host drain`, `cordon` and `uncordon`, and `blixard cluster rebalance`: move the VMs of whole hosts.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{BeginOperation, BeginRebalance, Client, DrainView, ErrorCode, PutCordon};
use blixard_core::{NodeId, PlannedMigration, VmName};
use clap::Args;

use super::operation::follow::{Followed, Follower};
use super::operation::released::{self, ReleasedWork};
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};
use crate::support::values;

/// Node of a command.
#[derive(Debug, Args)]
pub(super) struct OfNode {
    /// The name of the host, or the number of its node.
    #[arg(value_name = "HOST", value_parser = hosts::parse)]
    pub(super) node: NodeId,
    #[command(flatten)]
    pub(super) output: Output,
}

/// Arguments of `blixard host drain`.
#[derive(Debug, Args)]
pub(super) struct Drain {
    #[command(flatten)]
    of: OfNode,
    /// Shut down the guests that cannot move live, and boot them on their new hosts.
    #[arg(long)]
    cold: bool,
    /// Show the plan. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the drain has begun.
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
}

/// Arguments of `blixard cluster rebalance`.
#[derive(Debug, Args)]
pub(super) struct Rebalance {
    /// Show the plan. Change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Wait this long between two moves.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::duration)]
    pace: Duration,
    /// Return as soon as the rebalancing has begun, and print its operation.
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

impl OfNode {
    pub(super) async fn cordon(self, client: &Client) -> anyhow::Result<()> {
        let node = self.node;
        client.cordon(node, &PutCordon::default()).await?;
        let text = format!(
            "node {node} gets no more VMs and replicas, until `blixard host uncordon {}`\n",
            hosts::name(node)
        );
        self.output.show(
            &serde_json::json!({ "cordoned": node }),
            |_| text,
            |_| vec![node],
        )
    }

    pub(super) async fn uncordon(self, client: &Client) -> anyhow::Result<()> {
        let node = self.node;
        client.uncordon(node).await?;
        let text =
            format!("node {node} gets VMs again; `blixard cluster rebalance` moves some there\n");
        self.output.show(
            &serde_json::json!({ "uncordoned": node }),
            |_| text,
            |_| vec![node],
        )
    }
}

impl Drain {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let OfNode { node, output } = self.of;
        let view = match (self.dry_run, self.no_wait) {
            (true, _) => client.drain_plan(node, self.cold).await?,
            (_, true) => begin(client, node, self.cold).await?,
            _ => drain(client, node, self.cold).await?,
        };
        let empty = match view.is_draining {
            true => format!(
                "node {node} is empty, and gets no VMs until `blixard host uncordon {}`\n",
                hosts::name(node)
            ),
            false => format!("node {node} has nothing to move\n"),
        };
        output.show(
            &view,
            |view| {
                if view.moves.is_empty() {
                    empty
                } else {
                    table(&view.moves)
                }
            },
            |view| names(&view.moves),
        )
    }
}

async fn begin(client: &Client, node: NodeId, allows_cold: bool) -> anyhow::Result<DrainView> {
    let mut request = PutCordon::default();
    request.drains = true;
    request.allows_cold = allows_cold;
    client.cordon(node, &request).await?;
    Ok(client.drain_plan(node, allows_cold).await?)
}

/// Drains a node, and waits until it is empty. Fails with what cannot move.
pub(super) async fn drain(
    client: &Client,
    node: NodeId,
    allows_cold: bool,
) -> anyhow::Result<DrainView> {
    let mut follower = Follower::start(client).await?;
    let begun = begin(client, node, allows_cold).await?;
    if !begun.moves.is_empty() {
        output::note(table(&begun.moves).trim_end());
    }

    let followed = Followed::Released(begun.operation, ReleasedWork::Drain(node, allows_cold));
    let operation = follower.until(&followed, |_| false).await?;
    let view = follower.client().drain_plan(node, allows_cold).await?;
    if view.is_draining && !view.moves.is_empty() {
        output::note(table(&view.moves).trim_end());
        let message = format!("node {node} still has {}", output::list(names(&view.moves)));
        let failure = Failure::new(Exit::WaitFailed, message).code(ErrorCode::Conflict);
        bail!(failure.next_step(format!(
            "remove the reasons above, and run `blixard host drain {}` again",
            hosts::name(node)
        )));
    }
    if operation.failure.is_some() {
        follower.check(&operation)?;
    }
    Ok(view)
}

impl Rebalance {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let plan = client.rebalancing().await?;
        if plan.is_empty() {
            let text = "no move would improve the balance\n".to_owned();
            return self.output.show(&plan, |_| text, |plan| names(plan));
        }
        if self.dry_run {
            return self.output.show(&plan, |it| table(it), |it| names(it));
        }

        output::note(table(&plan).trim_end());
        let moving = plan.iter().filter(|line| line.to.is_some());
        let vms: Vec<VmName> = moving.filter_map(|line| line.name.parse().ok()).collect();
        if !vms.is_empty() {
            self.confirmation.ask("Move them?").await?;
        }
        let mut request = BeginRebalance::default();
        request.pace_ms = Some(u64::try_from(self.pace.as_millis()).unwrap_or(u64::MAX));
        request.vms = Some(vms);

        let mut follower = Follower::start(client).await?;
        follower.cancels = true;
        let request = BeginOperation::Rebalance(request);
        match client.begin_operation(&request).await {
            Ok(begun) if self.no_wait => {
                let id = begun.id;
                let text = format!(
                    "the rebalancing has begun; `blixard operation wait {id}` follows it\n"
                );
                return self.output.show(&begun, |_| text, |_| vec![id]);
            }
            Ok(begun) => drop(follower.until_success(&begun.id.into()).await?),
            Err(error) if error.needs_upgrade() && !self.no_wait => {
                released::rebalance(&mut follower, &plan, self.pace).await?;
            }
            Err(error) => return Err(error.into()),
        }
        self.output.show(
            &plan,
            |plan| format!("moved: {}\n", output::list(names(plan))),
            |plan| names(plan),
        )
    }
}

fn names(moves: &[PlannedMigration]) -> Vec<String> {
    moves.iter().map(|line| line.name.clone()).collect()
}

fn table(moves: &[PlannedMigration]) -> String {
    let mut table = Table::new(&["KIND", "NAME", "FROM", "TO", "HOW", "REASON"]);
    for line in moves {
        let to = line.to.map_or(
            if line.is_blocked() { "stays" } else { "waits" }.to_owned(),
            hosts::name,
        );
        let reasons = line
            .reason
            .iter()
            .chain(line.obstacle.as_ref().map(|obstacle| &obstacle.reason));
        let mode = line.mode.map(|mode| mode.to_string());
        let reasons = Vec::from_iter(reasons.cloned());
        table.row([
            &line.kind,
            &line.name,
            &hosts::name(line.from),
            &to,
            &mode.unwrap_or_default(),
            &reasons.join(", but "),
        ]);
    }
    table.render()
}

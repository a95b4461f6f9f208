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
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, values};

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
    host: OfNode,
    /// Shut down the guests that cannot migrate live, and boot them on their new hosts.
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
    /// Wait this long between two migrations.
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
            "{} gets no more VMs and replicas, until `blixard host uncordon {}`\n",
            hosts::mention(node),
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
        let text = format!(
            "{} accepts VMs again; `blixard cluster rebalance` migrates some there\n",
            hosts::mention(node)
        );
        self.output.show(
            &serde_json::json!({ "uncordoned": node }),
            |_| text,
            |_| vec![node],
        )
    }
}

impl Drain {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let OfNode { node, output } = self.host;
        let view = if self.dry_run {
            client.drain_plan(node, self.cold).await?
        } else if self.no_wait {
            begin(client, node, self.cold).await?
        } else {
            drain(client, node, self.cold).await?
        };
        output.show(
            &view,
            |view| drain_text(node, view),
            |view| names(&view.moves),
        )
    }
}

fn drain_text(node: NodeId, view: &DrainView) -> String {
    if !view.moves.is_empty() {
        return table(&view.moves);
    }
    if !view.is_draining {
        return format!("{} has nothing to move\n", hosts::mention(node));
    }
    format!(
        "{} is empty, and gets no VMs until `blixard host uncordon {}`\n",
        hosts::mention(node),
        hosts::name(node)
    )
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
        let message = format!(
            "{} still has {}",
            hosts::mention(node),
            output::list(names(&view.moves))
        );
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
            let text = "no migration would improve the balance\n".to_owned();
            return self.output.show(&plan, |_| text, |plan| names(plan));
        }
        if self.dry_run {
            return self
                .output
                .show(&plan, |plan| table(plan), |plan| names(plan));
        }

        output::note(table(&plan).trim_end());
        let moving = plan.iter().filter(|migration| migration.to.is_some());
        let vms: Vec<VmName> = moving
            .filter_map(|migration| migration.name.parse().ok())
            .collect();
        if !vms.is_empty() {
            self.confirmation.ask("Migrate these VMs?").await?;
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

fn names(migrations: &[PlannedMigration]) -> Vec<String> {
    migrations
        .iter()
        .map(|migration| migration.name.clone())
        .collect()
}

fn table(migrations: &[PlannedMigration]) -> String {
    let mut table = Table::new(&["KIND", "NAME", "FROM", "TO", "HOW", "REASON"]);
    for migration in migrations {
        let to = match migration.to {
            Some(node) => hosts::name(node),
            None if migration.is_blocked() => "stays".to_owned(),
            None => "waits".to_owned(),
        };
        let mode = migration.mode.map(|mode| mode.to_string());
        let mut reasons = Vec::from_iter(migration.reason.clone());
        if let Some(obstacle) = &migration.obstacle {
            reasons.push(obstacle.reason.clone());
        }
        table.row([
            &migration.kind,
            &migration.name,
            &hosts::name(migration.from),
            &to,
            &mode.unwrap_or_default(),
            &output::sentence(reasons.join(", but ")),
        ]);
    }
    table.render()
}

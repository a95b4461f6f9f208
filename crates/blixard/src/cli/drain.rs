//! `blixard cluster drain`, `cordon`, `uncordon` and `rebalance`: move the VMs of whole nodes.

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{Client, DrainView, Migrate, PutCordon};
use blixard_core::{NodeId, PlannedMove};
use clap::Args;

use super::confirmation::Confirmation;
use super::output::{self, Output, Table};
use super::progress::StatusLine;
use super::vm::migrate::{SILENCE_MAX, move_and_wait};
use super::{interrupt, values};
use crate::failure::{Exit, Failure};

const POLL: Duration = Duration::from_millis(250);

/// Node of a command.
#[derive(Debug, Args)]
pub(super) struct OfNode {
    /// The number of the node.
    #[arg(value_name = "NODE", value_parser = values::node_id)]
    node: NodeId,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard cluster drain`.
#[derive(Debug, Args)]
pub(super) struct Drain {
    #[command(flatten)]
    of: OfNode,
    /// Shut down the guests that cannot move live, and boot them on their new nodes.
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
            "node {node} gets no more VMs and replicas, until `blixard cluster uncordon {node}`\n"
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
                "node {node} is empty, and gets no VMs until `blixard cluster uncordon {node}`\n"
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
    (request.drains, request.allows_cold) = (true, allows_cold);
    client.cordon(node, &request).await?;
    Ok(client.drain_plan(node, allows_cold).await?)
}

/// Drains a node, and waits until it is empty. Fails with what cannot move.
pub(super) async fn drain(
    client: &Client,
    node: NodeId,
    allows_cold: bool,
) -> anyhow::Result<DrainView> {
    let interrupted = interrupt::listen()?;
    let (view, client) = (
        begin(client, node, allows_cold).await?,
        &client.with_members().await?,
    );
    if !view.moves.is_empty() {
        output::note(table(&view.moves).trim_end());
    }

    let continues = format!(
        "the drain continues; `blixard cluster drain {node}` waits for it, and `cluster uncordon {node}` ends it"
    );
    let view = tokio::select! {
        view = wait(client, node, allows_cold, view, &continues) => view?,
        () = interrupted => bail!(Failure::new(Exit::Interrupted, "interrupted").next_step(continues)),
    };
    if !view.is_draining {
        bail!(Failure::new(
            Exit::WaitFailed,
            format!("another request has ended the drain of node {node}")
        ));
    }
    if !view.moves.is_empty() {
        output::note(table(&view.moves).trim_end());
        let failure = Failure::new(
            Exit::WaitFailed,
            format!("node {node} still has {}", output::list(names(&view.moves))),
        );
        bail!(failure.next_step(format!(
            "remove the reasons above, and run `blixard cluster drain {node}` again"
        )));
    }
    Ok(view)
}

async fn wait(
    client: &Client,
    node: NodeId,
    allows_cold: bool,
    mut last: DrainView,
    continues: &str,
) -> anyhow::Result<DrainView> {
    let (line, mut heard_at, mut blocked_since) = (StatusLine::start(), Instant::now(), None);
    // A new leader counts nodes as silent until they have answered it.
    while last.is_draining
        && !last.moves.is_empty()
        && blocked_since.is_none_or(|since: Instant| since.elapsed() < POLL * 12)
    {
        tokio::time::sleep(POLL).await;
        let view = match client.drain_plan(node, allows_cold).await {
            Ok(view) => view,
            Err(error) if !error.is_passing() => return Err(error.into()),
            Err(error) if heard_at.elapsed() > SILENCE_MAX => {
                bail!(Failure::new(Exit::WaitFailed, error).next_step(continues))
            }
            Err(_) => continue,
        };

        let is_left = |old: &PlannedMove| {
            view.moves
                .iter()
                .any(|new| (new.kind, &new.name) == (old.kind, &old.name))
        };
        for (gone, to) in last
            .moves
            .iter()
            .filter(|old| !is_left(old))
            .filter_map(|old| Some((old, old.to?)))
        {
            output::note(&output::clean(&format!(
                "{} {} is on node {to}",
                gone.kind, gone.name
            )));
        }
        let active = output::list(
            view.moves
                .iter()
                .filter(|it| it.is_active)
                .map(|it| &it.name),
        );
        line.set(&format!(
            "node {node}: {} left; moving: {active}",
            view.moves.len()
        ));
        blocked_since = view
            .moves
            .iter()
            .all(PlannedMove::is_blocked)
            .then(|| blocked_since.unwrap_or_else(Instant::now));
        (last, heard_at) = (view, Instant::now());
    }
    Ok(last)
}

impl Rebalance {
    pub(super) async fn run(self, client: &Client) -> anyhow::Result<()> {
        let plan = client.rebalancing().await?;
        let moves: Vec<&PlannedMove> = plan.iter().filter(|line| line.to.is_some()).collect();
        if self.dry_run || plan.is_empty() {
            let text = |plan: &Vec<_>| {
                if plan.is_empty() {
                    "no move would improve the balance\n".to_owned()
                } else {
                    table(plan)
                }
            };
            return self.output.show(&plan, text, |plan| names(plan));
        }

        output::note(table(&plan).trim_end());
        if !moves.is_empty() {
            self.confirmation.ask("Move them?").await?;
        }
        for (index, line) in moves.iter().enumerate() {
            tokio::select! {
                () = tokio::time::sleep(self.pace * u32::from(index > 0)) => {}
                () = interrupt::listen()? => bail!(Failure::new(Exit::Interrupted, format!("interrupted after {index} moves"))),
            }
            let mut request = Migrate::default();
            request.to = line.to;
            output::note(
                &move_and_wait(client, &line.name.parse()?, &request, false)
                    .await?
                    .text(),
            );
        }

        let staying: Vec<&String> = plan
            .iter()
            .filter(|line| line.to.is_none())
            .map(|line| &line.name)
            .collect();
        if !staying.is_empty() {
            let failure = Failure::new(
                Exit::WaitFailed,
                format!(
                    "placement rules are still broken by {}",
                    output::list(staying)
                ),
            );
            bail!(failure.next_step("remove the reasons above, and run the command again"));
        }
        self.output.show(
            &plan,
            |plan| format!("moved: {}\n", output::list(names(plan))),
            |plan| names(plan),
        )
    }
}

fn names(moves: &[PlannedMove]) -> Vec<String> {
    moves.iter().map(|line| line.name.clone()).collect()
}

fn table(moves: &[PlannedMove]) -> String {
    let mut table = Table::new(&["KIND", "NAME", "FROM", "TO", "HOW", "REASON"]);
    for line in moves {
        let to = line.to.map_or(
            if line.is_blocked() { "stays" } else { "waits" }.to_owned(),
            |to| to.to_string(),
        );
        let reasons = line
            .reason
            .iter()
            .chain(line.obstacle.as_ref().map(|obstacle| &obstacle.reason));
        let (mode, reasons) = (
            line.mode.map(|mode| mode.to_string()),
            Vec::from_iter(reasons.cloned()),
        );
        table.row([
            &line.kind,
            &line.name,
            &line.from,
            &to,
            &mode.unwrap_or_default(),
            &reasons.join(", but "),
        ]);
    }
    table.render()
}

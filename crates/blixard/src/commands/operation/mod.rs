//! `blixard operation`: lists, shows, follows and cancels the work of the cluster that takes time.

pub(super) mod follow;
pub(super) mod jobs;
pub(super) mod released;

use std::time::Duration;

use blixard_api::{Client, OperationFilter, OperationView};
use blixard_core::{OperationId, VmName};
use clap::{Args, Subcommand};

use super::vm::wait::Limit;
use crate::failure::Exit;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::values;
use follow::Follower;

/// Commands of `blixard operation`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List running and recently finished operations.
    #[command(after_help = "Examples:
  blixard operation list
  blixard operation list --vm db
  blixard operation list --running -o name")]
    List {
        /// List only the operations of this VM.
        #[arg(long, value_name = "NAME")]
        vm: Option<VmName>,
        /// List only the operations that have not finished.
        #[arg(long)]
        running: bool,
        /// List at most this many.
        #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
        last: usize,
        #[command(flatten)]
        output: Output,
    },
    /// Show an operation, with its progress or its result.
    #[command(after_help = "Examples:
  blixard operation show 6a1f0c9d2e4b8a37")]
    Show(Named),
    /// Wait until an operation has ended. The exit code is 8 unless it has succeeded.
    #[command(after_help = "Examples:
  blixard operation wait 6a1f0c9d2e4b8a37
  blixard operation wait 6a1f0c9d2e4b8a37 --wait 10m")]
    Wait {
        #[command(flatten)]
        operation: Named,
        /// Wait at most this long, then exit with code 9. The operation continues after that.
        #[arg(long, value_name = "TIME", value_parser = values::duration)]
        wait: Option<Duration>,
    },
    /// Cancel an operation. Below feature level 5, a restore can be cancelled only until it writes to the disk.
    #[command(after_help = "Examples:
  blixard operation cancel 6a1f0c9d2e4b8a37")]
    Cancel(Named),
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The id of the operation.
    #[arg(value_name = "ID")]
    id: OperationId,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::List {
            vm,
            running,
            last,
            output,
        } => {
            let mut filter = OperationFilter::default();
            filter.vm = vm;
            filter.running = running;
            filter.last = Some(last);
            let all = client.operations(&filter).await?;
            let ids = |all: &Vec<OperationView>| all.iter().map(|view| view.id).collect();
            output.show(&all, |all| table(all), ids)
        }
        Verb::Show(Named { id, output }) => {
            output.show(&client.operation(id).await?, details, |_| vec![id])
        }
        Verb::Wait { operation, wait } => follow_to_end(client, &operation, wait).await,
        Verb::Cancel(Named { id, output }) => {
            let view = client.cancel_operation(id).await?;
            output.show(&view, |view| sentence(view, "is cancelled"), |_| vec![id])
        }
    })
    .await
}

async fn follow_to_end(
    client: &Client,
    operation: &Named,
    time: Option<Duration>,
) -> anyhow::Result<()> {
    let mut follower = Follower::start(client).await?;
    follower.limit = time.map(|time| Limit {
        time,
        exit: Exit::WaitEnded,
    });
    let view = follower.until_success(&operation.id.into()).await?;
    let text = |view: &OperationView| sentence(view, "has succeeded");
    operation.output.show(&view, text, |view| vec![view.id])
}

fn sentence(view: &OperationView, end: &str) -> String {
    format!("the {} {end}\n", output::sentence(&view.description))
}

fn duration_text(view: &OperationView) -> String {
    let end = view.ended_at.unwrap_or_else(output::now);
    output::span(end.since_ms(view.begun_at))
}

fn table(operations: &[OperationView]) -> String {
    let mut table = Table::new(&["ID", "STATE", "BY", "AGE", "TOOK", "OPERATION"]);
    for view in operations {
        let mut text = view.description.clone();
        if let Some(failure) = &view.failure {
            text += &format!(": {}", failure.message);
        } else if let Some(progress) = &view.progress {
            text += &format!(": {}", progress.step);
        }
        table.row([
            &view.id,
            &view.state,
            &output::sentence(&view.by),
            &output::age(view.begun_at),
            &duration_text(view),
            &output::sentence(text),
        ]);
    }
    table.render()
}

fn details(view: &OperationView) -> String {
    let mut table = Table::of_pairs();
    table.row([&"id", &view.id]);
    table.row([&"operation", &output::sentence(&view.description)]);
    if let Some(parent) = view.parent {
        table.row([&"part of", &parent]);
    }
    table.row([&"state", &view.state]);
    table.row([&"by", &output::sentence(&view.by)]);
    table.row([&"begun", &format!("{} ago", output::age(view.begun_at))]);
    table.row([&"took", &duration_text(view)]);
    for part in &view.finished_parts {
        table.row([&"done", &output::sentence(part)]);
    }

    if let Some(progress) = &view.progress {
        table.row([&"step", &output::sentence(&progress.step)]);
        if progress.bytes_total > 0 {
            let done = output::bytes(progress.bytes_done);
            let total = output::bytes(progress.bytes_total);
            table.row([&"progress", &format!("{done} of {total}")]);
        }
        if let Some(warning) = &progress.warning {
            table.row([&"warning", &output::sentence(warning)]);
        }
        if let Some(obstacle) = &progress.obstacle {
            table.row([&"obstacle", &output::sentence(obstacle)]);
        }
    }
    if let Some(failure) = &view.failure {
        table.row([&"reason", &output::sentence(&failure.message)]);
    }
    table.render()
}

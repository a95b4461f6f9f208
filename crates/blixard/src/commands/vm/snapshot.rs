//! `blixard vm snapshot` and `blixard vm clone`.

use blixard_api::{BeginOperation, Client, CloneVm, PointsView, SnapshotRestore};
use blixard_core::{Consistency, Point, Snapshot, SnapshotName, VmName};
use clap::{Args, Subcommand};

use super::super::operation::jobs::{self, JobArgs};
use super::arguments::Named;
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::listing;
use crate::support::output::{self, Output, Table};

/// Commands of `blixard vm snapshot`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Save the disk, the volumes and the UEFI variables of a running or stopped VM on its host.
    #[command(after_help = "Examples:
  blixard vm snapshot create db before-upgrade")]
    Create(SnapshotArgs),
    /// List the snapshots of a VM.
    #[command(after_help = "Examples:
  blixard vm snapshot list db")]
    List {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Show a snapshot.
    #[command(after_help = "Examples:
  blixard vm snapshot show db before-upgrade")]
    Show {
        #[command(flatten)]
        vm: Named,
        /// The name of the snapshot.
        #[arg(value_name = "SNAPSHOT")]
        snapshot: SnapshotName,
        #[command(flatten)]
        output: Output,
    },
    /// Roll the disk and the volumes of a VM back to a snapshot. All snapshots are kept.
    #[command(after_help = "Examples:
  blixard vm snapshot restore db before-upgrade               for a stopped VM
  blixard vm snapshot restore db before-upgrade --restart     for a running one")]
    Restore {
        #[command(flatten)]
        snapshot: SnapshotArgs,
        /// Shut a running guest down first, and start it again afterwards.
        #[arg(long)]
        restart: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete snapshots, and free the space that no other snapshot needs.
    #[command(after_help = "Examples:
  blixard vm snapshot delete db before-upgrade")]
    Delete {
        #[command(flatten)]
        vm: Named,
        /// The names of the snapshots.
        #[arg(value_name = "SNAPSHOT", required = true)]
        snapshots: Vec<SnapshotName>,
        #[command(flatten)]
        job: JobArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, Args)]
pub(in crate::commands) struct SnapshotArgs {
    #[command(flatten)]
    vm: Named,
    /// The name of the snapshot.
    #[arg(value_name = "SNAPSHOT")]
    snapshot: SnapshotName,
    #[command(flatten)]
    job: JobArgs,
}

/// Arguments of `blixard vm clone`.
#[derive(Debug, Args)]
pub(in crate::commands) struct CloneArgs {
    #[command(flatten)]
    vm: Named,
    /// The name of the new VM.
    #[arg(value_name = "NEW_NAME")]
    new: VmName,
    /// Copy this snapshot instead of the present disk.
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<SnapshotName>,
    #[command(flatten)]
    job: JobArgs,
}

pub(super) async fn run(client: &Client, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Create(SnapshotArgs {
            vm: Named { name: vm },
            snapshot: name,
            job: args,
        }) => {
            let job = client.create_snapshot(&vm, &name).await?;
            let made = |points: PointsView| {
                let snapshot = points
                    .snapshots
                    .into_iter()
                    .find(|snapshot| snapshot.point.id == job.job);
                let details = snapshot
                    .as_ref()
                    .map(|snapshot| point_text(&snapshot.point))
                    .unwrap_or_default();
                (
                    snapshot,
                    format!("VM {vm}: snapshot {name} is complete{details}"),
                )
            };
            args.finish(client, &job, &format!("snapshot {name}"), made)
                .await
        }
        Verb::List { vm, output } => {
            SNAPSHOTS.list(&client.points(&vm.name).await?.snapshots, output)
        }
        Verb::Show {
            vm,
            snapshot,
            output,
        } => SNAPSHOTS.show(
            &client.points(&vm.name).await?.snapshots,
            snapshot.as_str(),
            output,
        ),
        Verb::Restore {
            snapshot:
                SnapshotArgs {
                    vm: Named { name: vm },
                    snapshot: name,
                    job: args,
                },
            restart,
            confirmation,
        } => {
            let age = age_of(client, &vm, &name).await?;
            confirmation
                .ask(&format!(
                    "This discards what VM {vm} has written in the last {age}. Restore?"
                ))
                .await?;
            let mut request = SnapshotRestore::new(vm.clone(), name.clone());
            request.restart = restart;
            let request = BeginOperation::RestoreSnapshot(request);
            let job = jobs::begin_restore(client, &request).await?;
            let text = jobs::restored_text(&vm, &format!("snapshot {name}"), restart);
            args.finish(client, &job, "restore", |_| (None::<()>, text))
                .await
        }
        Verb::Delete {
            vm,
            snapshots,
            job,
            confirmation,
        } => {
            let delete_one = async |name| delete(client, &vm.name, &name, confirmation, job).await;
            listing::for_each(snapshots, delete_one).await
        }
    }
}

async fn delete(
    client: &Client,
    vm: &VmName,
    name: &SnapshotName,
    confirmation: Confirmation,
    args: JobArgs,
) -> anyhow::Result<()> {
    let age = age_of(client, vm, name).await?;
    confirmation
        .ask(&format!(
            "This erases snapshot {name} of VM {vm} ({age} old). Delete?"
        ))
        .await?;
    let job = client.delete_snapshot(vm, name).await?;
    args.finish(client, &job, "deletion", |_| {
        (None::<()>, format!("VM {vm}: snapshot {name} is deleted"))
    })
    .await
}

async fn age_of(client: &Client, vm: &VmName, name: &SnapshotName) -> anyhow::Result<String> {
    let snapshots = client.points(vm).await?.snapshots;
    let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.name == *name) else {
        let failure = Failure::new(Exit::NotFound, format!("VM {vm} has no snapshot {name}"));
        let next_step = format!("see `blixard vm snapshot list {vm}`");
        return Err(failure.next_step(next_step).into());
    };
    Ok(output::age(snapshot.point.created_at))
}

/// Describes a new point, as the end of a line.
pub(in crate::commands) fn point_text(point: &Point) -> String {
    let state = match point.consistency {
        Consistency::Crash => {
            "; no guest agent has flushed the file systems, so it is like a disk after a power loss"
        }
        _ => "",
    };
    format!(
        ": {} of data, {} stored{state}",
        output::bytes(point.data_bytes),
        output::bytes(point.added_bytes)
    )
}

const SNAPSHOTS: listing::Kind<Snapshot> = listing::Kind {
    noun: "snapshot",
    list_command: "vm snapshot list VM",
    name: |snapshot| snapshot.name.to_string(),
    table,
};

fn table(snapshots: &[Snapshot]) -> Table {
    let mut table = Table::new(&["NAME", "AGE", "GUEST", "DATA", "ADDED", "SCHEDULE", "IMAGE"]);
    for Snapshot {
        name,
        point,
        schedule,
        image,
        ..
    } in snapshots
    {
        let data = output::bytes(point.data_bytes);
        let added = output::bytes(point.added_bytes);
        table.row([
            name,
            &output::age(point.created_at),
            &point.consistency,
            &data,
            &added,
            &output::list(schedule),
            &output::list(image),
        ]);
    }
    table
}

pub(super) async fn clone(client: &Client, args: CloneArgs) -> anyhow::Result<()> {
    let CloneArgs {
        vm: Named { name: vm },
        new,
        snapshot,
        job: args,
    } = args;
    let job = client
        .clone_vm(&vm, &CloneVm::new(new.clone(), snapshot))
        .await?;
    let text = format!(
        "VM {new} is a copy of {vm}, without published ports; `blixard vm start {new}` starts it"
    );
    args.finish(client, &job, "copy", |_| (None::<()>, text))
        .await
}

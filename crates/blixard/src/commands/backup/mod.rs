//! `blixard backup`: makes, lists, verifies, attaches and restores backups of VMs.

mod attachment;
mod choice;
mod limit;
mod listing;
mod local;
mod location;
mod target;

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::bail;
use blixard_api::{BackupFilter, BeginOperation, Client, CreateBackup, PointsView};
use blixard_core::{Backup, BackupRestore, PointId, TargetName, VmName};
use clap::{Args, Subcommand};
pub(super) use location::read_certificates;

use super::operation::jobs::{self, JobArgs};
use super::vm::snapshot::point_text;
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::listing::for_each;
use crate::support::output::{self, Output};
use choice::Surroundings;
use listing::{Listed, Listing, described};
use location::Access;

/// Commands of `blixard backup`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Add, list and remove the buckets and folders that store backups.
    #[command(subcommand)]
    Target(target::Verb),
    /// Make a backup of VMs now. Such a backup is kept until you delete it. `blixard vm set --backup` schedules
    /// backups.
    #[command(after_help = "Examples:
  blixard backup create db
  blixard backup create db --target offsite")]
    Create {
        #[command(flatten)]
        vms: super::vm::Selection,
        /// Write to this target. Default: the target of the VM's schedule, else the cluster's only target.
        #[arg(long, value_name = "TARGET")]
        target: Option<TargetName>,
        #[command(flatten)]
        job: JobArgs,
    },
    /// List backups, also those of VMs and clusters that no longer exist.
    #[command(after_help = "Examples:
  blixard backup list
  blixard backup list db --target offsite
  blixard backup list --from /mnt/backups --key-file blixard-nas.key      without a cluster")]
    List(Survey),
    /// Show a backup.
    #[command(after_help = "Examples:
  blixard backup show db                the newest backup of a VM
  blixard backup show 5c1f0a9d2e4b8a37")]
    Show {
        /// The id of a backup, or the name of a VM for its newest backup.
        #[arg(value_name = "BACKUP|VM")]
        backup: Wanted,
        /// Use only this target. Default: all.
        #[arg(long, value_name = "TARGET")]
        target: Option<TargetName>,
        #[command(flatten)]
        output: Output,
    },
    /// Read all content of backups, and compare its hashes. The next backup writes damaged parts again.
    #[command(after_help = "Examples:
  blixard backup verify
  blixard backup verify db

The exit code is 13 if a backup is damaged.")]
    Verify(Survey),
    /// Replace the disk of a VM by a backup, or create the VM if it is missing.
    #[command(after_help = "Examples:
  blixard backup restore db                         the newest backup of db
  blixard backup restore db --restart               while db runs
  blixard backup restore 6a1f0c9d2e4b8a37
  blixard backup restore db --name db-yesterday     as a copy beside db
  blixard backup restore db --name db2 --take-over  start db2, and stop db

If the host of a VM is lost, use `blixard vm recover`: the VM keeps its address and ports.")]
    Restore(Restore),
    /// Attach a backup or snapshot to a running guest as read-only disks, to restore single files.
    #[command(after_help = "Examples:
  blixard backup attach db --to rescue                  the newest backup of db
  blixard backup attach db@yesterday --to rescue        the last one before today
  blixard backup attach db@before-upgrade --to rescue   a snapshot

Only what the guest reads is fetched. The guest has the disks until it stops or reboots.")]
    Attach(attachment::Attach),
    /// Detach backups and snapshots from a guest. Unmount them first.
    #[command(after_help = "Examples:
  blixard backup detach --from rescue
  blixard backup detach 6a1f0c9d2e4b8a37 --from rescue")]
    Detach(attachment::Detach),
    /// List the backups and snapshots that a guest has attached.
    #[command(after_help = "Examples:
  blixard backup attachments rescue")]
    Attachments {
        /// The name of the VM.
        #[arg(value_name = "VM")]
        vm: VmName,
        #[command(flatten)]
        output: Output,
    },
    /// Write a backup as plain files, without a cluster: its disk as qcow2, and the other files that the VM needs to
    /// boot.
    #[command(after_help = "Examples:
  blixard backup extract db ./db --from /mnt/backups --key-file blixard-nas.key
  blixard backup extract 6a1f0c9d2e4b8a37 ./db --from s3://bucket/path --key-file saved.key")]
    Extract {
        /// The id of a backup, or the name of a VM for its newest backup.
        #[arg(value_name = "BACKUP|VM")]
        backup: Wanted,
        /// The folder to create.
        #[arg(value_name = "FOLDER")]
        folder: PathBuf,
        /// Read this bucket (s3://BUCKET/PATH) or folder.
        #[arg(long, value_name = "LOCATION")]
        from: String,
        #[command(flatten)]
        access: Access,
        #[command(flatten)]
        output: Output,
    },
    /// Delete backups, and free the space that no other backup needs.
    #[command(after_help = "Examples:
  blixard backup delete 6a1f0c9d2e4b8a37")]
    Delete(Delete),
}

#[derive(Debug, Args)]
pub(super) struct Survey {
    /// The id of one backup, or the name of a VM. Default: all.
    #[arg(value_name = "BACKUP|VM")]
    backup: Option<Wanted>,
    /// Use only this target. Default: all.
    #[arg(long, value_name = "TARGET", conflicts_with = "from")]
    target: Option<TargetName>,
    /// Read this bucket (s3://BUCKET/PATH) or folder from this host, without a cluster.
    #[arg(long, value_name = "LOCATION")]
    from: Option<String>,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// The id of a backup, or the name of a VM for its newest backup.
    #[arg(value_name = "BACKUP|VM")]
    backup: Wanted,
    /// Create a new VM with this name. The original VM keeps its disks.
    #[arg(long, value_name = "NAME")]
    name: Option<VmName>,
    /// Shut a running guest down first, and start it again afterwards.
    #[arg(long, conflicts_with = "name")]
    restart: bool,
    /// When the restore is complete, start the new VM, and stop the original VM.
    #[arg(long, requires = "name")]
    take_over: bool,
    /// Use only this target. Default: all.
    #[arg(long, value_name = "TARGET")]
    target: Option<TargetName>,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    job: JobArgs,
}

#[derive(Debug, Args)]
pub(super) struct Delete {
    /// The ids of the backups.
    #[arg(value_name = "BACKUP", required = true)]
    backups: Vec<PointId>,
    /// Use only this target. Default: all.
    #[arg(long, value_name = "TARGET")]
    target: Option<TargetName>,
    /// Delete a backup of another cluster, which must no longer make backups of that VM.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

/// Backups that an argument names.
#[derive(Debug, Clone)]
pub(super) enum Wanted {
    Backup(PointId),
    Vm(VmName),
}

impl FromStr for Wanted {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(id) = text.parse() {
            return Ok(Self::Backup(id));
        }
        if let Ok(name) = text.parse() {
            return Ok(Self::Vm(name));
        }
        Err(
            "expected the id of a backup or the name of a VM, as `blixard backup list` shows them"
                .to_owned(),
        )
    }
}

impl Wanted {
    fn filter(&self) -> BackupFilter {
        let mut filter = BackupFilter::default();
        match self {
            Self::Backup(id) => filter.backup = Some(*id),
            Self::Vm(name) => filter.vm = Some(name.clone()),
        }
        filter
    }

    fn not_found(&self) -> Failure {
        let what = match self {
            Self::Backup(id) => format!("backup {id}"),
            Self::Vm(name) => format!("backup of a VM named {name}"),
        };
        Failure::new(Exit::NotFound, format!("there is no {what}"))
            .next_step("see `blixard backup list`")
    }
}

/// Runs `blixard backup`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Target(verb) => {
            node.ask(async |client| target::run(client, verb).await)
                .await
        }
        Verb::Create { vms, target, job } => {
            node.ask(async |client| {
                let back_up = async |vm| create(client, &vm, target.clone(), job).await;
                for_each(vms.names(client).await?, back_up).await
            })
            .await
        }
        Verb::List(arguments) => survey(&node, arguments, false).await,
        Verb::Show {
            backup,
            target,
            output,
        } => {
            node.ask(async |client| show(client, &backup, target, output).await)
                .await
        }
        Verb::Verify(arguments) => survey(&node, arguments, true).await,
        Verb::Restore(arguments) => {
            node.ask(async |client| restore(client, arguments).await)
                .await
        }
        Verb::Attach(attach) => node.ask(async |client| attach.run(client).await).await,
        Verb::Detach(detach) => node.ask(async |client| detach.run(client).await).await,
        Verb::Attachments { vm, output } => {
            node.ask(async |client| attachment::list(client, &vm, output).await)
                .await
        }
        Verb::Delete(arguments) => {
            node.ask(async |client| {
                for_each(&arguments.backups, async |id| {
                    delete(client, *id, &arguments).await
                })
                .await
            })
            .await
        }
        Verb::Extract {
            backup,
            folder,
            from,
            access,
            output,
        } => {
            let target = access.local_target(&from)?;
            let found = local::survey(target.clone(), &backup.filter(), false).await?;
            let found = Listing::of_location(found).found;
            let backup = Surroundings::default().choose(&backup, found)?.backup;
            let files = local::extract(target, backup.id, &folder).await?;

            let files: Vec<String> = files
                .iter()
                .map(|path| path.display().to_string())
                .collect();
            let text = format!(
                "{}: wrote {}\n",
                described(&backup, None),
                output::clean(&files.join(", "))
            );
            output.show(
                &serde_json::json!({ "backup": backup, "files": files }),
                |_| text,
                |_| files.clone(),
            )
        }
    }
}

async fn create(
    client: &Client,
    vm: &VmName,
    target: Option<TargetName>,
    args: JobArgs,
) -> anyhow::Result<()> {
    let mut request = CreateBackup::default();
    request.target = target;
    let job = client.create_backup(vm, &request).await?;
    let made = |points: PointsView| {
        let last = points.last_backup.filter(|last| last.point.id == job.job);
        let details = last
            .as_ref()
            .map(|last| format!(" on {}{}", last.target, point_text(&last.point)));
        (
            last,
            format!(
                "VM {vm}: backup {} is complete{}",
                job.job,
                details.unwrap_or_default()
            ),
        )
    };
    args.finish(client, &job, "backup", made).await
}

async fn survey(node: &NodeAddress, arguments: Survey, verifies: bool) -> anyhow::Result<()> {
    let Survey {
        backup: wanted,
        target,
        from,
        access,
        output,
    } = arguments;
    let filter = wanted.as_ref().map(Wanted::filter).unwrap_or_default();
    let listing = match from {
        Some(location) => {
            let target = access.local_target(&location)?;
            Listing::of_location(local::survey(target, &filter, verifies).await?)
        }
        None if access.is_given() => bail!(Failure::usage(
            "--endpoint, --region, --virtual-host, --ca-file and --key-file need --from"
        )),
        None => {
            node.ask(async |client| Listing::of_cluster(client, target, &filter, verifies).await)
                .await?
        }
    };
    let found = &listing.found;
    if let Some(wanted) = wanted
        && verifies
        && found.is_empty()
    {
        listing.require_all_targets("and may have it")?;
        bail!(wanted.not_found());
    }

    output.show(
        found,
        |found| listing::table(found, verifies, listing.cluster.as_deref()).render(),
        |found| found.iter().map(|listed| listed.backup.id).collect(),
    )?;
    let damaged = found
        .iter()
        .filter(|listed| listed.backup.damage.is_some())
        .count();
    if verifies && damaged > 0 {
        let failure = Failure::new(
            Exit::Damaged,
            format!("damaged: {damaged} of {} backups", found.len()),
        );
        bail!(
            failure
                .next_step("`blixard backup create` writes again the parts that the VM still has")
        );
    }
    if verifies && filter.backup.is_none() {
        listing.require_all_targets("so its backups are not verified")?;
    }
    Ok(())
}

/// Finds one backup on the targets of the cluster.
async fn choose(
    client: &Client,
    wanted: &Wanted,
    target: Option<TargetName>,
    surroundings: &mut Surroundings,
) -> anyhow::Result<(TargetName, Backup)> {
    let listing = Listing::of_cluster(client, target, &wanted.filter(), false).await?;
    match wanted {
        Wanted::Vm(_) => listing.require_all_targets("and may have the newest backup")?,
        _ if listing.found.is_empty() => listing.require_all_targets("and may have it")?,
        Wanted::Backup(_) => {}
    }
    surroundings.cluster = listing.cluster;
    let Listed { target, backup } = surroundings.choose(wanted, listing.found)?;
    Ok((target.ok_or_else(|| wanted.not_found())?, backup))
}

async fn restore(client: &Client, arguments: Restore) -> anyhow::Result<()> {
    let Restore {
        backup,
        name,
        restart,
        take_over,
        target,
        confirmation,
        job: args,
    } = arguments;
    let vms = client.vms(false).await?.into_iter();
    let mut surroundings = Surroundings {
        cluster: None,
        vms: vms.map(|vm| (vm.id, vm.name)).collect(),
        creates_vm: name.is_some(),
        latest_time: None,
    };
    let (target, backup) = choose(client, &backup, target, &mut surroundings).await?;
    let what = described(&backup, surroundings.cluster.as_deref());
    // With a new name, the restore replaces no disk.
    let replaced_vm = match name {
        Some(_) => None,
        None => surroundings.name_of(backup.vm_id),
    };
    match replaced_vm {
        Some(vm) if confirmation.will_ask() => {
            let question = format!("This replaces the disk of VM {vm} by {what}. Restore?");
            confirmation.ask(&question).await?;
        }
        Some(vm) => output::note(&format!("replacing the disk of VM {vm} by {what}")),
        None => output::note(&format!("creating a VM from {what}")),
    }

    let mut request = BackupRestore::new(target, backup.id);
    request.name = name;
    request.restart = restart;
    request.take_over = take_over;
    let job = jobs::begin_restore(client, &BeginOperation::RestoreBackup(request)).await?;
    let text = if take_over {
        format!("VM {} has the disk of {what}, and starts", job.vm)
    } else {
        jobs::restored_text(&job.vm, &what, restart)
    };
    args.finish(client, &job, "restore", |_| (Some(backup), text))
        .await
}

async fn show(
    client: &Client,
    wanted: &Wanted,
    target: Option<TargetName>,
    output: Output,
) -> anyhow::Result<()> {
    let mut surroundings = Surroundings::default();
    let (target, backup) = choose(client, wanted, target, &mut surroundings).await?;
    let listed = Listed {
        target: Some(target),
        backup,
    };
    let cluster = surroundings.cluster.as_deref();
    output.show(
        &listed,
        |listed| listing::table(std::slice::from_ref(listed), false, cluster).render_as_pairs(),
        |listed| vec![listed.backup.id],
    )
}

async fn delete(client: &Client, id: PointId, arguments: &Delete) -> anyhow::Result<()> {
    let Delete {
        force,
        confirmation,
        output,
        ..
    } = *arguments;
    let target = arguments.target.clone();
    let mut surroundings = Surroundings::default();
    let (target, backup) = choose(client, &Wanted::Backup(id), target, &mut surroundings).await?;
    let what = described(&backup, surroundings.cluster.as_deref());
    confirmation
        .ask(&format!("This erases {what}. Delete?"))
        .await?;
    if let Some(job) = client.delete_backup(&target, id, force).await? {
        jobs::wait(client, &job, "deletion").await?;
    }
    output.show(
        &serde_json::json!({ "deleted": id }),
        |_| format!("backup {id} is deleted\n"),
        |_| vec![id],
    )
}

//! `blixard volume`: disks for data that outlive the VMs which use them.

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{
    BeginDetach, BeginOperation, Client, ClientError, PutVolume, ReplicaView, VolumeState,
    VolumeView,
};
use blixard_core::{GroupName, ImageName, Mebibytes, PoolName, VmName, VmPhase, VolumeName};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use super::disk_export::until_interrupted;
use super::operation::follow::Follower;
use super::operation::released;
use super::replica::{self, FailoverArgs};
use super::vm::Waiting;
use super::vm::set::edit;
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::progress::{NodeBar, StatusLine};
use crate::support::values;
use crate::support::{hosts, listing};

/// Interval at which the state of a volume is checked.
const POLL: Duration = Duration::from_millis(100);

/// Commands of `blixard volume`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a volume, empty or as a copy of an image. The volume is stored on the host of the first VM that it is
    /// attached to.
    #[command(after_help = "Examples:
  blixard volume create data --size 100G
  blixard volume create data --size 100G --replicas 1
  blixard volume create data --image old-disk")]
    Create {
        #[command(flatten)]
        volume: Named,
        /// The size, such as 100G. Default for --image: that of its disk.
        #[arg(long, value_name = "SIZE", value_parser = values::mebibytes, required_unless_present = "image")]
        size: Option<u64>,
        /// Fill the volume from this image. `blixard image import --data` makes such an image from a disk file.
        #[arg(long, value_name = "NAME")]
        image: Option<ImageName>,
        /// Keep this many replicas on other hosts, also while the volume is detached.
        #[arg(long, value_name = "N", value_parser = values::replicas)]
        replicas: Option<u8>,
        /// Store the volume in this pool. Default: default.
        #[arg(long, value_name = "POOL")]
        pool: Option<PoolName>,
    },
    /// Move a volume and its replicas to another pool, also while a guest uses it.
    #[command(after_help = "Examples:
  blixard volume move archive --pool bulk")]
    Move {
        #[command(flatten)]
        volume: Named,
        /// The new pool. Name the old pool to cancel a move that is in progress.
        #[arg(long, value_name = "POOL")]
        pool: PoolName,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// List the volumes.
    #[command(after_help = "Examples:
  blixard volume list")]
    List(Output),
    /// Show a volume, and the age of its replicas.
    #[command(after_help = "Examples:
  blixard volume show data")]
    #[command(alias = "status")]
    Show(Named),
    /// Attach a volume to a running or stopped VM. A volume on another host is first moved to the VM's host.
    #[command(after_help = "Examples:
  blixard volume attach data db

A Linux guest finds the volume as /dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_data.")]
    Attach {
        #[command(flatten)]
        volume: Named,
        /// The name of the VM.
        #[arg(value_name = "VM")]
        vm: VmName,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Detach a volume from its VM. The data is kept.
    #[command(after_help = "Examples:
  blixard volume detach data")]
    Detach {
        #[command(flatten)]
        volume: Named,
        /// Detach the volume even if the guest may have it mounted. Data that the guest has not written is lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Grow a volume, also while a guest uses it, or change the number of its replicas.
    #[command(visible_alias = "grow", group(ArgGroup::new("change").required(true).multiple(true)), after_help = "Examples:
  blixard volume grow data --size 200G
  blixard volume set data --replicas 1")]
    Set {
        #[command(flatten)]
        volume: Named,
        /// The new size. A volume cannot shrink.
        #[arg(long, value_name = "SIZE", value_parser = values::mebibytes, group = "change")]
        size: Option<u64>,
        /// Keep this many replicas on other hosts, also while the volume is detached.
        #[arg(long, value_name = "N", value_parser = values::replicas, group = "change")]
        replicas: Option<u8>,
    },
    /// Delete volumes that are not attached. Their files and replicas go to the trash.
    #[command(after_help = "Examples:
  blixard volume delete data")]
    Delete {
        /// The names of the volumes.
        #[arg(value_name = "VOLUME", required = true)]
        names: Vec<VolumeName>,
        #[command(flatten)]
        output: Output,
        /// Erase the volume and its replicas at once, bypassing the trash. Also erase the volume's entries in the
        /// trash.
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Replace a detached volume whose host is lost by one of its replicas.
    #[command(after_help = "Examples:
  blixard volume failover data")]
    Failover {
        #[command(flatten)]
        volume: Named,
        #[command(flatten)]
        failover: FailoverArgs,
    },
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The name of the volume.
    #[arg(value_name = "VOLUME")]
    name: VolumeName,
    #[command(flatten)]
    output: Output,
}

impl Named {
    fn show(&self, view: &VolumeView, text: &str) -> anyhow::Result<()> {
        self.output.show(
            view,
            |_| format!("volume {} {text}\n", self.name),
            |_| vec![&self.name],
        )
    }

    fn group(&self) -> GroupName {
        GroupName::Volume(self.name.clone())
    }
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Create {
            volume,
            size,
            image,
            replicas,
            pool,
        } => {
            let view = create(client, &volume.name, size, image, replicas, pool).await?;
            volume.show(
                &view,
                &format!(
                    "is created; `blixard volume attach {} VM` gives it to a VM",
                    volume.name
                ),
            )
        }
        Verb::List(output) => output.show(
            &listing::sorted(client.volumes().await?, |volume| volume.name.as_str()),
            |all| table(all),
            |all| all.iter().map(|volume| volume.name.clone()).collect(),
        ),
        Verb::Move {
            volume,
            pool,
            waiting,
        } => move_to_pool(client, &volume, pool, waiting).await,
        Verb::Show(volume) => status(client, &volume).await,
        Verb::Attach {
            volume,
            vm,
            waiting,
        } => attach(client, &volume, &vm, waiting).await,
        Verb::Detach {
            volume,
            force,
            waiting,
        } => detach(client, &volume, force, waiting).await,
        Verb::Set {
            volume,
            size,
            replicas,
        } => {
            let mut request = PutVolume::default();
            request.size = size.map(Mebibytes);
            request.replicas = replicas;
            let view = client.put_volume(&volume.name, &request).await?;
            let later = if size.is_some() {
                update_guest(client, &view).await?
            } else {
                String::new()
            };
            let size = output::mebibytes(view.size_mib);
            let copies = match view.replicas {
                0 if replicas.is_none() => String::new(),
                0 => " and no replicas".to_owned(),
                1 => " and 1 replica".to_owned(),
                count => format!(" and {count} replicas"),
            };
            volume.show(&view, &format!("has {size}{copies}{later}"))
        }
        Verb::Delete {
            names,
            output,
            purge,
            confirmation,
        } => {
            let each =
                async |name| delete(client, &Named { name, output }, purge, confirmation).await;
            listing::for_each(names, each).await
        }
        Verb::Failover { volume, failover } => {
            let to = failover.fail_over(client, &volume.group()).await?.to;
            volume.show(
                &client.volume(&volume.name).await?,
                &format!("is on {}", hosts::mention(to)),
            )
        }
    })
    .await
}

async fn delete(
    client: &Client,
    volume: &Named,
    purge: bool,
    confirmation: Confirmation,
) -> anyhow::Result<()> {
    let view = client.volume(&volume.name).await?;
    if view.vm.is_none() {
        let size = output::mebibytes(view.size_mib);
        let age = output::age(view.created_at);
        let what = format!("volume {} ({size}, {age} old)", view.name);
        let question = if purge {
            format!("This erases {what}. Delete?")
        } else {
            format!("This deletes {what}. The trash keeps it for a limited time. Delete?")
        };
        confirmation.ask(&question).await?;
    }
    if purge {
        client.purge(&volume.group()).await?;
    } else {
        client.delete_volume(&volume.name).await?;
    }
    volume.show(&view, "is deleted")
}

/// Creates a volume. Without a size, it has that of its image.
pub(super) async fn create(
    client: &Client,
    name: &VolumeName,
    size_mib: Option<u64>,
    image: Option<ImageName>,
    replicas: Option<u8>,
    pool: Option<PoolName>,
) -> Result<VolumeView, ClientError> {
    let size_mib = match (size_mib, &image) {
        (None, Some(image)) => Some(
            client
                .image(image)
                .await?
                .manifest
                .disk()
                .map_or(1, |disk| disk.virtual_bytes.div_ceil(1 << 20)),
        ),
        _ => size_mib,
    };
    let mut request = PutVolume::default();
    request.size = size_mib.map(Mebibytes);
    request.image = image;
    request.replicas = replicas;
    request.pool = pool.filter(|pool| !pool.is_default());
    request.only_new = true;
    client.put_volume(name, &request).await
}

fn table(volumes: &[VolumeView]) -> String {
    let mut table = Table::new(&["NAME", "STATE", "SIZE", "VM", "HOST", "AGE", "REPLICAS"]);
    for view in volumes {
        let size = output::mebibytes(view.size_mib);
        let age = output::age(view.created_at);
        let copies = output::list(
            Some(replica::copies_text(&view.copies, 0)).filter(|text| !text.is_empty()),
        );
        table.row([
            &view.name,
            &view.state,
            &size,
            &output::list(&view.vm),
            &hosts::names(&view.node),
            &age,
            &copies,
        ]);
    }
    table.render()
}

/// A volume, and what the nodes know of its replicas now.
#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    volume: VolumeView,
    replica_status: Vec<ReplicaView>,
}

async fn status(client: &Client, named: &Named) -> anyhow::Result<()> {
    let status = Status {
        volume: client.volume(&named.name).await?,
        replica_status: client.replicas(&named.group()).await?,
    };
    let text = |Status {
                    volume,
                    replica_status,
                }: &Status| {
        let mut table = Table::of_pairs();
        table.row([&"name", &volume.name]);
        table.row([&"id", &volume.id]);
        table.row([&"serial", &volume.serial]);
        table.row([&"state", &volume.state]);
        table.row([&"size", &output::mebibytes(volume.size_mib)]);
        table.row([&"vm", &output::list(&volume.vm)]);
        table.row([&"host", &hosts::names(&volume.node)]);
        table.row([&"pool", &super::pool::disk_text(&volume.pool)]);
        table.row([&"replicas", &volume.replicas]);
        replica::add_rows(&mut table, replica_status);
        table.row([
            &"created",
            &format!("{} ago", output::age(volume.created_at)),
        ]);
        table.render()
    };
    named.output.show(&status, text, |_| vec![&named.name])
}

/// Makes the running guest of a volume see the volume at its present size. Returns text to append to the command's
/// output: empty, or the reason for a failure.
async fn update_guest(client: &Client, volume: &VolumeView) -> anyhow::Result<String> {
    let Some(vm) = volume
        .vm
        .as_ref()
        .filter(|_| volume.state == VolumeState::Attached)
    else {
        return Ok(String::new());
    };
    if client.vm(vm).await?.phase != VmPhase::Running.word() {
        return Ok(String::new());
    }
    let failure = client.adjust_vm(vm).await.err();
    Ok(failure
        .map(|error| {
            format!(
                "; its guest does not have that yet: {}",
                output::clean(&error.to_string())
            )
        })
        .unwrap_or_default())
}

async fn attach(
    client: &Client,
    volume: &Named,
    vm: &VmName,
    waiting: Waiting,
) -> anyhow::Result<()> {
    let name = &volume.name;
    edit(client, vm, |definition| {
        definition
            .volumes
            .extend(Some(name.clone()).filter(|volume| !definition.volumes.contains(volume)));
        Ok(())
    })
    .await?;
    note_missing_mount(client, name, vm).await?;
    if client.vm(vm).await?.node.is_none() {
        return volume.show(
            &client.volume(name).await?,
            &format!("belongs to VM {vm}, which has no host yet"),
        );
    }

    let view = wait_for_arrival(client, volume, waiting).await?;
    if view.state == VolumeState::Lost {
        let failure = Failure::new(
            Exit::WaitFailed,
            format!("the host of volume {name} was removed"),
        );
        bail!(failure.next_step(format!(
            "run `blixard volume failover {name}`, or detach it"
        )));
    }
    let later = update_guest(client, &view).await?;
    volume.show(
        &view,
        &format!(
            "is {}: VM {vm}, serial number {}{later}",
            view.state, view.serial
        ),
    )
}

/// Says that a container does not see an attached volume, unless the container mounts that volume.
async fn note_missing_mount(
    client: &Client,
    volume: &VolumeName,
    vm: &VmName,
) -> anyhow::Result<()> {
    let definition = client.definition(vm).await?.definition;
    let image = super::image::client_for(client, vm)
        .image(&definition.image)
        .await?;
    if image.manifest.is_container() && !definition.container.mounts.contains_key(&volume.base()) {
        output::note(&format!(
            "warning: the container does not mount volume {volume}; `blixard vm set {vm} --volume {volume}:/FOLDER` mounts it"
        ));
    }
    Ok(())
}

async fn detach(
    client: &Client,
    volume: &Named,
    force: bool,
    waiting: Waiting,
) -> anyhow::Result<()> {
    let name = &volume.name;
    let before = client.volume(name).await?;
    let Some(vm) = &before.vm else {
        return volume.show(&before, "is detached");
    };

    let request = BeginDetach::new(name.clone(), force);
    let operation = BeginOperation::Detach(request.clone());
    let followed = match client.begin_operation(&operation).await {
        Err(error) if error.needs_upgrade() => {
            released::begin_detach(client, &request, &before, vm).await?
        }
        begun => begun?.id.into(),
    };
    if let Some(limit) = waiting.limit() {
        let mut follower = Follower::start(client).await?;
        follower.limit = Some(limit);
        follower.until_success(&followed).await?;
    }

    let view = client.volume(name).await?;
    let copies = if view.replicas == 0 && !before.copies.is_empty() {
        "; it keeps no replica without `--replicas`"
    } else {
        ""
    };
    volume.show(&view, &format!("is {}{copies}", view.state))
}

/// Waits until a volume is on the node of its VM, except with `--no-wait`. Shows the progress of a move. The time limit
/// starts again whenever the move makes progress.
async fn wait_for_arrival(
    client: &Client,
    volume: &Named,
    waiting: Waiting,
) -> anyhow::Result<VolumeView> {
    let name = &volume.name;
    let mut bar = None;
    let mut changed_at = Instant::now();
    let mut last = None;
    until_interrupted(async {
        loop {
            let view = client.volume(name).await?;
            let is_under_way = matches!(view.state, VolumeState::Attaching | VolumeState::Moving);
            let Some(limit) = waiting.limit().filter(|_| is_under_way) else {
                return Ok(view);
            };

            let replicas = if view.state == VolumeState::Moving {
                client.replicas(&volume.group()).await?
            } else {
                Vec::new()
            };
            if let Some(copy) = replicas.iter().find(|replica| replica.bytes_total > 0) {
                bar.get_or_insert_with(|| NodeBar::start("moving"))
                    .set(copy.bytes_done, copy.bytes_total);
                if last.replace(copy.bytes_done) != Some(copy.bytes_done) {
                    changed_at = Instant::now();
                }
            }
            if changed_at.elapsed() > limit.time {
                let failure =
                    Failure::new(limit.exit, format!("volume {name} is still {}", view.state));
                bail!(failure.next_step(format!(
                    "it continues: see `blixard volume show {name}` and `blixard doctor`"
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    })
    .await
}

/// Moves a volume to another pool. Waits for the volume's own file, but not for its replicas. The time limit starts
/// again whenever the move makes progress.
async fn move_to_pool(
    client: &Client,
    volume: &Named,
    pool: PoolName,
    waiting: Waiting,
) -> anyhow::Result<()> {
    let name = &volume.name;
    let mut request = PutVolume::default();
    request.pool = Some(pool.clone());
    let mut view = client.put_volume(name, &request).await?;
    let own_move = |view: &VolumeView| {
        view.pool
            .moves
            .iter()
            .find(|location| Some(location.node) == view.node)
            .cloned()
    };

    let wait = async {
        let mut bar = None;
        let mut last = own_move(&view);
        let mut changed_at = Instant::now();
        while let (Some(limit), Some(present)) = (waiting.limit(), own_move(&view)) {
            let next_step = format!("the host keeps trying: see `blixard volume show {name}`");
            if last.as_ref() != Some(&present) {
                changed_at = Instant::now();
            }
            if let Some(failure) = &present.failure {
                let text = format!(
                    "volume {name} cannot move to pool {pool}: {}",
                    output::sentence(failure)
                );
                bail!(Failure::new(Exit::WaitFailed, text).next_step(next_step));
            }
            if changed_at.elapsed() > limit.time {
                let text = format!("volume {name} is not in pool {pool} yet");
                bail!(Failure::new(limit.exit, text).next_step(next_step));
            }
            if let Some(percent) = present.percent {
                bar.get_or_insert_with(StatusLine::start)
                    .set(&format!("moving: {percent} %"));
            }
            last = Some(present);
            tokio::time::sleep(POLL).await;
            view = client.volume(name).await?;
        }
        Ok(())
    };
    until_interrupted(wait).await?;
    volume.show(
        &view,
        &format!(
            "has pool {}",
            output::clean(&super::pool::disk_text(&view.pool))
        ),
    )
}

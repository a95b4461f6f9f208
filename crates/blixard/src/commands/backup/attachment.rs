//! `blixard backup attach`, `detach` and `attachments`: a backup or snapshot as read-only disks of a running guest.

use std::str::FromStr;

use anyhow::bail;
use blixard_api::{AttachPoint, AttachmentState, AttachmentView, Client};
use blixard_client::internal::{
    self, attach, describe_attachment, snapshot_named, wait_for_attachments,
};
use blixard_core::{PointId, SnapshotName, TargetName, UnixMs, VmName};
use clap::Args;

use super::choice::Surroundings;
use super::{Wanted, choose};
use crate::failure::{Exit, Failure};
use crate::support::output::{self, Output, Table};
use crate::support::retry::cluster_client;

const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Debug, Args)]
pub(in crate::commands) struct Attach {
    /// The id of a backup, or the name of a VM for its newest backup. Add @SNAPSHOT for a snapshot, or @TIME for the
    /// last backup up to that time in UTC: yesterday, 2027-01-31 or 2027-01-31T18:00:00.
    #[arg(value_name = "BACKUP|VM[@WHEN]")]
    point: WantedPoint,
    /// Attach the disks to this VM.
    #[arg(long, value_name = "VM")]
    to: VmName,
    /// Use only this target, and no snapshot. Default: all.
    #[arg(long, value_name = "TARGET")]
    target: Option<TargetName>,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(in crate::commands) struct Detach {
    /// The ids of the backups or snapshots. Default: all.
    #[arg(value_name = "ID")]
    points: Vec<PointId>,
    /// Detach the disks from this VM.
    #[arg(long, value_name = "VM")]
    from: VmName,
    #[command(flatten)]
    output: Output,
}

/// The argument that names a point.
#[derive(Debug, Clone)]
enum WantedPoint {
    Backup(Wanted),
    /// The text after the `@` may be the name of a snapshot, a time, or both.
    At(VmName, String),
}

impl FromStr for WantedPoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((vm, when)) = text.split_once('@') else {
            return text.parse().map(Self::Backup);
        };
        let vm = vm.parse::<VmName>().map_err(|error| error.to_string())?;
        if when.parse::<SnapshotName>().is_err() && latest_time(when, output::now()).is_none() {
            return Err(format!(
                "after the @, expected the name of a snapshot, or {TIMES}"
            ));
        }
        Ok(Self::At(vm, when.to_owned()))
    }
}

const TIMES: &str = "a time such as yesterday, 2027-01-31 or 2027-01-31T18:00:00";

/// Returns the last millisecond of the day or the second that a text names, in UTC.
fn latest_time(text: &str, now: UnixMs) -> Option<UnixMs> {
    let today_ms = now.0 - now.0 % DAY_MS;
    let text = text.trim().to_uppercase();
    let second = match text.as_str() {
        "TODAY" => return Some(UnixMs(today_ms + DAY_MS - 1)),
        "YESTERDAY" => return today_ms.checked_sub(1).map(UnixMs),
        _ if text.contains(':') => text,
        day => format!("{day}T23:59:59"),
    };
    let time = humantime::parse_rfc3339_weak(&second).ok()?;
    Some(UnixMs(output::unix_ms(time).0 + 999))
}

/// Returns the snapshot or backup that an argument means. With a target, that is no snapshot.
async fn find(
    client: &Client,
    point: &WantedPoint,
    target: Option<TargetName>,
) -> anyhow::Result<AttachPoint> {
    let (vm, when) = match point {
        WantedPoint::Backup(wanted) => return find_backup(client, wanted, target, None).await,
        WantedPoint::At(vm, when) => (vm.clone(), when),
    };
    if target.is_none()
        && let Some(name) = snapshot_named(client, &vm, when).await?
    {
        return Ok(AttachPoint::Snapshot { vm, name });
    }
    let Some(time) = latest_time(when, output::now()) else {
        let text = format!("{when} is neither a snapshot of VM {vm}, nor {TIMES}");
        let next_step = format!("see `blixard vm snapshot list {vm}`");
        bail!(Failure::new(Exit::NotFound, text).next_step(next_step));
    };
    find_backup(client, &Wanted::Vm(vm), target, Some(time)).await
}

async fn find_backup(
    client: &Client,
    wanted: &Wanted,
    target: Option<TargetName>,
    latest_time: Option<UnixMs>,
) -> anyhow::Result<AttachPoint> {
    // The VM may have been deleted or renamed since its backup, and stays as it is.
    let vms = client.vms(false).await?.into_iter();
    let mut surroundings = Surroundings {
        vms: vms.map(|vm| (vm.id, vm.name)).collect(),
        creates_vm: true,
        latest_time,
        ..Surroundings::default()
    };
    let (target, backup) = choose(client, wanted, target, &mut surroundings).await?;
    let id = backup.id;
    Ok(AttachPoint::Backup { target, id })
}

impl Attach {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let vm = &self.to;
        let point = find(client, &self.point, self.target.clone()).await?;
        let view = attach(&cluster_client(client), vm, &point).await?;
        let id = view.id;

        let text = |view: &AttachmentView| {
            let age = output::age(view.created_at);
            let mut text = format!(
                "VM {vm} has {} ({age} old), read-only:\n",
                describe_attachment(view)
            );
            for disk in &view.disks {
                text += &format!("  {}\n", output::clean(&disk.path));
            }
            text + &format!("`blixard backup detach {id} --from {vm}` takes it away\n")
        };
        self.output.show(&view, text, |view| vec![view.id])
    }
}

impl Detach {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let vm = &self.from;
        let mut points = self.points.clone();
        if points.is_empty() {
            points = client.vm(vm).await?.options.attachments;
        }
        for point in &points {
            client.detach_point(vm, *point).await?;
        }

        let is_waiting = |view: &AttachmentView| view.state == AttachmentState::Detaching;
        let ids = output::list(&points);
        let read = async || client.attachments(vm).await;
        let text = match wait_for_attachments(read, is_waiting, "its host keeps trying").await {
            Err(error) if error.is::<internal::Failure>() => return Err(error),
            _ if points.is_empty() => format!("VM {vm} has nothing attached\n"),
            Ok(_) => format!("VM {vm} no longer has {ids}\n"),
            Err(unreachable) => {
                output::note(&format!("warning: {}", output::sentence(unreachable)));
                format!("VM {vm} loses {ids} when its host is back\n")
            }
        };
        let detached = serde_json::json!({ "detached": points });
        self.output.show(&detached, |_| text, |_| points.clone())
    }
}

pub(super) async fn list(client: &Client, vm: &VmName, output: Output) -> anyhow::Result<()> {
    let views = client.attachments(vm).await?;
    let table = |views: &Vec<AttachmentView>| {
        let mut table = Table::new(&["ID", "OF", "AGE", "STATE", "FETCHED", "SERIALS", "FAILURE"]);
        for view in views {
            let of = match (&view.snapshot, &view.target) {
                (Some(snapshot), _) => format!("{}@{snapshot}", view.vm),
                (None, Some(target)) => format!("{} on {target}", view.vm),
                (None, None) => view.vm.to_string(),
            };
            table.row([
                &view.id,
                &of,
                &output::age(view.created_at),
                &view.state,
                &output::bytes(view.fetched_bytes),
                &output::list(view.disks.iter().map(|disk| &disk.serial)),
                &output::sentence(view.failure.as_deref().unwrap_or("-")),
            ]);
        }
        table.render()
    };
    output.show(&views, table, |views| {
        views.iter().map(|view| view.id).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_includes_its_whole_day_or_second() {
        // Noon of 2 January 2027.
        let now = UnixMs(1_798_891_200_000);
        for (text, expected) in [
            ("yesterday", Some("2027-01-01T23:59:59.999Z")),
            ("Today", Some("2027-01-02T23:59:59.999Z")),
            ("2026-12-24", Some("2026-12-24T23:59:59.999Z")),
            ("2026-12-24T18:00:00Z", Some("2026-12-24T18:00:00.999Z")),
            ("2026-12-24 18:00:00", Some("2026-12-24T18:00:00.999Z")),
            ("2026-13-01", None),
            ("before-upgrade", None),
        ] {
            let time = latest_time(text, now).map(blixard_runtime::clock::system_time);
            let time = time.map(|time| humantime::format_rfc3339_millis(time).to_string());
            assert_eq!(time.as_deref(), expected, "{text}");
        }
    }
}

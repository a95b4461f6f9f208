//! Gives snapshots and backups to running guests as read-only disks, and waits until the guest can read them.
//!
//! [`AttachmentEntry`] is an attachment as a file or the provider describes it. Its point is fixed, so it means the
//! same on each day.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{
    AttachPoint, AttachmentState, AttachmentView, BackupFilter, Client, ClientError,
};
use blixard_core::{ErrorCode, PointId, SnapshotName, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterClient, Progress};
use crate::error::{Failure, FailureKind};
use crate::text::clean;

/// Time for which a client waits for the node of the guest, and the interval at which it asks.
const WAIT_MAX: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);
/// Time in which that node repeats a failed attempt.
const RETRY_TIME: Duration = Duration::from_secs(10);

/// Snapshot or backup that a running guest must have as read-only disks.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentEntry {
    /// A snapshot as `VM@NAME`, or the id of a backup.
    #[schemars(with = "String")]
    point: FixedPoint,
    /// VM whose guest gets the disks.
    pub to: VmName,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
enum FixedPoint {
    Snapshot(VmName, SnapshotName),
    Backup(PointId),
}

impl TryFrom<String> for FixedPoint {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let point = match text.split_once('@') {
            Some((vm, name)) => match (vm.parse(), name.parse()) {
                (Ok(vm), Ok(name)) => Some(Self::Snapshot(vm, name)),
                _ => None,
            },
            None => text.parse().ok().map(Self::Backup),
        };
        point.ok_or(
            "expected a snapshot as VM@NAME, or the id of a backup from `blixard backup list`",
        )
    }
}

impl From<FixedPoint> for String {
    fn from(point: FixedPoint) -> Self {
        match point {
            FixedPoint::Snapshot(vm, name) => format!("{vm}@{name}"),
            FixedPoint::Backup(id) => id.to_string(),
        }
    }
}

/// Writes `VM/POINT`.
impl fmt::Display for AttachmentEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.to, String::from(self.point.clone()))
    }
}

impl AttachmentEntry {
    fn describes(&self, view: &AttachmentView) -> bool {
        match &self.point {
            FixedPoint::Backup(id) => view.id == *id,
            // A guest reads only points of its own project.
            FixedPoint::Snapshot(vm, name) => {
                view.vm.base() == vm.base() && view.snapshot.as_ref() == Some(name)
            }
        }
    }

    /// Returns the attachment if the guest has it, or is about to get it.
    pub async fn read(&self, cluster: &ClusterClient) -> anyhow::Result<Option<AttachmentView>> {
        let vm = match cluster
            .patiently(async |client| client.vm(&self.to).await)
            .await
        {
            Err(error) if error.code() == ErrorCode::VmNotFound => return Ok(None),
            vm => vm?,
        };
        // The node of a stopped VM need not answer.
        if vm.options.attachments.is_empty() {
            return Ok(None);
        }
        let views = cluster
            .patiently(async |client| client.attachments(&self.to).await)
            .await?;
        let mut views = views.into_iter();
        Ok(views.find(|view| view.state != AttachmentState::Detaching && self.describes(view)))
    }

    /// Returns the request for the point, and fails if there is no such point.
    pub async fn find(&self, cluster: &ClusterClient) -> anyhow::Result<AttachPoint> {
        let (vm, name) = match self.point.clone() {
            FixedPoint::Snapshot(vm, name) => (vm, name),
            FixedPoint::Backup(id) => {
                return find_backup(cluster, id).await;
            }
        };
        let vm = vm.in_project(&self.full_name(cluster).await?.project_name());
        if snapshot_named(&cluster.client, &vm, name.as_str())
            .await?
            .is_none()
        {
            let text = format!("VM {vm} has no snapshot named {name}");
            let next_step =
                format!("see `blixard vm snapshot list {vm}`, or give the id of a backup");
            bail!(Failure::new(FailureKind::NotFound, text).next_step(next_step));
        }
        Ok(AttachPoint::Snapshot { vm, name })
    }

    async fn full_name(&self, cluster: &ClusterClient) -> anyhow::Result<VmName> {
        Ok(self.to.in_project(&cluster.client.home_project().await?))
    }

    /// Gives the point to the guest, and waits until that can read it.
    pub async fn write(&self, cluster: &ClusterClient) -> anyhow::Result<AttachmentView> {
        attach(cluster, &self.to, &self.find(cluster).await?).await
    }
}

/// Gives a point to the guest of a VM, and waits until that can read it.
pub async fn attach(
    cluster: &ClusterClient,
    vm: &VmName,
    point: &AttachPoint,
) -> anyhow::Result<AttachmentView> {
    // A second request for the same point changes nothing.
    let requested = cluster.patiently(async |client| client.attach_point(vm, point).await);
    let id = requested.await?.id;

    let next_step =
        format!("its host keeps trying, until `blixard backup detach {id} --from {vm}`");
    let views = wait_for_attachments(
        async || {
            cluster
                .patiently(async |client| client.attachments(vm).await)
                .await
        },
        |view| view.id == id && view.state != AttachmentState::Attached,
        &next_step,
    )
    .await?;
    let Some(view) = views.into_iter().find(|view| view.id == id) else {
        let text = format!("VM {vm} has stopped, or another user has detached {id}");
        bail!(Failure::new(FailureKind::Conflict, text));
    };
    Ok(view)
}

/// Finds a target that has a backup. A target that cannot be read matters only if no other target has the backup.
async fn find_backup(cluster: &ClusterClient, id: PointId) -> anyhow::Result<AttachPoint> {
    let targets = cluster.client.targets().await?;
    if targets.is_empty() {
        let failure = Failure::new(
            FailureKind::NotFound,
            "the cluster has no target for backups",
        );
        bail!(failure.next_step("add one with `blixard backup target add`"));
    }

    let mut filter = BackupFilter::default();
    filter.backup = Some(id);
    let mut holder = None;
    let mut unread = Vec::new();
    for target in &targets {
        match cluster.client.backups(&target.name, &filter).await {
            Ok(backups) if backups.is_empty() => {}
            // An intact copy goes before a damaged one, whose point is unknown.
            Ok(backups) => {
                if holder.is_none() || backups.iter().any(|backup| backup.point.is_some()) {
                    holder = Some(target.name.clone());
                }
            }
            Err(ClientError::Fault(fault)) if unread.len() + 1 < targets.len() => {
                let warning = format!("warning: {}", clean(&fault.to_string()));
                cluster.report(Progress::Note(&warning));
                unread.push(&target.name);
            }
            Err(error) => return Err(error.into()),
        }
    }

    if let Some(target) = holder {
        return Ok(AttachPoint::Backup { target, id });
    }
    if let Some(target) = unread.first() {
        let text = format!("target {target} cannot be read, and may have it");
        let failure = Failure::new(FailureKind::Conflict, text);
        bail!(failure.next_step("repair it, or name another with --target"));
    }
    let failure = Failure::new(FailureKind::NotFound, format!("there is no backup {id}"));
    bail!(failure.next_step("see `blixard backup list`"))
}

/// Returns the name of a snapshot, if the VM exists and has that snapshot.
pub async fn snapshot_named(
    client: &Client,
    vm: &VmName,
    text: &str,
) -> anyhow::Result<Option<SnapshotName>> {
    let snapshots = match client.points(vm).await {
        Err(error) if error.code() == ErrorCode::VmNotFound => return Ok(None),
        points => points?.snapshots,
    };
    let mut names = snapshots.into_iter().map(|snapshot| snapshot.name);
    Ok(names.find(|name| name.as_str() == text))
}

/// Waits until no attachment of a VM is waiting, and returns them all. Fails if a waiting one keeps failing.
pub async fn wait_for_attachments(
    read: impl AsyncFn() -> Result<Vec<AttachmentView>, ClientError>,
    is_waiting: impl Fn(&AttachmentView) -> bool,
    next_step: &str,
) -> anyhow::Result<Vec<AttachmentView>> {
    let begun = Instant::now();
    loop {
        let views = read().await?;
        let Some(view) = views.iter().find(|view| is_waiting(view)) else {
            return Ok(views);
        };
        let subject = format!("{} is still {}", describe_attachment(view), view.state);
        if let Some(failure) = &view.failure
            && begun.elapsed() > RETRY_TIME
        {
            let text = format!("{subject}: {}", clean(failure));
            bail!(Failure::new(FailureKind::Conflict, text).next_step(next_step));
        }
        if begun.elapsed() > WAIT_MAX {
            bail!(Failure::new(FailureKind::WaitEnded, subject).next_step(next_step));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Names the snapshot or backup of an attachment, for people.
pub fn describe_attachment(view: &AttachmentView) -> String {
    match &view.snapshot {
        Some(name) => format!("snapshot {name} of VM {}", view.vm),
        None => format!("backup {} of VM {}", view.id, view.vm),
    }
}

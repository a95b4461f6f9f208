//! An attachment as `apply` and the provider describe it. Its point is fixed, so it means the same on each day.

use std::fmt;

use anyhow::bail;
use blixard_api::{AttachPoint, AttachmentState, AttachmentView, Client};
use blixard_core::{ErrorCode, PointId, SnapshotName, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::vm::retry::patiently;
use super::Wanted;
use super::attach::{attach, find_backup, snapshot_named};
use crate::failure::{Exit, Failure};

/// Snapshot or backup that a running guest must have as read-only disks.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::commands) struct AttachmentEntry {
    /// A snapshot as `VM@NAME`, or the id of a backup.
    #[schemars(with = "String")]
    point: FixedPoint,
    /// VM whose guest gets the disks.
    pub(in crate::commands) to: VmName,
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
        if let Some((vm, name)) = text.split_once('@') {
            if let (Ok(vm), Ok(name)) = (vm.parse(), name.parse()) {
                return Ok(Self::Snapshot(vm, name));
            }
        } else if let Ok(id) = text.parse() {
            return Ok(Self::Backup(id));
        }
        Err("expected a snapshot as VM@NAME, or the id of a backup from `blixard backup list`")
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
    pub(in crate::commands) async fn read(
        &self,
        client: &Client,
    ) -> anyhow::Result<Option<AttachmentView>> {
        let vm = match patiently(client, async |client| client.vm(&self.to).await).await {
            Err(error) if error.code() == ErrorCode::VmNotFound => return Ok(None),
            vm => vm?,
        };
        // The node of a stopped VM need not answer.
        if vm.options.attachments.is_empty() {
            return Ok(None);
        }
        let views = patiently(client, async |client| client.attachments(&self.to).await).await?;
        let mut views = views.into_iter();
        Ok(views.find(|view| view.state != AttachmentState::Detaching && self.describes(view)))
    }

    /// Returns the request for the point, and fails if there is no such point.
    pub(in crate::commands) async fn find(&self, client: &Client) -> anyhow::Result<AttachPoint> {
        let (vm, name) = match self.point.clone() {
            FixedPoint::Snapshot(vm, name) => (vm, name),
            FixedPoint::Backup(id) => {
                return find_backup(client, &Wanted::Backup(id), None, None).await;
            }
        };
        let vm = vm.in_project(&self.full_name(client).await?.project_name());
        if snapshot_named(client, &vm, name.as_str()).await?.is_none() {
            let text = format!("VM {vm} has no snapshot named {name}");
            let next_step =
                format!("see `blixard vm snapshot list {vm}`, or give the id of a backup");
            bail!(Failure::new(Exit::NotFound, text).next_step(next_step));
        }
        Ok(AttachPoint::Snapshot { vm, name })
    }

    async fn full_name(&self, client: &Client) -> anyhow::Result<VmName> {
        Ok(self.to.in_project(&client.home_project().await?))
    }

    /// Gives the point to the guest, and waits until the guest can read the point.
    pub(in crate::commands) async fn write(
        &self,
        client: &Client,
    ) -> anyhow::Result<AttachmentView> {
        attach(client, &self.to, &self.find(client).await?).await
    }
}

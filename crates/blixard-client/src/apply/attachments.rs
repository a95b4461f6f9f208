//! Plans and writes the attachments of a file. They come last, because only a running guest takes disks.

use anyhow::Context;
use blixard_api::AttachmentState;
use blixard_core::{ProjectName, VmName};
use serde::Serialize;

use super::file::ClusterFile;
use crate::attachment::AttachmentEntry;
use crate::cluster::ClusterClient;

/// Snapshot or backup that a guest has to get.
#[derive(Debug, Serialize)]
pub(super) struct AttachmentStep {
    #[serde(flatten)]
    pub(super) entry: AttachmentEntry,
    /// Paths of its disks in the guest, once it is attached.
    pub(super) paths: Option<Vec<String>>,
    #[serde(skip)]
    context: String,
}

/// Returns the attachments that guests lack, or lose because their VMs are `replaced`. Fails if the snapshot or backup
/// of such an attachment does not exist.
pub(super) async fn plan(
    cluster: &ClusterClient,
    file: &ClusterFile,
    home: &ProjectName,
    replaced: &[VmName],
) -> anyhow::Result<Vec<AttachmentStep>> {
    let mut steps = Vec::new();
    for wanted in &file.attachments {
        let entry = wanted.value.clone();
        let context = format!("{}: attachment {entry}", file.position(wanted.referenced));
        let present = entry.read(cluster).await.with_context(|| context.clone())?;
        let is_attached = present.is_some_and(|view| view.state == AttachmentState::Attached);
        if is_attached && !replaced.contains(&entry.to.in_project(home)) {
            continue;
        }
        entry.find(cluster).await.with_context(|| context.clone())?;
        steps.push(AttachmentStep {
            entry,
            paths: None,
            context,
        });
    }
    Ok(steps)
}

pub(super) async fn write(
    cluster: &ClusterClient,
    steps: &mut [AttachmentStep],
) -> anyhow::Result<()> {
    for step in steps {
        let written = step.entry.write(cluster).await;
        let disks = written.with_context(|| step.context.clone())?.disks;
        step.paths = Some(disks.into_iter().map(|disk| disk.path).collect());
    }
    Ok(())
}

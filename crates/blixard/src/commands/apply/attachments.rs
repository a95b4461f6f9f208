//! Plans and writes the attachments of a file. They come last, because only a running guest takes disks.

use anyhow::Context;
use blixard_api::{AttachmentState, Client};
use blixard_core::{ProjectName, VmName};
use serde::Serialize;

use super::super::backup::AttachmentEntry;
use super::file::Source;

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

/// Returns the attachments that guests lack, or lose because their VMs are `replaced`. Fails for a missing point.
pub(super) async fn plan(
    client: &Client,
    source: &Source,
    home: &ProjectName,
    replaced: &[VmName],
) -> anyhow::Result<Vec<AttachmentStep>> {
    let mut steps = Vec::new();
    for wanted in &source.attachments {
        let entry = wanted.value.clone();
        let context = format!("{}: attachment {entry}", source.position(wanted.referenced));
        let present = entry.read(client).await.with_context(|| context.clone())?;
        let is_attached = present.is_some_and(|it| it.state == AttachmentState::Attached);
        if is_attached && !replaced.contains(&entry.to.in_project(home)) {
            continue;
        }
        entry.find(client).await.with_context(|| context.clone())?;
        steps.push(AttachmentStep {
            entry,
            paths: None,
            context,
        });
    }
    Ok(steps)
}

pub(super) async fn write(client: &Client, steps: &mut [AttachmentStep]) -> anyhow::Result<()> {
    for step in steps {
        let written = step.entry.write(client).await;
        let disks = written.with_context(|| step.context.clone())?.disks;
        step.paths = Some(disks.into_iter().map(|disk| disk.path).collect());
    }
    Ok(())
}

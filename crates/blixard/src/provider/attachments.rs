//! Reads, writes and deletes the attachments of the provider. The id of one is `VM/POINT`.

use blixard_api::{AttachmentView, Client};
use blixard_client::internal::AttachmentEntry;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::resources::{Json, decode, existing, fields_of, joined, name_taken};
use crate::support::retry::{cluster_client, patiently};

/// Attributes of an attachment that only the provider sets.
#[derive(JsonSchema, Serialize)]
pub(super) struct Status {
    /// Paths of its disks in a Linux guest, that of the VM's own disk first.
    paths: Vec<String>,
}

fn entry_of(fields: &Json) -> anyhow::Result<AttachmentEntry> {
    decode(&json!({ "point": fields["point"], "to": fields["to"] }))
}

fn fields(entry: &AttachmentEntry, view: AttachmentView) -> Json {
    let paths = view.disks.into_iter().map(|disk| disk.path).collect();
    joined([fields_of(entry, entry), json!(Status { paths })])
}

pub(super) async fn read(client: &Client, stored: &Json) -> anyhow::Result<Option<Json>> {
    let cluster = &cluster_client(client);
    let entry = entry_of(stored)?;
    Ok(entry.read(cluster).await?.map(|view| fields(&entry, view)))
}

pub(super) async fn write(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    dry_run: bool,
) -> anyhow::Result<Json> {
    let cluster = &cluster_client(client);
    let entry = entry_of(wanted)?;
    // A change of `point` or `to` replaces the attachment, so an update has nothing to write.
    if let Some(stored) = stored {
        return Ok(stored.clone());
    }
    // An existing attachment is not taken over: a later destroy would detach disks that this configuration has not
    // attached.
    if entry.read(cluster).await?.is_some() {
        return Err(name_taken(format!("the attachment {entry}")));
    }
    if dry_run {
        entry.find(cluster).await?;
        return Ok(wanted.clone());
    }
    Ok(fields(&entry, entry.write(cluster).await?))
}

pub(super) async fn delete(client: &Client, stored: &Json) -> anyhow::Result<()> {
    let cluster = &cluster_client(client);
    let entry = entry_of(stored)?;
    let Some(view) = entry.read(cluster).await? else {
        return Ok(());
    };
    let detach = async |client: &Client| client.detach_point(&entry.to, view.id).await;
    Ok(existing(patiently(client, detach).await).map(drop)?)
}

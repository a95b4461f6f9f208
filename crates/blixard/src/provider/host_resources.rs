//! Reads, writes and deletes the pools and devices of the provider. The id of one is `HOST/NAME`.

use blixard_api::Client;
use blixard_client::internal::HostEntry;

use super::resources::{Json, decode, fields_of, joined, name_taken};
use crate::support::retry::cluster_client;

fn key_of(fields: &Json) -> (&str, &str) {
    let text = |name: &str| fields[name].as_str().unwrap_or_default();
    (text("name"), text("host"))
}

fn fields<Entry: HostEntry>(entry: &Entry) -> Json {
    let (name, host) = entry.key();
    fields_of(format!("{host}/{name}"), entry)
}

/// Returns the attributes of a stored resource that are no identifiers.
fn own_attributes(stored: &Json) -> Json {
    let mut own = stored.clone();
    if let Some(all) = own.as_object_mut() {
        all.retain(|name, value| !["id", "revision"].contains(&name.as_str()) && !value.is_null());
    }
    own
}

pub(super) async fn read<Entry: HostEntry>(
    client: &Client,
    stored: &Json,
) -> anyhow::Result<Option<Json>> {
    let cluster = &cluster_client(client);
    let (name, host) = key_of(stored);
    let Some(present) = Entry::read(cluster, name, host).await? else {
        return Ok(None);
    };
    // The configuration may write the same values in another form, such as an address without its domain.
    let own = own_attributes(stored);
    Ok(Some(match decode::<Entry>(&own) {
        Ok(entry) if entry.describes(&present) => joined([fields(&entry), own]),
        _ => fields(&present),
    }))
}

pub(super) async fn write<Entry: HostEntry>(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    dry_run: bool,
) -> anyhow::Result<Json> {
    let cluster = &cluster_client(client);
    let entry: Entry = decode(wanted)?;
    let (name, host) = entry.key();
    if stored.is_none() && Entry::read(cluster, name, host).await?.is_some() {
        return Err(name_taken(format!(
            "a {} named {name} on {host}",
            Entry::NOUN
        )));
    }
    entry.write(cluster, dry_run).await?;
    Ok(joined([fields(&entry), own_attributes(wanted)]))
}

pub(super) async fn delete<Entry: HostEntry>(client: &Client, stored: &Json) -> anyhow::Result<()> {
    let cluster = &cluster_client(client);
    let (name, host) = key_of(stored);
    match Entry::read(cluster, name, host).await? {
        Some(present) => present.delete(cluster).await,
        None => Ok(()),
    }
}

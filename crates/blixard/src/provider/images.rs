//! Reads, imports and deletes the images of the provider.

use std::path::Path;

use anyhow::Context;
use blixard_api::{Client, ImageView};
use blixard_client::internal::apply::{Frontend, ImageOrigin};
use blixard_core::{ImageName, ProjectName};
use blixard_provider::Reply;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::resources::{Json, decode, existing, fields_of, joined, name_taken};
use crate::commands::apply::Terminal;
use crate::support::retry::patiently;

/// Name of the attribute [`Status::file_hash`].
pub(super) const FILE_HASH: &str = "file_hash";

/// Image to import.
#[derive(JsonSchema, Serialize, Deserialize)]
pub(super) struct ImageSpec {
    /// Name of the image.
    name: ImageName,
    /// Disk to import: a path, a URL, or a name that `blixard image search` lists.
    from: String,
    /// SHA-256 or SHA-512 hash of the download, or the URL of a list of hashes.
    checksum: Option<String>,
    /// True for a CD or disk that need not boot.
    data: Option<bool>,
    /// Project that gets the image. Without a value, that of the provider.
    project: Option<ProjectName>,
}

/// Attributes of an image that only the provider sets.
#[derive(JsonSchema, Serialize)]
pub(super) struct Status {
    /// BLAKE3 hash that the file in `from` had at the import.
    file_hash: Option<String>,
}

fn client_for(client: &Client, fields: &Json) -> anyhow::Result<Client> {
    let project: Option<ProjectName> = decode(&fields["project"])?;
    let project = project.or(client.chosen_project());
    Ok(client.clone().in_project(project.as_ref()))
}

/// Returns the hash of the file that `from` names, or `None` if `from` is no file.
async fn hash_of_file(from: &str) -> anyhow::Result<Option<String>> {
    if !Path::new(from).is_file() {
        return Ok(None);
    }
    let file = std::fs::File::open(from).with_context(|| format!("open {from}"))?;
    let hashed = tokio::task::spawn_blocking(move || {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(file)?;
        std::io::Result::Ok(hasher.finalize())
    });
    let hash = hashed.await?.with_context(|| format!("read {from}"))?;
    Ok(Some(hash.to_string()))
}

async fn find(client: &Client, stored: &Json) -> anyhow::Result<Option<ImageView>> {
    let name = decode(&stored["name"])?;
    let client = &client_for(client, stored)?;
    let found = existing(patiently(client, async |client| client.image(&name).await).await)?;
    Ok(found.filter(|view| stored["id"].is_null() || stored["id"] == json!(view.id)))
}

pub(super) async fn read(client: &Client, stored: &Json) -> anyhow::Result<Option<Json>> {
    let found = find(client, stored).await?;
    Ok(found.map(|view| fields_of(view.id, &json!({ "name": view.name }))))
}

/// Adds to the plan of an image what follows from its file: new content replaces the image.
pub(super) async fn plan_source(
    client: &Client,
    stored: Option<&Json>,
    wanted: &Json,
    reply: &mut Reply,
) -> anyhow::Result<()> {
    let from = wanted["from"].as_str().unwrap_or_default();
    let source = match from {
        // The value is known only at the apply.
        "" => Ok(()),
        _ => Terminal.check_image(ImageOrigin {
            from,
            checksum: wanted["checksum"].as_str(),
            folder: "".as_ref(),
        }),
    };
    let Some(stored) = stored else {
        return match source {
            // Another step of the plan may write the file.
            Err(error) if error.is::<std::io::Error>() => {
                reply
                    .warnings
                    .push(format!("{error:#}. The apply will fail without that file"));
                Ok(())
            }
            source => source,
        };
    };

    if let Some(imported) = stored[FILE_HASH].as_str()
        && reply.replaces.is_empty()
        && hash_of_file(from)
            .await?
            .is_some_and(|hash| hash != imported)
    {
        reply.replaces.push(FILE_HASH);
    }
    if reply.replaces.is_empty() {
        return Ok(());
    }
    source?;
    if let Some(view) = find(client, stored).await?
        && let Some(user) = view.used_by.first()
    {
        reply.warnings.push(format!(
            "VM {user} uses image {}. The apply will fail, unless it replaces or deletes each such VM",
            view.name
        ));
    }
    Ok(())
}

/// Imports an image. Fails if an image has the name already: if the provider took that image over, a destroy would
/// delete it.
pub(super) async fn create(client: &Client, wanted: &Json, dry_run: bool) -> anyhow::Result<Json> {
    let spec: ImageSpec = decode(wanted)?;
    if find(client, wanted).await?.is_some() {
        return Err(name_taken(format!("an image named {}", spec.name)));
    }
    if dry_run {
        return Ok(wanted.clone());
    }

    let file_hash = hash_of_file(&spec.from).await?;
    let importer = client_for(client, wanted)?;
    let source = ImageOrigin {
        from: &spec.from,
        checksum: spec.checksum.as_deref(),
        folder: ".".as_ref(),
    };
    let is_data = spec.data == Some(true);
    Terminal
        .import_image(&importer, &spec.name, source, is_data)
        .await?;

    let imported = read(client, wanted).await?;
    let imported = imported.context("the image was deleted right after its import")?;
    Ok(joined([imported, json!(Status { file_hash })]))
}

pub(super) async fn delete(client: &Client, stored: &Json) -> anyhow::Result<()> {
    // Another image may have the name by now.
    let Some(view) = find(client, stored).await? else {
        return Ok(());
    };
    let client = &client_for(client, stored)?;
    let deleted = patiently(client, async |client| client.delete_image(&view.name).await).await;
    Ok(existing(deleted).map(drop)?)
}

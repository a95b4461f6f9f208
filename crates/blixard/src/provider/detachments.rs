//! Lets one apply take a volume from its VM and delete the volume.
//!
//! OpenTofu deletes a resource before it changes the resources that referred to it, and tells the deletion nothing of
//! those changes. So the plan of a VM leaves a note in OpenTofu's working data, and the deletion of a volume does that
//! part of the VM's plan first. Without a note, an attached volume is not deleted.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use blixard_api::{Client, PutDefinition};
use blixard_core::{Revision, VmId, VolumeName};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::resources::{Json, decode, existing};
use crate::support::retry::{RETRY_DELAY, patiently};

/// Time for which a deletion waits until a running guest has released the volume.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);

/// Volumes that the last plan takes from a VM.
#[derive(Serialize, Deserialize)]
struct Note {
    /// Revision of the VM that the plan has read.
    revision: Revision,
    /// Names of the volumes, without their project.
    volumes: Vec<String>,
}

/// The VMs from which this apply has taken volumes.
#[derive(Default)]
pub(super) struct Detachments {
    /// Revision of each VM after its last detachment. The revision in OpenTofu's state is stale by then.
    revisions: Mutex<BTreeMap<VmId, Revision>>,
}

fn note_path(vm: VmId) -> PathBuf {
    let folder = std::env::var_os("TF_DATA_DIR").unwrap_or_else(|| ".terraform".into());
    PathBuf::from(folder).join(format!("blixard-detach-{vm}.json"))
}

fn short_name(name: &str) -> String {
    name.split('.').next().unwrap_or(name).to_owned()
}

fn volumes_of(vm: &Json) -> Vec<String> {
    let names = vm["volumes"].as_array().into_iter().flatten();
    names.filter_map(Json::as_str).map(short_name).collect()
}

/// Notes the volumes that a plan takes from a VM, in place of those of an earlier plan.
pub(super) fn note_plan(stored: &Json, planned: &Json) -> anyhow::Result<()> {
    let path = note_path(decode(&stored["id"])?);
    let kept = volumes_of(planned);
    let mut volumes = volumes_of(stored);
    volumes.retain(|name| !kept.contains(name));

    let written = if volumes.is_empty() {
        std::fs::remove_file(&path)
    } else {
        let revision = decode(&stored["revision"])?;
        std::fs::write(&path, json!(Note { revision, volumes }).to_string())
    };
    match written {
        // There was no note to remove, or the folder of the working data does not exist.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        written => written.with_context(|| format!("write {}", path.display())),
    }
}

impl Detachments {
    /// Takes a volume from its VM, if the plan of that VM does so.
    pub(super) async fn detach_if_planned(
        &self,
        client: &Client,
        stored: &Json,
    ) -> anyhow::Result<()> {
        let name: VolumeName = decode(&stored["full_name"])?;
        let client = &client.clone().in_project(Some(&name.project_name()));
        let holder = async || {
            let found =
                existing(patiently(client, async |client| client.volume(&name).await).await)?;
            let own = found.filter(|volume| stored["id"] == json!(volume.id));
            anyhow::Ok(own.and_then(|volume| volume.vm))
        };
        let Some(vm) = holder().await? else {
            return Ok(());
        };

        let mut revisions = self.revisions.lock().await;
        let view = patiently(client, async |client| client.definition(&vm).await).await?;
        let note = std::fs::read(note_path(view.id)).ok();
        let note = note.and_then(|bytes| serde_json::from_slice::<Note>(&bytes).ok());
        let volume = short_name(name.as_str());
        let Some(note) = note.filter(|note| note.volumes.contains(&volume)) else {
            return Ok(());
        };

        let mut request = PutDefinition::new(view.definition);
        request
            .definition
            .volumes
            .retain(|other| short_name(other.as_str()) != volume);
        request.id = Some(view.id);
        request.revision = Some(revisions.get(&view.id).cloned().unwrap_or(note.revision));
        let defined = patiently(client, async |client| {
            client.put_definition(&vm, &request).await
        })
        .await?;
        revisions.insert(view.id, defined.revision);
        drop(revisions);

        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while holder().await?.is_some() && Instant::now() < deadline {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Replaces the revision in a VM's state, if this apply has detached a volume from that VM. Returns true in that
    /// case.
    pub(super) async fn update_revision(&self, stored: &mut Json) -> bool {
        let Ok(id) = decode::<VmId>(&stored["id"]) else {
            return false;
        };
        let Some(revision) = self.revisions.lock().await.get(&id).cloned() else {
            return false;
        };
        stored["revision"] = json!(revision);
        true
    }
}

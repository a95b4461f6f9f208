//! Pulls: images that this node fetches from another cluster.
//!
//! The content arrives through the queue of transfers, with its limits and retries. When it is complete and verified,
//! the disk is inspected like that of an import, because another cluster has made it. The image is then added to this
//! cluster on behalf of the client that requested it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use blixard_core::{
    Actor, Change, Command, DiskFormat, DiskPart, DocumentName, EndpointId, Image, ImageId,
    ImageName, Manifest, NodeId, RequestKey, UnixMs,
};
use blixard_hypervisor::InspectError;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{CatalogServices, Catalogs};
use blixard_agent::transfers::{Priority, TransferStatus};
use blixard_runtime::clock;
use blixard_runtime::kept::FileKind;
use blixard_sharing::documents::{Contact, DocumentError};

/// Program that checks disks a second time.
const QEMU_IMG: &str = "qemu-img";
/// Limit on the running pulls of one node: more would only wait for each other.
const PULLS_MAX: usize = 64;
/// Time for which a pull waits for the first answer of a catalog's cluster, and the interval of its checks.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// An image that is being pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Pull {
    /// Catalog that publishes the image.
    pub(crate) catalog: DocumentName,
    /// Name of the image in the catalog.
    pub(crate) published: ImageName,
    /// Name that the image gets in this cluster.
    pub(crate) name: ImageName,
    /// Files and boot parameters of the image.
    pub(crate) manifest: Manifest,
    /// Client that requested the image.
    pub(crate) by: EndpointId,
    /// Time of the request.
    pub(crate) asked_at: UnixMs,
}

/// All running pulls.
pub(super) type Pulls = BTreeMap<ImageId, Pull>;

pub(super) const FILE_KIND: FileKind = FileKind {
    what: "the list of images that are being pulled from other clusters",
    // A kernel's command line is the only long part of a pull, and escaping can make it six times as long.
    bytes_max: 4 << 20,
    next_step: "remove it: images that were being pulled from other clusters have to be pulled again",
};

/// Reason why an image is not pulled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    /// The catalog cannot be read.
    #[error(transparent)]
    Catalog(#[from] DocumentError),
    /// The document is not a catalog that this cluster follows.
    #[error("this cluster follows no catalog named {0}")]
    NotFollowed(DocumentName),
    /// The catalog does not contain the image.
    #[error("catalog {0} has no image {1}")]
    NotPublished(DocumentName, ImageName),
    /// Another image has the name.
    #[error("this cluster already has another image named {0}")]
    NameTaken(ImageName),
    /// The image is in this cluster under another name.
    #[error("this cluster already has this image, named {0}")]
    KnownAs(ImageName),
    /// The node has as many running pulls as allowed.
    #[error("this node is already pulling {PULLS_MAX} images, which is the limit")]
    TooMany,
    /// The last pull of the image failed.
    #[error("failed to pull the image: {0}")]
    Failed(String),
    /// The node shares no images.
    #[error("this node shares no images (p2p_enabled is false, or it is a witness)")]
    NotSharing,
    /// The node failed.
    #[error("{0:#}")]
    Internal(#[from] anyhow::Error),
}

/// State of a pull.
#[derive(Debug, Clone)]
pub(crate) enum PullState {
    /// The image is being pulled. Without a status, its transfer has not begun yet, or is complete and the image is
    /// being inspected.
    Running(Option<TransferStatus>),
    /// The image belongs to this cluster.
    Added,
}

impl Catalogs {
    /// Starts to pull an image, or returns the state of its pull. `is_again` is true if the client polls a pull that it
    /// has started. If that pull has failed, the client then receives the failure, and no new pull starts.
    ///
    /// # Errors
    /// See [`PullError`].
    pub(crate) async fn pull(
        &self,
        catalog: &DocumentName,
        published: &ImageName,
        name: Option<&ImageName>,
        by: EndpointId,
        is_again: bool,
    ) -> Result<(ImageId, PullState), PullError> {
        let name = name.unwrap_or(published);
        let running = self.inner.pulls.read().into_iter().find(|(_, pull)| {
            (&pull.catalog, &pull.published, &pull.name) == (catalog, published, name)
        });
        if let Some((id, _)) = running {
            // The image is added to the cluster a moment before its pull ends.
            let is_added = self.inner.services.raft.read(|state| {
                state
                    .images
                    .get(&id)
                    .is_some_and(|image| image.name == *name)
            });
            if is_added {
                return Ok((id, PullState::Added));
            }
            let status = self.inner.services.transfers.status(id);
            return Ok((id, PullState::Running(status)));
        }
        let manifest = self.published_in(catalog, published).await?.manifest;
        let id = manifest.id();
        let (same, named) = self.inner.services.raft.read(|state| {
            // From feature level 5 on, an image that belongs only to projects does not conflict with a pulled image,
            // which all projects share.
            let is_in_the_way = |image: &&blixard_core::Image| {
                state.level < blixard_core::FeatureLevel::FIFTH
                    || !state.teams.image_projects.contains_key(&image.id)
            };
            (
                state
                    .images
                    .get(&id)
                    .filter(is_in_the_way)
                    .map(|image| image.name.clone()),
                state
                    .image_named(name)
                    .filter(is_in_the_way)
                    .map(|image| image.id),
            )
        });
        match (same, named) {
            (Some(same), _) if same == *name => return Ok((id, PullState::Added)),
            (Some(same), _) => return Err(PullError::KnownAs(same)),
            (None, Some(_)) => return Err(PullError::NameTaken(name.clone())),
            (None, None) => {}
        }
        if !self.inner.services.shares_images {
            return Err(PullError::NotSharing);
        }
        let failed = self.failures().remove(&id);
        if is_again && let Some(reason) = failed {
            return Err(PullError::Failed(reason));
        }
        let pull = Pull {
            catalog: catalog.clone(),
            published: published.clone(),
            name: name.clone(),
            manifest,
            by,
            asked_at: clock::now(),
        };
        tracing::info!(image = %id.short(), %catalog, %published, client = %by.short(), "pulling an image");
        let add = |pulls: &mut Pulls| {
            if pulls.len() >= PULLS_MAX {
                return Err(PullError::TooMany);
            }
            pulls.insert(id, pull.clone());
            Ok(())
        };
        self.inner.pulls.try_change(add, |_| ()).await?;
        self.guard_pulls();
        // The client may list or pause the transfer as soon as it has the answer.
        if let Err(error) = self.queue_first(id, &pull).await {
            tracing::debug!(image = %id.short(), error = format!("{error:#}"), "a pull cannot begin; retrying");
        }
        self.inner.wake.notify_one();
        Ok((id, PullState::Running(None)))
    }

    /// Cancels a pull and drops the fetched content. Returns false when there is none for this image.
    ///
    /// # Errors
    /// When the list of pulls cannot be written.
    pub(crate) async fn cancel(&self, image: ImageId) -> anyhow::Result<bool> {
        let is_known = self.inner.pulls.read().contains_key(&image);
        if is_known {
            self.end(image, Some("it was cancelled".to_owned())).await?;
        }
        Ok(is_known)
    }

    async fn published_in(
        &self,
        catalog: &DocumentName,
        published: &ImageName,
    ) -> Result<super::PublishedImage, PullError> {
        let documents = &self.inner.services.documents;
        if !documents.knows_joined() {
            return Err(DocumentError::NotOpen.into());
        }
        if documents.secret_of(catalog).is_none() {
            return Err(PullError::NotFollowed(catalog.clone()));
        }
        let not_published = || PullError::NotPublished(catalog.clone(), published.clone());
        let deadline = Instant::now() + FIRST_CONTACT_TIMEOUT;
        loop {
            // A catalog that was just followed is empty until the other cluster has answered.
            let is_new = documents.contact(catalog).unwrap_or_default() == Contact::default();
            match documents
                .get_joined(catalog, &super::image_key(published)?)
                .await
            {
                Ok((_, value)) => {
                    return super::PublishedImage::decode(&value).ok_or_else(not_published);
                }
                Err(DocumentError::NoKey(..)) if is_new && Instant::now() < deadline => {
                    sleep(CHECK_EVERY).await
                }
                Err(DocumentError::NoKey(..)) => return Err(not_published()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn failures(&self) -> parking_lot::MutexGuard<'_, BTreeMap<ImageId, String>> {
        self.inner.failures.lock()
    }

    /// Keeps the agent from removing images that are being pulled, and ends the guards of all others.
    pub(super) fn guard_pulls(&self) {
        let pulls = self.inner.pulls.read();
        let mut guards = self.inner.guards.lock();
        guards.retain(|image, _| pulls.contains_key(image));
        for image in pulls.keys() {
            guards
                .entry(*image)
                .or_insert_with(|| self.inner.services.agent.importing(*image));
        }
    }

    /// Checks each pull and takes its next step.
    pub(super) async fn check_pulls(&self) {
        for (image, pull) in self.inner.pulls.read() {
            let ended = match self.check_pull(image, &pull).await {
                Ok(PullProgress::Running) => continue,
                Ok(PullProgress::Added) => None,
                Ok(PullProgress::Failed(reason)) => Some(reason),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::debug!(image = %image.short(), error, "a pull cannot continue; retrying");
                    continue;
                }
            };
            if let Err(error) = self.end(image, ended).await {
                tracing::warn!(image = %image.short(), error = format!("{error:#}"), "failed to end a pull; retrying");
            }
        }
    }

    async fn check_pull(&self, id: ImageId, pull: &Pull) -> anyhow::Result<PullProgress> {
        let CatalogServices { raft, images, .. } = &self.inner.services;
        if raft.read(|state| state.images.contains_key(&id)) {
            return Ok(PullProgress::Added);
        }
        // The image is registered before its first byte arrives, or its content could be collected as garbage. This is
        // needed even if the content is complete: it may belong to another image, and would be removed with that image.
        images.keep(id, &pull.manifest).await?;
        if images.is_complete(&pull.manifest).await {
            return self.add(id, pull).await;
        }
        match self.published_in(&pull.catalog, &pull.published).await {
            Ok(published) if published.manifest == pull.manifest => self.queue(id, pull).await?,
            Err(PullError::NotFollowed(_)) => {
                return Ok(PullProgress::Failed(format!(
                    "this cluster no longer follows catalog {}",
                    pull.catalog
                )));
            }
            Ok(_) | Err(PullError::NotPublished(..)) => {
                return Ok(PullProgress::Failed(
                    "its cluster no longer publishes it".to_owned(),
                ));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(PullProgress::Running)
    }

    /// Registers the image of a new pull, and queues its transfer.
    async fn queue_first(&self, id: ImageId, pull: &Pull) -> anyhow::Result<()> {
        self.inner.services.images.keep(id, &pull.manifest).await?;
        self.queue(id, pull).await
    }

    /// Queues the transfer of a pull or updates its sources, unless the pull has been cancelled meanwhile.
    async fn queue(&self, id: ImageId, pull: &Pull) -> anyhow::Result<()> {
        let holders = self.holders_of(&pull.catalog).await?;
        // The lock on `failures` is held until the transfer is queued. `end` records a failure before it removes the
        // transfer, so it either prevents this transfer or removes it.
        let failures = self.failures();
        if !failures.contains_key(&id) && self.inner.pulls.read().contains_key(&id) {
            self.inner.services.transfers.want(
                id,
                pull.manifest.clone(),
                holders,
                Priority::Operator,
            );
        }
        Ok(())
    }

    /// Adds a complete image to the cluster, if it is usable.
    async fn add(&self, id: ImageId, pull: &Pull) -> anyhow::Result<PullProgress> {
        if let Some(refused) = self.inspect(&pull.manifest).await? {
            return Ok(PullProgress::Failed(refused));
        }
        let CatalogServices {
            raft, transport, ..
        } = &self.inner.services;
        let me = raft
            .read(|state| state.node_of(&transport.id()).map(|node| node.id))
            .context("find this node")?;
        let (mode, architecture) =
            match blixard_agent::agent::boot_mode_of(&self.inner.services.images, &pull.manifest)
                .await?
            {
                Ok(mode) => mode,
                Err(error) => {
                    return Ok(PullProgress::Failed(
                        refusal("disk", Err(error))?.unwrap_or_default(),
                    ));
                }
            };
        let plan = |image| raft.read(|state| state.plan_image(image, mode, None, architecture));
        let command = command(id, pull, plan, me);
        match raft.propose(&command).await? {
            Ok(_) => Ok(PullProgress::Added),
            Err(rejection) => Ok(PullProgress::Failed(rejection.to_string())),
        }
    }

    /// Inspects the kernel and the disk like an import does. Returns the reason if they cannot be used.
    async fn inspect(&self, manifest: &Manifest) -> anyhow::Result<Option<String>> {
        let images = &self.inner.services.images;
        if let Manifest::Kernel { kernel, .. } = manifest {
            let path = images.path(kernel.hash).await?;
            let inspected = blixard_runtime::tasks::blocking(move || {
                blixard_hypervisor::kernel_architecture(&path)
            })
            .await?;
            if let Some(refused) = refusal("kernel", inspected.map(drop))? {
                return Ok(Some(refused));
            }
        }
        let Some(DiskPart {
            part,
            format,
            virtual_bytes,
            ..
        }) = manifest.disk()
        else {
            return Ok(None);
        };
        let path = images.path(part.hash).await?;
        let inspected = blixard_runtime::tasks::blocking(move || {
            blixard_hypervisor::inspect_disk(&path, QEMU_IMG.as_ref())
        })
        .await?;
        let facts = match inspected {
            Ok(facts) => facts,
            Err(error) => return refusal("disk", Err(error)),
        };
        let is_format = match facts.format {
            blixard_hypervisor::DiskFormat::Raw => format == DiskFormat::Raw,
            blixard_hypervisor::DiskFormat::Qcow2 => format == DiskFormat::Qcow2,
        };
        let is_as_declared = is_format && facts.virtual_bytes == virtual_bytes;
        if is_as_declared {
            return Ok(None);
        }
        Ok(Some(
            "the disk does not match its entry in the catalog".to_owned(),
        ))
    }

    /// Ends a pull. `reason` is its failure, or `None` when the image has been added.
    async fn end(&self, image: ImageId, reason: Option<String>) -> anyhow::Result<()> {
        let CatalogServices { transfers, .. } = &self.inner.services;
        if let Some(reason) = reason {
            tracing::warn!(image = %image.short(), reason, "failed to pull an image");
            self.failures().insert(image, reason);
            transfers.forget(image).await?;
        }
        self.inner
            .pulls
            .change(|pulls| drop(pulls.remove(&image)), |_| ())
            .await?;
        // Without the guard, the agent removes content that no image needs.
        self.guard_pulls();
        Ok(())
    }
}

/// Result of checking a pull.
enum PullProgress {
    /// The pull continues.
    Running,
    /// The image has been added to the cluster.
    Added,
    /// The pull has failed for this reason.
    Failed(String),
}

fn refusal(what: &str, inspected: Result<(), InspectError>) -> anyhow::Result<Option<String>> {
    match inspected {
        Ok(()) => Ok(None),
        Err(InspectError::Refused { reason, .. }) => {
            Ok(Some(format!("the {what} cannot be used: {reason}")))
        }
        Err(error @ InspectError::Read { .. }) => Err(error.into()),
    }
}

/// Returns the command that adds a pulled image. Its request key depends only on the pull, so the cluster applies it
/// once, even if it is proposed several times.
fn command(id: ImageId, pull: &Pull, plan: impl FnOnce(Image) -> Change, me: NodeId) -> Command {
    let image = Image {
        id,
        name: pull.name.clone(),
        manifest: pull.manifest.clone(),
        added_at: pull.asked_at,
        holders: [me].into(),
        wanted: Default::default(),
    };
    let change = plan(image);
    let content = [
        &id.0[..],
        &pull.asked_at.0.to_le_bytes(),
        &pull.by.0,
        pull.name.as_str().as_bytes(),
    ]
    .concat();
    let mut key = RequestKey {
        id: blixard_core::RequestId([0; 16]),
        content: blixard_core::ContentHash([0; 16]),
    };
    blake3::Hasher::new()
        .update(b"pull")
        .update(&content)
        .finalize_xof()
        .fill(&mut key.id.0);
    blake3::Hasher::new()
        .update(b"of")
        .update(&content)
        .finalize_xof()
        .fill(&mut key.content.0);
    Command {
        request: Some(key),
        at: clock::now(),
        by: Actor::Client(pull.by),
        change,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::Part;

    use super::*;
    use crate::catalogs::tests::open_catalogs;
    use blixard_blobs::testing::TestNode;

    #[tokio::test(flavor = "multi_thread")]
    async fn content_shared_with_another_image_is_registered_for_a_pulled_image() {
        let node = TestNode::start().await;
        let catalogs = open_catalogs(&node).await;
        // The pull ends when the kernel is inspected, because the file is not a kernel.
        let blob = node.import(b"no kernel").await;
        let kernel = Part {
            hash: blob.hash,
            bytes: blob.bytes,
        };
        let pull = Pull {
            catalog: "upstream".parse().unwrap(),
            published: "appliance".parse().unwrap(),
            name: "appliance".parse().unwrap(),
            manifest: Manifest::Kernel {
                kernel,
                initrd: None,
                root: None,
                cmdline: String::new(),
            },
            by: EndpointId([1; 32]),
            asked_at: UnixMs(1),
        };
        let id = pull.manifest.id();
        assert!(matches!(
            catalogs.check_pull(id, &pull).await,
            Ok(PullProgress::Failed(_))
        ));
        assert!(
            node.images.kept().contains(&id),
            "the content is removed together with the other image"
        );
        catalogs.inner.services.documents.shutdown().await;
    }
}

//! Catalogs: images that a cluster publishes for others, and pulls of images from other clusters.
//!
//! A catalog is the document `catalog` of the cluster that publishes. So it needs no quorum and is on every node. It is
//! shared and followed like other documents, but only with tickets for reading. This module owns the content of the
//! catalog and the protocol `blixard/images/1`, which gives ticket holders the content of published images and of no
//! others. It also owns the pulls of this node: images that are fetched from another cluster and then added to this
//! one.
//!
//! ```text
//! requested -> transfer (queued, running, failed, paused: see `transfers/`) -> complete -> inspected -> added
//!                                                                                      refused or cancelled -> dropped
//! ```
//!
//! `api/` calls this module. `transfers/` fetches the content, as for every image. The module stops with its task and
//! with the transport. A crash loses nothing: pulls are recorded in a file, and fetched content stays until they end.

mod pull;
mod record;
mod serve;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_core::{BlobHash, DocumentKey, DocumentName, ImageId, ImageName, UnixMs};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use blixard_agent::agent::Agent;
use blixard_agent::transfers::Transfers;
use blixard_blobs::{CatalogSecret, Holder, Images};
use blixard_consensus::Raft;
use blixard_runtime::kept::KeptFile;
use blixard_sharing::documents::{Contact, DocumentError, Documents};
use blixard_transport::{PeerAddress, Transport};
use pull::{FILE_KIND, Pulls};
use record::{IMAGES, NODES, image_name, node};

pub(crate) use pull::{PullError, PullState};
pub(crate) use record::{NOTE_CHARS_MAX, PublishedImage};

/// Limit on the nodes of another cluster from which one image is fetched at the same time. More would only share the
/// same bandwidth.
const SOURCES_MAX: usize = 16;
/// Limit on the images that are read from one catalog: as many as a cluster may have.
const IMAGES_MAX: usize = blixard_core::limits::IMAGES_MAX;
/// Time in which changes are collected, to handle them together.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// Interval of the checks while there are pulls.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Interval of the checks when nothing changes.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(60);

/// A published image with the data from its catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) name: ImageName,
    pub(crate) image: PublishedImage,
    pub(crate) published_at: UnixMs,
}

/// A catalog as this node has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Catalog {
    /// Name of the catalog's document.
    pub(crate) document: DocumentName,
    /// State of the cluster that publishes it. `None` for this cluster's own catalog.
    pub(crate) contact: Option<Contact>,
    /// Images of the catalog, sorted by name.
    pub(crate) images: Vec<Published>,
}

/// Modules that catalogs use.
pub(crate) struct CatalogServices {
    pub(crate) raft: Raft,
    pub(crate) transport: Transport,
    pub(crate) images: Images,
    pub(crate) documents: Documents,
    pub(crate) transfers: Transfers,
    pub(crate) agent: Agent,
    /// True when this node serves images to other nodes.
    pub(crate) shares_images: bool,
}

/// Catalogs of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Catalogs {
    inner: Arc<Inner>,
}

struct Inner {
    services: CatalogServices,
    /// Blobs of the images that this cluster publishes.
    published: watch::Sender<BTreeSet<BlobHash>>,
    /// Held from a read of the catalog until `published` is updated, so that an older list never replaces a newer one.
    refreshing: tokio::sync::Mutex<()>,
    pulls: KeptFile<Pulls>,
    /// RAII guards that keep the agent from removing images that are being pulled.
    guards: Mutex<BTreeMap<ImageId, blixard_agent::agent::Importing>>,
    /// Reasons why pulls have failed. Each is kept until the next request for the image.
    failures: Mutex<BTreeMap<ImageId, String>>,
    wake: Notify,
}

impl Catalogs {
    /// Reads the list of running pulls.
    ///
    /// # Errors
    /// With [`blixard_runtime::damage::Damage`] when the file is damaged.
    pub(crate) fn open(path: &Path, services: CatalogServices) -> anyhow::Result<Self> {
        let pulls = KeptFile::open(path, &FILE_KIND)?;
        let inner = Inner {
            services,
            published: watch::Sender::default(),
            refreshing: tokio::sync::Mutex::default(),
            pulls,
            guards: Mutex::default(),
            failures: Mutex::default(),
            wake: Notify::new(),
        };
        let catalogs = Self {
            inner: Arc::new(inner),
        };
        // The images of unfinished pulls must be protected before the agent first looks for unused images.
        catalogs.guard_pulls();
        Ok(catalogs)
    }

    /// Publishes an image of this cluster under its name, or replaces its note. This node serves the image when this
    /// returns.
    ///
    /// # Errors
    /// When the documents cannot be written.
    pub(crate) async fn publish(
        &self,
        name: &ImageName,
        image: &PublishedImage,
    ) -> Result<(), DocumentError> {
        let documents = &self.inner.services.documents;
        let own = DocumentName::catalog();
        documents.create(&own).await?;
        documents
            .set(&own, &image_key(name)?, image.encode())
            .await?;
        Ok(self.refresh().await?)
    }

    /// Withdraws an image: other clusters can no longer see or fetch it. They keep the images that they have pulled.
    ///
    /// # Errors
    /// When the image is not published, or the documents cannot be written.
    pub(crate) async fn withdraw(&self, name: &ImageName) -> Result<(), DocumentError> {
        self.inner
            .services
            .documents
            .delete(&DocumentName::catalog(), &image_key(name)?)
            .await?;
        Ok(self.refresh().await?)
    }

    /// Returns this cluster's own catalog, if it exists, and those that it follows.
    ///
    /// # Errors
    /// When the documents cannot be read.
    pub(crate) async fn list(&self) -> Result<Vec<Catalog>, DocumentError> {
        let mut catalogs = Vec::new();
        for listed in self.inner.services.documents.list().await? {
            if listed.is_catalog {
                let images = self.images_of(&listed.name).await?;
                let contact = listed.origin.map(|(_, contact)| contact);
                catalogs.push(Catalog {
                    document: listed.name,
                    contact,
                    images,
                });
            }
        }
        Ok(catalogs)
    }

    /// Returns the images of a catalog. Leaves out records that are not valid or have not arrived yet.
    async fn images_of(&self, catalog: &DocumentName) -> Result<Vec<Published>, DocumentError> {
        let documents = &self.inner.services.documents;
        let mut images = Vec::new();
        for found in documents
            .entries(catalog, IMAGES, false)
            .await?
            .into_iter()
            .take(IMAGES_MAX)
        {
            if !found.has_value {
                continue;
            }
            let Some(name) = image_name(&found.entry.key) else {
                continue;
            };
            let Some(value) = self
                .record(catalog, &found.entry.key, found.entry.bytes)
                .await
            else {
                continue;
            };
            if let Some(image) = PublishedImage::decode(&value) {
                images.push(Published {
                    name,
                    image,
                    published_at: found.entry.written_at(),
                });
            }
        }
        Ok(images)
    }

    /// Reads the value of a catalog entry whose length is `bytes`. Returns `None` if it is too long or cannot be read.
    async fn record(
        &self,
        catalog: &DocumentName,
        key: &DocumentKey,
        bytes: u64,
    ) -> Option<Vec<u8>> {
        if bytes > record::RECORD_BYTES_MAX {
            return None;
        }
        self.inner
            .services
            .documents
            .get(catalog, key)
            .await
            .ok()
            .map(|(_, value)| value)
    }

    /// Returns the nodes that serve the images of a catalog, those with the newest records first.
    async fn holders_of(&self, catalog: &DocumentName) -> Result<Vec<Holder>, DocumentError> {
        let CatalogServices {
            documents,
            transport,
            ..
        } = &self.inner.services;
        let Some(secret) = documents.secret_of(catalog) else {
            return Ok(Vec::new());
        };
        let mut found = documents.entries(catalog, NODES, false).await?;
        found.sort_by_key(|found| std::cmp::Reverse(found.entry.written_at()));
        let mut holders = Vec::new();
        for found in found
            .into_iter()
            .filter(|found| found.has_value)
            .take(SOURCES_MAX)
        {
            let Some(value) = self
                .record(catalog, &found.entry.key, found.entry.bytes)
                .await
            else {
                continue;
            };
            let Some(address) = node(&found.entry.key, &value) else {
                continue;
            };
            // Another cluster may set the addresses of its own nodes, but not those of this cluster.
            if transport.learn_outside(&address) {
                let catalog_secret = Some(CatalogSecret(secret));
                holders.push(Holder {
                    endpoint: address.endpoint,
                    is_whole: false,
                    same_site: None,
                    catalog_secret,
                });
            }
        }
        Ok(holders)
    }

    /// Keeps the published blobs and the pulls of this node up to date with the documents. Never returns.
    pub(crate) async fn run(self) {
        let mut changes = self.inner.services.documents.changes();
        loop {
            changes.borrow_and_update();
            if let Err(error) = self.refresh().await {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "failed to read the catalogs; retrying"
                );
            }
            self.check_pulls().await;
            let wait = if self.inner.pulls.read().is_empty() {
                IDLE_CHECK_EVERY
            } else {
                CHECK_EVERY
            };
            tokio::select! {
                _ = tokio::time::timeout(wait, changes.changed()) => tokio::time::sleep(BATCH_TIME).await,
                () = self.inner.wake.notified() => {}
            }
        }
    }

    /// Reads the published images, and writes this node's address to the catalog.
    async fn refresh(&self) -> anyhow::Result<()> {
        let CatalogServices {
            documents,
            transport,
            shares_images,
            ..
        } = &self.inner.services;
        let _refreshing = self.inner.refreshing.lock().await;
        let own = DocumentName::catalog();
        let exists = documents
            .list()
            .await?
            .iter()
            .any(|listed| listed.name == own);
        let images = if exists {
            self.images_of(&own).await?
        } else {
            Vec::new()
        };
        let parts = images
            .iter()
            .flat_map(|published| published.image.manifest.parts());
        self.inner
            .published
            .send_replace(parts.map(|part| part.hash).collect());
        if !exists || !*shares_images {
            return Ok(());
        }
        let address: PeerAddress = transport.address();
        let key: DocumentKey = format!("{NODES}{}", address.endpoint)
            .parse()
            .context("build the key of this node's record")?;
        // Writes only a new address: setting the same value again changes nothing.
        documents
            .set(
                &own,
                &key,
                serde_json::to_vec(&address).context("encode this node's address")?,
            )
            .await?;
        Ok(())
    }

    /// Returns the names of images that are being pulled, for lists of transfers. The cluster's state does not contain
    /// them yet.
    pub(crate) fn names(&self) -> BTreeMap<ImageId, ImageName> {
        self.inner
            .pulls
            .read()
            .into_iter()
            .map(|(id, pull)| (id, pull.name))
            .collect()
    }
}

fn image_key(name: &ImageName) -> Result<DocumentKey, DocumentError> {
    Ok(format!("{IMAGES}{name}")
        .parse::<DocumentKey>()
        .context("build the key of an image's record")?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_blobs::testing::{TestNode, disk};
    use blixard_consensus::testing;
    use blixard_core::{DocumentsSecret, Part};
    use blixard_runtime::tasks;
    use blixard_sharing::documents::DocumentPeers;
    use blixard_transport::SecretKey;

    use super::*;

    /// Opens the catalogs of a node, without their task.
    pub(super) async fn open_catalogs(node: &TestNode) -> Catalogs {
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let images = node.images.clone();
        let transport = node.transport.clone();
        let key = SecretKey::generate();
        let dir = node.dir.join("documents");
        let documents = Documents::open(&dir, &key, transport.clone(), Arc::default())
            .await
            .unwrap();
        let transfers = Transfers::open(
            &node.dir.join("pulled.json"),
            1,
            images.clone(),
            Arc::default(),
        )
        .unwrap();
        let agent = blixard_agent::testing::agent(node, raft.clone());
        let services = CatalogServices {
            raft,
            transport,
            images,
            documents,
            transfers,
            agent,
            shares_images: true,
        };
        Catalogs::open(&node.dir.join("pulls.json"), services).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn publishing_and_withdrawing_hold_without_a_round_of_the_task() {
        let node = TestNode::start().await;
        let catalogs = open_catalogs(&node).await;
        let documents = catalogs.inner.services.documents.clone();
        documents.set_peers(DocumentPeers {
            secret: Some(DocumentsSecret([7; 32])),
            members: BTreeSet::new(),
        });
        let running = tasks::spawn_tied(documents.clone().run());

        let name = "tiny".parse().unwrap();
        let hash = BlobHash([1; 32]);
        let image = PublishedImage {
            manifest: disk(Part { hash, bytes: 7 }),
            note: None,
        };
        catalogs.publish(&name, &image).await.unwrap();
        assert!(catalogs.inner.published.borrow().contains(&hash));
        catalogs.withdraw(&name).await.unwrap();
        assert!(catalogs.inner.published.borrow().is_empty());

        drop(running);
        documents.shutdown().await;
    }
}

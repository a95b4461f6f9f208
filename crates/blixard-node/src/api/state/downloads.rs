//! Local state of this node's image downloads: their folders, the secrets of their URLs, and the servers that the node
//! may reach.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use blixard_api::BeginDownload;
use blixard_client::import::Fetcher;
use blixard_core::{OperationId, Subnet};
use blixard_images::{Address, Downloader, Event};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::config::NodeConfig;

/// Most downloads that one node runs at once. More would only share the same link.
const RUNNING_MAX: usize = 4;

pub(crate) struct Downloads {
    /// Folder with one folder for each operation, and one with the runtimes of containers.
    root: PathBuf,
    /// Servers from which the node may download although they are on this host or in a reserved range.
    exceptions: Arc<[SocketAddr]>,
    debian_mirror: Option<Address>,
    /// Requests whose URLs have secrets. The secrets stay out of the replicated state, so a restart loses them.
    secrets: Mutex<BTreeMap<OperationId, BeginDownload>>,
    turns: Semaphore,
}

impl Downloads {
    /// Creates the folder, which only the node's user may enter.
    pub(crate) fn open(root: PathBuf, config: &NodeConfig) -> anyhow::Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&root);
        created.with_context(|| format!("create {}", root.display()))?;
        Ok(Self {
            root,
            exceptions: config.allowed_servers()?.into(),
            debian_mirror: config.downloads.mirror_address()?,
            secrets: Mutex::default(),
            turns: Semaphore::new(RUNNING_MAX),
        })
    }

    pub(crate) fn secrets(&self) -> MutexGuard<'_, BTreeMap<OperationId, BeginDownload>> {
        self.secrets.lock()
    }

    /// Waits until fewer than `RUNNING_MAX` downloads run. The caller holds the permit during its download.
    pub(crate) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.turns.acquire().await.ok()
    }

    fn folder(&self, id: OperationId) -> PathBuf {
        self.root.join(id.to_string())
    }

    /// Returns a downloader that connects only to addresses that a guest may reach, and to the `exceptions`.
    pub(crate) fn downloader(
        &self,
        id: OperationId,
        subnet: Option<Subnet>,
        observer: impl Fn(Event<'_>) + Send + Sync + 'static,
    ) -> Downloader {
        let exceptions = self.exceptions.clone();
        let is_allowed = move |address| {
            exceptions.contains(&address) || blixard_router::guest_may_reach(address, subnet)
        };
        Downloader::new(observer)
            .on_node(self.folder(id), self.root.clone())
            .only_from(is_allowed)
    }

    pub(crate) fn fetcher(&self, id: OperationId, downloader: Downloader) -> Fetcher {
        Fetcher {
            downloader,
            scratch: self.folder(id),
            debian_mirror: self.debian_mirror.clone(),
            serves_others: true,
        }
    }

    /// Removes the files of the downloads that do not run here. It blocks.
    pub(crate) fn remove_ended(&self, is_running: impl Fn(OperationId) -> bool) {
        for entry in std::fs::read_dir(&self.root)
            .into_iter()
            .flatten()
            .flatten()
        {
            let Ok(id) = entry.file_name().to_string_lossy().parse() else {
                continue;
            };
            if !is_running(id)
                && let Err(error) = std::fs::remove_dir_all(entry.path())
            {
                tracing::warn!(operation = %id, %error, "cannot delete the files of a download");
            }
        }
    }
}

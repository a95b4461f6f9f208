//! Core services that all other modules use: opened first, closed last.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use super::data_dir::DataDir;
use super::join_targets::{bind_addresses, start_discovery};
use crate::config::{NodeConfig, RelayMode};
use blixard_blobs::Images;
use blixard_consensus::Raft;
use blixard_runtime::metrics::Metrics;
use blixard_runtime::tasks;
use blixard_sharing::documents::Documents;
use blixard_transport::{SecretKey, Transport, TransportConfig};

/// Time for pending requests to end after a node has stopped. They fail as soon as they notice it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks whether these requests have ended.
const RELEASE_POLL: Duration = Duration::from_millis(5);

/// Core services of a node, which all other modules use.
#[derive(Clone)]
pub(super) struct CoreServices {
    pub(super) transport: Transport,
    pub(super) raft: Raft,
    pub(super) images: Images,
    pub(super) documents: Documents,
    pub(super) metrics: Arc<Metrics>,
    raft_dir: PathBuf,
}

impl CoreServices {
    pub(super) async fn open(
        config: &NodeConfig,
        data: &DataDir,
        key: SecretKey,
        is_in_use: bool,
    ) -> anyhow::Result<Self> {
        // Damaged files are reported before the node contacts any peer.
        let raft_dir = data.join("raft");
        let images_dir = data.join("images");
        let documents_dir = data.join("documents");
        let raft_files = raft_dir.clone();
        let image_files = images_dir.clone();
        let document_files = documents_dir.clone();
        let checks = tokio::task::spawn_blocking(move || {
            blixard_consensus::prepare(&raft_files, is_in_use)?;
            Images::prepare(&image_files)?;
            Documents::prepare(&document_files)
        });
        checks.await.context("check the files of this node")??;
        let uses_relays = config.relay.mode != RelayMode::Off;
        let author = key.clone();
        let transport = Transport::open(TransportConfig {
            key,
            bind: bind_addresses(config),
            uses_relays,
        })
        .await?;
        transport.carry_at_most(config.carry_mbit);
        let metrics = Arc::new(Metrics::default());
        let opened = async {
            start_discovery(&transport, config, true)?;
            let raft = Raft::start(
                &raft_dir,
                config.id,
                config.raft,
                transport.clone(),
                metrics.clone(),
            )
            .await?;
            let images = Images::open(images_dir, transport.clone(), config.cache.max).await?;
            let documents =
                Documents::open(&documents_dir, &author, transport.clone(), metrics.clone())
                    .await?;
            let transport = transport.clone();
            let metrics = metrics.clone();
            Ok(Self {
                transport,
                raft,
                images,
                documents,
                metrics,
                raft_dir,
            })
        };
        let opened = opened.await;
        if opened.is_err() {
            transport.close().await;
        }
        opened
    }

    /// Closes all services and waits until no other task uses them. Then it rewrites the Raft log, if a recovery of the
    /// cluster was requested.
    pub(super) async fn close(self) {
        let Self {
            transport,
            raft,
            images,
            documents,
            raft_dir,
            ..
        } = self;
        let rewrite = raft.pending_rewrite();
        // These handles show below when the last task has released the port, the state and the log.
        let port = transport.hold();
        let state = raft.held_state();
        let log = raft.held_log();
        raft.shutdown().await;
        tracing::debug!("consensus has stopped");
        transport.close().await;
        tracing::debug!("the endpoint is closed");
        images.close();
        tracing::debug!("the blob store is closed");
        documents.shutdown().await;
        tracing::debug!("the documents are closed");
        drop((transport, raft, images, documents));
        let released = async {
            while state.strong_count() > 0 || log.strong_count() > 0 || !port.is_free() {
                tokio::time::sleep(RELEASE_POLL).await;
            }
        };
        if tokio::time::timeout(RELEASE_TIMEOUT, released)
            .await
            .is_err()
        {
            let state = state.strong_count() > 0;
            let log = log.strong_count() > 0;
            let port = !port.is_free();
            tracing::warn!(
                state,
                log,
                port,
                "the port or the files of the stopped node are still in use"
            );
        }
        let Some(rewrite) = rewrite else { return };
        match tasks::blocking(move || blixard_consensus::rewrite(&raft_dir, &rewrite))
            .await
            .map_err(Into::into)
            .flatten()
        {
            Ok(()) => {
                tracing::warn!(
                    "recovered the cluster, which had lost its majority: this node is now the only voter"
                )
            }
            Err(error) => tracing::error!(
                error = format!("{error:#}"),
                "failed to recover the cluster"
            ),
        }
    }

    /// Transfers the leadership before this node stops, so that the others need not wait for an election timeout.
    pub(super) async fn transfer_leadership(&self) {
        let view = self.raft.view();
        let voters = view
            .matched
            .iter()
            .filter(|(node, _)| view.voters.contains(node) && **node != view.node);
        let Some((successor, _)) = voters.max_by_key(|(_, index)| **index) else {
            return;
        };
        if let Err(error) = self.raft.transfer_leadership(*successor).await {
            tracing::debug!(
                error = format!("{error:#}"),
                "failed to transfer the leadership"
            );
            return;
        }
        let transferred = async {
            while self.raft.view().is_leader() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        // If the transfer fails, the other voters elect a leader after a timeout.
        let _ = tokio::time::timeout(Duration::from_millis(500), transferred).await;
    }
}

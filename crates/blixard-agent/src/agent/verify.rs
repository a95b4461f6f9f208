//! Verification: reads an image on this node again, and fetches it again if it is damaged.

use blixard_core::{BlobHash, Change, ImageId};

use super::Agent;
use blixard_blobs::BlobError;
use blixard_runtime::tasks;

/// Progress or result of a verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verification {
    /// State of the verification.
    pub state: VerifyState,
    /// Number of bytes that were read.
    pub bytes_done: u64,
    /// Size of the image in bytes.
    pub bytes_total: u64,
}

/// State of a verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VerifyState {
    /// It reads the image, or waits for another verification.
    Running,
    /// All data is correct.
    Sound,
    /// Some parts are damaged. The node no longer reports the image as complete.
    Damaged {
        /// Hashes of the damaged parts.
        parts: Vec<BlobHash>,
        /// True when the image is fetched again, because another node has it.
        is_refetched: bool,
    },
    /// The image could not be read.
    Failed(String),
}

impl Agent {
    /// Returns the last verification of an image in this process, running or finished.
    pub fn verification(&self, image: ImageId) -> Option<Verification> {
        self.agent_state().verifications.get(&image).cloned()
    }

    /// Starts a verification of an image, unless one is running.
    pub fn verify(&self, image: ImageId) -> Verification {
        let bytes_total = self.inner.raft.read(|state| {
            state
                .images
                .get(&image)
                .map_or(0, |image| image.manifest.bytes())
        });
        let begun = Verification {
            state: VerifyState::Running,
            bytes_done: 0,
            bytes_total,
        };
        let last = {
            let mut agent_state = self.agent_state();
            if let Some(known) = agent_state.verifications.get(&image)
                && known.state == VerifyState::Running
            {
                return known.clone();
            }
            agent_state.verifications.insert(image, begun.clone())
        };
        let was_damaged =
            last.is_some_and(|last| matches!(last.state, VerifyState::Damaged { .. }));
        let agent = self.clone();
        tasks::spawn(async move {
            let read = tasks::spawn(agent.clone().verify_parts(image, was_damaged));
            let state = read.await.unwrap_or_else(|error| {
                VerifyState::Failed(format!("the verification panicked: {error}"))
            });
            let label = match &state {
                VerifyState::Running | VerifyState::Sound => "sound",
                VerifyState::Damaged { .. } => "damaged",
                VerifyState::Failed(_) => "failed",
            };
            agent
                .inner
                .metrics
                .image_verifications
                .get_or_create(&[("outcome", label.into())])
                .inc();
            if let Some(known) = agent.agent_state().verifications.get_mut(&image) {
                known.state = state;
            }
            agent.wake();
        });
        begun
    }

    async fn verify_parts(self, image: ImageId, was_damaged: bool) -> VerifyState {
        let _lock = self.inner.verifying.clone().lock_owned().await;
        let Some(manifest) = self.manifest_of(image) else {
            return VerifyState::Failed("the image was deleted before its verification".into());
        };
        let add_progress = |bytes: u64| {
            if let Some(known) = self.agent_state().verifications.get_mut(&image) {
                known.bytes_done = known.bytes_done.saturating_add(bytes);
            }
        };
        let mut parts = Vec::new();
        for part in manifest.parts() {
            match self.inner.images.verify(part, add_progress).await {
                Ok(()) => {}
                Err(BlobError::Damaged { hash, .. }) => {
                    parts.push(hash);
                    // Cleared at once, before the other parts are read. Other images can share the part, so all images
                    // are checked again.
                    self.agent_state().complete.clear();
                }
                // A part that an earlier verification found damaged is incomplete afterwards, so it counts as damaged
                // again.
                Err(BlobError::NotWhole(hash)) if was_damaged || self.has_only_copy(image) => {
                    parts.push(hash)
                }
                Err(error) => return VerifyState::Failed(error.to_string()),
            }
        }
        if parts.is_empty() {
            return VerifyState::Sound;
        }
        self.report_damage(image).await;
        let is_refetched = self.inner.raft.read(|state| {
            let shares = state
                .nodes
                .get(&self.inner.me)
                .is_some_and(|node| node.shares_images);
            shares && state.copies_elsewhere(image, self.inner.me) > 0
        });
        if is_refetched && let Err(error) = self.request(image, None).await {
            return VerifyState::Failed(format!(
                "it is damaged, and the request to fetch it again failed: {error:#}"
            ));
        }
        VerifyState::Damaged {
            parts,
            is_refetched,
        }
    }

    /// Reports that this node's copy is gone. A quick fetch can repair the copy before the agent's next round, and the
    /// cluster's history would then not show the damage. That round repeats a report that has failed.
    async fn report_damage(&self, image: ImageId) {
        let node = self.inner.me;
        let change = Change::ReportCopy {
            image,
            node,
            present: false,
        };
        if let Err(error) = self.propose(change).await {
            tracing::debug!(%error, "failed to report a damaged copy");
        }
    }

    /// Returns true when the only data of an image in the cluster is on this node. Images are complete when they are
    /// added to the cluster, so a missing part is damage, even if an earlier process found it.
    fn has_only_copy(&self, image: ImageId) -> bool {
        let is_elsewhere = self
            .inner
            .raft
            .read(|state| state.copies_elsewhere(image, self.inner.me) > 0);
        !is_elsewhere && self.inner.images.kept().contains(&image)
    }
}

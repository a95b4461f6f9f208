//! Images that operators requested on this node although no VM and no copy needs them here. Also reports failed fetches
//! to the cluster.

use blixard_core::limits::REASON_BYTES_MAX;
use blixard_core::{Change, ImageId, LocalImage, LocalView, Note, UnixMs};

use super::Agent;
use crate::transfers::{Failure, FailureClass, Priority, TransferState};
use blixard_runtime::{clock, tasks};

fn is_fetching(local: &LocalView, image: &ImageId) -> bool {
    matches!(local.images.get(image), Some(LocalImage::Fetching { .. }))
}

impl Agent {
    /// Fetches an image for an operator, optionally with a deadline. The request is saved until the image is complete
    /// or the deadline has passed.
    ///
    /// # Errors
    /// Fails when the request cannot be saved.
    pub async fn request(&self, image: ImageId, deadline: Option<UnixMs>) -> anyhow::Result<()> {
        self.inner.transfers.request(image, deadline).await?;
        // The operator may list or pause the transfer as soon as this returns.
        self.fetch(image, Priority::Operator).await;
        self.wake();
        Ok(())
    }

    /// Reports each image whose fetch has failed to the cluster, once. The list of transfers shows the further
    /// progress. A lack of disk space for a copy is [reported again](blixard_core::State::plan_space_reports), because
    /// another node gets the copy if it lasts.
    pub(super) fn report_failed_fetches(&self, local: &LocalView) {
        self.agent_state()
            .failing
            .retain(|image| is_fetching(local, image));
        let mut lacking_space = Vec::new();
        for image in local
            .images
            .keys()
            .filter(|image| is_fetching(local, image))
        {
            let Some(status) = self.inner.transfers.status(*image) else {
                continue;
            };
            let Some(failure) = status.failure else {
                continue;
            };
            let retrying = failure.is_retried();
            let mut reason = failure.to_string();
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
            let note = Note::ImageFailing {
                image: *image,
                reason,
                retrying,
            };
            if self.agent_state().failing.insert(*image) {
                tasks::spawn(self.clone().add_note(note));
            } else if failure.class == FailureClass::NoSpace
                && matches!(status.state, TransferState::Failed { .. })
            {
                // A transfer that waits for its turn may have space by now.
                lacking_space.push((*image, note));
            }
        }
        if !lacking_space.is_empty() {
            let due = self
                .inner
                .raft
                .read(|state| state.plan_space_reports(self.inner.me, clock::now()));
            lacking_space.retain(|(image, _)| due.contains(image));
            self.report(
                lacking_space
                    .into_iter()
                    .map(|(_, note)| Change::Note(note))
                    .collect(),
            );
        }
    }

    /// Starts the requested fetches that are not running, for example after a restart, and closes the requests for
    /// images that are complete.
    pub(super) async fn maintain_requests(&self, local: &LocalView) -> anyhow::Result<()> {
        for image in self.inner.transfers.take_expired() {
            let status = self.inner.transfers.status(image);
            // The cluster itself needs the image, so the fetch continues.
            let retrying = status.is_some_and(|status| !status.is_expired);
            if retrying {
                self.inner.transfers.settle(image).await?;
            }
            let reason = Failure::deadline().reason;
            tasks::spawn(self.clone().add_note(Note::ImageFailing {
                image,
                reason,
                retrying,
            }));
        }

        let settings = self.inner.transfers.settings();
        for image in settings.requested {
            if !self
                .inner
                .raft
                .read(|state| state.images.contains_key(&image))
            {
                // The image was deleted. No data may have arrived, so the request has to be removed here.
                self.inner.transfers.forget(image).await?;
                continue;
            }
            let is_complete = local.images.get(&image) == Some(&LocalImage::Complete);
            match self.inner.transfers.status(image) {
                // The image arrived in another way after the request had expired.
                Some(status) if is_complete && status.is_expired => {
                    self.inner.transfers.forget(image).await?
                }
                _ if is_complete => self.inner.transfers.settle(image).await?,
                Some(status) if status.is_requested => {}
                // The deadline has passed, and the fetch continues only because the cluster needs the image.
                Some(_)
                    if settings
                        .deadlines
                        .get(&image)
                        .is_some_and(|deadline| *deadline <= clock::now()) =>
                {
                    self.inner.transfers.settle(image).await?;
                }
                _ => self.fetch(image, Priority::Operator).await,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use blixard_core::{
        Actor, BlobHash, Capacity, Client, ClientRole, ClusterId, Command, EndpointId, EventKind,
        Image, Node, Part, Resources, Settings,
    };

    use super::*;
    use crate::testing::agent;
    use blixard_blobs::testing::{TestNode, disk, eventually};
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lack_of_space_is_reported_after_another_failure() {
        let node = TestNode::start_within(1).await;
        let raft = testing::single_leader(&node.dir.join("raft"), &node.transport).await;
        let first = Node {
            id: testing::NODE,
            endpoint: node.id(),
            addresses: vec![],
            relay_url: None,
            capacity: Capacity {
                physical: Resources {
                    vcpus: 1,
                    memory_mib: 1,
                    disk_mib: 1,
                },
                overcommit_vcpus_percent: 100,
                overcommit_memory_percent: 100,
                overcommit_disk_percent: 100,
            },
            labels: BTreeMap::new(),
            shares_images: true,
            version: "1".to_owned(),
            joined_at: UnixMs(0),
        };
        let key = EndpointId([1; 32]);
        let client = Client {
            key,
            name: "admin".to_owned(),
            added_at: UnixMs(0),
            role: ClientRole::Admin,
        };
        let cluster = ClusterId([1; 32]);
        let settings = Settings::default();
        let manifest = disk(Part {
            hash: BlobHash([1; 32]),
            bytes: 7,
        });
        let image = manifest.id();
        let added = Image {
            id: image,
            name: "tiny".parse().unwrap(),
            manifest,
            added_at: UnixMs(0),
            holders: [testing::NODE].into(),
            wanted: Default::default(),
        };
        let changes = [
            Change::InitCluster {
                cluster,
                node: first,
                client,
                settings,
            },
            Change::AddImage(added),
            Change::ReportCopy {
                image,
                node: testing::NODE,
                present: false,
            },
            Change::WantCopy {
                image,
                node: testing::NODE,
            },
            Change::Note(Note::ImageFailing {
                image,
                reason: "peer gone".to_owned(),
                retrying: true,
            }),
        ];
        for change in changes {
            let command = Command {
                request: None,
                at: UnixMs(1),
                by: Actor::Node(testing::NODE),
                change,
            };
            raft.propose(&command).await.unwrap().unwrap();
        }
        let agent = agent(&node, raft);
        agent.agent_state().failing.insert(image);
        agent.fetch(image, Priority::Copy).await;
        let coming = LocalImage::Fetching {
            need: None,
            failure: None,
        };
        let local = LocalView {
            images: [(image, coming)].into(),
            ..LocalView::default()
        };
        let lacks_space = |what: &EventKind| matches!(what, EventKind::ImageFailing { reason, .. } if reason.starts_with("no space"));
        eventually("the lack of space to be reported", async || {
            agent.report_failed_fetches(&local);
            agent.inner.raft.read(|state| {
                state
                    .history
                    .events
                    .iter()
                    .any(|event| lacks_space(&event.what))
            })
        })
        .await;
        // The plan recognises the report, and asks for the next one only when the lack has lasted.
        let due = |at| {
            agent
                .inner
                .raft
                .read(|state| state.plan_space_reports(testing::NODE, at))
        };
        let now = clock::now();
        assert!(due(now).is_empty() && due(now.plus_ms(3_600_000)).contains(&image));
    }
}

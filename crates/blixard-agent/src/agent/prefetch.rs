//! Prefetching: copies of images that are made before a VM needs them, with the lowest priority and only while there is
//! free space.

use blixard_core::{Change, ImageId};

use super::Agent;
use crate::transfers::{FailureClass, Priority};

impl Agent {
    /// Starts to prefetch an image. Without enough free space it declines and reports that to the cluster.
    pub(super) async fn prefetch(&self, image: ImageId) {
        // Do nothing while a report is being proposed: it may be this node's refusal of this prefetch. Without a leader
        // the proposal takes long, and the fetch would begin and fail again and again. The end of the report wakes the
        // agent.
        if self.inner.reporting.try_lock().is_err() {
            return;
        }
        let Some(manifest) = self.manifest_of(image) else {
            return;
        };
        let coming = self.inner.transfers.list().into_iter();
        // The index of a disk shows how much of it is zeros. Until the index has arrived, only its own size counts.
        let first_bytes = match manifest.disk().and_then(|disk| disk.chunks) {
            Some(index) => index.bytes,
            None => manifest.bytes(),
        };
        let needed_bytes = coming
            .map(|(_, status)| status.progress.room_bytes())
            .fold(first_bytes, u64::saturating_add);
        match self.cache_usage().await.room_for(needed_bytes) {
            Ok(()) => self.fetch(image, Priority::Prefetch).await,
            Err(no_room) => {
                tracing::debug!(image = %image.short(), %no_room, "not prefetching an image: too little disk space");
                self.report(vec![self.refusal(image)]);
            }
        }
    }

    /// Stops a prefetch that the cluster no longer wants, and removes its data.
    pub(super) async fn end_prefetch(&self, image: ImageId) {
        self.drop_prefetch(image, "its prefetch is no longer wanted")
            .await;
    }

    /// Drops the data of an image, unless it is wanted for another reason by now, or is being imported. Returns true if
    /// it was dropped.
    async fn drop_prefetch(&self, image: ImageId, why: &str) -> bool {
        let _lock = self.inner.changing_images.lock().await;
        let status = self.inner.transfers.status(image);
        let is_prefetch = status.is_some_and(|status| status.priority == Priority::Prefetch);
        if !is_prefetch || self.agent_state().importing.contains_key(&image) {
            return false;
        }
        self.drop_image(image, why).await;
        true
    }

    /// Drops the prefetches that failed for lack of space.
    pub(super) async fn drop_prefetches_without_space(&self) {
        self.drop_matching_prefetches(|class| class == Some(FailureClass::NoSpace))
            .await;
    }

    /// Drops all prefetches, because their space is needed. Returns true if there were any. The space is free after the
    /// store's next garbage collection.
    pub(super) async fn drop_prefetches(&self) -> bool {
        self.drop_matching_prefetches(|_| true).await
    }

    async fn drop_matching_prefetches(
        &self,
        matches: impl Fn(Option<FailureClass>) -> bool,
    ) -> bool {
        let mut refusals = Vec::new();
        for (image, status) in self.inner.transfers.list() {
            let failure = status.failure.map(|failure| failure.class);
            if status.priority != Priority::Prefetch || !matches(failure) {
                continue;
            }
            if self
                .drop_prefetch(image, "there is no disk space for a prefetched image")
                .await
            {
                refusals.push(self.refusal(image));
            }
        }
        let has_refused = !refusals.is_empty();
        // If a report is lost, the next round finds the lack of space again.
        self.report(refusals);
        has_refused
    }

    /// Returns the report that this node has no space to prefetch an image.
    fn refusal(&self, image: ImageId) -> Change {
        Change::EndPrefetch {
            image,
            node: self.inner.me,
            is_refused: true,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use blixard_core::{
        Actor, BlobHash, Capacity, Client, ClientRole, ClusterId, Command, EndpointId, Image, Node,
        Part, Resources, Settings, UnixMs,
    };

    use super::*;
    use crate::testing::agent;
    use blixard_blobs::testing::{TestNode, disk};
    use blixard_consensus::testing;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_prefetch_begins_while_a_refusal_is_being_reported() {
        let node = TestNode::start().await;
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
        for change in [
            Change::InitCluster {
                cluster,
                node: first,
                client,
                settings,
            },
            Change::AddImage(added),
        ] {
            let command = Command {
                request: None,
                at: UnixMs(1),
                by: Actor::Node(testing::NODE),
                change,
            };
            raft.propose(&command).await.unwrap().unwrap();
        }
        let agent = agent(&node, raft);
        let reporting = agent.inner.reporting.clone().lock_owned().await;
        agent.prefetch(image).await;
        assert_eq!(agent.inner.transfers.status(image), None);
        drop(reporting);
        agent.prefetch(image).await;
        assert!(agent.inner.transfers.status(image).is_some());
    }
}

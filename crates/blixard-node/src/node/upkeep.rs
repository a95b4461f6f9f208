//! Upkeep of a running node: maintains the access list and the contact with a leader, and ends the node when one of its
//! services has failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Architecture, ClusterId, EndpointId, Node as NodeRecord, NodeId, State};
use tokio::sync::watch;

use super::Ended;
use super::data_dir::DataDir;
use super::{enter, key_lookups};
use crate::api::join::{self, Member};
use crate::api::state::copies;
use blixard_api::bootstrap::Bootstrap;
use blixard_consensus::Raft;
use blixard_runtime::tasks;
use blixard_sharing::documents::Documents;
use blixard_transport::{PeerAddress, Registry, Transport};

/// Number of non-voting members that receive a hello in one round.
const HELLO_OTHERS: usize = 5;
/// A member of a large cluster that gets the log in time greets the voters only in one of this many rounds.
const HELLO_VOTERS_EVERY: usize = 10;
/// Interval at which a node with a leader checks that it is still in contact.
const CONTACT_EVERY: Duration = Duration::from_secs(10);
/// Time in which changes of the state are collected, to handle them together. Few of them affect the list of members.
pub(super) const BATCH_TIME: Duration = Duration::from_millis(20);
/// Shortest pause between two updates of a copy of the state. No answer to a client may depend on the next update. Unit
/// tests pause for an hour, so that such a dependency makes them fail.
const COPY_PAUSE: Duration = if cfg!(test) {
    Duration::from_secs(3600)
} else {
    BATCH_TIME
};
/// Time for which a node that recovers its cluster continues, so that the client receives its answer.
const ANSWER_TIME: Duration = Duration::from_millis(300);

/// Identity of this node, with its connections to the others.
#[derive(Clone)]
pub(super) struct ThisNode {
    pub(super) record: NodeRecord,
    /// Architecture of its guests.
    pub(super) architecture: Architecture,
    pub(super) cluster: ClusterId,
    pub(super) transport: Transport,
    pub(super) raft: Raft,
}

impl ThisNode {
    /// Returns the node's record with its current addresses.
    pub(super) fn current(&self) -> NodeRecord {
        let own = self.transport.address();
        let record = NodeRecord {
            addresses: own.addresses,
            relay_url: own.relay_url,
            ..self.record.clone()
        };
        self.raft
            .read(|state| super::record::offered_in(state, self.architecture, record))
    }

    pub(super) fn bootstrap(&self) -> Bootstrap {
        let own = self.transport.address();
        Bootstrap {
            node_id: self.record.id,
            p2p_node_id: own.endpoint,
            p2p_addresses: own.addresses,
            p2p_relay_url: own.relay_url,
            cluster_id: self.cluster,
        }
    }

    pub(super) fn registry(&self) -> Registry {
        let own = self.transport.address();
        Registry {
            cluster_node_id: self.record.id,
            endpoint_id: own.endpoint,
            direct_addresses: own.addresses,
            relay_url: own.relay_url,
            cluster_id: self.cluster,
        }
    }

    /// Returns this node's record in a state. An outdated replica may still contain an earlier node with the same
    /// number, and later its removal.
    pub(super) fn record_in<'a>(&self, state: &'a State) -> Option<&'a NodeRecord> {
        state
            .nodes
            .get(&self.record.id)
            .filter(|known| known.endpoint == self.record.endpoint)
    }

    /// Waits until this node's own replica shows it as a member.
    pub(super) async fn is_member(&self) {
        let mut applied = self.raft.watch();
        loop {
            applied.notice();
            if self.raft.read(|state| self.record_in(state).is_some()) {
                return;
            }
            applied.changed().await;
        }
    }

    /// Returns the members to send a hello to: all other voters, which are few and include the leader, and in each
    /// round some of the other members. When a node returns, all voters that its replica knows may have been removed,
    /// but any member knows the current ones. The members `saved` by the last run count as well, because a replica may
    /// start from an older snapshot. If members are `silent`, returns only these.
    pub(super) fn hello_targets(
        &self,
        round: usize,
        saved: &[Member],
        silent: &BTreeSet<NodeId>,
    ) -> Vec<PeerAddress> {
        let mut voters = self.raft.view().voters;
        // Each answer lists all members, so the hellos of a large cluster would fill the uplinks of its voters. The
        // member's source takes their place.
        if self.raft.is_fed_in_time() && !round.is_multiple_of(HELLO_VOTERS_EVERY) {
            voters = BTreeSet::from_iter(self.raft.log_source());
        }
        let mut members = join::members(&self.raft);
        let listed: BTreeSet<EndpointId> = members
            .iter()
            .map(|member| member.address.endpoint)
            .collect();
        members.extend(
            saved
                .iter()
                .filter(|member| !listed.contains(&member.address.endpoint))
                .cloned(),
        );
        members.retain(|member| {
            member.id != self.record.id && (silent.is_empty() || silent.contains(&member.id))
        });
        let (voters, others): (Vec<_>, Vec<_>) = members
            .into_iter()
            .partition(|member| voters.contains(&member.id));
        // Members that began together greet different ones.
        let start = (round * HELLO_OTHERS + self.record.id.0 as usize % others.len().max(1))
            .checked_rem(others.len())
            .unwrap_or(0);
        let some = others
            .iter()
            .cycle()
            .skip(start)
            .take(HELLO_OTHERS.min(others.len()));
        voters
            .iter()
            .chain(some)
            .map(|member| member.address.clone())
            .collect()
    }
}

/// Checks repeatedly whether this node is in contact with a leader that a majority follows. Raft's own metrics are not
/// enough: a follower that is cut off, or whose leader died, may name the old leader forever.
pub(super) async fn keep_contact(raft: Raft, transport: Transport, contact: watch::Sender<bool>) {
    loop {
        // In a large cluster, a request of each member would keep the leader connected to all of them.
        let is_kept = *contact.borrow() && raft.is_fed_in_time();
        let reached = is_kept || raft.barrier().await.is_ok();
        if reached && !*contact.borrow() {
            // The contact makes the node ready, so the access list first gets the changes that the node has missed.
            copies::update_access(&raft, &transport, true);
        }
        contact.send_if_modified(|contact| std::mem::replace(contact, reached) != reached);
        if reached {
            // A change of leader also triggers a check.
            let _ = tokio::time::timeout(CONTACT_EVERY, raft.leader_changed()).await;
        }
    }
}

/// Keeps the access list and the known addresses equal to the replicated state, and looks up the keys that the list
/// lacks in between.
pub(super) async fn keep_access(
    raft: Raft,
    transport: Transport,
    data: Arc<DataDir>,
    contact: watch::Receiver<bool>,
) {
    tokio::join!(
        key_lookups::answer(&raft, &transport, contact.clone()),
        follow_access(&raft, &transport, data, contact),
    );
}

/// Updates the access list after changes of the state, and saves the members for the next start.
async fn follow_access(
    raft: &Raft,
    transport: &Transport,
    data: Arc<DataDir>,
    mut contact: watch::Receiver<bool>,
) {
    let mut applied = raft.watch();
    let mut caught_up = false;
    let mut saved = Vec::new();
    loop {
        caught_up |= *contact.borrow();
        applied.notice();
        copies::update_access(raft, transport, caught_up);

        let members = join::members(raft);
        if caught_up && members != saved {
            let data = data.clone();
            let saving = members.clone();
            // Runs in the background pool, because it waits for the disk.
            if let Err(error) = tasks::blocking(move || enter::keep_members(&data, &saving)).await {
                tracing::warn!(%error, "failed to save the members for the next start");
            }
            saved.clone_from(&members);
        }

        // The pause grows with the work of one update. A member counts as five items, because the check of its key is
        // slow.
        let client_count = raft.read(|state| state.client_keys().count());
        tasks::pause(COPY_PAUSE, members.len() * 5 + client_count).await;
        tokio::select! {
            () = applied.changed() => {}
            // If `contact` is closed, its value no longer changes.
            Ok(()) = contact.changed(), if !caught_up => {}
        }
    }
}

/// Updates the list of members that share the documents, as long as the node runs. The members come from the replicated
/// state, or from the last run while that state has none. So documents are synchronised even before the node has
/// contact with a leader.
pub(super) async fn keep_document_peers(
    raft: Raft,
    documents: Documents,
    data: Arc<DataDir>,
    own: EndpointId,
) {
    let mut applied = raft.watch();
    loop {
        applied.notice();
        let count = raft.read(|state| state.nodes.len());
        let mut saved = Vec::new();
        if count == 0 {
            let data = data.clone();
            let members = tasks::blocking(move || enter::known_members(data.path()))
                .await
                .unwrap_or_default();
            saved.extend(members.iter().map(|member| member.address.endpoint));
        }
        copies::update_document_peers(&raft, &documents, own, &saved);
        tasks::pause(COPY_PAUSE, count + saved.len()).await;
        applied.changed().await;
    }
}

/// Ends the node when its cluster has to be recovered with it.
pub(super) async fn end_for_recovery(raft: Raft, end: watch::Sender<Option<Ended>>) {
    raft.rewrite_requested().await;
    // The client that requested the recovery gets its answer first.
    tokio::time::sleep(ANSWER_TIME).await;
    end.send_replace(Some(Ended::Recovers));
}

/// Ends the node when its document store has failed.
pub(super) async fn end_when_documents_fail(
    documents: Documents,
    end: watch::Sender<Option<Ended>>,
) {
    let reason = documents.failed().await;
    end.send_replace(Some(Ended::Failed(format!(
        "the document store has failed: {reason:#}"
    ))));
}

/// Ends the node when its endpoint has failed. Only a new process gets a working one.
pub(super) async fn end_when_endpoint_fails(
    transport: Transport,
    end: watch::Sender<Option<Ended>>,
) {
    let reason = transport.failed().await;
    end.send_replace(Some(Ended::Failed(format!(
        "the network endpoint has failed: {reason}"
    ))));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;
    use blixard_consensus::testing;
    use blixard_transport::SecretKey;

    pub(crate) fn record(id: NodeId, endpoint: EndpointId) -> NodeRecord {
        testing::node(id, endpoint, "0.1.0")
    }

    #[tokio::test]
    async fn a_record_of_an_earlier_node_with_the_same_number_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let (raft, _) = testing::panicking_leader(&dir.path().join("raft"), &transport).await;
        let me = ThisNode {
            architecture: Default::default(),
            record: record(NodeId(4), transport.id()),
            cluster: ClusterId([1; 32]),
            transport,
            raft,
        };
        let mut state = State::default();
        // An outdated replica still shows the earlier node with this number.
        state
            .nodes
            .insert(NodeId(4), record(NodeId(4), EndpointId([9; 32])));
        assert_eq!(me.record_in(&state), None);
        state.nodes.insert(NodeId(4), me.record.clone());
        assert_eq!(me.record_in(&state), Some(&me.record));
    }

    #[tokio::test]
    async fn hellos_also_go_to_saved_members_that_an_outdated_replica_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        let removed = SecretKey::generate().id();
        let current = SecretKey::generate().id();
        let cluster = testing::create_cluster(&raft, record(NodeId(2), removed)).await;
        let me = ThisNode {
            architecture: Default::default(),
            record: record(NodeId(4), transport.id()),
            cluster,
            transport,
            raft,
        };
        let address = PeerAddress {
            endpoint: current,
            addresses: vec![],
            relay_url: None,
        };
        let targets = me.hello_targets(
            0,
            &[Member {
                id: NodeId(3),
                address,
            }],
            &BTreeSet::new(),
        );
        assert_eq!(
            targets
                .iter()
                .map(|target| target.endpoint)
                .collect::<Vec<_>>(),
            [removed, current]
        );
    }

    #[tokio::test]
    async fn a_node_stops_with_a_reason_when_its_document_store_fails() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let key = SecretKey::generate();
        let documents = Documents::open(dir.path(), &key, transport.clone(), Arc::default())
            .await
            .unwrap();
        documents.shutdown().await;
        let (end, ended) = watch::channel(None);
        let ending = tokio::time::timeout(
            Duration::from_secs(60),
            end_when_documents_fail(documents, end),
        );
        ending.await.expect("the node continues without documents");
        match ended.borrow().clone() {
            Some(Ended::Failed(why)) => {
                assert!(why.contains("the document store has failed"), "{why}")
            }
            other => panic!("{other:?}"),
        }
        transport.close().await;
    }
}

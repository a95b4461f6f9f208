//! Upkeep of a running node: maintains the access list and the node's record in the cluster, and detects when the node
//! no longer belongs to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{Actor, Change, ClusterId, Command, EndpointId, Node as NodeRecord, NodeId, SILENT_AFTER_MS, State};
use blixard_hypervisor::Driver;
use tokio::sync::watch;

use super::Ended;
use super::claim::{KEEP_ONE, release_vms};
use super::data_dir::DataDir;
use super::enter::{self, HelloError, RemovalReason};
use super::guests;
use super::hellos::Hellos;
use super::leave::leave;
use super::signals::Signals;
use crate::agent::Agent;
use crate::api::join::{self, Member};
use crate::documents::{DocumentPeers, Documents};
use crate::http::Stage;
use blixard_api::bootstrap::Bootstrap;
use blixard_consensus::{GroupView, Raft};
use blixard_runtime::clock;
use blixard_runtime::tasks;
use blixard_transport::{PeerAddress, Registry, Transport, relay};

/// Number of non-voting members that receive a hello in one round.
const HELLO_OTHERS: usize = 5;
/// Interval at which a node with a leader checks that it is still in contact.
const CONTACT_EVERY: Duration = Duration::from_secs(10);
/// Time in which changes of the state are collected, to handle them together. Few of them affect the list of members.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// Time for which a node that recovers its cluster continues, so that the client receives its answer.
const ANSWER_TIME: Duration = Duration::from_millis(300);

/// Identity of this node, with its connections to the others.
#[derive(Clone)]
pub(super) struct ThisNode {
    pub(super) record: NodeRecord,
    pub(super) cluster: ClusterId,
    pub(super) transport: Transport,
    pub(super) raft: Raft,
}

impl ThisNode {
    /// Returns the node's record with its current addresses.
    fn current(&self) -> NodeRecord {
        let own = self.transport.address();
        NodeRecord { addresses: own.addresses, relay_url: own.relay_url, ..self.record.clone() }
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
    fn record_in<'a>(&self, state: &'a State) -> Option<&'a NodeRecord> {
        state.nodes.get(&self.record.id).filter(|known| known.endpoint == self.record.endpoint)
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
    fn hello_targets(&self, round: usize, saved: &[Member], silent: &BTreeSet<NodeId>) -> Vec<PeerAddress> {
        let voters = self.raft.view().voters;
        let mut members = join::members(&self.raft);
        let listed: BTreeSet<EndpointId> = members.iter().map(|member| member.address.endpoint).collect();
        members.extend(saved.iter().filter(|member| !listed.contains(&member.address.endpoint)).cloned());
        members.retain(|member| member.id != self.record.id && (silent.is_empty() || silent.contains(&member.id)));
        let (voters, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| voters.contains(&member.id));
        let start = (round * HELLO_OTHERS).checked_rem(others.len()).unwrap_or(0);
        let some = others.iter().cycle().skip(start).take(HELLO_OTHERS.min(others.len()));
        voters.iter().chain(some).map(|member| member.address.clone()).collect()
    }
}

/// Checks repeatedly whether this node is in contact with a leader that a majority follows. Raft's own metrics are not
/// enough: a follower that is cut off, or whose leader died, may name the old leader forever.
pub(super) async fn keep_contact(raft: Raft, contact: watch::Sender<bool>) {
    loop {
        let reached = raft.barrier().await.is_ok();
        contact.send_if_modified(|contact| std::mem::replace(contact, reached) != reached);
        if reached {
            // A change of leader also triggers a check.
            let _ = tokio::time::timeout(CONTACT_EVERY, raft.leader_changed()).await;
        }
    }
}

/// Keeps the access list and the known addresses equal to the replicated state. Until this node has caught up, its
/// replica may lack members, so it only adds entries.
pub(super) async fn keep_access(
    raft: Raft,
    transport: Transport,
    data: Arc<DataDir>,
    mut contact: watch::Receiver<bool>,
) {
    let mut applied = raft.watch();
    let mut caught_up = false;
    let mut saved = Vec::new();
    loop {
        caught_up |= *contact.borrow();
        applied.notice();
        let clients =
            raft.read(|state| state.clients.values().map(|client| (client.key, client.role)).collect::<Vec<_>>());
        let members = join::members(&raft);
        let own = transport.id();
        let addresses = members.iter().map(|member| &member.address);
        addresses.filter(|address| address.endpoint != own).for_each(|address| transport.learn(address));
        if caught_up && members != saved {
            let (data, saving) = (data.clone(), members.clone());
            // Runs in the background pool, because it waits for the disk.
            if let Err(error) = tasks::blocking(move || enter::keep_members(&data, &saving)).await {
                tracing::warn!(%error, "failed to save the members for the next start");
            }
            saved.clone_from(&members);
        }
        let keys = members.iter().map(|member| member.address.endpoint);
        if caught_up {
            transport.access().set_members(keys);
        } else {
            transport.access().add_members(keys);
        }
        transport.access().set_group(raft.members());
        transport.access().set_clients(clients);
        transport.access().set_passes(raft.read(|state| {
            let tokens = state.tokens.values().filter(|token| !token.revoked && token.uses_left != Some(0));
            tokens.map(|token| (relay::pass(&token.secret_hash), token.expires_at)).collect::<Vec<_>>()
        }));
        tokio::time::sleep(BATCH_TIME).await;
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
pub(super) async fn keep_document_peers(raft: Raft, documents: Documents, data: Arc<DataDir>, own: EndpointId) {
    let mut applied = raft.watch();
    loop {
        applied.notice();
        let mut members = join::members(&raft);
        if members.is_empty() {
            let data = data.clone();
            members = tasks::blocking(move || enter::known_members(data.path())).await.unwrap_or_default();
        }
        let secret = raft.read(|state| state.documents_secret);
        let members = members.into_iter().map(|member| member.address.endpoint).filter(|member| *member != own);
        documents.set_peers(DocumentPeers { secret, members: members.collect() });
        tokio::time::sleep(BATCH_TIME).await;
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
pub(super) async fn end_when_documents_fail(documents: Documents, end: watch::Sender<Option<Ended>>) {
    let reason = documents.failed().await;
    end.send_replace(Some(Ended::Failed(format!("the document store has failed: {reason:#}"))));
}

/// Ends the node when its endpoint has failed. Only a new process gets a working one.
pub(super) async fn end_when_endpoint_fails(transport: Transport, end: watch::Sender<Option<Ended>>) {
    let reason = transport.failed().await;
    end.send_replace(Some(Ended::Failed(format!("the network endpoint has failed: {reason}"))));
}

/// Checks this node's record every second, and keeps it up to date. While there is no leader, it searches for members
/// that the replica lacks. Ends the node when the cluster has removed it, or when it cannot continue.
pub(super) async fn keep_membership(
    me: ThisNode,
    data: Arc<DataDir>,
    agent: Agent,
    driver: Arc<dyn Driver>,
    signals: Signals,
) {
    let Signals { contact, stage, begin, departure, end, .. } = signals;
    let id = me.record.id;
    let mut was_member = false;
    let mut hellos = Hellos::default();
    let mut round = 0;
    let mut announced_addresses = me.transport.own_addresses();
    let mut registry = None;
    let mut members_before = enter::known_members(data.path());
    loop {
        let view = me.raft.view();
        if let Some(reason) = view.stopped {
            end.send_replace(Some(Ended::Failed(format!("consensus has stopped: {reason}"))));
            return;
        }
        let known = me.raft.read(|state| me.record_in(state).cloned());
        match known {
            Some(known) => {
                was_member = true;
                // The relay and the addresses can change after the node has become ready.
                stage.send_if_modified(|stage| match stage {
                    Stage::Member(published) => {
                        let facts = me.bootstrap();
                        std::mem::replace(published, facts.clone()) != facts
                    }
                    Stage::Starting(_) => false,
                });
                let fresh = me.registry();
                if registry.as_ref() != Some(&fresh) {
                    let (data, writing) = (data.clone(), fresh.clone());
                    let written = tasks::blocking(move || writing.write(data.path())).await;
                    match written.map_err(anyhow::Error::from).and_then(|written| written) {
                        Ok(()) => registry = Some(fresh),
                        Err(error) => {
                            tracing::warn!(error = format!("{error:#}"), "failed to update the registry file")
                        }
                    }
                }
                // This can wait long for the leader, so tools on this host get the new addresses first.
                let current = NodeRecord { joined_at: known.joined_at, ..me.current() };
                if current != known && *contact.borrow() {
                    let by = Actor::Node(id);
                    let command = Command { request: None, at: clock::now(), by, change: Change::UpdateNode(current) };
                    match me.raft.propose(&command).await {
                        Ok(Ok(_)) => tracing::info!("reported changes of this node"),
                        Ok(Err(rejection)) => {
                            tracing::warn!(%rejection, "the cluster rejected this node's record")
                        }
                        Err(error) => tracing::debug!(%error, "failed to report changes of this node; retrying"),
                    }
                }
            }
            None if was_member => {
                departure.confirm();
                leave(&me, &data, RemovalReason::Removed, &agent, &driver).await;
                end.send_replace(Some(Ended::Removed(id)));
                return;
            }
            None => {}
        }
        // The first hello is sent at the start, so that the others close their connections to the earlier process. It
        // does not depend on the replica, which may be older than this node's membership and lack a newer leader.
        let is_lost = view.leader.is_none() || !*contact.borrow();
        if !is_lost {
            members_before.clear();
        }
        let own = me.transport.own_addresses();
        if own != announced_addresses {
            me.transport.forget_seen().await;
        }
        let has_moved = own != announced_addresses;
        // Silent members may not be down: they may have continued without this leader and its followers.
        let silent = if is_lost { BTreeSet::new() } else { silent_members(&view) };
        let is_urgent = is_lost || has_moved || departure.is_awaited();
        if let Some(silent) = hellos.due(Instant::now(), is_urgent, || me.transport.may_be_behind_nat(), silent) {
            if silent.is_empty() {
                announced_addresses = own;
            }
            let targets = me.hello_targets(round, &members_before, &silent);
            round += 1;
            let (own, current) = (me.raft.generation(), me.current());
            let result = enter::hello(&me.transport, own, &current, me.cluster, &targets, &begin, is_lost).await;
            if result == Err(HelloError::InUse) {
                let has_begun = begin.borrow().is_some_and(|at| at <= Instant::now());
                release_vms(&agent, &driver, has_begun).await;
                end.send_replace(Some(Ended::Failed(format!(
                    "another process with this node's key is connected to the cluster: one of the two runs from a copy \
                     of the data directory. {KEEP_ONE}"
                ))));
                return;
            }
            // Without other members, or when none can be reached, guests may start at once.
            guests::start_from(&begin, Instant::now());
            if let Err(HelloError::Gone(why)) = result {
                if why == RemovalReason::Removed {
                    departure.confirm();
                }
                leave(&me, &data, why, &agent, &driver).await;
                end.send_replace(Some(Ended::Removed(id)));
                return;
            }
        }
        let mut applied = me.raft.watch();
        if tokio::time::timeout(tasks::until_next_second(), applied.changed()).await.is_ok() {
            tokio::time::sleep(BATCH_TIME).await;
        }
    }
}

/// Returns the members that have not answered the leader for a while.
fn silent_members(view: &GroupView) -> BTreeSet<NodeId> {
    let silent = view.silent_ms.iter().filter(|(_, ms)| ms.is_none_or(|ms| ms > SILENT_AFTER_MS));
    silent.map(|(node, _)| *node).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::sync::atomic::Ordering;

    use blixard_hypervisor::FakeDriver;

    use super::*;
    use crate::agent::tests::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::testing;
    use blixard_core::{ConsensusError, SecretHash, Token, TokenId, UnixMs};
    use blixard_transport::{Protocol, SecretKey};

    pub(crate) fn record(id: NodeId, endpoint: EndpointId) -> NodeRecord {
        testing::node(id, endpoint, "0.1.0")
    }

    #[tokio::test]
    async fn a_record_of_an_earlier_node_with_the_same_number_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let (raft, _) = testing::panicking_leader(&dir.path().join("raft"), &transport).await;
        let me = ThisNode { record: record(NodeId(4), transport.id()), cluster: ClusterId([1; 32]), transport, raft };
        let mut state = State::default();
        // An outdated replica still shows the earlier node with this number.
        state.nodes.insert(NodeId(4), record(NodeId(4), EndpointId([9; 32])));
        assert_eq!(me.record_in(&state), None);
        state.nodes.insert(NodeId(4), me.record.clone());
        assert_eq!(me.record_in(&state), Some(&me.record));
    }

    #[tokio::test]
    async fn hellos_also_go_to_saved_members_that_an_outdated_replica_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let transport = testing::transport().await;
        let raft = testing::single_leader(&dir.path().join("raft"), &transport).await;
        let (removed, current) = (SecretKey::generate().id(), SecretKey::generate().id());
        let cluster = testing::create_cluster(&raft, record(NodeId(2), removed)).await;
        let me = ThisNode { record: record(NodeId(4), transport.id()), cluster, transport, raft };
        let address = PeerAddress { endpoint: current, addresses: vec![], relay_url: None };
        let targets = me.hello_targets(0, &[Member { id: NodeId(3), address }], &BTreeSet::new());
        assert_eq!(targets.iter().map(|target| target.endpoint).collect::<Vec<_>>(), [removed, current]);
    }

    /// Starts a group with one voter, whose state has these two members. The second one founds the cluster.
    async fn cluster_of(dir: &std::path::Path, transport: &Transport, members: [NodeRecord; 2]) -> (Raft, ClusterId) {
        let [node, founder] = members;
        let raft = testing::single_leader(dir, transport).await;
        let cluster = testing::create_cluster(&raft, founder).await;
        let (id, secret_hash) = (TokenId([1; 8]), SecretHash([1; 32]));
        let token = Token { id, secret_hash, uses_left: None, expires_at: None, revoked: false, created_at: UnixMs(0) };
        for change in [Change::CreateToken(token), Change::AdmitNode { node, token: Some((id, secret_hash)) }] {
            raft.propose(&testing::command(change)).await.unwrap().unwrap();
        }
        (raft, cluster)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn members_confirm_a_departure_that_the_leader_has_not_reported() {
        let (node, member) = (TestNode::start().await, testing::transport().await);
        let transport = node.transport.clone();
        let (id, own) = (NodeId(3), transport.address());
        let mine = NodeRecord { addresses: own.addresses, ..record(id, transport.id()) };
        let theirs = NodeRecord { addresses: member.address().addresses, ..record(testing::NODE, member.id()) };
        // Two separate groups, so that this node's replica never learns of the removal.
        let (raft, cluster) = cluster_of(&node.dir.join("mine"), &transport, [mine.clone(), theirs.clone()]).await;
        let (others, _) = cluster_of(&node.dir.join("theirs"), &member, [mine.clone(), theirs]).await;
        member.serve(vec![(Protocol::Join, join::handler(others.clone(), member.clone(), Arc::default()))]);
        let data = Arc::new(DataDir::open(&node.dir.join("data")).unwrap());
        let driver: Arc<dyn Driver> = Arc::new(FakeDriver::new(&node.dir.join("vms")).unwrap());
        let (signals, agent) = (Signals::new(), agent(&node, raft.clone()));
        signals.contact.send_replace(true);
        let me = ThisNode { record: mine, cluster, transport, raft };
        let keeping = tokio::spawn(keep_membership(me, data, agent, driver, signals.clone()));
        // The hello at the start is accepted.
        signals.begin.subscribe().wait_for(Option::is_some).await.unwrap();

        others.propose(&testing::command(Change::RemoveNode { node: id, force: true })).await.unwrap().unwrap();
        // The next regular hello is due after 30 s at the earliest.
        let confirmed = tokio::time::timeout(Duration::from_secs(20), signals.departure.confirmed()).await;
        confirmed.expect("the node does not ask the members");
        keeping.abort();
        member.close().await;
    }

    #[tokio::test]
    async fn a_node_stops_with_a_reason_when_its_document_store_fails() {
        let dir = tempfile::tempdir().unwrap();
        let (transport, key) = (testing::transport().await, SecretKey::generate());
        let documents = Documents::open(dir.path(), &key, transport.clone(), Arc::default()).await.unwrap();
        documents.shutdown().await;
        let (end, ended) = watch::channel(None);
        let ending = tokio::time::timeout(Duration::from_secs(60), end_when_documents_fail(documents, end));
        ending.await.expect("the node continues without documents");
        match ended.borrow().clone() {
            Some(Ended::Failed(why)) => assert!(why.contains("the document store has failed"), "{why}"),
            other => panic!("{other:?}"),
        }
        transport.close().await;
    }

    #[tokio::test]
    async fn a_node_stops_with_a_reason_when_its_consensus_panics() {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start().await;
        let transport = node.transport.clone();
        let (raft, is_over) = testing::panicking_leader(&dir.path().join("raft"), &transport).await;
        let (id, cluster) = (testing::NODE, ClusterId([1; 32]));
        let record = record(id, transport.id());
        let me = ThisNode { record, cluster, transport: transport.clone(), raft: raft.clone() };
        let data = Arc::new(DataDir::open(&dir.path().join("data")).unwrap());
        let driver: Arc<dyn Driver> = Arc::new(FakeDriver::new(&dir.path().join("vms")).unwrap());
        let signals = Signals::new();
        signals.contact.send_replace(true);
        let agent = agent(&node, raft.clone());
        let keeping = tokio::spawn(keep_membership(me, data, agent, driver, signals.clone()));

        is_over.store(true, Ordering::Relaxed);
        let change = Change::RemoveNode { node: NodeId(9), force: false };
        let command = Command { request: None, at: clock::now(), by: Actor::Node(id), change };
        let answer = tokio::time::timeout(Duration::from_secs(60), raft.propose(&command)).await.unwrap();
        assert!(matches!(answer, Err(ConsensusError::Stopped { .. })), "{answer:?}");
        let end = tokio::time::timeout(Duration::from_secs(60), signals.ended()).await;
        match end.expect("the node continues without consensus") {
            Ended::Failed(why) => assert!(why.contains("consensus has stopped"), "{why}"),
            other => panic!("{other:?}"),
        }
        keeping.await.unwrap();
        transport.close().await;
    }
}

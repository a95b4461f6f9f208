//! Keeps this node's record in the cluster up to date, and detects when the node no longer belongs to the cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use blixard_core::{Actor, Change, Command, Node as NodeRecord, NodeId, SILENT_AFTER_MS};
use blixard_hypervisor::VmDriver;

use super::Ended;
use super::claim::{KEEP_ONE, release_vms};
use super::data_dir::DataDir;
use super::enter::{self, HelloError, RemovalReason};
use super::guests;
use super::hellos::Hellos;
use super::join_targets;
use super::leave::leave;
use super::signals::Signals;
use super::upkeep::{BATCH_TIME, ThisNode};
use crate::api::join::Member;
use crate::http::Stage;
use blixard_agent::agent::Agent;
use blixard_consensus::GroupView;
use blixard_runtime::clock;
use blixard_runtime::tasks;
use blixard_transport::{PeerAddress, Registry};

/// Checks this node's record every second, and keeps it up to date. While there is no leader, it searches for members
/// that the replica lacks. Ends the node when the cluster has removed it, or when it cannot continue.
pub(super) async fn keep_membership(
    me: ThisNode,
    data: Arc<DataDir>,
    agent: Agent,
    driver: Arc<dyn VmDriver>,
    signals: Signals,
    peers: Vec<String>,
) {
    let mut task = MembershipTask {
        peers,
        was_member: false,
        hellos: Hellos::default(),
        hello_round: 0,
        announced_addresses: me.transport.own_addresses(),
        written_registry: None,
        saved_members: enter::known_members(data.path()),
        me,
        data,
        agent,
        driver,
        signals,
    };
    loop {
        if let ControlFlow::Break(end) = task.check().await {
            task.signals.end.send_replace(Some(end));
            return;
        }

        let mut applied = task.me.raft.watch();
        if tokio::time::timeout(tasks::until_next_second(), applied.changed())
            .await
            .is_ok()
        {
            tasks::pause(BATCH_TIME, task.me.raft.read(|state| state.nodes.len())).await;
        }
    }
}

/// State of [`keep_membership`].
struct MembershipTask {
    me: ThisNode,
    data: Arc<DataDir>,
    agent: Agent,
    driver: Arc<dyn VmDriver>,
    signals: Signals,
    /// True once the replica has shown this node as a member.
    was_member: bool,
    hellos: Hellos,
    /// Number of hellos so far. It selects the non-voting members that get the next hello.
    hello_round: usize,
    /// Addresses of this host at the last hello to all members.
    announced_addresses: Vec<SocketAddr>,
    written_registry: Option<Registry>,
    /// Members that the last run has saved. Empty from the first contact with a leader on.
    saved_members: Vec<Member>,
    /// The setting `peers`.
    peers: Vec<String>,
}

impl MembershipTask {
    /// Runs one round. Breaks when the node has to end.
    async fn check(&mut self) -> ControlFlow<Ended> {
        let view = self.me.raft.view();
        if let Some(reason) = &view.stopped {
            return ControlFlow::Break(Ended::Failed(format!("consensus has stopped: {reason}")));
        }

        let raft = &self.me.raft;
        match raft.read(|state| Some(state.reported_record(self.me.record_in(state)?))) {
            Some(known) => {
                self.was_member = true;
                self.publish_bootstrap();
                self.write_registry().await;
                // This can wait long for the leader, so tools on this host get the new addresses first.
                self.report_changes(&known).await;
            }
            None if self.was_member => {
                return ControlFlow::Break(self.leave_cluster(RemovalReason::Removed).await);
            }
            None => {}
        }

        // The first hello is sent at the start, so that the others close their connections to the earlier process. It
        // does not depend on the replica, which may be older than this node's membership and lack a newer leader.
        let is_lost = view.leader.is_none() || !*self.signals.contact.borrow();
        match self.due_hello_targets(&view, is_lost).await {
            Some(targets) => self.send_hello(&targets, is_lost).await,
            None => ControlFlow::Continue(()),
        }
    }

    /// Updates the facts on the public HTTP port. The relay and the addresses can change after the node is ready.
    fn publish_bootstrap(&self) {
        self.signals.stage.send_if_modified(|stage| match stage {
            Stage::Member(published) => {
                let facts = self.me.bootstrap();
                std::mem::replace(published, facts.clone()) != facts
            }
            Stage::Starting(_) => false,
        });
    }

    /// Writes the registry file if its content has changed.
    async fn write_registry(&mut self) {
        let fresh = self.me.registry();
        if self.written_registry.as_ref() == Some(&fresh) {
            return;
        }

        let data = self.data.clone();
        let writing = fresh.clone();
        let written = tasks::blocking(move || writing.write(data.path())).await;
        match written
            .map_err(anyhow::Error::from)
            .and_then(|written| written)
        {
            Ok(()) => self.written_registry = Some(fresh),
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to update the registry file"
            ),
        }
    }

    /// Proposes this node's current record if the replica has another one.
    async fn report_changes(&self, known: &NodeRecord) {
        let current = NodeRecord {
            joined_at: known.joined_at,
            ..self.me.current()
        };
        if current == *known || !*self.signals.contact.borrow() {
            return;
        }

        let by = Actor::Node(self.me.record.id);
        let command = Command {
            request: None,
            at: clock::now(),
            by,
            change: Change::UpdateNode(current),
        };
        match self.me.raft.propose(&command).await {
            Ok(Ok(_)) => tracing::info!("reported changes of this node"),
            Ok(Err(rejection)) => {
                tracing::warn!(%rejection, "the cluster rejected this node's record")
            }
            Err(error) => {
                tracing::debug!(%error, "failed to report changes of this node; retrying")
            }
        }
    }

    /// Returns the recipients of a hello, if one is due now.
    async fn due_hello_targets(
        &mut self,
        view: &GroupView,
        is_lost: bool,
    ) -> Option<Vec<PeerAddress>> {
        if !is_lost {
            self.saved_members.clear();
        }
        let transport = &self.me.transport;
        let addresses = transport.own_addresses();
        let has_moved = addresses != self.announced_addresses;
        if has_moved {
            transport.forget_seen().await;
        }

        // Silent members may not be down: they may have continued without this leader and its followers.
        let silent = if is_lost {
            BTreeSet::new()
        } else {
            silent_members(view)
        };
        let is_urgent = is_lost || has_moved || self.signals.departure.is_awaited();
        let silent = self.hellos.due(
            Instant::now(),
            is_urgent,
            || transport.may_be_behind_nat(),
            silent,
        )?;
        if silent.is_empty() {
            self.announced_addresses = addresses;
        }

        let mut targets = self
            .me
            .hello_targets(self.hello_round, &self.saved_members, &silent);
        if is_lost {
            // All members may have new addresses, and without a leader the state cannot record them. So the node also
            // asks the entries of `peers` for addresses.
            join_targets::add_present_addresses(&self.peers, self.me.cluster, &mut targets).await;
        }
        self.hello_round += 1;
        Some(targets)
    }

    /// Sends a hello. Breaks when an answer shows that the node has to end.
    async fn send_hello(&self, targets: &[PeerAddress], is_lost: bool) -> ControlFlow<Ended> {
        let me = &self.me;
        let begin = &self.signals.begin;
        let generation = me.raft.generation();
        let current = me.current();
        let result = enter::hello(
            &me.transport,
            generation,
            &current,
            me.cluster,
            targets,
            begin,
            is_lost,
        )
        .await;
        if result == Err(HelloError::InUse) {
            return ControlFlow::Break(self.yield_to_other_process().await);
        }

        // If a member has admitted this node, `hello` has set the time already. Otherwise there is no other member, or
        // none can be reached, and guests may start at once.
        guests::start_from(begin, Instant::now());
        match result {
            Err(HelloError::Gone(reason)) => ControlFlow::Break(self.leave_cluster(reason).await),
            _ => ControlFlow::Continue(()),
        }
    }

    /// Ends the guests, because another process with this node's key runs them.
    async fn yield_to_other_process(&self) -> Ended {
        let has_begun = self
            .signals
            .begin
            .borrow()
            .is_some_and(|at| at <= Instant::now());
        release_vms(&self.agent, &self.driver, has_begun).await;
        Ended::Failed(format!(
            "another process with this node's key is connected to the cluster: one of the two runs from a copy of the \
             data directory. {KEEP_ONE}"
        ))
    }

    /// Records that this node is no longer a member, and ends its guests.
    async fn leave_cluster(&self, reason: RemovalReason) -> Ended {
        if reason == RemovalReason::Removed {
            self.signals.departure.confirm();
        }
        leave(&self.me, &self.data, reason, &self.agent, &self.driver).await;
        self.signals.departure.answered().await;
        Ended::Removed(self.me.record.id)
    }
}

/// Returns the members that have not answered the leader for a while.
fn silent_members(view: &GroupView) -> BTreeSet<NodeId> {
    let silent = view
        .silent_ms
        .iter()
        .filter(|(_, ms)| ms.is_none_or(|ms| ms > SILENT_AFTER_MS));
    silent.map(|(node, _)| *node).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use blixard_hypervisor::FakeDriver;

    use super::super::upkeep::tests::record;
    use super::*;
    use crate::api::join;
    use blixard_agent::testing::agent;
    use blixard_blobs::testing::TestNode;
    use blixard_consensus::{Raft, testing};
    use blixard_core::{ClusterId, ConsensusError, SecretHash, Token, TokenId, UnixMs};
    use blixard_transport::{Protocol, Transport};

    /// Starts a group with one voter, whose state has these two members. The second one founds the cluster.
    async fn cluster_of(
        dir: &std::path::Path,
        transport: &Transport,
        members: [NodeRecord; 2],
    ) -> (Raft, ClusterId) {
        let [node, founder] = members;
        let raft = testing::single_leader(dir, transport).await;
        let cluster = testing::create_cluster(&raft, founder).await;
        let id = TokenId([1; 8]);
        let secret_hash = SecretHash([1; 32]);
        let token = Token {
            id,
            secret_hash,
            uses_left: None,
            expires_at: None,
            revoked: false,
            created_at: UnixMs(0),
        };
        for change in [
            Change::CreateToken(token),
            Change::AdmitNode {
                node,
                token: Some((id, secret_hash)),
            },
        ] {
            raft.propose(&testing::command(change))
                .await
                .unwrap()
                .unwrap();
        }
        (raft, cluster)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn members_confirm_a_departure_that_the_leader_has_not_reported() {
        let node = TestNode::start().await;
        let member = testing::transport().await;
        let transport = node.transport.clone();
        let id = NodeId(3);
        let own = transport.address();
        let mine = NodeRecord {
            addresses: own.addresses,
            ..record(id, transport.id())
        };
        let theirs = NodeRecord {
            addresses: member.address().addresses,
            ..record(testing::NODE, member.id())
        };
        // Two separate groups, so that this node's replica never learns of the removal.
        let (raft, cluster) = cluster_of(
            &node.dir.join("mine"),
            &transport,
            [mine.clone(), theirs.clone()],
        )
        .await;
        let (others, _) =
            cluster_of(&node.dir.join("theirs"), &member, [mine.clone(), theirs]).await;
        member.serve(vec![(
            Protocol::Join,
            join::handler(others.clone(), member.clone(), Arc::default()),
        )]);
        let data = Arc::new(DataDir::open(&node.dir.join("data")).unwrap());
        let driver: Arc<dyn VmDriver> = Arc::new(FakeDriver::new(&node.dir.join("vms")).unwrap());
        let signals = Signals::new();
        let agent = agent(&node, raft.clone());
        signals.contact.send_replace(true);
        let me = ThisNode {
            architecture: Default::default(),
            record: mine,
            cluster,
            transport,
            raft,
        };
        let keeping = tokio::spawn(keep_membership(
            me,
            data,
            agent,
            driver,
            signals.clone(),
            Vec::new(),
        ));
        // The hello at the start is accepted.
        signals
            .begin
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .unwrap();

        others
            .propose(&testing::command(Change::RemoveNode {
                node: id,
                force: true,
            }))
            .await
            .unwrap()
            .unwrap();
        // The next regular hello is due after 30 s at the earliest.
        let confirmed =
            tokio::time::timeout(Duration::from_secs(20), signals.departure.confirmed()).await;
        confirmed.expect("the node does not ask the members");
        keeping.abort();
        member.close().await;
    }

    #[tokio::test]
    async fn a_node_stops_with_a_reason_when_its_consensus_panics() {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start().await;
        let transport = node.transport.clone();
        let (raft, is_over) = testing::panicking_leader(&dir.path().join("raft"), &transport).await;
        let id = testing::NODE;
        let cluster = ClusterId([1; 32]);
        let record = record(id, transport.id());
        let me = ThisNode {
            architecture: Default::default(),
            record,
            cluster,
            transport: transport.clone(),
            raft: raft.clone(),
        };
        let data = Arc::new(DataDir::open(&dir.path().join("data")).unwrap());
        let driver: Arc<dyn VmDriver> = Arc::new(FakeDriver::new(&dir.path().join("vms")).unwrap());
        let signals = Signals::new();
        signals.contact.send_replace(true);
        let agent = agent(&node, raft.clone());
        let keeping = tokio::spawn(keep_membership(
            me,
            data,
            agent,
            driver,
            signals.clone(),
            Vec::new(),
        ));

        is_over.store(true, Ordering::Relaxed);
        let change = Change::RemoveNode {
            node: NodeId(9),
            force: false,
        };
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(id),
            change,
        };
        let answer = tokio::time::timeout(Duration::from_secs(60), raft.propose(&command))
            .await
            .unwrap();
        assert!(
            matches!(answer, Err(ConsensusError::Stopped { .. })),
            "{answer:?}"
        );
        let end = tokio::time::timeout(Duration::from_secs(60), signals.ended()).await;
        match end.expect("the node continues without consensus") {
            Ended::Failed(why) => assert!(why.contains("consensus has stopped"), "{why}"),
            other => panic!("{other:?}"),
        }
        keeping.await.unwrap();
        transport.close().await;
    }
}

//! The Raft group as seen from one node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    EndpointId, Generation, HEALTHY_WITHIN_MS, NodeId, Role, RoundTrips, elections,
};
use blixard_runtime::metrics::Metrics;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Raft;
use super::environment::{Environment, Group, LogId};
use super::feed::STALE_AFTER;
use super::heartbeats::Voters;
use super::machine::OpenRaft;
use super::wire::Request;
use super::{ANSWER_TIMEOUT, network};

/// Time limit for a live process to answer. It is connected, or was a moment ago.
const PROCESS_TIMEOUT: Duration = Duration::from_millis(500);
/// Time within which all running members have answered a new leader that serves them itself. It spans many heartbeats
/// on a LAN.
const FIRST_ANSWERS: Duration = Duration::from_secs(1);

/// The Raft group as this node knows it now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// Node whose view this is.
    pub node: NodeId,
    /// Leader, if one is known.
    pub leader: Option<NodeId>,
    /// Current term.
    pub term: u64,
    /// Voters. During a change of voters, these are both the old and the new ones.
    pub voters: BTreeSet<NodeId>,
    /// True while a change of the members is not committed. Until then, a majority of the old voters may be needed as
    /// well.
    pub changing: bool,
    /// Members that do not vote, whether they get the log from the leader or from another member.
    pub learners: BTreeSet<NodeId>,
    /// Milliseconds since each other node last answered this one, or was heard by the member that passes it the log.
    /// None for a node that never did. Only the leader has this.
    pub silent_ms: BTreeMap<NodeId, Option<u64>>,
    /// Last log index at which each other node matches the leader. Only the leader has this.
    pub matched: BTreeMap<NodeId, u64>,
    /// Last index of the log.
    pub last_log: u64,
    /// Last index known to be committed.
    pub committed: u64,
    /// Last index applied on this node.
    pub applied: u64,
    /// Last index in the snapshot.
    pub snapshot: u64,
    /// Reason why Raft has stopped, if it has.
    pub stopped: Option<String>,
}

impl GroupView {
    /// Returns true when the node of this view leads.
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.node)
    }

    /// Milliseconds since a node last answered this leader. For a node that has not answered yet, this is
    /// `leader_ms`, the time since the leader was elected. None for a node that is not in the group.
    pub fn silent_ms(&self, node: NodeId, leader_ms: u64) -> Option<u64> {
        self.silent_ms
            .get(&node)
            .map(|silent_ms| silent_ms.unwrap_or(leader_ms))
    }

    /// Returns true when this node leads but too few voters answer to commit anything. A voter that has not answered
    /// yet counts as answering, because the leader may have just been elected.
    pub fn lacks_majority(&self, within_ms: u64) -> bool {
        self.is_leader()
            && self.heard_from(&self.voters, 0, within_ms).len() <= self.voters.len() / 2
    }

    /// Returns the members that answered this leader within `within_ms`, including the leader itself. A member that
    /// has not answered since the leader was elected, `leader_ms` ago, counts while `leader_ms` is within the limit
    /// too.
    pub fn heard_from(
        &self,
        members: &BTreeSet<NodeId>,
        leader_ms: u64,
        within_ms: u64,
    ) -> BTreeSet<NodeId> {
        let mut heard = members.clone();
        heard.retain(|node| {
            let silent_ms = self.silent_ms(*node, leader_ms);
            *node == self.node || silent_ms.is_some_and(|silent_ms| silent_ms <= within_ms)
        });
        heard
    }

    /// Role of a node, if it is in the group.
    pub fn role(&self, node: NodeId) -> Option<Role> {
        if self.leader == Some(node) {
            Some(Role::Leader)
        } else if self.voters.contains(&node) {
            Some(Role::Voter)
        } else {
            self.learners.contains(&node).then_some(Role::Learner)
        }
    }
}

impl<E: Environment> Raft<E> {
    /// Returns the leader if this node is in contact with it. For this node itself, that means that a majority
    /// answers. openraft's metrics are not enough: they name an unreachable leader until there is another one, and an
    /// isolated leader still names itself.
    pub(super) fn leading(&self, metrics: &RaftMetrics<Group<E>>) -> Option<u64> {
        let leader = metrics.current_leader?;
        let silence_max = E::stretched(self.silence_max);
        if leader != self.node.0 {
            // The learners of a large group get fewer heartbeats.
            let silence_max =
                silence_max + self.voters.pause_for(self.node.0).unwrap_or_default() * 2;
            let is_heard = self.detector.heard_within(silence_max, E::now());
            // News from the feed has passed several members.
            let votes = metrics
                .membership_config
                .voter_ids()
                .any(|id| id == self.node.0);
            let has_news = !votes && self.has_news_within(silence_max + STALE_AFTER);
            return (is_heard || has_news).then_some(leader);
        }
        let is_new = !self
            .detector
            .leads_longer_than(metrics.current_term, silence_max, E::now());
        let answers = |voter: u64| {
            let time = metrics
                .heartbeat
                .as_ref()
                .and_then(|times| times.get(&voter)?.as_ref());
            // A voter that has not answered yet counts while this node was elected only recently. The voter may have
            // ended right after its vote.
            voter == self.node.0 || time.map_or(is_new, |time| time.elapsed() <= silence_max)
        };
        has_majority(
            metrics.membership_config.membership().get_joint_config(),
            answers,
        )
        .then_some(leader)
    }

    /// Returns the reason why Raft has stopped, if it has.
    pub(super) fn stopped(&self, metrics: &RaftMetrics<Group<E>>) -> Option<String> {
        match &metrics.running_state {
            Err(error) => Some(error.to_string()),
            Ok(()) if self.fence.diverged().is_some() => self.fence.diverged().map(str::to_owned),
            Ok(()) if self.runs.has_changed().is_err() => {
                Some("its task has ended: the reason is in the log".into())
            }
            Ok(()) => None,
        }
    }

    /// Asks a member for its incarnation: a random number that changes with each restart of its process. Returns `None`
    /// when no process answers within [`PROCESS_TIMEOUT`].
    pub async fn process_of(&self, peer: EndpointId) -> Option<u64> {
        let deadline = E::now() + PROCESS_TIMEOUT;
        let asking = network::ask::<E, _>(&*self.link, peer, &Request::<E>::Process, deadline);
        E::timeout_at(deadline, asking).await.ok()?.ok()
    }

    /// Round trips that nodes measure to each other. Skips nodes that do not answer in time.
    pub async fn round_trips_of(&self, nodes: &BTreeSet<NodeId>) -> RoundTrips {
        let deadline = E::now() + ANSWER_TIMEOUT;
        let numbers: BTreeMap<EndpointId, NodeId> = nodes
            .iter()
            .filter_map(|node| Some((self.endpoint_of(node.0)?, *node)))
            .collect();
        let all = numbers.iter().map(|(endpoint, node)| async move {
            let measured: BTreeMap<EndpointId, u64> = if *node == self.node {
                crate::link::round_trips_us(&*self.link)
            } else {
                let asking = network::ask::<E, _>(
                    &*self.link,
                    *endpoint,
                    &Request::<E>::RoundTrips,
                    deadline,
                );
                E::timeout_at(deadline, asking).await.ok()?.ok()?
            };
            Some((*node, measured))
        });
        let mut round_trips = RoundTrips::new();
        for (node, measured) in futures::future::join_all(all).await.into_iter().flatten() {
            let by_node = measured
                .into_iter()
                .filter_map(|(peer, time_us)| Some((*numbers.get(&peer)?, time_us)));
            round_trips.insert(node, by_node.collect());
        }
        round_trips
    }

    /// Returns the group as this node knows it now.
    pub fn view(&self) -> GroupView {
        let mut view = self.view_of_group();
        let leads = self.named_leader() == Some(self.node);
        if let Some(members) = self.members_of_feed() {
            view.learners.extend(members.difference(&view.voters));
            if leads {
                for node in view.learners.iter().filter(|node| **node != self.node) {
                    view.silent_ms.entry(*node).or_default();
                }
            }
        }
        if leads {
            self.add_sightings(&mut view);
        }
        view
    }

    /// Adds what the feed has reported to this leader. That still counts when the cluster has just become too small for
    /// a feed: its members have not answered the leader itself yet.
    fn add_sightings(&self, view: &mut GroupView) {
        let (members, _) = self.machine.members();
        for (node, fed_ms, applied) in self.fed_members(view.term) {
            // A voter counts only if it answers the leader itself.
            if view.voters.contains(&node) || node == self.node || !members.contains(&node) {
                continue;
            }
            let silent_ms = view.silent_ms.entry(node).or_default();
            if silent_ms.is_none_or(|direct_ms| fed_ms < direct_ms) {
                *silent_ms = Some(fed_ms);
                view.matched.insert(node, applied);
            }
        }
    }

    /// Returns the time within which all running members have answered a new leader.
    pub(crate) fn first_answers(&self) -> Duration {
        match self.members_of_feed() {
            Some(_) => Duration::from_millis(HEALTHY_WITHIN_MS),
            None => FIRST_ANSWERS,
        }
    }

    /// Returns the members that the feed has reported since this node leads in a term. Each has the milliseconds since
    /// it was heard, and its last applied entry.
    pub(crate) fn fed_members(&self, term: u64) -> Vec<(NodeId, u64, u64)> {
        let Some(elected_at) = self.detector.leads_since(term) else {
            return Vec::new();
        };
        let now = E::now();
        let sightings = self.feed.sightings.lock();
        let sightings = sightings
            .since(elected_at)
            .map(|(node, heard_at, applied)| {
                let age = now.saturating_duration_since(heard_at);
                (
                    node,
                    u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                    applied,
                )
            });
        sightings.collect()
    }

    /// Returns the number of learners to which the leader sends the log itself.
    #[doc(hidden)]
    pub fn direct_learners(&self) -> usize {
        let group = self.raft.server_metrics();
        let group = group.borrow_watched();
        let membership = group.membership_config.membership();
        membership.non_write_voter_ids().count()
    }

    /// Returns the voters. During a change of voters, these are both the old and the new ones.
    pub(crate) fn voter_ids(&self) -> BTreeSet<NodeId> {
        let group = self.raft.server_metrics();
        let group = group.borrow_watched();
        group.membership_config.voter_ids().map(NodeId).collect()
    }

    /// Returns the last leader that this node has heard of. That leader may be gone, or lack a majority.
    pub(crate) fn named_leader(&self) -> Option<NodeId> {
        let group = self.raft.server_metrics();
        let group = group.borrow_watched();
        let leads = group.state == ServerState::Leader;
        let leader = group.current_leader.map(NodeId);
        leader.filter(|leader| leads || *leader != self.node)
    }

    /// Returns the view of the Raft group alone, without what the feed adds.
    pub(crate) fn view_of_group(&self) -> GroupView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();

        let leads = metrics.state == ServerState::Leader;
        let mut silent_ms = BTreeMap::new();
        for (node, time) in metrics
            .heartbeat
            .iter()
            .flatten()
            .filter(|(node, _)| leads && **node != self.node.0)
        {
            let ago = time.as_ref().map(|time| time.elapsed());
            silent_ms.insert(
                NodeId(*node),
                ago.map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
            );
        }
        let committed = index_of(metrics.local_committed);
        let is_joint = membership.get_joint_config().len() > 1;
        let matched = metrics.replication.iter().flatten().filter(|_| leads);
        GroupView {
            node: self.node,
            leader: self.leading(&metrics).map(NodeId),
            term: metrics.current_term,
            voters: membership.voter_ids().map(NodeId).collect(),
            changing: is_joint || index_of(*metrics.membership_config.log_id()) > committed,
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            silent_ms,
            matched: matched
                .filter_map(|(node, id)| Some((NodeId(*node), id.as_ref()?.index)))
                .collect(),
            last_log: metrics.last_log_index.unwrap_or(0),
            committed,
            applied: index_of(metrics.last_applied),
            snapshot: index_of(metrics.snapshot),
            stopped: self.stopped(&metrics),
        }
    }

    /// Returns true while a change of voters is incomplete: the group has both the old and the new voters. A new
    /// leader has to complete a change that the last one began.
    pub fn is_joint(&self) -> bool {
        let metrics = self.raft.metrics();
        metrics
            .borrow_watched()
            .membership_config
            .membership()
            .get_joint_config()
            .len()
            > 1
    }

    /// Waits until the group changes: its leader, its members, or its log. Never returns after Raft has stopped.
    pub async fn group_changed(&self) {
        let mut metrics = self.raft.metrics();
        // openraft returns a receiver that reports the current value as a change.
        metrics.borrow_and_update();
        if metrics.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this node's role or vote changes, for at most `limit`. Returns false without a wait if this node is
    /// elected, whether a majority answers it or not.
    pub(super) async fn wait_as_follower(&self, limit: Duration) -> bool {
        let mut group = self.raft.server_metrics();
        if group.borrow_and_update().state == ServerState::Leader {
            return false;
        }
        if let Ok(Err(_)) = E::timeout(limit, group.changed()).await {
            // Raft has stopped.
            E::sleep(limit).await;
        }
        true
    }

    /// Waits until this node knows of another leader than now, or of none.
    pub async fn leader_changed(&self) {
        let mut metrics = self.raft.server_metrics();
        let before = metrics.borrow_watched().current_leader;
        // An error means that Raft has stopped. The caller learns that from its next request.
        while metrics.borrow_watched().current_leader == before && metrics.changed().await.is_ok() {
        }
    }
}

/// Returns the index of an entry, or 0 without an entry.
fn index_of(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// Returns true when a majority of each set of voters answers. During a change of voters, there are two sets: the old
/// voters and the new ones.
fn has_majority(sets: &[BTreeSet<u64>], answers: impl Fn(u64) -> bool) -> bool {
    sets.iter()
        .all(|voters| voters.iter().filter(|voter| answers(**voter)).count() > voters.len() / 2)
}

/// Counts elections and changes of leader, and records the voters, until Raft stops. Then it drops `running`.
pub(super) fn monitor<E: Environment>(
    raft: &OpenRaft<E>,
    metrics: Arc<Metrics>,
    voters: Voters,
    running: watch::Sender<()>,
) {
    // `server_metrics` wakes this task rarely. The full `metrics` change with each heartbeat.
    let mut seen = raft.server_metrics();
    E::spawn(async move {
        let (mut term, mut leader) = {
            let now = seen.borrow_watched();
            (now.vote.leader_id.term, now.current_leader)
        };
        while seen.changed().await.is_ok() {
            let now = seen.borrow_watched();
            let membership = now.membership_config.membership();
            voters.set_current(
                membership.voter_ids(),
                E::learner_pause(membership.nodes().count()),
            );
            // Each generation counts its elections from zero.
            let new_term = now.vote.leader_id.term;
            let before = if Generation::of(new_term) == Generation::of(term) {
                elections(term)
            } else {
                0
            };
            metrics
                .elections
                .inc_by(elections(new_term).saturating_sub(before));
            term = new_term;
            if now.current_leader.is_some() && now.current_leader != leader {
                metrics.leader_changes.inc();
                leader = now.current_leader;
            }
        }
        drop(running);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_voters_needs_a_majority_of_the_old_and_of_the_new_ones() {
        let answered =
            |sets: &[BTreeSet<u64>], by: &[u64]| has_majority(sets, |voter| by.contains(&voter));
        let replaced = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
        assert!(
            answered(&replaced, &[1, 2]),
            "a majority of each set is not enough"
        );
        assert!(!answered(&replaced, &[1, 3]));
        let demoted = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2])];
        assert!(
            !answered(&demoted, &[1, 3]),
            "the new voters lack a majority"
        );
    }
}

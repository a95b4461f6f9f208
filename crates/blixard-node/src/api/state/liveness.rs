//! Tracks whether this node has a leader, and which other nodes do not answer.
//!
//! With a leader, the replicated state lists the lost nodes. Without a leader the state cannot change, so the answers
//! to this node's own probes count. This module only decides: `outage.rs` reads the clocks and sends the probes, in one
//! round each second.
//!
//! ```text
//!            no leader             for OUTAGE_AFTER
//!  Leader  ------------> Election ------------------> Outage
//!     ^---------------------+---------------------------+      a leader answers
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{Actor, NodeId, SILENT_AFTER_MS, State, UnixMs, Vm, VmId, VmPhase};
use parking_lot::{Mutex, MutexGuard};

/// Time without a leader after which an election counts as an outage. The leader was silent for over a second before.
const OUTAGE_AFTER: Duration = Duration::from_millis(1500);
/// Time for which an answer to a probe counts.
const ANSWER_LIFETIME: Duration = Duration::from_millis(SILENT_AFTER_MS);
/// Time after which a leader has recorded all lost nodes in the state.
const RECORDED_AFTER: Duration = Duration::from_millis(2 * SILENT_AFTER_MS);
/// Largest cluster in which each node probes all others during an outage. In a larger one, it probes only the voters,
/// unless a client uses it.
const ALL_PROBED_MEMBERS_MAX: usize = 32;
/// Time for which a request of a client keeps the probes to all nodes going.
const DEMAND_LIFETIME: Duration = Duration::from_secs(60);

/// VMs whose guests run on a node. `None` if the node cannot list them, as one of release 0.2.0.
pub(crate) type RunningVms = Option<Arc<BTreeSet<VmId>>>;

/// One moment on the monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) instant: Instant,
    pub(crate) unix: UnixMs,
}

/// Contact of this node with a leader that a majority follows.
#[derive(Debug, Clone, Copy, Default)]
enum Contact {
    #[default]
    Starting,
    Leader {
        since: Instant,
    },
    Election {
        since: Instant,
    },
    Outage,
}

/// Change of contact that the node writes to its log output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transition {
    NodeLost(NodeId),
    NodeBack(NodeId),
    OutageBegan,
    OutageEnded,
}

/// Shared [`Tracker`]. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Liveness(Arc<Mutex<Tracker>>);

impl Liveness {
    /// Locks the tracker. A caller that also reads the replicated state does that first.
    pub(crate) fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.0.lock()
    }

    /// Returns the nodes as `me` knows them without asking the leader.
    pub(crate) fn nodes(&self, state: &State, me: NodeId) -> NodeContacts {
        self.tracker().nodes(state, me)
    }
}

/// Knowledge of this node about the leader and the other nodes.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    contact: Contact,
    /// True if a request has waited for the leader since the last round.
    is_leader_doubted: bool,
    /// Last time at which all nodes that the state does not list as lost are known to have answered.
    all_answered_at: Option<UnixMs>,
    /// Last answer of each node to a probe.
    answers: BTreeMap<NodeId, (Moment, RunningVms)>,
    /// Nodes that do not answer, with the time of their last report.
    lost: BTreeMap<NodeId, UnixMs>,
    /// Start of the last round.
    round_at: Option<Instant>,
    /// Time of the last request of a client during an outage.
    demanded_at: Option<Instant>,
}

impl Tracker {
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self.contact, Contact::Outage)
    }

    /// Makes the next round ask the leader. Heartbeats prove nothing: a leader that has lost its majority still sends
    /// them.
    pub(crate) fn doubt_leader(&mut self) {
        self.is_leader_doubted = true;
    }

    /// Returns true if this round has to ask the leader.
    pub(crate) fn take_doubt(&mut self) -> bool {
        std::mem::take(&mut self.is_leader_doubted)
            || matches!(self.contact, Contact::Election { .. } | Contact::Outage)
    }

    /// Returns true before the first round, unless a request has waited for the leader.
    pub(crate) fn is_starting_undisturbed(&self) -> bool {
        matches!(self.contact, Contact::Starting) && !self.is_leader_doubted
    }

    /// Records a request of a client. Returns true if the caller has to probe the nodes that the rounds left out.
    pub(crate) fn demand(&mut self, state: &State, now: Instant) -> bool {
        if !self.is_outage() {
            return false;
        }
        let was_complete = self.probes_all(state, now);
        self.demanded_at = Some(now);
        !was_complete
    }

    fn probes_all(&self, state: &State, now: Instant) -> bool {
        state.nodes.len() <= ALL_PROBED_MEMBERS_MAX
            || self
                .demanded_at
                .is_some_and(|at| now - at < DEMAND_LIFETIME)
    }

    /// Returns the nodes to probe in this round. Without a leader, they include `me`.
    pub(crate) fn targets(
        &self,
        state: &State,
        me: NodeId,
        voters: &BTreeSet<NodeId>,
        has_leader: bool,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let probes_all = self.probes_all(state, now);
        let is_target = |node: &NodeId| match has_leader {
            // The state does not show yet which nodes are still missing after an outage.
            true => self.lost.contains_key(node) && !state.history.lost.contains(node),
            false => probes_all || *node == me || voters.contains(node),
        };
        state.nodes.keys().copied().filter(is_target).collect()
    }

    pub(crate) fn record_answer(&mut self, node: NodeId, running: RunningVms, at: Moment) {
        self.answers.insert(node, (at, running));
    }

    /// Returns the running VMs from a node's last answer to a probe. The outer `None` means that the node has not
    /// answered within `age_max`.
    pub(crate) fn answer(
        &self,
        node: NodeId,
        now: Instant,
        age_max: Duration,
    ) -> Option<RunningVms> {
        let (at, running) = self.answers.get(&node)?;
        if now.saturating_duration_since(at.instant) >= age_max {
            return None;
        }
        Some(running.clone())
    }

    /// Records a round that has probed `targets`. Returns the changes.
    pub(crate) fn update(&mut self, state: &State, me: NodeId, round: &Round) -> Vec<Transition> {
        let now = round.end.instant;
        let was_outage = self.is_outage();
        self.round_at = Some(round.begin);
        self.contact = match (self.contact, round.has_leader) {
            (contact @ Contact::Leader { .. }, true) => contact,
            (_, true) => Contact::Leader { since: now },
            (Contact::Outage, false) => Contact::Outage,
            (Contact::Election { since }, false) => election_or_outage(since, now),
            (Contact::Starting | Contact::Leader { .. }, false) => {
                election_or_outage(round.begin, now)
            }
        };

        let mut transitions = match (was_outage, self.is_outage()) {
            (false, true) => vec![Transition::OutageBegan],
            (true, false) => vec![Transition::OutageEnded],
            _ => Vec::new(),
        };

        // True once there has been a leader for long enough that the state lists all lost nodes.
        let is_recorded =
            matches!(self.contact, Contact::Leader { since } if now - since >= RECORDED_AFTER);
        self.answers
            .retain(|node, _| state.nodes.contains_key(node));
        self.lost.retain(|node, _| state.nodes.contains_key(node));
        for node in state.nodes.keys().copied().filter(|node| *node != me) {
            let was_lost = self.lost.contains_key(&node);
            // A missed node counts as lost, unless it has recently answered a probe.
            let is_missed = match self.contact {
                Contact::Outage => was_lost || round.targets.contains(&node),
                Contact::Leader { .. } => {
                    state.history.lost.contains(&node) || (was_lost && !is_recorded)
                }
                Contact::Starting | Contact::Election { .. } => was_lost,
            };
            let is_lost = is_missed && self.answer(node, round.begin, ANSWER_LIFETIME).is_none();

            if is_lost && !was_lost {
                self.lost.insert(node, self.last_report(state, node));
                transitions.push(Transition::NodeLost(node));
            } else if was_lost && !is_lost {
                self.lost.remove(&node);
                transitions.push(Transition::NodeBack(node));
            }
        }

        if is_recorded {
            self.all_answered_at = Some(UnixMs(round.end.unix.0.saturating_sub(SILENT_AFTER_MS)));
        }
        transitions
    }

    /// Returns the last time at which a node is known to have run.
    pub(crate) fn last_report(&self, state: &State, node: NodeId) -> UnixMs {
        if let Some(at) = self.lost.get(&node) {
            return *at;
        }

        let answered = self.answers.get(&node).map(|(at, _)| at.unix);
        let event = state
            .history
            .events
            .iter()
            .rev()
            .find(|event| event.by == Actor::Node(node));
        let joined = state.nodes.get(&node).map(|node| node.joined_at);
        [
            answered,
            self.all_answered_at,
            event.map(|event| event.at),
            joined,
        ]
        .into_iter()
        .flatten()
        .max()
        .unwrap_or(UnixMs(0))
    }

    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.contains_key(&node)
    }

    fn nodes(&self, state: &State, me: NodeId) -> NodeContacts {
        let (Contact::Outage, Some(round_at)) = (self.contact, self.round_at) else {
            return NodeContacts {
                silent: self.lost.clone(),
                answering: BTreeMap::new(),
            };
        };

        let mut nodes = NodeContacts::default();
        for node in state.nodes.keys().copied() {
            match self.answer(node, round_at, ANSWER_LIFETIME) {
                Some(running) => drop(nodes.answering.insert(node, running)),
                None if node == me => {}
                None => drop(nodes.silent.insert(node, self.last_report(state, node))),
            }
        }
        nodes
    }
}

fn election_or_outage(since: Instant, now: Instant) -> Contact {
    if now - since >= OUTAGE_AFTER {
        Contact::Outage
    } else {
        Contact::Election { since }
    }
}

/// Result of one round of probes.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) begin: Instant,
    pub(crate) end: Moment,
    pub(crate) targets: BTreeSet<NodeId>,
    pub(crate) has_leader: bool,
}

/// Contact with the nodes at one moment, and its meaning for their VMs.
#[derive(Debug, Default)]
pub(crate) struct NodeContacts {
    /// Nodes that do not answer, with the time of their last report.
    pub(crate) silent: BTreeMap<NodeId, UnixMs>,
    /// Nodes that answer this node's probes. Empty unless there is an outage.
    pub(crate) answering: BTreeMap<NodeId, RunningVms>,
}

impl NodeContacts {
    /// Returns the time of the last report about a VM, if its node does not answer.
    pub(crate) fn unknown_since(&self, vm: &Vm) -> Option<UnixMs> {
        let of_node = self.silent.get(&vm.placement?.node).copied()?;
        match &vm.observed {
            Some(observed) => Some(observed.since.max(of_node)),
            None => Some(of_node),
        }
    }

    /// Returns the phase of a VM. During an outage, the state cannot record that a guest has ended or started.
    pub(crate) fn phase(&self, vm: &Vm) -> VmPhase {
        let running = vm
            .placement
            .and_then(|placement| self.answering.get(&placement.node)?.as_ref());
        match (vm.phase(), running.map(|running| running.contains(&vm.id))) {
            (VmPhase::Running | VmPhase::Stopping, Some(false)) => VmPhase::Stopped,
            (VmPhase::Preparing | VmPhase::Stopped | VmPhase::Failed, Some(true)) => {
                VmPhase::Running
            }
            (phase, _) => phase,
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_consensus::testing;
    use blixard_core::EndpointId;

    use super::Transition::{NodeBack, NodeLost, OutageBegan, OutageEnded};
    use super::*;

    const ME: NodeId = NodeId(1);

    /// Node 1 of a cluster whose voters are the first three nodes, on a virtual clock.
    struct Bench {
        tracker: Tracker,
        state: State,
        start: Instant,
        second: u64,
    }

    impl Bench {
        fn new(nodes: u64) -> Self {
            let mut state = State::default();
            let node = |id| {
                (
                    NodeId(id),
                    testing::node(NodeId(id), EndpointId([1; 32]), "0.2.0"),
                )
            };
            state.nodes.extend((1..=nodes).map(node));
            Self {
                tracker: Tracker::default(),
                state,
                start: Instant::now(),
                second: 0,
            }
        }

        fn now(&self) -> Moment {
            Moment {
                instant: self.start + Duration::from_secs(self.second),
                unix: UnixMs(self.second * 1000),
            }
        }

        fn targets(&self, has_leader: bool) -> BTreeSet<NodeId> {
            self.tracker.targets(
                &self.state,
                ME,
                &[1, 2, 3].map(NodeId).into(),
                has_leader,
                self.now().instant,
            )
        }

        /// Runs one round each second, in which the `dead` nodes do not answer.
        fn run(&mut self, seconds: u64, has_leader: bool, dead: &[u64]) -> Vec<Transition> {
            let mut transitions = Vec::new();
            for _ in 0..seconds {
                self.second += 1;
                let end = self.now();
                let targets = self.targets(has_leader);
                for node in targets.iter().filter(|node| !dead.contains(&node.0)) {
                    self.tracker.record_answer(*node, None, end);
                }
                let round = Round {
                    begin: end.instant,
                    end,
                    targets,
                    has_leader,
                };
                transitions.extend(self.tracker.update(&self.state, ME, &round));
            }
            transitions
        }

        /// Returns the silent nodes, with the second of their last report.
        fn silent(&self) -> Vec<(u64, u64)> {
            self.tracker
                .nodes(&self.state, ME)
                .silent
                .iter()
                .map(|(node, at)| (node.0, at.0 / 1000))
                .collect()
        }
    }

    #[test]
    fn an_election_is_no_outage() {
        let mut bench = Bench::new(3);
        bench.run(100, true, &[]);
        assert_eq!(
            [bench.run(2, false, &[2]), bench.run(4, true, &[2])],
            [[], []]
        );

        bench.state.history.lost.insert(NodeId(2));
        assert_eq!(bench.run(60, true, &[2]), [NodeLost(NodeId(2))]);
        assert_eq!(bench.silent(), [(2, 95)]);

        bench.state.history.lost.clear();
        assert_eq!(bench.run(1, true, &[]), [NodeBack(NodeId(2))]);
    }

    #[test]
    fn a_node_that_is_lost_in_an_outage_keeps_the_time_of_its_last_report() {
        let mut bench = Bench::new(4);
        bench.run(100, true, &[]);
        assert_eq!(
            bench.run(100, false, &[2, 3]),
            [OutageBegan, NodeLost(NodeId(2)), NodeLost(NodeId(3))]
        );
        assert_eq!(bench.run(100, false, &[2, 3, 4]), [NodeLost(NodeId(4))]);
        assert_eq!(bench.silent(), [(2, 95), (3, 95), (4, 200)]);

        // The new leader needs five seconds to record the nodes that are still missing.
        assert_eq!(
            bench.run(6, true, &[3, 4]),
            [OutageEnded, NodeBack(NodeId(2))]
        );
        bench.state.history.lost.extend([3, 4].map(NodeId));
        assert_eq!(bench.run(60, true, &[3, 4]), []);
        assert_eq!(bench.silent(), [(3, 95), (4, 200)]);
        assert_eq!(
            bench.targets(true),
            BTreeSet::new(),
            "a node with a leader sends probes"
        );
    }

    #[test]
    fn all_nodes_of_a_large_cluster_are_probed_only_for_a_client() {
        let mut bench = Bench::new(100);
        assert_eq!(
            bench.run(10, false, &[2, 3]).len(),
            3,
            "a node that was not probed is logged as lost"
        );
        assert_eq!((bench.targets(false).len(), bench.silent().len()), (3, 99));

        let now = bench.now().instant;
        assert!(
            bench.tracker.demand(&bench.state, now) && !bench.tracker.demand(&bench.state, now)
        );
        bench.run(1, false, &[2, 3]);
        assert_eq!(bench.silent().len(), 2);

        assert_eq!(bench.run(100, false, &[2, 3]), []);
        assert_eq!(bench.targets(false).len(), 3);
    }
}

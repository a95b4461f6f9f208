//! Keeps a node useful while it has no leader: probes the other nodes, logs the lost ones, and lets reads fall back to
//! the last known state. `liveness.rs` has the decisions.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::response::{IntoResponseParts, ResponseParts};
use blixard_core::{DiskId, NodeId};
use blixard_hypervisor::VmState;
use tokio::time::{sleep, timeout};

use super::peer_client::{self, STATUS_TIMEOUT};
use crate::api::state::Server;
use crate::api::state::liveness::{Moment, NodeContacts, Round, RunningVms, Transition};
use crate::api::state::server::endpoint_of;
use blixard_agent::agent::list_with_halts;
use blixard_api::Fault;
use blixard_api::headers::STALE_HEADER;
use blixard_consensus::GroupView;
use blixard_runtime::{clock, tasks};

/// Interval at which a read that waits for the leader checks for an outage.
const OUTAGE_CHECK_EVERY: Duration = Duration::from_millis(100);
/// Time in which a node that starts normally reaches the leader.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(10);
/// Time in which a node has to answer, before a request treats it as lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which one list of this node's guests answers all probes.
const OWN_LIST_LIFETIME: Duration = Duration::from_secs(2);

/// Source of the data in a response. As a part of the response, it adds the header for stale data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The state is as current as the caller asked for.
    AsRequested,
    /// The last known state of this node, which reaches no leader.
    LastKnown(NodeId),
}

impl IntoResponseParts for Source {
    type Error = Infallible;
    fn into_response_parts(self, mut parts: ResponseParts) -> Result<ResponseParts, Infallible> {
        if let Self::LastKnown(node) = self {
            parts.headers_mut().insert(STALE_HEADER, node.0.into());
        }
        Ok(parts)
    }
}

fn now() -> Moment {
    Moment {
        instant: Instant::now(),
        unix: clock::now(),
    }
}

impl Server {
    /// Returns true if a node answers a question about a VM or volume now.
    pub(crate) async fn answers_for(&self, node: NodeId, group: DiskId) -> bool {
        let status = self
            .inner
            .storage
            .queries
            .status_at(node, group, ANSWER_TIMEOUT);
        status.await.is_some()
    }

    /// Waits like [`Self::read_barrier`] while there is a leader or an election. Returns at once during an outage.
    pub(crate) async fn read_or_fall_back(&self) -> Result<Source, Fault> {
        let outage = async {
            while !self.inner.liveness.tracker().is_outage() || self.leader_view().await.is_leader()
            {
                sleep(OUTAGE_CHECK_EVERY).await;
                self.inner.liveness.tracker().doubt_leader();
            }
        };

        tokio::select! {
            biased;
            () = outage => {}
            barrier = self.inner.raft.barrier() => match barrier {
                Ok(()) => return Ok(Source::AsRequested),
                // The client repeats the request on another node.
                Err(error) if self.inner.raft.view().stopped.is_some() => return Err(error.into()),
                Err(_) => {}
            },
        }
        Ok(Source::LastKnown(self.inner.me))
    }

    /// Returns the view of the node that this one takes for the leader. Returns this node's own if there is no answer.
    pub(crate) async fn leader_view(&self) -> GroupView {
        let own = self.inner.raft.view();
        if !own.is_leader()
            && let Some(leader) = own.leader
            && let Ok(endpoint) = endpoint_of(self, leader)
            && let Ok(Ok(seen)) =
                tokio::time::timeout(STATUS_TIMEOUT, peer_client::group(self, endpoint)).await
        {
            return seen;
        }
        own
    }

    /// Returns what this node knows about the liveness of the nodes, without the leader. During an outage, first probes
    /// all nodes if the periodic rounds have left some out.
    pub(crate) async fn own_contacts(&self) -> NodeContacts {
        let raft = &self.inner.raft;
        let liveness = &self.inner.liveness;
        liveness.tracker().doubt_leader();
        if raft.read(|state| liveness.tracker().demand(state, Instant::now())) {
            self.probe_all(&raft.read(|state| state.nodes.keys().copied().collect()))
                .await;
        }
        raft.read(|state| liveness.nodes(state, self.inner.me))
    }

    /// Tracks the leader and the other nodes for as long as the node runs. Sends nothing while all is well.
    pub(crate) async fn track_liveness(self) {
        let me = self.inner.me;
        let raft = &self.inner.raft;
        let liveness = &self.inner.liveness;
        let started = Instant::now();
        loop {
            sleep(tasks::until_next_second()).await;
            let awaits_contact =
                !*self.inner.contact.borrow() && started.elapsed() < FIRST_CONTACT_MAX;
            if awaits_contact && liveness.tracker().is_starting_undisturbed() {
                // Probes would open connections to all nodes at each start.
                continue;
            }
            if !raft.read(|state| state.nodes.contains_key(&me)) {
                // A node that joins has not had a leader yet.
                continue;
            }

            let begin = Instant::now();
            let had_leader = self.has_leader().await;
            let voters = raft.view().voters;
            let targets = raft.read(|state| {
                liveness
                    .tracker()
                    .targets(state, me, &voters, had_leader, begin)
            });
            self.probe_all(&targets).await;

            // An election may have ended during the probes.
            let has_leader = had_leader || self.leader_view().await.is_leader();
            let round = Round {
                begin,
                end: now(),
                targets,
                has_leader,
            };
            for transition in raft.read(|state| liveness.tracker().update(state, me, &round)) {
                log(transition);
            }
        }
    }

    /// Returns true if this node has a leader that a majority follows. Asks the leader only in case of doubt.
    async fn has_leader(&self) -> bool {
        let is_doubted =
            self.inner.liveness.tracker().take_doubt() || !*self.inner.contact.borrow();
        if is_doubted {
            self.leader_view().await.is_leader()
        } else {
            self.inner.raft.view().leader.is_some()
        }
    }

    /// Probes all nodes at once, so that the dead ones delay no others.
    async fn probe_all(&self, nodes: &BTreeSet<NodeId>) {
        futures::future::join_all(
            nodes
                .iter()
                .map(|node| timeout(STATUS_TIMEOUT, self.probe(*node))),
        )
        .await;
    }

    async fn probe(&self, node: NodeId) {
        if node == self.inner.me {
            self.running_here().await;
        } else if let Ok(endpoint) = endpoint_of(self, node)
            && let Ok(answer) = peer_client::probe(self, endpoint).await
        {
            self.inner
                .liveness
                .tracker()
                .record_answer(node, answer.running.map(Arc::new), now());
        }
    }

    /// Returns the VMs whose guests run on this node.
    pub(crate) async fn running_here(&self) -> RunningVms {
        let me = self.inner.me;
        let driver = self.inner.driver.clone();
        let recent = self
            .inner
            .liveness
            .tracker()
            .answer(me, Instant::now(), OWN_LIST_LIFETIME);
        if let Some(running) = recent {
            return running;
        }

        let listed = tasks::blocking(move || list_with_halts(&*driver))
            .await
            .ok()
            .and_then(Result::ok);
        let running = listed.map(|vms| {
            let running = vms.into_iter().filter(|(found, halt)| {
                matches!(found.state, VmState::Running(_)) && halt.is_none()
            });
            Arc::new(
                running
                    .filter_map(|(found, _)| found.vm.parse().ok())
                    .collect(),
            )
        });
        self.inner
            .liveness
            .tracker()
            .record_answer(me, running.clone(), now());
        running
    }
}

fn log(transition: Transition) {
    match transition {
        Transition::NodeLost(node) => {
            tracing::warn!("node {node} does not answer: the state of its VMs is unknown")
        }
        Transition::NodeBack(node) => tracing::info!("node {node} answers again"),
        Transition::OutageBegan => {
            tracing::warn!(
                "no leader: this node reaches no majority of the voters, and accepts no changes"
            );
        }
        Transition::OutageEnded => tracing::info!("this node has a leader again"),
    }
}

//! The decisions of the leader that look at many VMs. They depend on no clock, so equal facts give an equal plan.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use blixard_core::{Change, NodeId, State, VmId};

use crate::{Environment, Raft};

/// Most replicated VMs and disks for which a round plans on its own task. A larger plan could delay heartbeats, so it
/// runs on another thread. No entry is applied meanwhile, so a pause follows before the next such plan.
const REPLICATED_AT_ONCE_MAX: usize = 1000;
/// Length of the pause after a large plan, for each replicated VM or disk.
const PAUSE_PER_REPLICATED: Duration = Duration::from_micros(30);

/// Everything that the plans depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VmFacts {
    /// Index of the last applied entry, which stands for the state.
    pub(super) index: u64,
    pub(super) voters: usize,
    /// Nodes that may receive VMs, once that is known.
    pub(super) open: Option<BTreeSet<NodeId>>,
    /// Nodes that were lost several times lately. They get VMs and replicas only if no other node can.
    pub(super) set_aside: BTreeSet<NodeId>,
    /// Nodes whose replicas count.
    pub(super) present: BTreeSet<NodeId>,
}

/// Makes the plans of one term, and skips those that would be empty again.
#[derive(Debug, Default)]
pub(super) struct VmPlanner {
    /// Facts of the last plan of each kind, if it was empty.
    all_placed: Option<VmFacts>,
    all_replicated: Option<VmFacts>,
    /// End of the pause after a large plan of replicas.
    replicas_due: Option<Instant>,
}

impl VmPlanner {
    pub(super) fn placements(
        &mut self,
        facts: &VmFacts,
        state: &State,
    ) -> Vec<(VmId, NodeId, u64)> {
        if self.all_placed.as_ref() == Some(facts) {
            return Vec::new();
        }
        let placements = facts.on_steady_nodes(|open| state.schedule_round(open));
        self.all_placed = placements.is_empty().then(|| facts.clone());
        placements
    }

    /// Returns the changes of protections, and then those of replicas.
    pub(super) async fn replication<E: Environment>(
        &mut self,
        facts: VmFacts,
        raft: &Raft<E>,
    ) -> io::Result<Vec<Change>> {
        if self.all_replicated.as_ref() == Some(&facts)
            || self.replicas_due.is_some_and(|due| E::now() < due)
        {
            return Ok(Vec::new());
        }
        let plan = move |state: &State, _| {
            let protections = state
                .plan_protections(facts.voters)
                .into_iter()
                .map(Change::Availability);
            let replicas = facts
                .on_steady_nodes(|open| state.plan_replicas(&facts.present, open))
                .into_iter();
            let replicas = replicas.map(|(group, nodes)| Change::SetReplicas { group, nodes });
            (protections.chain(replicas).collect::<Vec<_>>(), facts)
        };

        let (changes, facts) = match raft.read(State::count_replicated) {
            ..=REPLICATED_AT_ONCE_MAX => raft.read_with_index(plan),
            count => {
                let planned = raft.read_slowly(plan).await?;
                self.replicas_due = Some(
                    E::now() + PAUSE_PER_REPLICATED * u32::try_from(count).unwrap_or(u32::MAX),
                );
                planned
            }
        };
        self.all_replicated = changes.is_empty().then_some(facts);
        Ok(changes)
    }
}

impl VmFacts {
    /// Runs `plan` with the open nodes that are not set aside. Only if that plans nothing does it run with all open
    /// nodes. So the nodes that are set aside get only what fits nowhere else.
    fn on_steady_nodes<T>(&self, plan: impl Fn(&BTreeSet<NodeId>) -> Vec<T>) -> Vec<T> {
        let Some(open) = &self.open else {
            return Vec::new();
        };
        let first = if self.set_aside.is_empty() {
            Vec::new()
        } else {
            plan(&(open - &self.set_aside))
        };
        if first.is_empty() { plan(open) } else { first }
    }
}

//! The leader's decisions about leases. All times are milliseconds of its own monotonic clock.
//!
//! The caller confirms its leadership with a majority before each call, and passes a state that has all entries up to
//! that moment. It writes the changes in the order of the calls, and only in the term in which they were decided.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{AvailabilityChange, Lease, LeaseRequest};
use crate::limits::LEASE_MS_MAX;
use crate::{HolderId, NodeId, State};

/// Length of a lease without the time for elections, and the step by which lengths grow. Each new length is a write.
const BASE_MS: u64 = 2_500;
const STEP_MS: u64 = 500;
/// Time between two confirmations of a leader beyond which it had no majority. It asks for one twice a second.
const STALL_MS: u64 = 1_000;
/// Time without a leader, beyond two election timeouts, after which an election no longer explains it.
const ELECTION_MARGIN_MS: u64 = 1_500;
/// Time for which no node is fenced after the majority was lost. Hosts return one by one after a common outage.
const GRACE_MS: u64 = 60_000;
/// Time for which a request for a longer lease keeps it from getting shorter again.
const LONGER_COUNTS_MS: u64 = 10_000;

/// Returns the length of a lease that outlasts a few elections with this timeout.
pub fn lease_ms(election_timeout_ms: u64) -> u64 {
    election_timeout_ms
        .saturating_mul(4)
        .saturating_add(BASE_MS)
        .min(LEASE_MS_MAX)
        .next_multiple_of(STEP_MS)
}

/// Returns the time after which a grant has certainly ended, if no clock is more than 10 % off.
fn wait_ms(length_ms: u64) -> u64 {
    length_ms + length_ms / 4 + 200
}

/// Times at which a node has heard other leaders.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct LeaderContacts {
    /// Time of the last request of a leader.
    pub last_ms: Option<u64>,
    /// That leader.
    pub leader: Option<NodeId>,
    /// Start and end of the last long time without any leader.
    pub gap_ms: Option<(u64, u64)>,
}

impl LeaderContacts {
    /// Returns the last contact that could have renewed a lease of this length. A short one after a gap does not count:
    /// at the end of an outage, the old leader is often heard just before an election replaces it.
    fn last_lasting_ms(self, gap_ms_max: u64, lease_ms: u64) -> Option<u64> {
        let last_ms = self.last_ms?;
        match self.gap_ms {
            Some((start_ms, end_ms))
                if end_ms > start_ms + gap_ms_max && last_ms < end_ms + lease_ms =>
            {
                Some(start_ms)
            }
            _ => Some(last_ms),
        }
    }
}

/// What a leader knows about leases beyond the state.
#[derive(Debug, Default)]
pub struct Grantor {
    term: u64,
    nodes: BTreeMap<NodeId, Grants>,
    /// Last time at which a majority has confirmed this node as its leader.
    confirmed_ms: Option<u64>,
    /// For each node: the end of the last time without a majority.
    outage_ends_ms: BTreeMap<NodeId, u64>,
}

/// Grants to one node in one term and lease epoch.
#[derive(Debug)]
struct Grants {
    epoch: u64,
    /// Time at which all grants have certainly ended, also those of earlier leaders.
    ended_ms: u64,
    /// Arrival of the last request that was granted. The answer may have waited for a majority during a whole outage.
    granted_ms: Option<u64>,
    /// Time without a majority since that request, by which a fence is put off.
    stalled_ms: u64,
    /// Time since which the node has had protected VMs without interruption.
    needed_since_ms: Option<u64>,
    /// Change of the holder that was decided. No grant follows it, whether or not its write succeeds.
    closing: Option<AvailabilityChange>,
    /// Last request of another holder, with its time.
    candidate: Option<(LeaseRequest, u64)>,
    /// Longest recent request of the holder, with its time.
    wanted: Option<(u64, u64)>,
    /// Shorter length whose write may be under way.
    shorter_ms: Option<u64>,
}

impl Grants {
    fn new(lease: &Lease, now_ms: u64) -> Self {
        Self {
            epoch: lease.epoch,
            ended_ms: now_ms + wait_ms(lease.length_ms),
            granted_ms: None,
            stalled_ms: 0,
            needed_since_ms: None,
            closing: None,
            candidate: None,
            wanted: None,
            shorter_ms: None,
        }
    }

    fn length_ms(&self, lease: &Lease) -> u64 {
        lease.length_ms.min(self.shorter_ms.unwrap_or(u64::MAX))
    }

    /// Returns the time at which the node has to be fenced, unless it gets a grant.
    fn fence_ms(&self, lease: &Lease, outage_end_ms: Option<u64>) -> Option<u64> {
        if lease.fenced_at.is_some() {
            return None;
        }
        let needed_since_ms = self.needed_since_ms?;

        // A node without a grant since it needs the lease has the time of one lease to ask for a grant.
        let mut due_ms = self.ended_ms;
        if self.granted_ms < Some(needed_since_ms) {
            due_ms = due_ms.max(needed_since_ms + wait_ms(lease.length_ms));
        }
        due_ms += self.stalled_ms.min(GRACE_MS);

        // The first grant after an outage ends the grace.
        if let Some(end_ms) = outage_end_ms
            && self.granted_ms < Some(end_ms)
        {
            due_ms = due_ms.max(end_ms + GRACE_MS);
        }
        Some(due_ms)
    }

    /// Returns the next holder with the length of its lease, if the holder has to change. No holder means a fence.
    fn next_holder(
        &self,
        lease: &Lease,
        fence_ms: Option<u64>,
        now_ms: u64,
    ) -> Option<(Option<HolderId>, u64)> {
        // A host that has rebooted in time keeps its VMs, and with them all their writes.
        let is_free = lease.holder.is_none() || now_ms >= self.ended_ms;
        if let Some((request, asked_ms)) = self.candidate
            && is_free
            && now_ms <= asked_ms + request.length_ms / 2
        {
            return Some((Some(request.holder), request.length_ms));
        }
        if fence_ms.is_some_and(|fence_ms| now_ms >= fence_ms) {
            return Some((None, lease.length_ms));
        }
        None
    }

    /// A lease gets shorter only when no longer grant is left, so a new leader can rely on the length in the state.
    fn new_length_ms(&mut self, lease: &Lease, now_ms: u64) -> Option<u64> {
        let (wanted_ms, _) = self.wanted?;
        if wanted_ms < lease.length_ms && self.ended_ms <= now_ms + wait_ms(wanted_ms) {
            self.shorter_ms = Some(wanted_ms.min(self.length_ms(lease)));
            return Some(wanted_ms);
        }
        (wanted_ms > self.length_ms(lease)).then_some(wanted_ms)
    }
}

impl Grantor {
    /// Records that a majority has confirmed this node as the leader of a term. Returns false for an earlier term.
    ///
    /// `usual_ms` is the length that this node would ask for. A lease of another node may be much shorter, because each
    /// node measures its own distance to the voters.
    pub fn confirm(
        &mut self,
        state: &State,
        term: u64,
        now_ms: u64,
        heard: LeaderContacts,
        usual_ms: u64,
    ) -> bool {
        if term > self.term {
            self.term = term;
            self.nodes = BTreeMap::new();
        }
        let gap_ms = self
            .confirmed_ms
            .map(|last_ms| now_ms.saturating_sub(last_ms));
        // Most calls follow the last one at once, and look at no lease.
        if gap_ms.is_none_or(|gap_ms| gap_ms > STALL_MS) {
            for grants in self.nodes.values_mut() {
                grants.stalled_ms += gap_ms.unwrap_or(0);
            }
            self.note_outage(state, now_ms, heard, usual_ms);
        }
        self.confirmed_ms = Some(now_ms);
        term == self.term
    }

    /// Begins the grace of the nodes for which the time since the last leader was an outage.
    fn note_outage(&mut self, state: &State, now_ms: u64, heard: LeaderContacts, usual_ms: u64) {
        self.outage_ends_ms
            .retain(|_, end_ms| now_ms < *end_ms + GRACE_MS);
        let last_leader = if heard.last_ms > self.confirmed_ms {
            heard.leader
        } else {
            None
        };

        for (node, lease) in &state.availability.leases {
            let lease_ms = lease.length_ms.min(usual_ms);
            // The loss of a leader explains a slow election, and must not delay the failover of its own VMs.
            let gap_ms_max = if last_leader == Some(*node) {
                lease_ms
            } else {
                ELECTION_MARGIN_MS + lease_ms.saturating_sub(BASE_MS) / 2
            };
            let last_ms = self
                .confirmed_ms
                .max(heard.last_lasting_ms(gap_ms_max, lease_ms));
            if last_ms.is_none_or(|ms| now_ms > ms + gap_ms_max) {
                self.outage_ends_ms.insert(*node, now_ms);
            }
        }
    }

    fn grants(&mut self, node: NodeId, lease: &Lease, now_ms: u64) -> &mut Grants {
        let grants = self
            .nodes
            .entry(node)
            .or_insert_with(|| Grants::new(lease, now_ms));
        if grants.epoch != lease.epoch {
            *grants = Grants::new(lease, now_ms);
        }
        grants
    }

    /// Returns the length for which a node gets its lease, counted from before it has sent the request.
    pub fn grant(
        &mut self,
        state: &State,
        node: NodeId,
        mut request: LeaseRequest,
        (arrived_ms, now_ms): (u64, u64),
    ) -> Option<u64> {
        let lease = state
            .availability
            .leases
            .get(&node)
            .filter(|lease| lease.epoch == request.epoch)?;
        let grants = self.grants(node, lease, now_ms);
        request.length_ms = request.length_ms.clamp(BASE_MS, LEASE_MS_MAX);
        if lease.holder != Some(request.holder) {
            grants.candidate = Some((request, now_ms));
            return None;
        }
        if grants.closing.is_some() {
            return None;
        }

        if grants
            .wanted
            .is_none_or(|(ms, at_ms)| request.length_ms >= ms || now_ms > at_ms + LONGER_COUNTS_MS)
        {
            grants.wanted = Some((request.length_ms, now_ms));
        }
        let length_ms = request.length_ms.min(grants.length_ms(lease));
        grants.ended_ms = grants.ended_ms.max(arrived_ms + wait_ms(length_ms));
        grants.granted_ms = grants.granted_ms.max(Some(arrived_ms));
        // The request may have waited for the majority.
        if now_ms <= arrived_ms + STALL_MS {
            grants.stalled_ms = 0;
        }
        Some(length_ms)
    }

    /// Returns the changes that are due, and the time of the next fence.
    pub fn decide(&mut self, state: &State, now_ms: u64) -> (Vec<AvailabilityChange>, Option<u64>) {
        let needing: BTreeSet<NodeId> = state.protected_vms().map(|(_, at, _)| at.node).collect();
        self.nodes
            .retain(|node, _| state.availability.leases.contains_key(node));

        let mut changes = Vec::new();
        let mut fences = Vec::new();
        for (&node, lease) in &state.availability.leases {
            let outage_end_ms = self.outage_ends_ms.get(&node).copied();
            let grants = self.grants(node, lease, now_ms);
            let epoch = lease.epoch;
            if grants.needed_since_ms.is_none() {
                grants.stalled_ms = 0;
            }
            if needing.contains(&node) {
                grants.needed_since_ms.get_or_insert(now_ms);
            } else {
                grants.needed_since_ms = None;
            }

            let fence_ms = grants.fence_ms(lease, outage_end_ms);
            if let Some((holder, length_ms)) = grants.next_holder(lease, fence_ms, now_ms) {
                grants.closing.get_or_insert(AvailabilityChange::SetHolder {
                    node,
                    epoch,
                    holder,
                    length_ms,
                });
            }

            // A change of the holder is repeated until the lease has a new epoch.
            if let Some(closing) = &grants.closing {
                changes.push(closing.clone());
                continue;
            }
            fences.extend(fence_ms);
            if let Some(length_ms) = grants.new_length_ms(lease, now_ms) {
                changes.push(AvailabilityChange::SetLength {
                    node,
                    epoch,
                    length_ms,
                });
            }
        }
        (changes, fences.into_iter().min())
    }

    /// Records that a change was applied. No earlier one can follow it in the log.
    pub fn applied(&mut self, change: &AvailabilityChange) {
        if let AvailabilityChange::SetLength { node, .. } = change
            && let Some(grants) = self.nodes.get_mut(node)
        {
            grants.shorter_ms = None;
        }
    }
}

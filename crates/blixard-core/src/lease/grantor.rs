//! The leader's decisions about leases. All times are milliseconds of its own monotonic clock.
//!
//! The caller confirms its leadership with a majority before each call, and passes a state that has all entries up to
//! that moment. It writes the changes in the order of the calls, and only in the term in which they were decided.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{AvailabilityChange, Lease, LeaseRequest};
use crate::limits::LEASE_MS_MAX;
use crate::{HolderId, NodeId, State};

/// Length of a lease without the time for elections, and the step to which lengths are rounded up. Each new length
/// costs a Raft write, so the steps are coarse.
const BASE_MS: u64 = 2_500;
const STEP_MS: u64 = 500;
/// A longer time between two confirmations of the leadership means that the leader had no majority. The leader asks for
/// a confirmation twice a second.
const STALL_MS: u64 = 1_000;
/// Margin for an election, in addition to two election timeouts. A longer time without a leader counts as an outage.
const ELECTION_MARGIN_MS: u64 = 1_500;
/// Time for which no node is fenced after the majority was lost. Hosts return one by one after a common outage.
const GRACE_MS: u64 = 60_000;
/// Time for which the longest length that a holder has requested stays in force, although it now requests less.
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
    /// Returns the last contact with a leader that could have renewed a lease of this length. After a gap of more than
    /// `gap_ms_max`, contacts count only once they have lasted for `lease_ms`; until then, the start of the gap is
    /// returned. At the end of an outage, the old leader is often heard just before an election replaces it.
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
    /// Last request of a holder other than the present one, as after a reboot of the host, with the time of the
    /// request.
    candidate: Option<(LeaseRequest, u64)>,
    /// Longest length that the holder has requested recently, and the time of that request.
    wanted: Option<(u64, u64)>,
    /// Shorter length whose `SetLength` may be under way. Grants already keep to it, because it may commit at any time.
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

        // A node that has had no grant since it got protected VMs has the time of one lease to ask for a grant.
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

    /// Returns the next holder with the length of its lease, if the holder has to change. A next holder of `None` means
    /// a fence.
    fn next_holder(
        &self,
        lease: &Lease,
        fence_ms: Option<u64>,
        now_ms: u64,
    ) -> Option<(Option<HolderId>, u64)> {
        // A recent candidate takes precedence over a fence. So a host that has rebooted in time keeps its VMs, and with
        // them all their writes.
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

    /// Returns the length to write to the state, if it has to change. A lease gets shorter only when no grant outlasts
    /// the shorter length, so a new leader can rely on the length in the state.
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
        // Only the first confirmation, or one after a stall, can end an outage. All other calls skip the leases.
        if gap_ms.is_none_or(|gap_ms| gap_ms > STALL_MS) {
            for grants in self.nodes.values_mut() {
                grants.stalled_ms += gap_ms.unwrap_or(0);
            }
            self.note_outage(state, now_ms, heard, usual_ms);
        }
        self.confirmed_ms = Some(now_ms);
        term == self.term
    }

    /// Decides for each node whether the time without a leader was an outage, and not just an election. If so, the node
    /// is not fenced for `GRACE_MS`.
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
            // The last leader gets a higher threshold: its own loss explains a slow election, and a grace would delay
            // the failover of its VMs. For other nodes, the second term is two election timeouts, by the formula of
            // `lease_ms`.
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

    /// Returns the length for which a node gets its lease, or `None` for a refusal. The node counts that length from
    /// before it has sent the request. `arrived_ms` is the arrival of the request, and `now_ms` the time after a
    /// majority has confirmed the leader.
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
        // A request that has itself waited through a stall arrived before that stall, so the stall still puts off the
        // fence.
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

    /// Records that a change was applied. No earlier change can follow it in the log, so a pending shorter length no
    /// longer limits grants.
    pub fn applied(&mut self, change: &AvailabilityChange) {
        if let AvailabilityChange::SetLength { node, .. } = change
            && let Some(grants) = self.nodes.get_mut(node)
        {
            grants.shorter_ms = None;
        }
    }
}

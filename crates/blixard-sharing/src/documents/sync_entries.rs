//! Decides when this node compares its documents with which other member.
//!
//! After a comparison, two members have the same entries of all authors. It costs one round trip when nothing differs.
//! After a write on this node, it compares the document with several members at once. It forwards entries of other
//! members to a few members. After a failure, a member is tried again with a growing backoff, so that the cluster
//! converges by itself after a partition. From time to time the node also compares its documents with a random member,
//! in case all nodes that had an entry stopped before they could forward it.
//!
//! In a large cluster, a node that starts or joins compares with a few members only. Each comparison has its own
//! handshake, so the start of a whole cluster would otherwise cost one for each pair of members.
//!
//! ```text
//! idle -> due (a change, a new member, a timer) -> running -> idle
//!           ^                                     |
//!           +------------- backing off <----------+ failed
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_core::{DocumentsSecret, EndpointId};
use iroh::endpoint::{ReadError, ReadToEndError};
use iroh_docs::NamespaceId;
use iroh_docs::net::{AbortReason, ConnectError, connect_and_sync};
use iroh_docs::sync::Event;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{DocumentPeers, Documents, PendingChanges};
use blixard_runtime::backoff::{after, random_byte, spread_out};
use blixard_runtime::metrics::outcome;

/// Time limit for comparing one document. Both members may have as many keys as allowed, and a slow connection.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which changes are collected, to handle them together: writes come in bursts.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// Members with which this node compares documents at the same time.
const SYNCS_MAX: usize = 8;
/// Members that are due at once after a write on this node. In a cluster of usual size these are all members.
const DUE_AFTER_WRITE_MAX: usize = 16;
/// Number of members to which this node forwards an entry of another member.
const FORWARD_MAX: usize = 3;
/// Members of a large cluster with which a node compares documents at its start.
const DUE_AT_START_MAX: usize = 3;
/// Interval of the comparisons with a random member. They cause most of the traffic of an idle cluster.
const ROUND_EVERY: Duration = Duration::from_secs(120);
/// Delay after the first failed comparison. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Maximum backoff, and so the maximum time until a member that is reachable again is detected.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeOrigin {
    /// Written on this node, or another reason why any member may lack it.
    Here,
    /// Received from this member.
    From(EndpointId),
}

impl ChangeOrigin {
    /// Returns the common origin of two changes that are handled together.
    pub(super) fn and(self, other: Self) -> Self {
        if self == other { self } else { Self::Here }
    }
}

/// State of another member.
struct SyncPeer {
    /// Documents to compare with the member.
    due: BTreeSet<NamespaceId>,
    is_running: bool,
    failures: u32,
    /// True when the last connection attempt failed.
    is_unreached: bool,
    not_before: Instant,
}

impl SyncPeer {
    fn new(due: BTreeSet<NamespaceId>) -> Self {
        Self {
            due,
            is_running: false,
            failures: 0,
            is_unreached: false,
            not_before: Instant::now(),
        }
    }

    fn waits(&self) -> bool {
        !self.is_running && !self.due.is_empty()
    }
}

/// Result of the comparisons with one member: the documents that are still due, and the failure if there was one.
struct Compared {
    peer: EndpointId,
    left: BTreeSet<NamespaceId>,
    failure: Option<Failure>,
}

/// Reason why a comparison failed.
struct Failure {
    reason: String,
    /// True when no connection was made.
    is_unreached: bool,
}

impl Documents {
    /// Compares documents with other members, for as long as the node runs.
    pub(super) async fn sync_entries(&self) {
        let mut document_peers = self.inner.document_peers.subscribe();
        let mut sync_peers: BTreeMap<EndpointId, SyncPeer> = BTreeMap::new();
        let mut running: JoinSet<Compared> = JoinSet::new();
        let mut round = Instant::now() + spread_out(ROUND_EVERY);
        let mut is_opened = false;
        loop {
            let DocumentPeers { secret, members } = document_peers.borrow_and_update().clone();
            let pending = std::mem::take(&mut *self.pending());
            // Documents have to be opened while the index is not open, and again whenever it has changed: it may list
            // new ones.
            is_opened &= self
                .index()
                .is_some_and(|index| !pending.changed.contains_key(&index));
            if !is_opened {
                match self.open_all(secret).await {
                    Ok(()) => is_opened = true,
                    Err(error) => {
                        tracing::error!(
                            error = format!("{error:#}"),
                            "failed to open documents; retrying"
                        );
                        round = round.min(Instant::now() + BACKOFF_MAX);
                    }
                }
            }
            let all = self.all_spaces();
            follow_members(&mut sync_peers, &members, &all);
            apply_pending(pending, &mut sync_peers);
            if Instant::now() >= round {
                round = Instant::now() + spread_out(ROUND_EVERY);
                make_one_due(&mut sync_peers, &all);
            }
            self.begin(&mut sync_peers, &mut running);
            let waiting = sync_peers
                .values()
                .filter(|sync_peer| sync_peer.waits() && running.len() < SYNCS_MAX);
            let next = waiting
                .map(|sync_peer| sync_peer.not_before)
                .chain([round])
                .min()
                .unwrap_or(round);
            tokio::select! {
                Some(ended) = running.join_next() => match ended {
                    Ok(compared) => {
                        end_comparison(&mut sync_peers, compared);
                        // The few members that a large cluster's node has chosen at its start may all be away.
                        if !*self.inner.has_compared.borrow() {
                            make_one_due(&mut sync_peers, &all);
                        }
                    }
                    Err(error) => {
                        // The error does not say which member the task belonged to. So all comparisons are stopped, and
                        // begin again from a fresh state.
                        tracing::error!(%error, "a comparison of documents panicked");
                        running.shutdown().await;
                        sync_peers.clear();
                    }
                },
                () = self.inner.wake.notified() => sleep(BATCH_TIME).await,
                changed = document_peers.changed() => if changed.is_err() { return },
                () = sleep_until(next) => {}
            }
        }
    }

    /// Returns the ids of all open documents, the index and the sharing state included.
    fn all_spaces(&self) -> BTreeSet<NamespaceId> {
        self.inner
            .open
            .borrow()
            .all()
            .map(|space| space.id)
            .collect()
    }

    /// Returns the id of the index, once it is open.
    fn index(&self) -> Option<NamespaceId> {
        self.inner
            .open
            .borrow()
            .index
            .as_ref()
            .map(|index| index.id)
    }

    /// Opens the documents that are not open yet, as far as this node knows the secret and the index.
    async fn open_all(&self, secret: Option<DocumentsSecret>) -> anyhow::Result<()> {
        match secret {
            Some(secret) if self.index().is_none() => self.open_first(&secret).await?,
            _ => {}
        }
        self.open_listed().await
    }

    /// Starts the comparisons that are due, up to `SYNCS_MAX` at a time.
    fn begin(
        &self,
        sync_peers: &mut BTreeMap<EndpointId, SyncPeer>,
        running: &mut JoinSet<Compared>,
    ) {
        let now = Instant::now();
        for (peer, sync_peer) in sync_peers
            .iter_mut()
            .filter(|(_, sync_peer)| sync_peer.waits() && sync_peer.not_before <= now)
        {
            if running.len() >= SYNCS_MAX {
                return;
            }
            sync_peer.is_running = true;
            let documents = self.clone();
            let peer = *peer;
            let due = std::mem::take(&mut sync_peer.due);
            running.spawn(async move { documents.compare(peer, due).await });
        }
    }

    /// Compares documents with a member, one after the other.
    async fn compare(&self, peer: EndpointId, due: BTreeSet<NamespaceId>) -> Compared {
        let mut left = due.clone();
        let index = self.index();
        // The index comes first: from it, the member learns of documents that it does not know yet.
        let mut spaces: Vec<NamespaceId> = due.into_iter().collect();
        spaces.sort_by_key(|space| Some(*space) != index);
        for space in spaces {
            let compared = self.compare_one(peer, space).await;
            self.inner
                .metrics
                .document_syncs
                .get_or_create(&outcome(compared.is_ok()))
                .inc();
            match compared {
                Ok(()) => {
                    left.remove(&space);
                }
                Err(failure) => {
                    return Compared {
                        peer,
                        left,
                        failure: Some(failure),
                    };
                }
            }
        }
        self.inner.has_compared.send_replace(true);
        Compared {
            peer,
            left,
            failure: None,
        }
    }

    /// Compares one document.
    async fn compare_one(&self, peer: EndpointId, space: NamespaceId) -> Result<(), Failure> {
        let failure = |reason: String| Failure {
            reason,
            is_unreached: false,
        };
        let dialled = self.inner.transport.dialled(peer);
        let (endpoint, address) =
            dialled.ok_or_else(|| failure("the key of the member is not valid".to_owned()))?;
        let comparing = connect_and_sync(endpoint, &self.inner.store, space, address, None);
        match timeout(SYNC_TIMEOUT, comparing).await {
            // A member that does not have the document yet compares it once it does.
            Ok(Ok(_) | Err(ConnectError::RemoteAbort(AbortReason::NotFound))) => Ok(()),
            Ok(Err(ConnectError::Close { error })) if is_normal_end(&error) => Ok(()),
            Ok(Err(error)) => {
                let is_unreached = matches!(error, ConnectError::Connect { .. });
                Err(Failure {
                    reason: format!("{:#}", anyhow::Error::from(error)),
                    is_unreached,
                })
            }
            Err(_) => Err(failure(format!(
                "it took longer than {} s",
                SYNC_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Receives the events of the store, for as long as the node runs. This loop must never wait for anything else,
    /// because the store blocks until its events are received. Entries that the store refused, such as ones from the
    /// future, cause no event. Otherwise members would pass them back and forth.
    pub(super) async fn receive_events(&self) {
        while let Ok(event) = self.inner.events.1.recv().await {
            let (space, from) = match event {
                Event::RemoteInsert {
                    namespace, from, ..
                } => (namespace, EndpointId(from)),
                Event::LocalInsert { namespace, .. } => (namespace, self.inner.transport.id()),
            };
            let is_own = from == self.inner.transport.id();
            self.record_change(
                space,
                if is_own {
                    ChangeOrigin::Here
                } else {
                    ChangeOrigin::From(from)
                },
            );
        }
    }

    /// Records that a member is reachable, so that comparisons that wait for it can start.
    pub(super) fn mark_reachable(&self, peer: EndpointId) {
        self.pending().reachable.insert(peer);
        self.inner.wake.notify_one();
    }
}

/// Checks whether a comparison succeeded although it ended with this error. When the other side sends the last message,
/// iroh-docs reads to the end of the stream a second time, which the endpoint reports as an error.
pub(super) fn is_normal_end(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(ReadToEndError::Read(ReadError::ClosedStream))
    )
}

/// Removes former members, and adds new ones. In a small cluster, all documents are due for each new member.
///
/// In a large cluster, they are due only for new members that a random choice among all members hits. So a node that
/// starts calls a few members, and a few members call a node that joins.
fn follow_members(
    sync_peers: &mut BTreeMap<EndpointId, SyncPeer>,
    members: &BTreeSet<EndpointId>,
    all: &BTreeSet<NamespaceId>,
) {
    sync_peers.retain(|peer, _| members.contains(peer));
    if sync_peers.len() == members.len() {
        return;
    }

    let is_small = members.len() <= DUE_AFTER_WRITE_MAX;
    let chosen = choose_random(members.iter().collect(), DUE_AT_START_MAX);
    for member in members {
        let mut due = BTreeSet::new();
        if is_small || chosen.contains(&member) {
            due.extend(all);
        }
        sync_peers
            .entry(*member)
            .or_insert_with(|| SyncPeer::new(due));
    }
}

/// Marks all documents as due for a random member.
fn make_one_due(sync_peers: &mut BTreeMap<EndpointId, SyncPeer>, all: &BTreeSet<NamespaceId>) {
    for sync_peer in choose_random(sync_peers.values_mut().collect(), 1) {
        sync_peer.due.extend(all);
    }
}

/// Marks changed documents as due for the members that should compare them.
fn apply_pending(pending: PendingChanges, sync_peers: &mut BTreeMap<EndpointId, SyncPeer>) {
    for peer in pending.reachable {
        // A member that failed for another reason keeps its backoff: being reachable does not fix that.
        if let Some(sync_peer) = sync_peers.get_mut(&peer)
            && sync_peer.is_unreached
        {
            sync_peer.failures = 0;
            sync_peer.not_before = Instant::now();
        }
    }

    for (space, change_origin) in pending.changed {
        let targets = match change_origin {
            ChangeOrigin::Here => {
                choose_random(sync_peers.keys().copied().collect(), DUE_AFTER_WRITE_MAX)
            }
            ChangeOrigin::From(peer) => choose_random(
                sync_peers
                    .keys()
                    .copied()
                    .filter(|other| *other != peer)
                    .collect(),
                FORWARD_MAX,
            ),
        };
        for peer in targets {
            if let Some(sync_peer) = sync_peers.get_mut(&peer) {
                sync_peer.due.insert(space);
            }
        }
    }
}

fn end_comparison(sync_peers: &mut BTreeMap<EndpointId, SyncPeer>, compared: Compared) {
    let Compared {
        peer,
        left,
        failure,
    } = compared;
    // The member may have been removed in the meantime.
    let Some(sync_peer) = sync_peers.get_mut(&peer) else {
        return;
    };
    sync_peer.is_running = false;
    sync_peer.due.extend(left);
    match failure {
        None => {
            sync_peer.failures = 0;
            sync_peer.is_unreached = false;
            sync_peer.not_before = Instant::now();
        }
        Some(Failure {
            reason,
            is_unreached,
        }) => {
            if sync_peer.failures == 0 {
                tracing::debug!(peer = %peer.short(), reason, "failed to compare documents with a member; retrying");
            }
            sync_peer.is_unreached = is_unreached;
            sync_peer.failures += 1;
            sync_peer.not_before = Instant::now() + backoff(sync_peer.failures);
        }
    }
}

/// Returns the backoff after a number of failures in a row.
pub(super) fn backoff(failures: u32) -> Duration {
    after(failures, BACKOFF_MIN, BACKOFF_MAX)
}

/// Returns up to `max` random elements.
pub(super) fn choose_random<T>(mut all: Vec<T>, max: usize) -> Vec<T> {
    let mut chosen = Vec::new();
    while !all.is_empty() && chosen.len() < max {
        // The modulo makes the choice slightly uneven for long lists, which does no harm. Without a random source the
        // same elements are chosen each time, and the other members receive entries through them.
        let at = (usize::from(random_byte()) << 8 | usize::from(random_byte())) % all.len();
        chosen.push(all.swap_remove(at));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_choices_are_distinct() {
        for max in [0, 1, 3, 16, 40] {
            let chosen: BTreeSet<usize> =
                choose_random((0..20).collect(), max).into_iter().collect();
            assert_eq!(chosen.len(), max.min(20));
        }
        let first: BTreeSet<usize> = (0..200)
            .map(|_| choose_random((0..4).collect(), 1)[0])
            .collect();
        assert_eq!(first.len(), 4, "every element is chosen sometimes");
    }

    fn members(count: u8) -> BTreeSet<EndpointId> {
        (0..count).map(|key| EndpointId([key; 32])).collect()
    }

    /// Follows the members, and returns the number of comparisons that this has caused.
    fn comparisons(sync_peers: &mut BTreeMap<EndpointId, SyncPeer>, count: u8) -> usize {
        let all = BTreeSet::from([NamespaceId::from([7; 32])]);
        follow_members(sync_peers, &members(count), &all);
        assert_eq!(sync_peers.len(), usize::from(count));
        let due = sync_peers
            .values_mut()
            .map(|peer| std::mem::take(&mut peer.due));
        due.filter(|due| *due == all).count()
    }

    #[test]
    fn a_node_of_a_small_cluster_compares_with_each_new_member() {
        let mut sync_peers = BTreeMap::new();
        assert_eq!(comparisons(&mut sync_peers, 15), 15);
        assert_eq!(comparisons(&mut sync_peers, 15), 0);
        assert_eq!(comparisons(&mut sync_peers, 16), 1);
    }

    #[test]
    fn a_node_of_a_large_cluster_compares_with_few_members() {
        let mut sync_peers = BTreeMap::new();
        assert_eq!(comparisons(&mut sync_peers, 100), 3);

        // About three of the next 150 members are expected.
        let later: usize = (101..=250)
            .map(|count| comparisons(&mut sync_peers, count))
            .sum();
        assert!(later < 30, "{later}");
        assert_eq!(comparisons(&mut sync_peers, 50), 0);
    }

    #[test]
    fn changes_from_several_members_are_sent_to_all() {
        let one = ChangeOrigin::From(EndpointId([1; 32]));
        let two = ChangeOrigin::From(EndpointId([2; 32]));
        assert_eq!(one.and(one), one);
        assert_eq!(one.and(two), ChangeOrigin::Here);
        assert_eq!(ChangeOrigin::Here.and(one), ChangeOrigin::Here);
    }
}

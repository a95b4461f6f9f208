//! The feed: in a large cluster, members pass the committed log on to each other.
//!
//! Only the voters stay in the Raft group then. Every other member is the *receiver* of one *source*, and the sources
//! form a tree below the voters (`tree.rs`). A receiver pulls the entries that its source has applied, and gives them to
//! its own openraft as if the leader had sent them. Applied entries are committed, so the feed decides nothing.
//!
//! Two kinds of news travel beside the entries. Each answer says how long ago the source had all that the leader had
//! committed (`freshness.rs`). Each pull says which members the receiver has heard from (`sightings.rs`). Voters pull
//! from the leader too, but only for this news.
//!
//! The leader serves by Raft each member of which it gets no news (`leader/direct.rs`). That covers a new member, one
//! that needs a snapshot, and any failure of the tree.

mod freshness;
pub(crate) mod messages;
mod receiver;
mod session;
mod sightings;
mod source;
pub(crate) mod tree;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blixard_core::{FeatureLevel, NodeId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::blocks::Blocks;
use crate::{Environment, Raft};
use freshness::Freshness;
use sightings::Sightings;
pub(crate) use source::serve;

/// Time between two answers of a source that has no new entries. News passes at most four sources, so the leader hears
/// of a healthy member well within `HEALTHY_WITHIN_MS`.
pub(crate) const ANSWER_EVERY: Duration = Duration::from_millis(400);
/// Shortest time between two lists of sightings. An idle receiver sends one with each pull.
pub(crate) const SIGHTINGS_EVERY: Duration = Duration::from_millis(300);
/// Lag behind the leader from which a source is stale, and its receivers look for another one.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(3);
/// Most receivers of one source: its own, and those of failed sources below it.
const RECEIVERS_MAX: usize = 128;

/// The part of one node in the feed.
pub(crate) struct Feed {
    /// Size of the largest cluster without a feed. It is set when the feed starts.
    direct_members: OnceLock<usize>,
    /// The member that this node pulls from.
    source: Mutex<Option<NodeId>>,
    freshness: Mutex<Freshness>,
    pub(crate) sightings: Mutex<Sightings>,
    blocks: Mutex<Blocks>,
    receivers: Semaphore,
}

impl Default for Feed {
    fn default() -> Self {
        Self {
            direct_members: OnceLock::new(),
            source: Mutex::default(),
            freshness: Mutex::default(),
            sightings: Mutex::default(),
            blocks: Mutex::default(),
            receivers: Semaphore::new(RECEIVERS_MAX),
        }
    }
}

impl<E: Environment> Raft<E> {
    /// Has this node take part in the feed whenever its cluster has more than `direct_members`, until Raft stops.
    #[doc(hidden)]
    pub fn start_feed(&self, direct_members: usize) {
        if self.feed.direct_members.set(direct_members).is_err() {
            return;
        }
        let raft = self.clone();
        let mut runs = self.runs.clone();
        E::spawn(async move {
            tokio::select! {
                biased;
                _ = runs.changed() => {}
                () = receiver::follow(&raft) => {}
            }
        });
    }

    /// Returns all members if the cluster has a feed. It does not lock the state.
    pub(crate) fn members_of_feed(&self) -> Option<Arc<BTreeSet<NodeId>>> {
        let (members, level) = self.machine.members();
        let is_large = members.len() > *self.feed.direct_members.get()?;
        (is_large && level >= FeatureLevel::FIFTH).then_some(members)
    }

    /// Returns true if this node gets the log from the feed.
    pub(crate) fn is_fed(&self) -> bool {
        self.members_of_feed().is_some() && !self.voter_ids().contains(&self.node)
    }

    /// Returns the member from which the feed brings this node the log.
    #[doc(hidden)]
    pub fn log_source(&self) -> Option<NodeId> {
        if !self.is_fed() {
            return None;
        }
        *self.feed.source.lock()
    }

    /// Returns true if the feed shows that a leader with a majority exists, and that this node keeps up with it. That
    /// costs the leader nothing, but unlike [`Raft::barrier`] it does not make a read linearizable.
    #[doc(hidden)]
    pub fn is_fed_in_time(&self) -> bool {
        self.is_fed() && self.lag().is_some_and(|lag| lag <= STALE_AFTER)
    }

    /// Returns true if the feed shows that a leader had a majority within this time.
    pub(crate) fn has_news_within(&self, time: Duration) -> bool {
        let confirmed_at = self.feed.freshness.lock().confirmed_at();
        confirmed_at.is_some_and(|at| E::now().saturating_duration_since(at) <= time)
    }

    /// Returns the time since this node last had all that a leader with a majority had committed.
    fn lag(&self) -> Option<Duration> {
        let leads = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            self.leading(&metrics) == Some(self.node.0)
        };
        if leads {
            return Some(Duration::ZERO);
        }
        let applied = self.machine.applied_index();
        let current_at = self.feed.freshness.lock().current_at(applied)?;
        Some(E::now().saturating_duration_since(current_at))
    }
}

//! A node as a receiver: it chooses its source.
//!
//! The node leaves a source only for one that has answered. So a late answer costs no more than a search, and in a
//! cluster without a leader each member keeps its place in the tree.

use std::time::Duration;

use blixard_core::{NodeId, SITE_LABEL};
use blixard_runtime::backoff;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::session::{Session, SourceHealth};
use super::tree;
use crate::Raft;
use crate::environment::{Environment, FeedBug};

/// Interval of the checks of the source, and of the node's place in the tree.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// Head start of each candidate of a search over the next one.
const HEAD_START: Duration = Duration::from_millis(150);
/// Wait after a stream has ended, so that a source which fails at once causes no busy loop.
const REOPEN_WAIT: Duration = Duration::from_millis(100);
/// Wait after the first search in vain. It doubles with each further one.
const SEARCH_WAIT_MIN: Duration = Duration::from_millis(500);
/// Longest wait between two searches of a node that has no working source.
const URGENT_WAIT_MAX: Duration = Duration::from_secs(4);
/// Longest wait between two searches for a better source.
const SEARCH_WAIT_MAX: Duration = Duration::from_secs(30);

/// The sources that a node tries.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Search {
    /// The best first.
    candidates: Vec<NodeId>,
    /// True if the present source works, so that only a fresh one is an improvement.
    needs_fresh: bool,
}

/// Follows a source whenever the cluster has a feed and this node does not lead. Never returns.
pub(super) async fn follow<E: Environment>(raft: &Raft<E>) {
    let mut applied = raft.watch();
    let mut session = None;
    loop {
        applied.notice();
        *raft.feed.source.lock() = session.as_ref().map(|session: &Session| session.source);
        if raft.members_of_feed().is_none() {
            session = None;
            E::sleep(CHECK_EVERY).await;
            applied.changed().await;
            continue;
        }
        session = match session {
            Some(session) => follow_until_replaced(raft, session).await,
            None => find(raft, || any_source(raft)).await,
        };
        if session.is_none() {
            E::sleep(REOPEN_WAIT).await;
        }
    }
}

/// Returns the session with a better source, or `None` when the stream has ended or the node needs no source.
async fn follow_until_replaced<E: Environment>(
    raft: &Raft<E>,
    session: Session,
) -> Option<Session> {
    let source = session.source;
    tracing::debug!(%source, "following the log of another member");
    let health = Mutex::new(SourceHealth {
        late_at: None,
        is_fresh: session.is_fresh,
    });
    let wanted = || {
        let health = *health.lock();
        replacement(raft, source, health)
    };
    tokio::select! {
        biased;
        error = session.follow(raft, &health) => {
            tracing::debug!(%source, %error, "lost the source of the log");
            None
        }
        better = find(raft, wanted) => better,
    }
}

/// Returns the sources of this node, the best first, or `None` if it needs none.
fn sources<E: Environment>(raft: &Raft<E>) -> Option<Vec<NodeId>> {
    let is_member = raft.members_of_feed()?.contains(&raft.node);
    let leader = raft.named_leader();
    if !is_member || leader == Some(raft.node) {
        return None;
    }

    let voters = raft.voter_ids();
    if voters.contains(&raft.node) {
        // Another voter passes the news on if this one does not reach the leader.
        let mut others = Vec::from_iter(voters.into_iter().filter(|voter| *voter != raft.node));
        others.sort_by_key(|voter| Some(*voter) != leader);
        return Some(others);
    }
    let mut sources = raft.read(|state| {
        let nodes = state.nodes.values();
        let members = nodes.map(|node| (node.id, node.labels.get(SITE_LABEL).map(String::as_str)));
        tree::sources(raft.node, members, &voters, E::FEED_FAN_OUT)
    });
    if E::has_feed_bug(FeedBug::KeepsSource) {
        sources.truncate(1);
    }
    // A member that the leader has lost is probably down. It comes last, and is no reason to leave a working source.
    raft.read(|state| sources.sort_by_key(|source| state.history.lost.contains(source)));
    Some(sources)
}

fn any_source<E: Environment>(raft: &Raft<E>) -> Option<Search> {
    Some(Search {
        candidates: sources(raft)?,
        needs_fresh: false,
    })
}

/// Returns the search for a source that is better than the present one.
fn replacement<E: Environment>(
    raft: &Raft<E>,
    source: NodeId,
    health: SourceHealth,
) -> Option<Search> {
    let is_late = health.late_at.is_some_and(|late_at| E::now() >= late_at);
    let mut candidates = sources(raft)?;
    let rank = candidates.iter().position(|other| *other == source);
    match rank {
        Some(rank) if health.is_fresh && !is_late => candidates.truncate(rank),
        _ => candidates.retain(|other| *other != source),
    }
    Some(Search {
        candidates,
        needs_fresh: !is_late,
    })
}

/// Carries out the search that `wanted` returns, and begins again when that changes. Returns `None` when `wanted` does.
async fn find<E: Environment>(
    raft: &Raft<E>,
    wanted: impl Fn() -> Option<Search>,
) -> Option<Session> {
    loop {
        let search = wanted()?;
        let changed = async {
            while wanted().as_ref() == Some(&search) {
                E::sleep(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            session = search.repeat(raft) => return Some(session),
            () = changed => {}
        }
    }
}

impl Search {
    /// Tries the candidates until one fits. Never returns if there are none.
    async fn repeat<E: Environment>(&self, raft: &Raft<E>) -> Session {
        if self.candidates.is_empty() {
            return std::future::pending().await;
        }
        let mut wait_max = URGENT_WAIT_MAX;
        if self.needs_fresh {
            wait_max = SEARCH_WAIT_MAX;
            // A stale source often recovers by itself, because it is searching too.
            E::sleep(SEARCH_WAIT_MIN).await;
        }
        let mut failures = 0;
        loop {
            if let Some(session) = self.try_candidates(raft).await {
                return session;
            }
            failures += 1;
            let wait = backoff::doubled(failures, SEARCH_WAIT_MIN, wait_max);
            E::sleep(E::with_jitter(wait)).await;
        }
    }

    /// Returns the first candidate that answers and fits. A dead one delays the next only by its head start.
    async fn try_candidates<E: Environment>(&self, raft: &Raft<E>) -> Option<Session> {
        let mut attempts = FuturesUnordered::new();
        for (rank, candidate) in (0..).zip(self.candidates.iter().copied()) {
            attempts.push(async move {
                E::sleep(HEAD_START * rank).await;
                Session::open(raft, candidate).await
            });
        }
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(session) if session.is_fresh || !self.needs_fresh => return Some(session),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to reach a source of the log"),
            }
        }
        None
    }
}

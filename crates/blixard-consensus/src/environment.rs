//! The environment of a member: time, tasks, blocking work, and openraft's runtime and state machine. Also the openraft
//! types of this cluster, which depend on it.
//!
//! The rest of the crate reaches clocks, threads and tasks only through [`Environment`]. So it runs unchanged on a real
//! host ([`Real`](super::Real)) and on the simulator's hosts.

use std::fmt::{self, Debug};
use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::time::{Duration, Instant};

use blixard_core::UnixMs;
use blixard_runtime::trace::TraceContext;
use bytes::Bytes;
use openraft::impls::{BoxedErrorSource, InlineBatch, ProgressResponder};
use openraft::storage::RaftStateMachine;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{
    AsyncRuntime, BasicNode, ChangeMembers, EntryPayload, OptionalSend, RaftTypeConfig,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

/// Number of members above which a Raft group is large.
pub(super) const LARGE_MEMBERS: usize = 64;
/// Pause between two sends of entries in a large cluster, for each of its members. This allows 1,000 sends a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(1);

/// Error: a deadline has passed.
#[derive(Debug)]
pub struct Elapsed;

/// Task that ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct TaskGuard(
    #[expect(dead_code, reason = "its drop ends the task")] oneshot::Sender<()>,
);

/// A bug in the feed, with which the simulator shows that it finds such bugs.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedBug {
    /// A source passes on its whole log as committed.
    PassesUncommitted,
    /// A source keeps a receiver that needs entries which the source has purged.
    IgnoresGap,
    /// A receiver knows only its first source.
    KeepsSource,
}

/// Everything outside of this crate that the progress of a member depends on, except its disk and its network.
pub trait Environment: Debug + Clone + Copy + Default + Eq + Ord + Send + Sync + 'static {
    /// Runtime for openraft.
    type Runtime: AsyncRuntime;
    /// State machine for openraft: [`Machine`](super::Machine), or a wrapper around it.
    type StateMachine: RaftStateMachine<Group<Self>, SnapshotData = Bytes>;

    /// Number of members of its site that one source of the feed serves. With 32, two levels hold the largest site.
    const FEED_FAN_OUT: usize = 32;

    /// Time for which a source of the feed can still pass on the entries that it has purged.
    const PURGED_KEPT_FOR: Duration = Duration::from_secs(30);

    /// Reads the monotonic clock.
    fn now() -> Instant;

    /// Reads the wall clock.
    fn wall_clock() -> UnixMs;

    /// Starts a task.
    fn spawn(task: impl Future<Output = ()> + Send + 'static);

    /// Waits.
    fn sleep(time: Duration) -> impl Future<Output = ()> + Send;

    /// Runs work that waits for a disk or takes long, without blocking other tasks.
    ///
    /// # Errors
    /// Fails when the work panics, or the process is ending.
    fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send;

    /// Processes a queue apart from all tasks. Takes several jobs at once, up to `batch_max`, when they arrive fast.
    /// `write` makes a batch durable, then `answer` notifies its senders. Ends, and drops both functions, when the last
    /// sender of the queue is gone.
    ///
    /// # Errors
    /// Fails when no thread can be started.
    fn process_queue<Job: Send + 'static, Done: Send + 'static>(
        name: &str,
        queue: mpsc::UnboundedReceiver<Job>,
        batch_max: usize,
        write: impl FnMut(&[Job]) -> Done + Send + 'static,
        answer: impl FnMut(Vec<Job>, Done) + Send + 'static,
    ) -> io::Result<()>;

    /// Returns the real time that passes while openraft's clock advances by `time`. On a real host, that clock is
    /// slowed down when the links are slow (`raft_clock.rs`).
    fn stretched(time: Duration) -> Duration {
        time
    }

    /// Returns a time between half and all of `wait`, so that tasks which fail together do not retry together.
    fn with_jitter(wait: Duration) -> Duration {
        wait
    }

    /// Returns the pause of a leader after each send to a learner, if a cluster with this many members needs one.
    fn learner_pause(members: usize) -> Option<Duration> {
        (members > LARGE_MEMBERS).then(|| PAUSE_PER_MEMBER * members as u32)
    }

    /// Returns true if the simulator has planted this bug.
    #[doc(hidden)]
    fn has_feed_bug(_: FeedBug) -> bool {
        false
    }

    /// Returns the time limit for an answer that would have the limit `time` on a LAN.
    fn answer_timeout(time: Duration) -> Duration {
        time
    }

    /// Returns the result of a future if it completes in time.
    ///
    /// # Errors
    /// When the time has passed.
    fn timeout<F: Future<Output: Send> + Send>(
        time: Duration,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> + Send {
        async move {
            tokio::select! {
                biased;
                output = future => Ok(output),
                () = Self::sleep(time) => Err(Elapsed),
            }
        }
    }

    /// Returns the result of a future if it completes before the deadline.
    ///
    /// # Errors
    /// When the deadline has passed.
    fn timeout_at<F: Future<Output: Send> + Send>(
        deadline: Instant,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> + Send {
        Self::timeout(deadline.saturating_duration_since(Self::now()), future)
    }
}

/// Starts a task that ends when the returned value is dropped.
pub(crate) fn spawn_tied<E: Environment>(
    task: impl Future<Output = ()> + Send + 'static,
) -> TaskGuard {
    let (tie, untied) = oneshot::channel::<()>();
    E::spawn(async move {
        tokio::select! {
            biased;
            _ = untied => {}
            () = task => {}
        }
    });
    TaskGuard(tie)
}

/// An encoded [`blixard_core::Command`] in the log. Replicas store the bytes unchanged and decode them when they
/// apply the entry. So a node can store entries that only a newer version understands. The trace context is a
/// separate field, so the state cannot depend on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logged(pub Bytes, pub Option<TraceContext>);

impl fmt::Display for Logged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// Result of applying an entry. Only commands have an outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse(pub Option<blixard_core::Outcome>);

/// Types of openraft's group in an [`Environment`]. Only the runtime depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group<E>(PhantomData<E>);

impl<E: Environment> RaftTypeConfig for Group<E> {
    type D = Logged;
    type R = ApplyResponse;
    type NodeId = u64;
    type Node = BasicNode;
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<u64, BasicNode>;
    type Payload = EntryPayload<Logged, Membership>;
    type Entry = Entry;
    type AsyncRuntime = E::Runtime;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// The voters and the learners of the group.
pub(crate) type Membership = openraft::Membership<u64, BasicNode>;
/// An entry of the log.
pub type Entry = openraft::Entry<CommittedLeaderId<u64>, EntryPayload<Logged, Membership>>;
/// Term and index of an entry.
pub type LogId = openraft::LogId<CommittedLeaderId<u64>>;
/// A vote, and whether a majority gave it.
pub type Vote = openraft::Vote<LeaderId<u64, u64>>;
/// The last entry and the members in a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId<u64>, Membership>;
/// An encoded state with its [`SnapshotMeta`].
pub type Snapshot = openraft::Snapshot<CommittedLeaderId<u64>, Membership, Bytes>;
/// The members of the group, and the entry that names them.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId<u64>, Membership>;

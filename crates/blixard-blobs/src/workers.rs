//! Workers of one fetch: a few for each source, all of which follow one plan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{BlobHash, EndpointId, Part};
use blixard_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use super::demand::Priorities;
use super::holders::{Holder, Source, SourceFailure, SourceFault};
use super::local::Local;
use super::parallelism::Parallelism;
use super::plan::{Blob, Next, Plan, Tier};
use super::score::Misbehavior;
use super::write_queue::WriteQueue;
use super::{BlobError, FetchError, Images, NoSpace, Progress};

/// Additional requests to each source, only for content that a reader waits for. They do not wait for the requests that
/// are under way.
const DEMAND_WORKERS_PER_SOURCE: usize = 2;
/// Time without data after which a source counts as failed. Longer than it takes to replace a lost network path.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a source counts as failed if it has none of the missing content, and no other source is at work.
/// Includes the time until the source first reports its ranges.
const STARVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time that an idle worker waits before it asks the plan again. Speeds change even when no change is reported.
const RECHECK_EVERY: Duration = Duration::from_millis(500);
/// Time between two checks whether a source needs more workers or connections.
const GROW_EVERY: Duration = Duration::from_millis(100);
/// Shortest pause before a source that is fetching the image itself is asked again what it has. Doubles while it has
/// nothing new.
const POLL_MIN: Duration = Duration::from_millis(200);
/// Longest such pause.
const POLL_MAX: Duration = Duration::from_millis(600);
/// Pause before a source is asked again if it has enough missing content to be busy until then, in milliseconds.
const POLL_BUSY_MS: u64 = 1500;
/// Shortest pause before a failed source is tried again while others are at work. Doubles with each failure, until the
/// fetch receives something again.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Longest such pause.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Bytes received between two checks of the free disk space. Less than the space that images leave free.
const SPACE_CHECK_BYTES: u64 = 64 << 20;

/// Reason why a worker ends early.
pub(super) enum Failure {
    /// The source failed.
    Source(SourceFailure),
    /// This node failed: other sources would not help.
    Local(FetchError),
}

impl From<SourceFailure> for Failure {
    fn from(failure: SourceFailure) -> Self {
        Self::Source(failure)
    }
}

impl From<BlobError> for Failure {
    fn from(error: BlobError) -> Self {
        Self::Local(error.into())
    }
}

/// For each source: its last failure, or `None` if it has not failed or has delivered content since.
type Failed = BTreeMap<EndpointId, Option<SourceFailure>>;

/// One fetch, shared by the workers of all sources.
pub(super) struct SharedFetch {
    pub(super) images: Images,
    /// Write queue of each blob for received content.
    blobs: BTreeMap<BlobHash, WriteQueue>,
    /// Content that is not requested, because it was found on this host.
    pub(super) local: Option<Local>,
    plan: Mutex<Plan>,
    /// Notifies when the plan may have new work for the workers.
    pub(super) changed: watch::Sender<()>,
    /// For each assignment, by its number: the signal that tells its worker to give it up, so that the plan can
    /// reassign it.
    reassigned: Mutex<BTreeMap<u64, Arc<Notify>>>,
    failed: watch::Sender<Failed>,
    pub(super) progress: watch::Sender<Progress>,
    /// Bytes that may still arrive before the free disk space is checked again.
    unchecked_bytes: AtomicU64,
    begun: Instant,
}

impl SharedFetch {
    pub(super) fn new(
        images: Images,
        blobs: &[Blob],
        local: Option<Local>,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let mut seed = [0; 8];
        // Without random bytes all receivers fetch the pieces in the same order, which is slower but does no other
        // harm.
        let _ = getrandom::fill(&mut seed);
        let plan = Plan::new(images.inner.transport.id(), blobs, u64::from_le_bytes(seed));

        let mut write_queues = Vec::new();
        for blob in blobs {
            let part = Part {
                hash: blob.hash,
                bytes: blob.bytes,
            };
            write_queues.push((blob.hash, WriteQueue::new(&images.inner.store, part)));
        }
        Self {
            images,
            blobs: write_queues.into_iter().collect(),
            local,
            plan: Mutex::new(plan),
            changed: watch::Sender::new(()),
            reassigned: Mutex::default(),
            failed: watch::Sender::default(),
            progress,
            unchecked_bytes: AtomicU64::new(0),
            begun: Instant::now(),
        }
    }

    /// Checks that the disk has space for `bytes` more. The file system is asked only now and then, because that takes
    /// longer than many requests.
    pub(super) async fn check_space(&self, bytes: u64) -> Result<(), NoSpace> {
        let deducted =
            self.unchecked_bytes
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                    left.checked_sub(bytes)
                });
        if deducted.is_err() {
            self.images.check_space(bytes).await?;
            self.unchecked_bytes
                .store(SPACE_CHECK_BYTES, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns true if all pieces are present.
    pub(super) fn is_done(&self) -> bool {
        self.plan().is_done()
    }

    pub(super) fn plan(&self) -> MutexGuard<'_, Plan> {
        self.plan.lock()
    }

    pub(super) fn reassigned(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Notify>>> {
        self.reassigned.lock()
    }

    /// Write queue for content of a blob, which must belong to this fetch.
    pub(super) fn write_queue(&self, blob: BlobHash) -> &WriteQueue {
        &self.blobs[&blob]
    }

    /// Milliseconds since this fetch began, the plan's unit of time.
    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Replaces the ranges that readers wait for, or are expected to need soon.
    pub(super) fn demand(&self, priorities: &Priorities) {
        let wanted = priorities
            .waited
            .iter()
            .map(|demand| (demand.blob, demand.bytes.clone()));
        let mut plan = self.plan();
        plan.demand(wanted, self.now_ms());
        plan.expect(&priorities.ahead);
        drop(plan);
        self.changed.send_replace(());
    }

    /// Adds a source to the plan before there is a connection to it.
    pub(super) fn expect(&self, holder: Holder) {
        self.plan()
            .join(holder.endpoint, holder.is_whole, Tier::Far);
        self.failed
            .send_modify(|failed| drop(failed.insert(holder.endpoint, None)));
    }

    /// Records that a source has delivered something.
    pub(super) fn delivered(&self, source: EndpointId) {
        self.failed.send_if_modified(|failed| {
            failed
                .insert(source, None)
                .is_some_and(|failure| failure.is_some())
        });
    }

    /// Waits until every source has failed and none has delivered anything since. Returns the failures.
    pub(super) async fn exhausted(&self) -> Vec<(EndpointId, SourceFailure)> {
        let mut failed = self.failed.subscribe();
        let failed = failed
            .wait_for(|failed| !failed.is_empty() && failed.values().all(Option::is_some))
            .await
            .expect("the sender lives in self");
        failed
            .iter()
            .filter_map(|(source, failure)| Some((*source, failure.clone()?)))
            .collect()
    }

    /// Fetches from one source until nothing is left. A source that fails is tried again after a pause.
    pub(super) async fn serve(self: Arc<Self>, holder: Holder) -> Result<(), FetchError> {
        let id = holder.endpoint;
        let mut pause = RETRY_MIN;
        loop {
            let begun_bytes = self.progress.borrow().bytes_received;
            let failure = match self.connect_and_work(holder).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            self.plan().leave(id);
            let failure = match failure {
                Failure::Local(error) => return Err(error),
                Failure::Source(failure) => failure,
            };
            let wrong = match failure.fault {
                SourceFault::NoContent => None,
                SourceFault::Unreachable | SourceFault::Refused => Some(Misbehavior::Failed),
                SourceFault::WrongContent => Some(Misbehavior::WrongContent),
            };
            if let Some(wrong) = wrong {
                self.images
                    .inner
                    .peer_scores
                    .wrong(id, wrong, failure.reason.clone());
            }
            if self.is_done() {
                // The source failed after the last content had arrived, which does no harm.
                return Ok(());
            }
            tracing::debug!(source = %id.short(), reason = failure.reason, "a source failed; retrying after a pause");
            self.failed
                .send_modify(|failed| drop(failed.insert(id, Some(failure))));
            self.changed.send_replace(());
            // The pauses grow only while no source delivers anything.
            if self.progress.borrow().bytes_received > begun_bytes {
                pause = RETRY_MIN;
            }
            tokio::time::sleep(pause).await;
            pause = pause.saturating_mul(2).min(RETRY_MAX);
            self.plan().join(id, holder.is_whole, Tier::Far);
        }
    }

    async fn connect_and_work(self: &Arc<Self>, holder: Holder) -> Result<(), Failure> {
        let connection = holder.connect(&self.images.inner.transport).await?;
        let source = Source::new(holder, connection);
        let source = Arc::new(source);
        let source_counter = SourceCounter {
            progress: &self.progress,
            counts: false,
        };
        self.work_with(&source, source_counter).await
    }

    async fn work_with(
        self: &Arc<Self>,
        source: &Arc<Source>,
        mut source_counter: SourceCounter<'_>,
    ) -> Result<(), Failure> {
        self.place(source);
        let mut polling = JoinSet::new();
        let fetch = self.clone();
        let polled = source.clone();
        tasks::spawn_in(
            &mut polling,
            async move { fetch.poll_ranges(&polled).await },
        );

        let mut workers = JoinSet::new();
        let mut dials = JoinSet::new();
        let mut started = Parallelism {
            workers: 0,
            connections: 1,
        };
        let mut grow = |workers: &mut JoinSet<_>| {
            let needed = self.parallelism(source);
            while started.workers < needed.workers {
                let fetch = self.clone();
                let source = source.clone();
                workers.spawn(async move { fetch.work(&source).await });
                started.workers += 1;
            }
            while started.connections < needed.connections {
                let fetch = self.clone();
                let source = source.clone();
                dials.spawn(
                    async move { source.add_connection(&fetch.images.inner.transport).await },
                );
                started.connections += 1;
            }
        };
        grow(&mut workers);
        for _ in 0..DEMAND_WORKERS_PER_SOURCE {
            let fetch = self.clone();
            let source = source.clone();
            workers.spawn(async move { fetch.work_for_readers(&source).await });
        }

        let mut changes = Changes::of(self, source);
        let mut result = Ok(());
        loop {
            source_counter.update(self.plan().has_any(source.holder.endpoint));
            let failure = tokio::select! {
                ended = workers.join_next() => match ended {
                    None => return result,
                    Some(Ok(Ok(()))) => continue,
                    Some(Ok(Err(failure))) => failure,
                    Some(Err(error)) => panicked(&error),
                },
                Some(ended) = polling.join_next() => match ended {
                    Ok(failure) => Failure::Source(failure),
                    Err(error) => panicked(&error),
                },
                () = changes.next(), if !source_counter.counts => continue,
                () = tokio::time::sleep(GROW_EVERY) => {
                    grow(&mut workers);
                    continue;
                }
            };

            // The other workers end on their own: they keep what they verified, and take no more assignments.
            source.fail();
            self.plan().fail(source.holder.endpoint);
            self.changed.send_replace(());
            // Keep the first failure, unless a later one is local or shows that the source sends wrong content.
            let is_more_important = match &failure {
                Failure::Local(_) => true,
                Failure::Source(failure) => failure.fault == SourceFault::WrongContent,
            };
            if result.is_ok() || is_more_important {
                result = Err(failure);
            }
        }
    }

    fn parallelism(&self, source: &Source) -> Parallelism {
        // Nodes of other clusters allow few connections, so they get one.
        let processors = if source.holder.catalog_secret.is_some() {
            1
        } else {
            Handle::current().metrics().num_workers()
        };
        let rate = self.plan().rate(source.holder.endpoint);
        Parallelism::needed(rate, source.round_trip().unwrap_or_default(), processors)
    }

    /// Tells the plan which tier a source belongs to.
    fn place(&self, source: &Source) {
        let id = source.holder.endpoint;
        let tier = if self.images.inner.peer_scores.is_doubtful(id) {
            Tier::Doubtful
        } else {
            source.tier()
        };
        self.plan().place(id, tier);
    }

    /// Asks a source what it has, repeatedly while it lacks some of the missing content. Returns the reason when the
    /// source no longer answers or its connection ends.
    async fn poll_ranges(&self, source: &Source) -> SourceFailure {
        let id = source.holder.endpoint;
        let mut wait = POLL_MIN;
        loop {
            let mut is_more = false;
            let mut is_all = true;
            for hash in self.blobs.keys() {
                if self.plan().has_all(id, *hash) {
                    continue;
                }
                match timeout(STALL_TIMEOUT, source.query_ranges(*hash)).await {
                    Ok(Ok(held)) => is_more |= self.plan().learn(id, *hash, &held),
                    Ok(Err(failure)) => return failure,
                    Err(_) => {
                        let silent_s = STALL_TIMEOUT.as_secs();
                        return SourceFailure::unreachable(format!(
                            "it did not report its ranges within {silent_s} s"
                        ));
                    }
                }
                is_all &= self.plan().has_all(id, *hash);
            }
            source.record_report();
            self.place(source);
            if is_more {
                source.learned.send_replace(());
            }
            if is_all {
                let closed = source.connection.closed().await;
                return source.failure(format!("the connection ended: {closed}"));
            }
            wait = if is_more {
                POLL_MIN
            } else {
                wait.saturating_mul(2).min(POLL_MAX)
            };
            let has_plenty = self.plan().has_plenty(id, POLL_BUSY_MS);
            tokio::time::sleep(if has_plenty {
                Duration::from_millis(POLL_BUSY_MS)
            } else {
                wait
            })
            .await;
        }
    }

    /// Fetches content that readers wait for, until all pieces are present.
    async fn work_for_readers(self: &Arc<Self>, source: &Source) -> Result<(), Failure> {
        let mut changes = Changes::of(self, source);
        loop {
            changes.seen();
            if source.has_failed() || self.is_done() {
                return Ok(());
            }
            let assignment = self
                .plan()
                .take_demanded(source.holder.endpoint, self.now_ms());
            match assignment {
                Some(assignment) => self.carry_out(source, assignment).await?,
                // The other workers ask the plan regularly as well, and signal when that changes something.
                None => drop(timeout(RECHECK_EVERY, changes.next()).await),
            }
        }
    }

    /// Next step for a worker of a source.
    pub(super) fn next(&self, source: EndpointId) -> Next {
        let last_read = self.images.inner.demands.last_read(self.blobs.keys());
        let mut plan = self.plan();
        // Ignore reads from before this fetch.
        if let Some(since_begun) =
            last_read.and_then(|read| read.checked_duration_since(self.begun))
        {
            plan.record_read(u64::try_from(since_begun.as_millis()).unwrap_or(u64::MAX));
        }
        plan.take(source, self.now_ms())
    }

    async fn work(self: &Arc<Self>, source: &Source) -> Result<(), Failure> {
        let mut changes = Changes::of(self, source);
        let mut starves_since = None;
        loop {
            changes.seen();
            if source.has_failed() {
                return Ok(());
            }
            let next = self.next(source.holder.endpoint);
            if next != Next::Starve {
                starves_since = None;
            }
            match next {
                Next::Done => return Ok(()),
                Next::Fetch(assignment) => {
                    self.carry_out(source, assignment).await?;
                    continue;
                }
                // The plan returns this once, perhaps before the worker has begun with the assignment. `Notify` stores
                // the signal until then.
                Next::Reassign(number) => self.reassigned().entry(number).or_default().notify_one(),
                Next::Wait => {}
                Next::Starve => {
                    let since = *starves_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= STARVE_TIMEOUT {
                        return Err(source.starvation_failure(STARVE_TIMEOUT).into());
                    }
                }
            }
            // Wait for a change, or until it is time to ask again.
            let _ = timeout(RECHECK_EVERY, changes.next()).await;
        }
    }
}

/// Changes that may give the workers of one source new work.
struct Changes {
    of_plan: watch::Receiver<()>,
    of_source: watch::Receiver<()>,
}

impl Changes {
    fn of(fetch: &SharedFetch, source: &Source) -> Self {
        Self {
            of_plan: fetch.changed.subscribe(),
            of_source: source.learned.subscribe(),
        }
    }

    /// Marks all changes so far as seen.
    fn seen(&mut self) {
        self.of_plan.borrow_and_update();
        self.of_source.borrow_and_update();
    }

    /// Waits for the next change. The senders outlive the workers.
    async fn next(&mut self) {
        tokio::select! {
            _ = self.of_plan.changed() => {}
            _ = self.of_source.changed() => {}
        }
    }
}

fn panicked(error: &JoinError) -> Failure {
    Failure::Local(FetchError::Storage(format!(
        "a worker of the fetch panicked: {error}"
    )))
}

/// Counts a source in `Progress::sources` once it has something, until its connection ends.
struct SourceCounter<'a> {
    progress: &'a watch::Sender<Progress>,
    /// True once the source is included in the count.
    counts: bool,
}

impl SourceCounter<'_> {
    fn update(&mut self, has_any: bool) {
        if has_any && !self.counts {
            self.counts = true;
            self.progress.send_modify(|progress| progress.sources += 1);
        }
    }
}

impl Drop for SourceCounter<'_> {
    fn drop(&mut self) {
        if self.counts {
            self.progress.send_modify(|progress| progress.sources -= 1);
        }
    }
}

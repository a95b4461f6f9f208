//! Queue of the images that this node fetches: a few at once, retried until they are complete or no longer wanted.
//!
//! The module owns the queue and the task that processes it, the settings of operators (limits, pauses, requests), and
//! the file with these settings. It decides neither which images this node should have nor where they are. The agent
//! requests them, repeatedly ([`Transfers::want`], [`Transfers::forget`]), and asks the blob store what has arrived.
//! Content that a transfer fetched stays when it fails, is queued again or cancelled, as long as the image is
//! registered.
//!
//! ```text
//! want -> queued -> running -> (complete: removed)
//!         ^ ^ ^       | | |
//!         | | +- preempted, when a more urgent transfer needs the slot
//!         | +--- paused, until it is resumed
//!         +----- failed <   after a growing wait, or at once when a new source is found;
//!                           no automatic retry when the manifest is wrong or its deadline has passed
//! ```
//!
//! A deadline is stored as a date, because it has to survive a restart. The queue counts the remaining time from when
//! it gets the deadline, so a later change of the wall clock does not move it.
//!
//! A crash loses only the queue: the agent requests again what is still missing. The module stops with
//! [`Transfers::shutdown`], or when the last clone is dropped. Running transfers are then aborted.

mod attempt;
mod failure;
mod meter;
mod queue;
mod settings;
mod work;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{EndpointId, ImageId, Manifest, UnixMs};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use blixard_blobs::{Holder, Images, Limits, Progress, Rates};
use blixard_runtime::kept::KeptFile;
use blixard_runtime::metrics::{Metrics, REUSED};
use blixard_runtime::{clock, tasks};

pub use failure::{Failure, FailureClass};
pub use queue::Cancelled;
pub use settings::TransferSettings;

use attempt::{Fetch, FetchRequest, fetch};
use queue::Queue;
use settings::FILE_KIND;

/// Priority of a transfer, the lowest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Copy that is fetched before a VM needs it, and may never be used.
    Prefetch,
    /// Additional copy for safety, for which no user waits.
    Copy,
    /// Copy that an operator requested.
    Operator,
    /// Copy that a VM on this node needs to start.
    Vm,
    /// Copy that a running guest on this node reads while it is fetched.
    Guest,
}

impl Priority {
    /// All priorities.
    pub const ALL: [Self; 5] = [
        Self::Prefetch,
        Self::Copy,
        Self::Operator,
        Self::Vm,
        Self::Guest,
    ];

    /// Returns true unless the image is only prefetched.
    fn is_needed(self) -> bool {
        self > Self::Prefetch
    }

    /// Name of the priority.
    pub fn word(self) -> &'static str {
        match self {
            Self::Prefetch => "prefetch",
            Self::Copy => "copy",
            Self::Operator => "operator",
            Self::Vm => "vm",
            Self::Guest => "guest",
        }
    }
}

/// State of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransferState {
    /// The transfer waits for its turn.
    Queued,
    /// The transfer is running.
    Running,
    /// The transfer waits until an operator resumes it.
    Paused,
    /// The last attempt failed.
    Failed {
        /// Earliest time of the next attempt; `None` if there is no automatic retry.
        retry_at: Option<Instant>,
    },
}

impl TransferState {
    /// All names that [`Self::word`] returns.
    const WORDS: [&str; 4] = ["queued", "running", "paused", "failed"];

    /// Name of the state.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Failed { .. } => "failed",
        }
    }
}

/// Status of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferStatus {
    /// Current priority.
    pub priority: Priority,
    /// Priority for which the cluster itself wants the image; `None` if only an operator does.
    pub wanted: Option<Priority>,
    /// True if an operator requested the image, even if the cluster wants it too.
    pub is_requested: bool,
    /// True if the operator's deadline has passed, and the cluster does not want the image.
    pub is_expired: bool,
    /// Time at which the operator's request expires.
    pub deadline: Option<Instant>,
    /// Current state.
    pub state: TransferState,
    /// Progress of the current attempt, or of the last one if none is running.
    pub progress: Progress,
    /// Current speed in bytes per second; 0 if the transfer is not running.
    pub bytes_per_s: u64,
    /// Nodes that may serve the image.
    pub sources: Vec<EndpointId>,
    /// Number of failures in a row.
    pub failures: u32,
    /// Failure of the previous attempt, until the current one has received something.
    pub failure: Option<Failure>,
}

/// Transfers of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Transfers {
    shared: Arc<Shared>,
    _worker: Arc<Worker>,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Images whose deadline has passed, until [`Transfers::take_expired`].
    expired: Mutex<Vec<ImageId>>,
    fetch: Fetch,
    /// Wakes the worker.
    work: Notify,
    changed: watch::Sender<()>,
    metrics: Arc<Metrics>,
    settings_file: KeptFile<TransferSettings>,
    limits: Limits,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared")
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}

/// Task that processes the queue. It ends when the last clone is dropped.
#[derive(Debug)]
struct Worker(Mutex<Option<JoinHandle<()>>>);

impl Worker {
    fn take(&self) -> Option<JoinHandle<()>> {
        self.0.lock().take()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(worker) = self.take() {
            worker.abort();
        }
    }
}

impl Transfers {
    /// Creates an empty queue, and starts the task that processes it, with at most `running_max` transfers at once. The
    /// stored settings of operators apply again.
    ///
    /// # Errors
    /// [`blixard_runtime::damage::Damage`] when the file with the settings is damaged.
    pub fn open(
        file: &Path,
        running_max: usize,
        images: Images,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let counted = metrics.clone();
        let limits = images.limits().clone();
        let settings_file = KeptFile::open(file, &FILE_KIND)?;
        let settings: TransferSettings = settings_file.read();
        limits.set(None, settings.limits);
        for (peer, rates) in &settings.peers {
            limits.set(Some(*peer), *rates);
        }
        let fetch: Fetch =
            Arc::new(move |request| fetch(images.clone(), request, counted.clone()).boxed());
        Ok(Self::with(
            fetch,
            metrics,
            settings_file,
            limits,
            running_max,
        ))
    }

    fn with(
        fetch: Fetch,
        metrics: Arc<Metrics>,
        settings_file: KeptFile<TransferSettings>,
        limits: Limits,
        running_max: usize,
    ) -> Self {
        let queue = Queue::new(running_max, settings_file.read().paused);
        let shared = Arc::new(Shared {
            queue: Mutex::new(queue),
            expired: Mutex::default(),
            fetch,
            work: Notify::new(),
            changed: watch::Sender::new(()),
            metrics,
            settings_file,
            limits,
        });
        // Create the counters now: a rate needs a zero to begin with.
        for priority in Priority::ALL {
            drop(
                shared
                    .metrics
                    .fetched_bytes
                    .get_or_create(&[("priority", priority.word().into())]),
            );
        }
        for source in REUSED {
            drop(
                shared
                    .metrics
                    .reused_bytes
                    .get_or_create(&[("source", source.into())]),
            );
        }
        for class in FailureClass::ALL {
            drop(
                shared
                    .metrics
                    .transfer_failures
                    .get_or_create(&[("class", class.word().into())]),
            );
        }
        shared.publish_state();
        let worker = tasks::spawn(work::supervise(shared.clone()));
        Self {
            shared,
            _worker: Arc::new(Worker(Mutex::new(Some(worker)))),
        }
    }

    /// Requests an image, or updates the sources and the priority of one that is already requested. A running transfer
    /// learns of new sources at once. A failed one is retried at once if it becomes more urgent or gets a new source.
    pub fn want(
        &self,
        image: ImageId,
        manifest: Manifest,
        sources: Vec<Holder>,
        priority: Priority,
    ) {
        // Only the request of an operator has a deadline.
        let deadline = match priority {
            Priority::Operator => self.settings().deadlines.get(&image).copied(),
            _ => None,
        };
        let is_new = {
            let mut queue = self.shared.queue();
            let is_new = queue.want(image, manifest, sources, priority);
            // Set the deadline only once. From then on, the remaining time is counted without the wall clock.
            let has_deadline = queue
                .status(image)
                .is_some_and(|status| status.deadline.is_some());
            if !has_deadline && let Some(deadline) = deadline {
                queue.set_deadline(image, instant_of(deadline));
            }
            is_new
        };
        if is_new || deadline.is_some() {
            self.shared.notify();
        }
    }

    /// Ends the cluster's own request for an image. The transfer continues if an operator requested it. Otherwise it is
    /// removed, with its pause.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn withdraw(&self, image: ImageId) -> anyhow::Result<()> {
        let is_last = self
            .status(image)
            .is_some_and(|status| !status.is_requested);
        self.set(
            |settings| {
                if is_last {
                    settings.paused.remove(&image);
                }
            },
            move |queue| queue.withdraw(image),
        )
        .await
    }

    /// Ends all requests for an image that is no longer in the catalog. The image stays registered, with the content
    /// that was fetched, until the agent drops it.
    ///
    /// # Errors
    /// When the settings cannot be written.
    pub async fn forget(&self, image: ImageId) -> anyhow::Result<()> {
        if self.shared.queue().forget(image) {
            self.shared.notify();
        }
        self.save(|settings| {
            settings.paused.remove(&image);
            settings.remove_request(image);
        })
        .await
    }

    /// Records an operator's request for an image and its deadline, until [`Self::settle`]. The agent then wants the
    /// image. A repeated request replaces the deadline.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn request(&self, image: ImageId, deadline: Option<UnixMs>) -> anyhow::Result<()> {
        self.set(
            |settings| settings.add_request(image, deadline),
            move |queue| queue.set_deadline(image, deadline.and_then(instant_of)),
        )
        .await
    }

    /// Returns the images whose deadline has passed since the last call. If the cluster still wants such an image, its
    /// transfer continues and is [not expired](TransferStatus::is_expired). The caller then has to
    /// [settle](Self::settle) the operator's request.
    pub(crate) fn take_expired(&self) -> Vec<ImageId> {
        std::mem::take(&mut *self.shared.expired())
    }

    /// Ends an operator's request for an image: the image is complete, or the deadline has passed.
    ///
    /// # Errors
    /// When the settings cannot be written.
    pub(crate) async fn settle(&self, image: ImageId) -> anyhow::Result<()> {
        self.save(|settings| settings.remove_request(image)).await
    }

    /// Cancels an operator's request for an image. Returns `None` if the image is neither requested nor in the queue.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn cancel_request(&self, image: ImageId) -> anyhow::Result<Option<Cancelled>> {
        let status = self.status(image);
        // After a restart, a request may be recorded but not in the queue until the cluster has a leader.
        if status.is_none() && !self.settings().requested.contains(&image) {
            return Ok(None);
        }
        // Remove the pause as well if the cluster does not want the image.
        let is_last = status.is_none_or(|status| status.wanted.is_none());
        let cancelled = self.set(
            |settings| {
                settings.remove_request(image);
                if is_last {
                    settings.paused.remove(&image);
                }
            },
            move |queue| queue.cancel_request(image),
        );
        Ok(Some(cancelled.await?))
    }

    /// Pauses the transfer of an image until it is resumed, also across restarts. Returns false if the image is not in
    /// the queue.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn pause(&self, image: ImageId) -> anyhow::Result<bool> {
        if !self.shared.queue().knows(image) {
            return Ok(false);
        }
        self.set(
            |settings| {
                settings.paused.insert(image);
            },
            move |queue| queue.pause(image),
        )
        .await?;
        Ok(true)
    }

    /// Resumes a paused transfer, or retries a failed one at once. If its deadline has passed, it continues without
    /// one. Returns false if the image is neither in the queue nor paused.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn resume(&self, image: ImageId) -> anyhow::Result<bool> {
        let status = self.status(image);
        let mut is_known = status.is_some();
        let is_expired = status.is_some_and(|status| status.is_expired);
        self.set(
            |settings| {
                is_known |= settings.paused.remove(&image);
                if is_expired {
                    settings.deadlines.remove(&image);
                }
            },
            move |queue| queue.resume(image),
        )
        .await?;
        Ok(is_known)
    }

    /// Retries at once all transfers that failed for lack of disk space. Call it when space was freed.
    pub(crate) fn retry_for_space(&self) {
        if self.shared.queue().retry_for_space() {
            self.shared.notify();
        }
    }

    /// Returns all transfers, in the order in which they are processed.
    pub fn list(&self) -> Vec<(ImageId, TransferStatus)> {
        let mut queue = self.shared.queue();
        queue.measure(Instant::now());
        queue.list()
    }

    /// Returns the status of the transfer of an image; `None` if the image is not wanted or is complete.
    pub fn status(&self, image: ImageId) -> Option<TransferStatus> {
        self.shared.queue().status(image)
    }

    /// Returns true while a transfer runs that a guest, a VM or an operator waits for.
    pub fn is_urgent(&self) -> bool {
        self.shared.queue().is_urgent()
    }

    /// Notifies when a transfer begins, ends, or changes in anything but its progress.
    pub fn changed(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    /// Limits the speed at which content is sent and received, for the whole node or, if `peer` is given, between this
    /// node and one peer. A rate of `None` lifts a limit.
    ///
    /// # Errors
    /// When the settings cannot be written; then nothing has changed.
    pub async fn limit(&self, peer: Option<EndpointId>, rates: Rates) -> anyhow::Result<()> {
        let limits = self.shared.limits.clone();
        let changed = self.shared.settings_file.change(
            |settings| settings.set_limit(peer, rates),
            move |_| limits.set(peer, rates),
        );
        changed.await
    }

    /// Writes a changed setting to disk that does not concern the queue.
    async fn save(&self, change: impl FnOnce(&mut TransferSettings)) -> anyhow::Result<()> {
        self.shared.settings_file.change(change, |_| ()).await
    }

    /// Writes a changed setting to disk, then applies it to the queue and notifies watchers.
    async fn set<R: Send + 'static>(
        &self,
        change: impl FnOnce(&mut TransferSettings),
        apply: impl FnOnce(&mut Queue) -> R + Send + 'static,
    ) -> anyhow::Result<R> {
        let shared = self.shared.clone();
        let changed = self.shared.settings_file.change(change, move |_| {
            let result = apply(&mut shared.queue());
            shared.notify();
            result
        });
        changed.await
    }

    /// Notifies when the settings change.
    pub fn watch_settings(&self) -> watch::Receiver<TransferSettings> {
        self.shared.settings_file.watch()
    }

    /// Returns the settings that operators have made.
    pub fn settings(&self) -> TransferSettings {
        self.shared.settings_file.read()
    }

    /// Returns the rate limits for image content, and counters of the bytes moved.
    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Ends the running transfers, and starts no others.
    pub async fn shutdown(&self) {
        if let Some(worker) = self._worker.take() {
            worker.abort();
            // The task ends with the expected error that it was aborted.
            let _ = worker.await;
        }
    }
}

impl Shared {
    fn queue(&self) -> parking_lot::MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn expired(&self) -> parking_lot::MutexGuard<'_, Vec<ImageId>> {
        self.expired.lock()
    }

    /// Wakes the worker, and notifies watchers.
    fn notify(&self) {
        self.work.notify_one();
        self.publish_state();
    }

    /// Updates the metrics, and notifies watchers that a transfer has changed its state.
    fn publish_state(&self) {
        for ((priority, state), count) in self.queue().counts() {
            let labels = [
                ("priority", priority.word().into()),
                ("state", state.into()),
            ];
            self.metrics.transfers.get_or_create(&labels).set(count);
        }
        self.changed.send_replace(());
    }
}

/// Converts a date to the monotonic clock of this process. Returns `None` if the date is too far off.
fn instant_of(date: UnixMs) -> Option<Instant> {
    Instant::now().checked_add(Duration::from_millis(date.since_ms(clock::now())))
}

#[cfg(test)]
mod tests;

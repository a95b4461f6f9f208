//! Decides which transfer is next. Plain data: the time is an argument, and nothing waits.
//!
//! More urgent transfers go first. If all slots are taken, such a transfer preempts a less urgent one, which is queued
//! again and keeps its content. Among equals, the one that has waited longest goes first, and one that failed waits
//! behind the others. A transfer that a running guest reads never waits for a slot. Prefetches run only while no other
//! transfer does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{ImageId, Manifest};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::meter::Meter;
use super::{Failure, FailureClass, FetchRequest, Priority, TransferState, TransferStatus};
use blixard_blobs::{Holder, Progress};
use blixard_runtime::backoff;

/// Delay after a first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum delay. At worst, a source that is available again is detected this late.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Transfer {
    manifest: Manifest,
    sources: watch::Sender<Vec<Holder>>,
    /// Priority for which the cluster itself wants the image; `None` if only an operator does.
    wanted: Option<Priority>,
    is_requested: bool,
    /// Time at which an operator's request expires.
    deadline: Option<Instant>,
    /// Position among equals, the lowest first.
    position: u64,
    /// Number of the current attempt, which distinguishes it from earlier ones.
    attempt: u64,
    progress: watch::Sender<Progress>,
    meter: Meter,
    state: State,
    failures: u32,
    /// Reason why the last finished attempt failed.
    failure: Option<Failure>,
}

#[derive(Debug)]
enum State {
    Queued,
    Running(Option<AbortHandle>),
    /// Without a time, there is no automatic retry.
    Failed {
        retry_at: Option<Instant>,
    },
}

impl Transfer {
    fn priority(&self) -> Priority {
        let requested = self.is_requested.then_some(Priority::Operator);
        self.wanted.max(requested).unwrap_or(Priority::Prefetch)
    }

    fn is_running(&self) -> bool {
        matches!(self.state, State::Running(_))
    }

    /// Returns true if the deadline has passed, and the cluster does not want the image.
    fn is_expired(&self) -> bool {
        self.has_failed_with(FailureClass::Deadline)
    }

    fn has_failed_with(&self, class: FailureClass) -> bool {
        let failure = self.failure.as_ref();
        matches!(self.state, State::Failed { .. })
            && failure.is_some_and(|failure| failure.class == class)
    }

    /// Returns the key by which transfers take their turns, the lowest first.
    fn rank(&self) -> (std::cmp::Reverse<Priority>, u64) {
        (std::cmp::Reverse(self.priority()), self.position)
    }

    fn runs_attempt(&self, attempt: u64) -> bool {
        self.attempt == attempt && self.is_running()
    }

    /// Queues an expired transfer again.
    fn requeue_expired(&mut self) {
        if self.is_expired() {
            self.failure = None;
            self.state = State::Queued;
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        match &self.state {
            State::Queued => true,
            State::Running(_) => false,
            State::Failed { retry_at } => retry_at.is_some_and(|at| at <= now),
        }
    }

    /// Ends the current attempt, if there is one. The next attempt continues where it ended.
    fn requeue(&mut self) {
        if let State::Running(Some(task)) = std::mem::replace(&mut self.state, State::Queued) {
            task.abort();
        }
    }
}

/// Result of cancelling an operator's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancelled {
    /// The transfer was removed.
    Gone,
    /// The transfer continues, because the cluster itself wants the image on this node.
    Wanted(Priority),
}

#[derive(Debug)]
pub(super) struct Queue {
    running_max: usize,
    transfers: BTreeMap<ImageId, Transfer>,
    /// Images that are not to be fetched now, in the queue or not.
    paused: BTreeSet<ImageId>,
    last_position: u64,
}

impl Queue {
    /// Creates an empty queue that runs at most `running_max` transfers at once. The `paused` images wait until they
    /// are resumed.
    pub(super) fn new(running_max: usize, paused: BTreeSet<ImageId>) -> Self {
        Self {
            running_max,
            transfers: BTreeMap::new(),
            paused,
            last_position: 0,
        }
    }

    fn next_position(&mut self) -> u64 {
        self.last_position += 1;
        self.last_position
    }

    /// Adds a transfer or updates it. Returns true if it is new, has a new source, or has another priority.
    pub(super) fn want(
        &mut self,
        image: ImageId,
        manifest: Manifest,
        sources: Vec<Holder>,
        priority: Priority,
    ) -> bool {
        let is_request = priority == Priority::Operator;
        let wanted = (!is_request).then_some(priority);
        let position = self.next_position();
        let Some(known) = self.transfers.get_mut(&image) else {
            let progress = watch::Sender::new(Progress {
                bytes_total: manifest.bytes(),
                ..Progress::default()
            });
            let transfer = Transfer {
                manifest,
                sources: watch::Sender::new(sources),
                wanted,
                is_requested: is_request,
                deadline: None,
                position,
                attempt: 0,
                progress,
                meter: Meter::default(),
                state: State::Queued,
                failures: 0,
                failure: None,
            };
            self.transfers.insert(image, transfer);
            return true;
        };
        // The cluster now wants an image whose request by an operator has expired. The transfer continues for the
        // cluster alone.
        let is_taken_over = known.is_expired() && wanted.is_some();
        if is_taken_over {
            known.is_requested = false;
            known.requeue_expired();
        }
        let before = known.priority();
        known.is_requested |= is_request;
        known.wanted = wanted.or(known.wanted);
        let is_raised = known.priority() > before;
        let has_new_source = sources
            .iter()
            .any(|source| !known.sources.borrow().contains(source));
        if *known.sources.borrow() != sources {
            known.sources.send_replace(sources);
        }
        let has_improved = is_raised || has_new_source;
        if has_improved && !known.is_running() && !known.is_expired() {
            known.state = State::Queued;
        }
        has_improved || is_taken_over || known.priority() != before
    }

    /// Sets or removes the deadline of an operator's request. A request that had expired is queued again.
    pub(super) fn set_deadline(&mut self, image: ImageId, deadline: Option<Instant>) {
        if let Some(transfer) = self.transfers.get_mut(&image) {
            transfer.is_requested = true;
            transfer.deadline = deadline;
            transfer.requeue_expired();
        }
    }

    /// Ends the requests whose deadline has passed, and returns their images. Transfers that the cluster itself wants
    /// continue.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<ImageId> {
        let mut expired = Vec::new();
        for (image, transfer) in &mut self.transfers {
            if transfer.deadline.is_none_or(|deadline| deadline > now) {
                continue;
            }
            transfer.deadline = None;
            expired.push(*image);
            if transfer.wanted.is_some() {
                transfer.is_requested = false;
                continue;
            }
            transfer.requeue();
            transfer.failures = transfer.failures.saturating_add(1);
            transfer.state = State::Failed { retry_at: None };
            transfer.failure = Some(Failure::deadline());
        }
        expired
    }

    /// Removes an image from the queue. Returns true if it was known.
    pub(super) fn forget(&mut self, image: ImageId) -> bool {
        let was_paused = self.paused.remove(&image);
        let Some(mut transfer) = self.transfers.remove(&image) else {
            return was_paused;
        };
        transfer.requeue();
        true
    }

    /// Cancels an operator's request for an image, which may not be in the queue.
    pub(super) fn cancel_request(&mut self, image: ImageId) -> Cancelled {
        if let Some(transfer) = self.transfers.get_mut(&image) {
            transfer.is_requested = false;
            transfer.deadline = None;
            if let Some(priority) = transfer.wanted {
                return Cancelled::Wanted(priority);
            }
        }
        self.forget(image);
        Cancelled::Gone
    }

    /// Ends the cluster's own request for an image. The transfer continues if an operator requested it, and is removed
    /// otherwise.
    pub(super) fn withdraw(&mut self, image: ImageId) {
        match self.transfers.get_mut(&image) {
            Some(transfer) if transfer.is_requested => transfer.wanted = None,
            _ => drop(self.forget(image)),
        }
    }

    /// Returns true if the image is in the queue.
    pub(super) fn knows(&self, image: ImageId) -> bool {
        self.transfers.contains_key(&image)
    }

    /// Pauses an image until it is resumed.
    pub(super) fn pause(&mut self, image: ImageId) {
        self.paused.insert(image);
        if let Some(transfer) = self.transfers.get_mut(&image)
            && transfer.is_running()
        {
            transfer.requeue();
        }
    }

    /// Resumes an image. A failed transfer is retried at once.
    pub(super) fn resume(&mut self, image: ImageId) {
        self.paused.remove(&image);
        if let Some(transfer) = self.transfers.get_mut(&image)
            && !transfer.is_running()
        {
            transfer.requeue_expired();
            transfer.state = State::Queued;
        }
    }

    /// Queues the transfers that failed for lack of disk space. Returns true if there were any.
    pub(super) fn retry_for_space(&mut self) -> bool {
        let mut retried = false;
        for transfer in self.transfers.values_mut() {
            if transfer.has_failed_with(FailureClass::NoSpace) {
                transfer.state = State::Queued;
                retried = true;
            }
        }
        retried
    }

    pub(super) fn status(&self, image: ImageId) -> Option<TransferStatus> {
        let transfer = self.transfers.get(&image)?;
        let state = match &transfer.state {
            // An expired transfer is shown as failed even if it is paused, because resuming it also removes its
            // deadline.
            _ if transfer.is_expired() => TransferState::Failed { retry_at: None },
            _ if self.paused.contains(&image) => TransferState::Paused,
            State::Queued => TransferState::Queued,
            State::Running(_) => TransferState::Running,
            State::Failed { retry_at } => TransferState::Failed {
                retry_at: *retry_at,
            },
        };
        let progress = *transfer.progress.borrow();
        // Until an attempt has received something, it has done no better than the one before.
        let delivers = transfer.is_running() && progress.bytes_received > 0;
        Some(TransferStatus {
            priority: transfer.priority(),
            wanted: transfer.wanted,
            is_requested: transfer.is_requested,
            is_expired: transfer.is_expired(),
            deadline: transfer.deadline,
            state,
            progress,
            bytes_per_s: if transfer.is_running() {
                transfer.meter.bytes_per_s()
            } else {
                0
            },
            sources: transfer
                .sources
                .borrow()
                .iter()
                .map(|holder| holder.endpoint)
                .collect(),
            failures: transfer.failures,
            failure: if delivers {
                None
            } else {
                transfer.failure.clone()
            },
        })
    }

    /// Returns true while a transfer runs that a guest, a VM or a user waits for.
    pub(super) fn is_urgent(&self) -> bool {
        self.list().iter().any(|(_, status)| {
            status.state == TransferState::Running && status.priority > Priority::Copy
        })
    }

    /// Returns all transfers, in the order in which they are processed: the running transfers first.
    pub(super) fn list(&self) -> Vec<(ImageId, TransferStatus)> {
        let mut ids: Vec<_> = self.transfers.iter().collect();
        ids.sort_by_key(|(_, transfer)| (!transfer.is_running(), transfer.rank()));
        ids.into_iter()
            .filter_map(|(image, _)| Some((*image, self.status(*image)?)))
            .collect()
    }

    /// Returns the number of transfers of each priority in each state.
    pub(super) fn counts(&self) -> BTreeMap<(Priority, &'static str), i64> {
        let all = Priority::ALL
            .into_iter()
            .flat_map(|priority| TransferState::WORDS.map(|word| ((priority, word), 0)));
        let mut counts: BTreeMap<_, i64> = all.collect();
        for status in self
            .transfers
            .keys()
            .filter_map(|image| self.status(*image))
        {
            *counts
                .entry((status.priority, status.state.word()))
                .or_default() += 1;
        }
        counts
    }

    /// Starts the next transfer, if one is due and there is a slot for it. It counts as running from then on.
    pub(super) fn start(&mut self, now: Instant) -> Option<(u64, FetchRequest)> {
        let due = self
            .transfers
            .iter()
            .filter(|(image, next)| next.is_due(now) && !self.paused.contains(image));
        let next = due
            .min_by_key(|(_, next)| next.rank())
            .map(|(image, next)| (*image, next.priority()));
        let runs_needed = self
            .transfers
            .values()
            .any(|other| other.is_running() && other.priority().is_needed());
        if runs_needed || next.is_some_and(|(_, priority)| priority.is_needed()) {
            // Stop prefetches even if there are free slots, because they would slow down the more urgent transfer.
            let ahead = self
                .transfers
                .values_mut()
                .filter(|other| other.is_running() && !other.priority().is_needed());
            ahead.for_each(Transfer::requeue);
        }
        let (image, priority) = next?;
        if runs_needed && !priority.is_needed() {
            return None;
        }
        let running = self
            .transfers
            .values()
            .filter(|transfer| transfer.is_running());
        if running.count() >= self.running_max {
            let less = self
                .transfers
                .values_mut()
                .filter(|other| other.is_running() && other.priority() < priority);
            match less.max_by_key(|other| other.rank()) {
                Some(other) => other.requeue(),
                // A guest waits for this content, and would get read errors after a while, so it needs no slot.
                None if priority == Priority::Guest => {}
                None => return None,
            }
        }
        let attempt = self.next_position();
        let next = self.transfers.get_mut(&image)?;
        next.state = State::Running(None);
        next.attempt = attempt;
        next.meter = Meter::default();
        next.progress.send_modify(|progress| {
            // The zeros that the last attempt has filled in are no longer missing.
            progress.bytes_sparse = progress.bytes_sparse.saturating_sub(progress.bytes_zero);
            progress.bytes_received = 0;
            progress.bytes_reused = 0;
            progress.bytes_zero = 0;
        });
        let manifest = next.manifest.clone();
        let sources = next.sources.subscribe();
        Some((
            attempt,
            FetchRequest {
                image,
                manifest,
                sources,
                priority,
                progress: next.progress.clone(),
            },
        ))
    }

    /// Records the task of a transfer that was started.
    pub(super) fn started(&mut self, image: ImageId, attempt: u64, task: AbortHandle) {
        match self.transfers.get_mut(&image) {
            Some(transfer) if transfer.runs_attempt(attempt) => {
                transfer.state = State::Running(Some(task))
            }
            // The transfer was queued again or cancelled in the meantime.
            _ => task.abort(),
        }
    }

    /// Measures the progress of the running transfers.
    pub(super) fn measure(&mut self, now: Instant) {
        for transfer in self
            .transfers
            .values_mut()
            .filter(|transfer| transfer.is_running())
        {
            let bytes_received = transfer.progress.borrow().bytes_received;
            transfer.meter.note(now, bytes_received);
        }
    }

    /// Records the result of an attempt, unless it is no longer the current one. `spread` is a random byte for the
    /// jitter of the backoff.
    pub(super) fn ended(
        &mut self,
        image: ImageId,
        attempt: u64,
        result: Result<(), Failure>,
        now: Instant,
        spread: u8,
    ) {
        let position = self.next_position();
        let transfer = match self.transfers.get_mut(&image) {
            Some(transfer) if transfer.runs_attempt(attempt) => transfer,
            _ => return,
        };
        match result {
            Ok(()) => {
                self.transfers.remove(&image);
            }
            Err(failure) => {
                // The backoff starts anew if the attempt received data before its sources failed. It keeps growing
                // after a failure of this node, because the received data may be lost.
                let has_received =
                    failure.class.is_of_sources() && transfer.progress.borrow().bytes_received > 0;
                let before = if has_received { 0 } else { transfer.failures };
                transfer.failures = before.saturating_add(1);
                transfer.position = position;
                let doubled = backoff::doubled(transfer.failures, BACKOFF_MIN, BACKOFF_MAX);
                let retry_at = failure
                    .is_retried()
                    .then(|| now + backoff::spread(doubled, spread));
                transfer.state = State::Failed { retry_at };
                transfer.failure = Some(failure);
            }
        }
    }

    /// Queues the running transfers again, after their worker has ended.
    pub(super) fn requeue_running(&mut self) {
        self.transfers
            .values_mut()
            .filter(|transfer| transfer.is_running())
            .for_each(Transfer::requeue);
    }

    /// Returns the time of the next retry or deadline. No other event wakes the worker for these.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let retries = self
            .transfers
            .values()
            .filter_map(|transfer| match &transfer.state {
                // A transfer that is already due waits for a slot. The end of another transfer wakes the worker for it.
                State::Failed {
                    retry_at: Some(retry_at),
                } if *retry_at > now => Some(*retry_at),
                _ => None,
            });
        let deadlines = self
            .transfers
            .values()
            .filter_map(|transfer| transfer.deadline);
        retries.chain(deadlines).min()
    }
}

#[cfg(test)]
mod tests;

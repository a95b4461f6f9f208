//! Task that processes the queue, and the task that supervises it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::ImageId;
use blixard_runtime::tasks;
use futures::FutureExt;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::{Failure, FailureClass, Shared};
use blixard_runtime::backoff::random_byte;
use blixard_runtime::metrics::outcome;

/// Delay before a worker that panicked is restarted, because the cause may still be there.
const RESTART_WAIT: Duration = Duration::from_secs(1);
/// Interval at which the progress of running transfers is measured, for their rates.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Processes the queue forever. If the worker panics, the panic is logged and counted, the worker is restarted, and its
/// transfers are queued again.
pub(super) async fn supervise(shared: Arc<Shared>) {
    loop {
        // The worker has a set of its own, so that it ends with this task.
        let mut worker = JoinSet::new();
        tasks::spawn_in(&mut worker, work(shared.clone()));
        match worker.join_next().await {
            Some(Err(error)) if error.is_panic() => {
                shared.metrics.transfer_panics.inc();
                tracing::error!(%error, "the worker of the transfer queue panicked; restarting it");
            }
            // The runtime is shutting down.
            _ => return,
        }
        tokio::time::sleep(RESTART_WAIT).await;
        shared.queue().requeue_running();
    }
}

async fn work(shared: Arc<Shared>) {
    let mut running = JoinSet::new();
    let mut measure = tokio::time::interval(MEASURE_EVERY);
    measure.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        expire_requests(&shared);
        start_due(&shared, &mut running);
        let due_at = shared.queue().next_due(Instant::now());
        let due = async {
            match due_at {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shared.work.notified() => {}
            () = due => {}
            _ = measure.tick(), if !running.is_empty() => shared.queue().measure(Instant::now()),
            Some(ended) = running.join_next() => {
                // A cancelled transfer ends without a result, and needs no further work.
                if let Ok(ended) = ended {
                    end(&shared, ended);
                }
            }
        }
    }
}

type Ended = (ImageId, u64, Result<(), Failure>);

/// Ends the requests whose deadline has passed.
fn expire_requests(shared: &Shared) {
    let expired = shared.queue().expire(Instant::now());
    if expired.is_empty() {
        return;
    }
    for image in &expired {
        let class = FailureClass::Deadline.word();
        shared
            .metrics
            .transfer_failures
            .get_or_create(&[("class", class.into())])
            .inc();
        tracing::warn!(image = %image.short(), "the deadline of a transfer passed before the image was complete");
    }
    shared.expired().extend(expired);
    shared.publish_state();
}

fn start_due(shared: &Arc<Shared>, running: &mut JoinSet<Ended>) {
    loop {
        let Some((attempt, request)) = shared.queue().start(Instant::now()) else {
            return;
        };
        let image = request.image;
        tracing::debug!(image = %image.short(), sources = request.sources.borrow().len(), "transfer started");
        let fetch = std::panic::AssertUnwindSafe((shared.fetch)(request)).catch_unwind();
        let panicked = shared.clone();
        let task = running.spawn(async move {
            let result = fetch.await.unwrap_or_else(|_| {
                panicked.metrics.transfer_panics.inc();
                Err(Failure::storage(
                    "the transfer panicked: see the log of this node",
                ))
            });
            (image, attempt, result)
        });
        shared.queue().started(image, attempt, task);
        shared.publish_state();
    }
}

fn end(shared: &Shared, (image, attempt, result): Ended) {
    shared
        .metrics
        .fetches
        .get_or_create(&outcome(result.is_ok()))
        .inc();
    match &result {
        Ok(()) => tracing::info!(image = %image.short(), "image complete"),
        Err(failure) => {
            let Failure { class, reason } = failure;
            shared
                .metrics
                .transfer_failures
                .get_or_create(&[("class", class.word().into())])
                .inc();
            tracing::warn!(image = %image.short(), reason, is_retried = failure.is_retried(), "transfer failed");
        }
    }
    shared
        .queue()
        .ended(image, attempt, result, Instant::now(), random_byte());
    shared.publish_state();
}

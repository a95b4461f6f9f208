//! Background tasks of a node: restarted with backoff after a panic, counted, and ended together with the node.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinSet;

use blixard_runtime::metrics::Metrics;

/// First wait before a task is restarted after a panic; it doubles with each further panic.
const RESTART_WAIT_MIN: Duration = Duration::from_millis(100);
/// Maximum wait before a restart.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(30);

/// Tasks of one node. They end when this value is dropped.
pub(super) struct Tasks {
    set: JoinSet<()>,
    metrics: Arc<Metrics>,
}

impl Tasks {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            set: JoinSet::new(),
            metrics,
        }
    }

    /// Runs a task as long as the node runs, and restarts it after each panic. Each run gets its own clone of `state`.
    pub(super) fn keep<S, Fut>(
        &mut self,
        name: &'static str,
        state: &S,
        start: impl Fn(S) -> Fut + Send + 'static,
    ) where
        S: Clone + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let state = state.clone();
        self.keep_boxed(name, Box::new(move || start(state.clone()).boxed()));
    }

    /// Does the same for tasks of any type, so that this code is compiled only once.
    fn keep_boxed(
        &mut self,
        name: &'static str,
        start: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>,
    ) {
        let metrics = self.metrics.clone();
        // Creates the counter at 0, so that the first restart is visible as a change.
        drop(
            metrics
                .task_restarts
                .get_or_create(&[("task", name.into())]),
        );
        self.set.spawn(async move {
            let mut wait = RESTART_WAIT_MIN;
            loop {
                // The task runs in a set of its own, so that it ends when this outer task ends.
                let mut run = JoinSet::new();
                run.spawn(start());
                match run.join_next().await {
                    Some(Err(error)) if error.is_panic() => {
                        metrics.task_restarts.get_or_create(&[("task", name.into())]).inc();
                        tracing::error!(task = name, %error, "a background task panicked; restarting it");
                        tokio::time::sleep(wait).await;
                        wait = (wait * 2).min(RESTART_WAIT_MAX);
                    }
                    _ => return,
                }
            }
        });
    }

    /// Ends all tasks and waits until they have ended.
    pub(super) async fn end(&mut self) {
        self.set.shutdown().await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    #[tokio::test]
    async fn a_task_restarts_with_the_same_state_after_a_panic() {
        let metrics = Arc::new(Metrics::default());
        let runs = watch::Sender::new(0);
        let mut tasks = Tasks::new(metrics.clone());
        tasks.keep("test", &runs, |runs| async move {
            runs.send_modify(|count| *count += 1);
            assert_ne!(*runs.borrow(), 1, "the first run panics");
        });
        let mut counted = runs.subscribe();
        let second =
            tokio::time::timeout(RESTART_WAIT_MAX, counted.wait_for(|count| *count == 2)).await;
        second.expect("the task was not restarted").unwrap();
        assert_eq!(
            metrics
                .task_restarts
                .get_or_create(&[("task", "test".into())])
                .get(),
            1
        );
    }
}

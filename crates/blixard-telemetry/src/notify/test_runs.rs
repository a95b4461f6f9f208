//! Test messages that are being sent.
//!
//! A mail server may take minutes, but a request must end within seconds. So a test continues after its request, and
//! the next request for the same recipient waits for that test instead of sending another message.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_core::{Recipient, RecipientName};
use blixard_runtime::tasks;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Time for which a request waits. A member that forwards the request waits longer.
const REQUEST_WAIT: Duration = Duration::from_secs(6);
/// Time after the last request for which the result of a test is kept for the next request.
const RESULT_KEPT: Duration = Duration::from_secs(15);

/// State of a test.
#[derive(Debug, Clone)]
pub enum TestOutcome {
    /// The recipient has accepted the message.
    Accepted,
    /// The delivery has failed for this reason.
    Failed(String),
    /// The delivery has not ended yet.
    Running,
}

struct TestRun {
    recipient: Recipient,
    outcome: Shared<BoxFuture<'static, TestOutcome>>,
    asked_at: Instant,
}

#[derive(Default)]
pub(super) struct TestRuns(Mutex<BTreeMap<RecipientName, TestRun>>);

impl TestRuns {
    fn runs(&self) -> MutexGuard<'_, BTreeMap<RecipientName, TestRun>> {
        self.0.lock()
    }

    /// Waits a few seconds for the test of a recipient. Starts it with `send` if there is none.
    pub(super) async fn wait(
        &self,
        name: &RecipientName,
        recipient: &Recipient,
        send: impl Future<Output = TestOutcome> + Send + 'static,
    ) -> TestOutcome {
        let outcome = {
            let mut runs = self.runs();
            runs.retain(|other, run| {
                let is_stale = run.asked_at.elapsed() > RESULT_KEPT
                    && run.outcome.clone().now_or_never().is_some();
                !is_stale && (other != name || run.recipient == *recipient)
            });

            let run = runs.entry(name.clone()).or_insert_with(|| {
                let task = tasks::spawn(send);
                let outcome = task.map(|ended| {
                    ended.unwrap_or_else(|error| TestOutcome::Failed(error.to_string()))
                });
                TestRun {
                    recipient: recipient.clone(),
                    outcome: outcome.boxed().shared(),
                    asked_at: Instant::now(),
                }
            });
            run.asked_at = Instant::now();
            run.outcome.clone()
        };

        let Ok(outcome) = tokio::time::timeout(REQUEST_WAIT, outcome).await else {
            return TestOutcome::Running;
        };
        self.runs().remove(name);
        outcome
    }
}

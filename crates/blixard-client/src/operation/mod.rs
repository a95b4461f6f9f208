//! Follows an operation to its end by polling. All programs that wait for an operation do so here.

mod released;

use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{Client, ClientError, ErrorCode, OperationKind, OperationView};
use blixard_core::{FAILING_AFTER_MS, OperationId};

use crate::cluster::{ClusterClient, Progress};
use crate::error::{Error, Failure, FailureKind};
use crate::text::clean;
use crate::wait::TimeLimit;
pub use released::ReleasedWork;

/// First and longest interval at which the operation is read.
const POLL_MIN: Duration = Duration::from_millis(30);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Time for which the cluster or the operation's node may not answer, as during a restart.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Replaces `SILENCE_MAX` for downloads and restores, which another node can take over. The leader first waits for the
/// silent node, and a new leader begins that wait again.
const TAKEOVER_MAX: Duration = Duration::from_millis(3 * FAILING_AFTER_MS);
/// Time for which an obstacle, which only a user can remove, has to last before the wait ends. A short one may be
/// false: a new leader counts nodes as silent until they have answered it.
const OBSTACLE_MIN: Duration = Duration::from_secs(3);

impl ClusterClient {
    /// Waits until an operation has succeeded, and reports [`Progress::Operation`] meanwhile.
    ///
    /// # Errors
    /// Fails with the operation's own code if the operation fails, and with [`ErrorCode::Conflict`] if it waits for a
    /// user. Fails with [`ErrorCode::TimedOut`] after `timeout`, or if the operation's node is silent for long.
    pub async fn wait_for_operation(
        &self,
        id: OperationId,
        timeout: Duration,
    ) -> Result<OperationView, Error> {
        // The operation may make the answering node go away.
        let cluster = self.with_members().await.unwrap_or_else(|_| self.clone());
        let limit = Some(TimeLimit::chosen(timeout));
        let view = Followed::Recorded(id)
            .follow(
                &cluster.client,
                limit,
                |_| false,
                |progress| self.report(progress),
            )
            .await
            .map_err(Error::new)?;
        match check_success(&view, FailureKind::WaitFailed) {
            Ok(()) => Ok(view),
            Err(failure) => Err(Error::new(failure.into())),
        }
    }
}

/// Operation that a client has begun.
pub enum Followed {
    /// An operation of which the cluster has a record.
    Recorded(OperationId),
    /// Work that was begun through an API route of release 0.3.0, with the id of its operation if there is one. A
    /// cluster below feature level 4 has no record of the work.
    Released(Option<OperationId>, ReleasedWork),
}

impl From<OperationId> for Followed {
    fn from(id: OperationId) -> Self {
        Self::Recorded(id)
    }
}

impl Followed {
    /// Waits until the operation has ended, waits for a user, or `is_far_enough`.
    pub async fn follow(
        &self,
        client: &Client,
        limit: Option<TimeLimit>,
        is_far_enough: fn(&OperationView) -> bool,
        mut report: impl FnMut(Progress<'_>),
    ) -> anyhow::Result<OperationView> {
        let begun = Instant::now();
        let mut heard_at = begun;
        let mut silence_max = SILENCE_MAX;
        let mut unblocked_at = begun;
        let mut interval = POLL_MIN;
        loop {
            tokio::time::sleep(interval).await;
            interval = (interval * 3 / 2).min(POLL_MAX);

            let status = match self.read(client).await {
                Ok(view) => {
                    report(Progress::Operation(&view));
                    if matches!(view.kind, OperationKind::Download | OperationKind::Restore) {
                        silence_max = TAKEOVER_MAX;
                    }
                    // Only an operation that has not ended has progress.
                    let Some(progress) = &view.progress else {
                        return Ok(view);
                    };
                    if is_far_enough(&view) {
                        return Ok(view);
                    }

                    if progress.obstacle.is_none() {
                        unblocked_at = Instant::now();
                    } else if unblocked_at.elapsed() > OBSTACLE_MIN {
                        return Ok(view);
                    }
                    if progress.silent_node.is_none() {
                        heard_at = Instant::now();
                    }
                    format!("the {} has not ended: {}", view.description, progress.step)
                }
                Err(error) if error.is_passing() => {
                    unblocked_at = Instant::now();
                    report(Progress::Retrying(&error));
                    error.to_string()
                }
                Err(error) => return Err(error.into()),
            };

            let kind = match limit {
                Some(limit) if begun.elapsed() > limit.time => limit.kind,
                _ if heard_at.elapsed() > silence_max => FailureKind::WaitFailed,
                _ => continue,
            };
            let failure = Failure::new(kind, status).code(ErrorCode::TimedOut);
            bail!(failure.next_step(self.advice_to_resume()));
        }
    }

    async fn read(&self, client: &Client) -> Result<OperationView, ClientError> {
        match self {
            Self::Recorded(id) => client.operation(*id).await,
            Self::Released(None, work) => work.view(client).await,
            Self::Released(Some(id), work) => match client.operation(*id).await {
                // The cluster has no record: it is below feature level 4, or the work ended before it reached that
                // level.
                Err(error) if error.needs_upgrade() || error.code() == ErrorCode::NotFound => {
                    work.view(client).await
                }
                read => read,
            },
        }
    }

    /// Asks the cluster to cancel the operation.
    pub async fn cancel(&self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Recorded(id) => client.cancel_operation(*id).await.map(drop),
            Self::Released(_, work) => work.cancel(client).await,
        }
    }

    /// Returns the advice for a user whose command stops following the operation.
    pub fn advice_to_resume(&self) -> String {
        match self {
            Self::Recorded(id) | Self::Released(Some(id), _) => {
                format!("the operation continues: `blixard operation wait {id}` follows it")
            }
            Self::Released(None, _) => "the request continues: see `blixard events`".to_owned(),
        }
    }
}

/// Fails for an operation that waits for a user, and with `kind` for an operation that has failed.
pub fn check_success(view: &OperationView, kind: FailureKind) -> Result<(), Failure> {
    if let Some(progress) = &view.progress
        && let Some(obstacle) = &progress.obstacle
    {
        let message = format!("the {} waits, because {obstacle}", view.description);
        return Err(Failure::new(FailureKind::WaitFailed, message).code(ErrorCode::Conflict));
    }
    let Some(cause) = &view.failure else {
        return Ok(());
    };

    let message = format!("the {} has failed: {}", view.description, cause.message);
    let mut failure = Failure::new(kind, message).code(cause.code);
    failure.next_step = cause.next_step.as_deref().map(clean);
    Err(failure)
}

//! Access of requests to the repositories of targets: short calls with a time limit, and long work with progress.

use std::io;
use std::time::Duration;

use axum::response::Response;
use blixard_api::{BackupLine, Fault, ProgressView};
use blixard_core::{Backup, BackupTarget, PointId, ProjectName, Rejection, State, TargetName};
use blixard_repository::{Entry, Pacing, Progress, Repository};
use blixard_runtime::tasks;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::api::faults::BackupFault;
use crate::api::messages::access::Access;
use crate::api::messages::request::Freshness;
use crate::api::messages::response::{CHUNKS_WAITING_MAX, streamed};
use crate::api::state::Server;

/// Time limit of a short call. It is below that of a client.
const CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// Interval of the lines with the progress of long work.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);

/// Checks that the caller has a project that may use a target. To other callers, the target does not exist.
pub(crate) fn check_target(
    state: &State,
    access: &Access,
    target: &TargetName,
) -> Result<(), Rejection> {
    if access.is_cluster_wide() {
        return Ok(());
    }
    for project in access.rights().projects().map(ProjectName::as_str) {
        if access.may_use(project) && state.check_target_in(project, target).is_ok() {
            return Ok(());
        }
    }
    Err(Rejection::UnknownTarget(target.clone()))
}

impl Server {
    pub(crate) async fn current_target(&self, name: &TargetName) -> Result<BackupTarget, Fault> {
        self.read_barrier(Freshness::default()).await?;
        Ok(self.inner.raft.read(|state| state.target(name).cloned())?)
    }

    pub(crate) fn pacing(&self, progress: &Progress) -> Pacing {
        blixard_storage::pacing(self.inner.transfers.limits(), progress)
    }

    /// Runs blocking work on a target.
    pub(crate) async fn on_target<T: Send + 'static>(
        &self,
        name: &TargetName,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Fault> {
        let node = self.inner.me;
        let target = name.clone();
        let Ok(permit) = self.inner.target_requests.clone().try_acquire_owned() else {
            return Err(BackupFault::RequestLimitReached { target, node }.into());
        };

        // The thread holds the permit, because it stays blocked even if the request has ended.
        let result = tasks::blocking(move || {
            let _permit = permit;
            work()
        });
        result.await.flatten().map_err(|error| {
            let reason = error.to_string();
            BackupFault::TargetFailed {
                target,
                node,
                reason,
            }
            .into()
        })
    }

    /// Runs blocking work like [`Self::on_target`], and gives up after a time limit. The work may still take effect.
    pub(crate) async fn call_target<T: Send + 'static>(
        &self,
        name: &TargetName,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Fault> {
        match tokio::time::timeout(CALL_TIMEOUT, self.on_target(name, work)).await {
            Ok(result) => result,
            Err(_) => Err(Fault::from(BackupFault::TargetIsSlow {
                target: name.clone(),
                node: self.inner.me,
                seconds: CALL_TIMEOUT.as_secs(),
            })),
        }
    }

    pub(crate) async fn find_backup(&self, name: &TargetName, id: PointId) -> Result<Entry, Fault> {
        let target = self.current_target(name).await?;
        let entry = self
            .call_target(name, move || Repository::open(&target)?.find(id))
            .await?;
        let target = name.clone();
        Ok(entry.ok_or(BackupFault::NotFound { target, backup: id })?)
    }
}

/// Sender of the lines of a response.
#[derive(Clone)]
pub(crate) struct Lines(mpsc::Sender<io::Result<Bytes>>);

fn encoded(fill: impl FnOnce(&mut BackupLine)) -> io::Result<Bytes> {
    let mut line = BackupLine::default();
    fill(&mut line);
    Ok([serde_json::to_vec(&line)?, vec![b'\n']].concat().into())
}

impl Lines {
    /// Sends a result. It blocks.
    pub(crate) fn send_backup(&self, backup: Backup) -> io::Result<()> {
        self.0
            .blocking_send(encoded(|line| line.backup = Some(backup)))
            .map_err(|_| client_left())
    }
}

fn client_left() -> io::Error {
    io::Error::other("the client has left")
}

/// Responds with the progress and the results of long work. The work ends when the client leaves.
pub(crate) fn respond_with<Work>(work: impl FnOnce(Lines, Progress) -> Work) -> Response
where
    Work: Future<Output = Result<(), Fault>> + Send + 'static,
{
    let (send, lines) = mpsc::channel(CHUNKS_WAITING_MAX);
    let reader = send.downgrade();
    let progress = Progress::new(move || match reader.upgrade() {
        Some(send) if !send.is_closed() => Ok(()),
        _ => Err(client_left()),
    });
    let work = work(Lines(send.clone()), progress.clone());
    tasks::spawn(async move {
        let mut work = std::pin::pin!(work);
        let result = loop {
            if let Ok(result) = tokio::time::timeout(PROGRESS_EVERY, &mut work).await {
                break result;
            }
            let mut view = ProgressView::default();
            (view.bytes_done, view.bytes_total) = progress.bytes();
            view.delay = progress.delay();
            // A slow client misses some of these lines.
            let _ = send.try_send(encoded(|line| line.progress = Some(view)));
        };
        let _ = send
            .send(encoded(|line| {
                line.is_last = true;
                line.failure = result.err();
            }))
            .await;
    });
    streamed(lines, "application/x-ndjson")
}

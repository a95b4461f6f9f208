//! Saves the mark of the last committed entry while the log is at rest.
//!
//! Each write of the log includes the mark, but the last entries are committed after their write. A node that restarts
//! without a leader applies its log only up to the mark. Its state would then be older than before the restart.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_core::FeatureLevel;
use tokio::sync::mpsc;

use super::{Change, LogStore, Requester, Write};
use crate::{Environment, Raft};

/// Time between an applied entry and the write of the mark. Entries in this time share the write.
const SAVE_AFTER: Duration = Duration::from_secs(1);

/// Sends the requests to the log's writer that do not come from openraft. It does not keep the log's file open.
#[derive(Clone)]
pub(crate) struct LogRequests<E: Environment> {
    has_third_level: Arc<AtomicBool>,
    requests: mpsc::WeakUnboundedSender<Write<E>>,
}

fn closed() -> io::Error {
    io::Error::other("the Raft log is closed")
}

impl<E: Environment> LogRequests<E> {
    pub(crate) fn of(log: &LogStore<E>) -> Self {
        Self {
            has_third_level: log.has_third_level.clone(),
            requests: log.requests.downgrade(),
        }
    }

    /// Overwrites what the files still have of purged entries.
    pub(crate) async fn erase(&self) -> io::Result<()> {
        let (erased, mut result) = mpsc::unbounded_channel();
        self.write(Change::Erase(erased)).await?;
        result.recv().await.unwrap_or(Ok(()))
    }

    /// Saves the commit mark. An append without entries writes only the mark.
    async fn save(&self) -> io::Result<()> {
        self.write(Change::Append(Vec::new())).await
    }

    async fn write(&self, change: Change) -> io::Result<()> {
        let (done, saved) = tokio::sync::oneshot::channel();
        let request = Write(change, Requester::Task(done));
        let sender = self.requests.upgrade().ok_or_else(closed)?;
        sender.send(request).map_err(|_| closed())?;
        // A sender would keep the log's file open during the wait.
        drop(sender);
        saved.await.map_err(|_| closed())?
    }
}

impl<E: Environment> Raft<E> {
    /// Records on disk how far the log is committed, a second after each applied entry. Starts the journal
    /// when the feature level allows it. Never returns.
    pub async fn keep_commit_mark(self) {
        let mut applied = self.watch();
        loop {
            E::sleep(SAVE_AFTER).await;
            applied.notice();
            let has_third_level = self.read(|state| state.level >= FeatureLevel::THIRD);
            self.log_requests
                .has_third_level
                .store(has_third_level, Ordering::Relaxed);
            if let Err(error) = self.log_requests.save().await {
                // The writer has logged a failure of the disk.
                tracing::debug!(%error, "failed to save the commit mark");
            }
            applied.changed().await;
        }
    }
}

//! Erases removed secrets from the files of the log and of the state.
//!
//! A secret that has left the state is still in the log, in the last snapshot, and in free pages of both databases. So
//! each node writes a snapshot, purges its log, and copies both databases to new files. A node does the same after it
//! has received a snapshot, which may hide a removal.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use blixard_runtime::backoff;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::Raft;
use super::files::LOG_FILE;

/// Wait before an erasure. Meanwhile the other members can still get the entry from the log, and further removals can
/// share the erasure.
const ERASE_AFTER: Duration = Duration::from_secs(2);
/// Time limit for the snapshot and the purge. A leader purges nothing that it is sending to a member.
const PURGE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_EVERY: Duration = Duration::from_millis(250);
const RETRY_WAIT_MIN: Duration = Duration::from_secs(1);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// Free space for the entries of the journal and the growth of the databases, beyond that for their copies.
const SPARE_BYTES: u64 = 16 << 20;

impl Raft {
    /// Erases each secret from this node's files soon after the state has lost it. Never returns.
    pub async fn erase_removed_secrets(self) {
        let mut applied = self.watch();
        let mut failures = 0;
        loop {
            applied.notice();
            if self.machine.erasure_due().is_none() {
                applied.changed().await;
                continue;
            }
            sleep(ERASE_AFTER).await;
            let Err(error) = self.erase_what_is_due().await else {
                failures = 0;
                continue;
            };
            if failures == 0 {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to erase removed secrets from the Raft files; retrying"
                );
            }
            failures += 1;
            sleep(backoff::doubled(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)).await;
        }
    }

    async fn erase_what_is_due(&self) -> anyhow::Result<()> {
        let Some(index) = self.machine.erasure_due() else {
            return Ok(());
        };
        // A snapshot that does not fit would stop the node.
        check_space(self.machine.path())?;
        let purged = timeout(PURGE_TIMEOUT, self.purge_through(index)).await;
        purged.context("the log was not purged in time")??;
        let state = self.machine.drop_free_pages().await;
        // Erase the log even if the copy of the state has failed. That erasure also flushes the folder, which may have
        // the state's new file, and stops the log if the flush fails.
        let log = self.log_requests.erase().await;
        state.and(log)?;
        self.machine.record_erasure(index).await?;
        tracing::info!(index, "erased any removed secrets from the Raft files");
        Ok(())
    }

    async fn purge_through(&self, index: u64) -> anyhow::Result<()> {
        loop {
            let (snapshot, purged) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.snapshot, metrics.purged)
            };
            if purged.is_some_and(|id| id.index >= index) {
                return Ok(());
            }
            if snapshot.is_some_and(|id| id.index >= index) {
                self.raft.trigger().purge_log(index).await?;
            } else {
                self.machine.want_snapshot();
                self.raft.trigger().snapshot().await?;
            }
            sleep(POLL_EVERY).await;
        }
    }
}

/// Fails unless the disk has room for a new snapshot, and for copies of both databases.
fn check_space(state_file: &Path) -> anyhow::Result<()> {
    let state_bytes = fs::metadata(state_file)?.len();
    let log_bytes = fs::metadata(state_file.with_file_name(LOG_FILE))?.len();
    let needed_bytes = 2 * (state_bytes + log_bytes) + SPARE_BYTES;

    let space = nix::sys::statvfs::statvfs(state_file)?;
    let free_bytes = space
        .blocks_available()
        .saturating_mul(space.fragment_size());
    ensure!(
        free_bytes >= needed_bytes,
        "the erasure needs {} MiB of free space in the data directory",
        needed_bytes.div_ceil(1 << 20)
    );
    Ok(())
}

//! Detects a store that has failed permanently: after one disk error it accepts nothing until it is opened again.
//!
//! The node then ends, as it does when its log fails. After a restart it has its documents again.

use std::time::Duration;

use tokio::time::timeout;

use super::Documents;

/// Interval of the checks when no write has failed.
const CHECK_EVERY: Duration = Duration::from_secs(60);

impl Documents {
    /// Waits until the store has failed permanently, and returns the reason.
    pub async fn failed(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.check_store().await {
                return error;
            }
            let _ = timeout(CHECK_EVERY, self.inner.write_failed.notified()).await;
        }
    }

    async fn check_store(&self) -> anyhow::Result<()> {
        // The result does not matter: the store has no authors. `export_author` opens a write transaction, which a
        // failed store refuses.
        self.inner
            .store
            .export_author(self.inner.author.id())
            .await?;
        self.inner.store.flush_store().await
    }
}

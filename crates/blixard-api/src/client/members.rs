//! Keeps the members that a client knows in step with the cluster.

use std::time::{Duration, Instant};

use blixard_runtime::backoff;
use futures::TryStreamExt;

use super::Client;
use crate::EventFilter;

/// Limits of the backoff before the events are followed again.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(1);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(30);
const NODE_JOINED: &str = "node joined";

impl Client {
    /// Learns of each member as soon as it joins, because the known members may be lost a moment later. Never returns.
    /// Only for a client from [`with_members`](Self::with_members).
    #[doc(hidden)]
    pub async fn follow_members(self) {
        let mut failures = 0;
        loop {
            let started = Instant::now();
            // The client keeps the members that it knows while no node answers.
            let _ = self.learn_of_joins().await;

            // A stream that has lasted long resets the backoff.
            let has_followed = started.elapsed() > RETRY_WAIT_MAX;
            failures = if has_followed { 1 } else { failures + 1 };
            tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)).await;
        }
    }

    async fn learn_of_joins(&self) -> anyhow::Result<()> {
        let filter = EventFilter::default();
        let newest = self.events(&filter, 1).await?.pop();
        let after = newest.map_or(0, |event| event.number);
        let events = self.watch_events(&filter, after).await?;
        self.update_members().await?;

        let mut events = std::pin::pin!(events);
        while let Some(event) = events.try_next().await? {
            if event.kind == NODE_JOINED {
                self.update_members().await?;
            }
        }
        Ok(())
    }
}

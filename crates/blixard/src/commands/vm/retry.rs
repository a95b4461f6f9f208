//! Retries for requests that wait for a leader, or for the VM's own node.
//!
//! A node that has just started, or is cut off, does not know the addresses of the others yet. It learns them within
//! seconds.

use std::time::Duration;

use blixard_api::{Client, ClientError};
use tokio::time::Instant;

use crate::support::output;

/// Time after which a request is given up. A node restarts, and a lost leader is replaced, within seconds.
pub(in crate::commands) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait between two attempts.
pub(in crate::commands) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Repeats a request until it succeeds, fails with a permanent error, or `timeout` has passed. `what` is the result's name
/// in messages.
///
/// # Errors
/// Returns the last error.
pub(in crate::commands) async fn retry<T>(
    client: &mut Client,
    timeout: Duration,
    what: &str,
    request: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let since = Instant::now();
    let mut is_reported = false;
    loop {
        let error = match request(client).await {
            Err(error) if error.is_passing() && since.elapsed() < timeout => error,
            answer => return answer,
        };
        if let ClientError::Fault(_) = error {
            // Another node may reach a node that this one does not.
            client.switch_node().await;
        }
        if !is_reported {
            is_reported = true;
            let why = output::clean(&format!("{:#}", anyhow::Error::from(error)));
            output::note(&format!("waiting for {what}: {why}"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Repeats a request while the cluster has no leader, or the node that was asked is lost.
pub(in crate::commands) async fn patiently<T>(
    client: &Client,
    request: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    retry(&mut client.clone(), RETRY_TIMEOUT, "the cluster", request).await
}

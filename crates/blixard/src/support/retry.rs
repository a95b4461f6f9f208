//! Repeats requests through `blixard-client`, and tells the user why the command waits.

use std::time::Duration;

use blixard_api::{Client, ClientError};
pub(crate) use blixard_client::internal::{RETRY_DELAY, RETRY_TIMEOUT};
use blixard_client::{ClusterClient, Progress, internal};

use super::output;

/// Subject of the note about a request that any node can answer.
const CLUSTER: &str = "the cluster";

/// Repeats a request until it succeeds, fails with a permanent error, or `timeout` has passed. `what` is the result's name
/// in messages.
///
/// # Errors
/// Returns the last error.
pub(crate) async fn retry<T>(
    client: &mut Client,
    timeout: Duration,
    what: &str,
    request: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    internal::retry(client, timeout, |error| note_retry(what, error), request).await
}

/// Repeats a request while the cluster has no leader, or the node that was asked is lost.
pub(crate) async fn patiently<T>(
    client: &Client,
    request: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    retry(&mut client.clone(), RETRY_TIMEOUT, CLUSTER, request).await
}

/// Returns a client of the library whose retries, notes and earlier errors go to standard error.
pub(crate) fn cluster_client(client: &Client) -> ClusterClient {
    ClusterClient::new(client.clone()).on_progress(|progress| match progress {
        Progress::Retrying(error) => note_retry(CLUSTER, error),
        Progress::Note(text) => output::note(&output::sentence(text)),
        Progress::Failed(error) => output::report(&anyhow::anyhow!("{error}")),
        _ => {}
    })
}

fn note_retry(what: &str, error: &ClientError) {
    let causes = Vec::from_iter(anyhow::Chain::new(error).map(ToString::to_string));
    let reason = output::sentence(causes.join(": "));
    output::note(&format!("waiting for {what}: {reason}"));
}

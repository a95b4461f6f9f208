//! Chooses the backend for a request, and turns to the next one if a connection fails or is slow.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::backend::{ActiveRequest, Backend};
use crate::failure::Failure;
use crate::routes::Route;

/// Returns the backends in the order in which to try them: healthy ones first, and among them the least busy.
///
/// Ejected backends stay in the list as the last resort. A VM may have come back since its last probe.
pub(crate) fn candidates(route: &Route) -> Vec<Arc<Backend>> {
    let mut backends = route.backends.clone();
    if backends.len() > 1 {
        // The keys change under the sort, so each is read only once.
        backends.sort_by_cached_key(|backend| !backend.is_healthy());
        let healthy = backends
            .iter()
            .take_while(|backend| backend.is_healthy())
            .count();
        let preferred = if healthy > 0 { healthy } else { backends.len() };

        let preferred = &mut backends[..preferred];
        preferred.rotate_left(route.rotation.fetch_add(1, Ordering::Relaxed) % preferred.len());
        preferred.sort_by_cached_key(|backend| backend.active_requests());
    }
    backends
}

/// Returns the first connection that `connect` makes to one of the candidates.
///
/// The next attempt begins when an attempt fails or takes longer than `slow`. A slow attempt continues meanwhile.
pub(crate) async fn connect_to_any<T, F>(
    candidates: &[Arc<Backend>],
    slow: Duration,
    connect: impl Fn(Arc<Backend>) -> F,
) -> Result<(T, ActiveRequest), Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let has_healthy = candidates.iter().any(|backend| backend.is_healthy());
    let mut remaining = candidates.iter().peekable();
    let mut attempts = FuturesUnordered::new();
    let mut last_failure = Failure::NoBackend;
    loop {
        if let Some(backend) = remaining.next() {
            let active = backend.begin_request();
            let connecting = connect(backend.clone());
            attempts.push(async move { Ok((connecting.await?, active)) });
        }

        // A slow backend that is healthy is still better than an ejected one.
        let may_overtake = remaining
            .peek()
            .is_some_and(|next| next.is_healthy() || !has_healthy);
        tokio::select! {
            biased;
            finished = attempts.next() => match finished {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(failure)) => last_failure = failure,
                None => return Err(last_failure),
            },
            () = sleep(slow), if may_overtake => {}
        }
    }
}

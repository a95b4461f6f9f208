//! One attempt to fetch an image: its parameters, and its metrics.

use std::sync::Arc;

use blixard_core::{ImageId, Manifest};
use futures::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use super::{Failure, Priority};
use blixard_blobs::{Holder, Images, Progress};
use blixard_runtime::metrics::{Metrics, REUSED};

/// Function that performs one fetch.
pub(super) type Fetch =
    Arc<dyn Fn(FetchRequest) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

/// Parameters of a fetch.
pub(super) struct FetchRequest {
    pub image: ImageId,
    pub manifest: Manifest,
    /// Nodes that may serve the image. More may become known while it is fetched.
    pub sources: watch::Receiver<Vec<Holder>>,
    pub priority: Priority,
    pub progress: watch::Sender<Progress>,
}

/// Adds the content that an attempt received to the metrics, however the attempt ends.
struct ByteCounters {
    progress: watch::Sender<Progress>,
    bytes: Counter,
    reused: [Counter; 2],
}

impl Drop for ByteCounters {
    fn drop(&mut self) {
        let progress = *self.progress.borrow();
        self.bytes.inc_by(progress.bytes_received);
        let found = [progress.bytes_reused, progress.bytes_zero];
        for (counter, bytes) in self.reused.iter().zip(found) {
            counter.inc_by(bytes);
        }
    }
}

/// Registers an image with the blob store, and fetches its missing content.
pub(super) async fn fetch(
    images: Images,
    request: FetchRequest,
    metrics: Arc<Metrics>,
) -> Result<(), Failure> {
    let bytes = metrics
        .fetched_bytes
        .get_or_create(&[("priority", request.priority.word().into())])
        .clone();
    let reused = REUSED.map(|source| {
        metrics
            .reused_bytes
            .get_or_create(&[("source", source.into())])
            .clone()
    });
    let _counted = ByteCounters {
        progress: request.progress.clone(),
        bytes,
        reused,
    };
    images
        .keep(request.image, &request.manifest)
        .await
        .map_err(|error| Failure::storage(format!("{error:#}")))?;
    Ok(images
        .fetch(&request.manifest, request.sources, &request.progress)
        .await?)
}

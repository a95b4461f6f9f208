//! Streams the body of a request to a backend, and ends an upload that has stalled.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::activity::OpenRequest;
use crate::failure::Failure;
use crate::headers::remove_forgeable;

/// State that the upload and the response of one request share. The request is open until both have ended.
pub(crate) struct Exchange {
    last_progress: Mutex<Instant>,
    has_upload_failed: AtomicBool,
    may_pause: AtomicBool,
    _open: OpenRequest,
    _slot: OwnedSemaphorePermit,
}

impl Exchange {
    pub(crate) fn new(open: OpenRequest, slot: OwnedSemaphorePermit) -> Arc<Self> {
        Arc::new(Self {
            last_progress: Mutex::new(Instant::now()),
            has_upload_failed: AtomicBool::new(false),
            may_pause: AtomicBool::new(false),
            _open: open,
            _slot: slot,
        })
    }

    /// Returns when the backend has taken nothing of the request for this long.
    pub(crate) async fn no_progress_for(&self, limit: Duration) {
        let mut deadline = Instant::now() + limit;
        while deadline > Instant::now() {
            sleep_until(deadline).await;
            deadline = *self.last_progress.lock() + limit;
        }
    }

    pub(crate) fn has_upload_failed(&self) -> bool {
        self.has_upload_failed.load(Ordering::SeqCst)
    }

    /// Lifts the time limit of the upload.
    pub(crate) fn allow_pauses(&self) {
        self.may_pause.store(true, Ordering::SeqCst);
    }
}

/// The body of a request to a backend. The default is an empty body.
#[derive(Default)]
pub(crate) struct Upload(Option<Source>);

struct Source {
    body: Incoming,
    exchange: Arc<Exchange>,
    stall_limit: Duration,
    /// Runs only while the proxy waits for the client, and not while the backend is slow.
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl Upload {
    pub(crate) fn new(body: Incoming, exchange: &Arc<Exchange>, stall_limit: Duration) -> Self {
        if body.is_end_stream() {
            return Self::default();
        }
        Self(Some(Source {
            body,
            exchange: exchange.clone(),
            stall_limit,
            stall_timer: None,
        }))
    }
}

impl Source {
    fn poll_stalled(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.exchange.may_pause.load(Ordering::SeqCst) {
            return Poll::Pending;
        }
        let timer = self
            .stall_timer
            .get_or_insert_with(|| Box::pin(sleep(self.stall_limit)));
        timer.as_mut().poll(context)
    }

    fn fail(&self) -> Failure {
        self.exchange
            .has_upload_failed
            .store(true, Ordering::SeqCst);
        Failure::UploadFailed
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let Some(source) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let Poll::Ready(next) = Pin::new(&mut source.body).poll_frame(context) else {
            ready!(source.poll_stalled(context));
            return Poll::Ready(Some(Err(source.fail())));
        };

        source.stall_timer = None;
        *source.exchange.last_progress.lock() = Instant::now();
        Poll::Ready(match next {
            Some(Ok(mut frame)) => {
                if let Some(trailers) = frame.trailers_mut() {
                    remove_forgeable(trailers);
                }
                Some(Ok(frame))
            }
            Some(Err(_)) => Some(Err(source.fail())),
            None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|source| source.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Some(source) => source.body.size_hint(),
            None => SizeHint::with_exact(0),
        }
    }
}

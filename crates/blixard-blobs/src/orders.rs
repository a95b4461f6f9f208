//! Execution of one order of a fetch: a request to one source, and the handling of its result.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bao_tree::io::BaoContentItem;
use blixard_core::EndpointId;
use iroh_blobs::Hash;
use iroh_blobs::get::StreamPair;
use iroh_blobs::get::fsm::{
    AtBlobContent, AtConnected, BlobContentNext, ConnectedNext, DecodeError, EndBlobNext,
    RequestCounters,
};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt, GetRequest};
use tokio::sync::Notify;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::holders::{Source, SourceFailure, SourceFault};
use super::plan::{Order, Urgency};
use super::tree::touched_groups;
use super::workers::{Failure, Job, STALL_TIMEOUT};
use super::write_queue::{WAITING_BYTES_MAX, WriteQueue};
use super::{BlobError, Direction, FetchError};

/// Bytes between two progress reports. People could not follow more frequent ones.
const PROGRESS_STEP_BYTES: u64 = 64 << 10;
/// Number of consecutive orders that were reassigned without having delivered anything, after which a source pauses.
const SILENT_MAX: u32 = 3;

impl Job {
    /// Executes an order. Content that did not arrive is returned to the plan.
    pub(super) async fn fetch_order(
        self: &Arc<Self>,
        source: &Source,
        order: Order,
    ) -> Result<(), Failure> {
        let order_guard = OrderGuard::new(self, order.number);
        let from = source.holder.endpoint;
        let mut received = OrderProgress {
            job: self,
            order: order.number,
            why: order.why,
            is_asked: false,
            write_queue: self.write_queue(order.hash),
            unstored: VecDeque::new(),
            read_bytes: 0,
            bytes: 0,
            reported_bytes: 0,
            moved_bytes: 0,
            from,
        };
        let result = match self.check_space(order.bytes()).await {
            Ok(()) => tokio::select! {
                result = self.execute(source, &order, &mut received) => result.map(|()| true),
                () = order_guard.wait_for_reassignment() => Ok(false),
            },
            Err(no_space) => Err(Failure::Local(no_space.into())),
        };
        // Content that was read before the order ended early is still on its way into the store.
        received.wait_until_stored().await?;
        received.report();
        let peer_scores = &self.images.inner.peer_scores;
        // If a rate limit held the order back, the source was not asked at all.
        let silent = source.record_delivery(received.is_asked && received.bytes == 0);
        let failure = match result {
            Ok(true) => {
                peer_scores.received(source.holder.endpoint, order.bytes());
                order_guard.finish();
                return Ok(());
            }
            Ok(false) if silent >= SILENT_MAX => {
                Some(SourceFailure::unreachable("it delivered nothing for several requests").into())
            }
            Ok(false) => None,
            Err(failure @ Failure::Local(_)) => return Err(failure),
            Err(failure) => Some(failure),
        };
        let present = self.images.present(order.hash);
        let rest_bytes = order.without(&present.ranges).bytes();
        let kept_bytes = order.bytes().saturating_sub(rest_bytes);
        peer_scores.received(source.holder.endpoint, kept_bytes);
        // Content that arrived before the order was reassigned, and was not reported yet.
        received.reached(kept_bytes);
        received.report();
        self.progress.send_modify(|progress| {
            progress.bytes_done = (progress.bytes_done + kept_bytes).saturating_sub(received.bytes);
        });
        order_guard.return_order(&present.ranges);
        failure.map_or(Ok(()), Err)
    }

    /// Requests the ranges of an order, and assembles the groups whose other blocks are on this host. If such a group
    /// does not match its hash, the source is asked for the other blocks as well.
    async fn execute(
        &self,
        source: &Source,
        order: &Order,
        received: &mut OrderProgress<'_>,
    ) -> Result<(), Failure> {
        self.request(source, order, received).await?;
        let Some(local) = self
            .local
            .as_ref()
            .filter(|local| local.blob.hash == order.hash)
        else {
            return Ok(());
        };
        let groups = touched_groups(&order.ranges, order.blob_bytes);
        let beside = local.within(&groups);
        if beside.ranges.is_empty() {
            return Ok(());
        }
        self.images
            .gather(beside, &self.progress)
            .await
            .map_err(Failure::Local)?;
        let present = self.images.present(order.hash);
        let rest = Order {
            ranges: &groups - &present.ranges,
            ..order.clone()
        };
        self.request(source, &rest, received).await
    }

    /// Requests the ranges of an order, at once or, under a rate limit, in slices.
    async fn request(
        &self,
        source: &Source,
        order: &Order,
        received: &mut OrderProgress<'_>,
    ) -> Result<(), Failure> {
        let limits = self.images.limits();
        let peer = source.holder.endpoint;
        let mut rest = order.clone();
        while let Some(slice) = rest.take_slice(limits.request_bytes_max(peer)) {
            limits.admit(Direction::Down, peer, slice.bytes()).await;
            if source.has_failed() {
                return Err(SourceFailure::unreachable("it has failed").into());
            }
            received.is_asked = true;
            self.request_slice(source, &slice, received).await?;
            received.moved(slice.bytes());
        }
        Ok(())
    }

    async fn request_slice(
        &self,
        source: &Source,
        slice: &Order,
        received: &mut OrderProgress<'_>,
    ) -> Result<(), Failure> {
        let Some((mut content, blob_bytes)) = open_content(source, slice.request()).await? else {
            return Ok(());
        };
        if blob_bytes != slice.blob_bytes {
            return Err(length_failure(source, slice, content, blob_bytes).await);
        }
        // Read the stream to its end: an unread stream stalls the connection.
        let end = loop {
            match timeout(STALL_TIMEOUT, content.next())
                .await
                .map_err(stalled)?
            {
                BlobContentNext::More((rest, item)) => {
                    let item = item.map_err(|error| failure(source, &error))?;
                    received.read(item).await?;
                    content = rest;
                }
                BlobContentNext::Done(end) => break end,
            }
        };
        if let EndBlobNext::Closing(closing) = end.next() {
            let closed = timeout(STALL_TIMEOUT, closing.next())
                .await
                .map_err(stalled)?;
            closed.map_err(|error| source.failure(error))?;
        }
        Ok(received.wait_until_stored().await?)
    }
}

fn stalled(_: Elapsed) -> SourceFailure {
    SourceFailure::unreachable(format!(
        "it delivered nothing for {} s",
        STALL_TIMEOUT.as_secs()
    ))
}

/// Requests ranges of a blob. Returns the content stream, and the blob's length according to the source.
async fn open_content(
    source: &Source,
    request: GetRequest,
) -> Result<Option<(AtBlobContent, u64)>, SourceFailure> {
    let connection = source.next_connection();
    let streams = timeout(STALL_TIMEOUT, connection.open_bi())
        .await
        .map_err(stalled)?;
    let (send, recv) = streams.map_err(|error| source.failure(error))?;
    let pair = StreamPair::new(connection.stable_id() as u64, recv, send);
    let connected = AtConnected::new(
        pair.t0,
        pair.recv,
        pair.send,
        request,
        RequestCounters::default(),
    );
    let connected = timeout(STALL_TIMEOUT, connected.next())
        .await
        .map_err(stalled)?;
    let ConnectedNext::StartRoot(answer) = connected.map_err(|error| source.failure(error))? else {
        // Every request is for the blob itself, never for a blob that it lists.
        return Ok(None);
    };
    let begun = timeout(STALL_TIMEOUT, answer.next().next())
        .await
        .map_err(stalled)?;
    let (content, blob_bytes) = begun.map_err(|error| source.failure(error))?;
    if blob_bytes == 0 {
        return Err(wrong_content("it reports an empty blob"));
    }
    Ok(Some((content, blob_bytes)))
}

/// Failure when a blob has another length on a source than in the manifest. The blob's last chunk proves which of them
/// is wrong.
async fn length_failure(
    source: &Source,
    slice: &Order,
    unread: AtBlobContent,
    blob_bytes: u64,
) -> Failure {
    let last = GetRequest::blob_ranges(Hash::from_bytes(slice.hash.0), ChunkRanges::last_chunk());
    let proof = async {
        timeout(STALL_TIMEOUT, unread.drain())
            .await
            .map_err(stalled)?
            .map_err(|error| failure(source, &error))?;
        let Some((content, again_bytes)) = open_content(source, last).await? else {
            return Ok(false);
        };
        timeout(STALL_TIMEOUT, content.drain())
            .await
            .map_err(stalled)?
            .map_err(|error| failure(source, &error))?;
        Ok::<_, SourceFailure>(again_bytes == blob_bytes)
    };
    match proof.await {
        Ok(true) => {
            let hash = slice.hash;
            let expected_bytes = slice.blob_bytes;
            Failure::Local(FetchError::WrongSize {
                hash,
                expected_bytes,
                bytes: blob_bytes,
            })
        }
        Ok(false) => wrong_content(format!("it reports a length of {blob_bytes} bytes")).into(),
        Err(failure) => failure.into(),
    }
}

fn wrong_content(what: impl std::fmt::Display) -> SourceFailure {
    SourceFailure {
        fault: SourceFault::WrongContent,
        reason: format!("the content that it sent does not match the hash: {what:#}"),
    }
}

fn failure(source: &Source, error: &DecodeError) -> SourceFailure {
    match error {
        DecodeError::ParentHashMismatch { .. } | DecodeError::LeafHashMismatch { .. } => {
            wrong_content(error)
        }
        _ => source.failure(error),
    }
}

/// Counters of the content that an order received.
struct OrderProgress<'a> {
    job: &'a Job,
    order: u64,
    why: Urgency,
    is_asked: bool,
    write_queue: &'a WriteQueue,
    /// Content that was read and may not be in the store yet. Each entry has a mark of the write queue, and the number
    /// of bytes of the order that were read by then.
    unstored: VecDeque<(u64, u64)>,
    read_bytes: u64,
    /// Bytes of the order that are in the store.
    bytes: u64,
    reported_bytes: u64,
    /// Source of the content. `moved_bytes` of it are already in the source's counter.
    from: EndpointId,
    moved_bytes: u64,
}

impl OrderProgress<'_> {
    /// Passes an item to the write queue, and counts what has reached the store meanwhile.
    async fn read(&mut self, item: BaoContentItem) -> Result<(), BlobError> {
        let BaoContentItem::Leaf(leaf) = &item else {
            self.write_queue.push(item);
            return Ok(());
        };
        self.read_bytes += leaf.data.len() as u64;
        let mark = self.write_queue.push(item);
        self.unstored.push_back((mark, self.read_bytes));
        if self.why == Urgency::Waited {
            self.write_queue.write_up_to(mark);
        }
        let stored = self
            .write_queue
            .wait_for(mark.saturating_sub(WAITING_BYTES_MAX))
            .await?;
        self.stored(stored);
        Ok(())
    }

    /// Waits until all content that was read is in the store.
    async fn wait_until_stored(&mut self) -> Result<(), BlobError> {
        if let Some((mark, _)) = self.unstored.back() {
            let stored = self.write_queue.wait_for(*mark).await?;
            self.stored(stored);
        }
        Ok(())
    }

    /// Records that all content up to this mark is in the store.
    fn stored(&mut self, mark: u64) {
        while let Some((_, bytes)) = self.unstored.front().copied().filter(|(at, _)| *at <= mark) {
            self.unstored.pop_front();
            self.reached(bytes);
        }
    }

    fn reached(&mut self, bytes: u64) {
        self.bytes = self.bytes.max(bytes);
        if self.bytes - self.reported_bytes >= PROGRESS_STEP_BYTES {
            self.report();
        }
    }

    fn report(&mut self) {
        let more = self.bytes - self.reported_bytes;
        if more > 0 && self.reported_bytes == 0 {
            self.job.delivered(self.from);
        }
        self.reported_bytes = self.bytes;
        self.job
            .images
            .received_by_reason()
            .get_or_create(&self.why.label())
            .inc_by(more);
        self.job
            .plan()
            .received(self.order, self.bytes, self.job.now_ms());
        self.job.progress.send_modify(|progress| {
            progress.bytes_done += more;
            progress.bytes_received += more;
        });
    }

    /// Adds to the counter of content received from this source.
    fn moved(&mut self, bytes: u64) {
        self.moved_bytes += bytes;
        let limits = self.job.images.limits();
        limits
            .moved_bytes(Direction::Down)
            .of(self.from)
            .fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for OrderProgress<'_> {
    fn drop(&mut self) {
        // Count the content of a request that was broken off, too.
        self.moved(self.bytes.saturating_sub(self.moved_bytes));
    }
}

/// Order that a worker executes. Dropping it returns the order to the plan, however the worker ends.
struct OrderGuard<'a> {
    job: &'a Job,
    order: u64,
    reassigned: Arc<Notify>,
    has_ended: bool,
    /// True if other workers may have new work once this order has ended.
    notifies: bool,
}

impl<'a> OrderGuard<'a> {
    fn new(job: &'a Job, order: u64) -> Self {
        let reassigned = job.reassigned().entry(order).or_default().clone();
        Self {
            job,
            order,
            reassigned,
            has_ended: false,
            notifies: true,
        }
    }

    /// Waits until the plan reassigns the order.
    async fn wait_for_reassignment(&self) {
        self.reassigned.notified().await;
    }

    fn finish(mut self) {
        self.has_ended = true;
        self.notifies = self.job.plan().finish(self.order, self.job.now_ms());
    }

    fn return_order(mut self, present: &ChunkRanges) {
        self.has_ended = true;
        self.job
            .plan()
            .return_order(self.order, present, self.job.now_ms());
    }
}

impl Drop for OrderGuard<'_> {
    fn drop(&mut self) {
        self.job.reassigned().remove(&self.order);
        if !self.has_ended {
            self.job
                .plan()
                .return_order(self.order, &ChunkRanges::empty(), self.job.now_ms());
        }
        if self.notifies {
            self.job.changed.send_replace(());
        }
    }
}

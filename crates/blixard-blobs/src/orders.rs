//! Execution of one assignment of a fetch: a request to one source, and the handling of its result.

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
use super::plan::{Assignment, Urgency};
use super::tree::touched_groups;
use super::workers::{Failure, STALL_TIMEOUT, SharedFetch};
use super::write_queue::{WAITING_BYTES_MAX, WriteQueue};
use super::{BlobError, Direction, FetchError};

/// Bytes between two progress reports. People could not follow more frequent ones.
const PROGRESS_STEP_BYTES: u64 = 64 << 10;
/// A source pauses once this many of its assignments in a row have delivered nothing, and the last one was reassigned
/// to another source.
const SILENT_MAX: u32 = 3;

/// End of an assignment that has not failed.
enum Ending {
    Completed,
    Reassigned,
}

impl SharedFetch {
    /// Executes an assignment. Content that did not arrive is returned to the plan.
    pub(super) async fn carry_out(
        self: &Arc<Self>,
        source: &Source,
        assignment: Assignment,
    ) -> Result<(), Failure> {
        let guard = AssignmentGuard::new(self, assignment.number);
        let from = source.holder.endpoint;
        let mut received = AssignmentProgress {
            fetch: self,
            number: assignment.number,
            why: assignment.why,
            is_asked: false,
            write_queue: self.write_queue(assignment.hash),
            unstored: VecDeque::new(),
            read_bytes: 0,
            bytes: 0,
            reported_bytes: 0,
            moved_bytes: 0,
            from,
        };

        let result = match self.check_space(assignment.bytes()).await {
            Ok(()) => tokio::select! {
                result = self.execute(source, &assignment, &mut received) => result.map(|()| Ending::Completed),
                () = guard.wait_for_reassignment() => Ok(Ending::Reassigned),
            },
            Err(no_space) => Err(Failure::Local(no_space.into())),
        };

        // Content that was read before the assignment ended early is still on its way into the store.
        received.wait_until_stored().await?;
        received.report();

        let peer_scores = &self.images.inner.peer_scores;
        // An assignment counts as silent only if the source was asked. A rate limit may have held it back.
        let silent = source.record_delivery(received.is_asked && received.bytes == 0);
        let failure = match result {
            Ok(Ending::Completed) => {
                peer_scores.received(source.holder.endpoint, assignment.bytes());
                guard.finish();
                return Ok(());
            }
            Ok(Ending::Reassigned) if silent >= SILENT_MAX => {
                Some(SourceFailure::unreachable("it delivered nothing for several requests").into())
            }
            Ok(Ending::Reassigned) => None,
            Err(failure @ Failure::Local(_)) => return Err(failure),
            Err(failure) => Some(failure),
        };

        let present = self.images.present(assignment.hash);
        let rest_bytes = assignment.without(&present.ranges).bytes();
        let kept_bytes = assignment.bytes().saturating_sub(rest_bytes);
        peer_scores.received(source.holder.endpoint, kept_bytes);
        // Content that arrived before the assignment was reassigned, and was not reported yet.
        received.reached(kept_bytes);
        received.report();
        self.progress.send_modify(|progress| {
            progress.bytes_done = (progress.bytes_done + kept_bytes).saturating_sub(received.bytes);
        });
        guard.return_assignment(&present.ranges);
        match failure {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Requests the ranges of an assignment, and assembles the groups whose other blocks are on this host. If such a
    /// group does not match its hash, the source is asked for the other blocks as well.
    async fn execute(
        &self,
        source: &Source,
        assignment: &Assignment,
        received: &mut AssignmentProgress<'_>,
    ) -> Result<(), Failure> {
        self.request(source, assignment, received).await?;

        let local = match &self.local {
            Some(local) if local.blob.hash == assignment.hash => local,
            _ => return Ok(()),
        };
        let groups = touched_groups(&assignment.ranges, assignment.blob_bytes);
        // The local blocks that share a group with the requested ranges.
        let beside = local.within(&groups);
        if beside.ranges.is_empty() {
            return Ok(());
        }
        self.images
            .gather(beside, &self.progress)
            .await
            .map_err(Failure::Local)?;

        let present = self.images.present(assignment.hash);
        let rest = Assignment {
            ranges: &groups - &present.ranges,
            ..assignment.clone()
        };
        self.request(source, &rest, received).await
    }

    /// Requests the ranges of an assignment, at once or, under a rate limit, in slices.
    async fn request(
        &self,
        source: &Source,
        assignment: &Assignment,
        received: &mut AssignmentProgress<'_>,
    ) -> Result<(), Failure> {
        let limits = self.images.limits();
        let peer = source.holder.endpoint;
        let mut rest = assignment.clone();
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
        slice: &Assignment,
        received: &mut AssignmentProgress<'_>,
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

/// Returns the failure for a source that reports another length of the blob than the manifest does. Requests the blob's
/// last chunk, whose proof shows the true length, to decide whether the source or the manifest is wrong.
async fn length_failure(
    source: &Source,
    slice: &Assignment,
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
        Ok(true) => Failure::Local(FetchError::WrongSize {
            hash: slice.hash,
            expected_bytes: slice.blob_bytes,
            bytes: blob_bytes,
        }),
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

/// Counters of the content that an assignment received.
struct AssignmentProgress<'a> {
    fetch: &'a SharedFetch,
    number: u64,
    why: Urgency,
    /// True once the rate limit has admitted a request of this assignment to the source.
    is_asked: bool,
    write_queue: &'a WriteQueue,
    /// Content that was read and may not be in the store yet. Each entry has a mark, which is a position in the write
    /// queue's count of bytes, and the number of bytes of the assignment that were read by then.
    unstored: VecDeque<(u64, u64)>,
    read_bytes: u64,
    /// Bytes of the assignment that are in the store.
    bytes: u64,
    /// Part of `bytes` that the plan, the metrics and the progress of the fetch already count.
    reported_bytes: u64,
    /// Source of the content. `moved_bytes` of it are already in the source's counter.
    from: EndpointId,
    moved_bytes: u64,
}

impl AssignmentProgress<'_> {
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
        // Backpressure: read no further while more than `WAITING_BYTES_MAX` wait for the disk.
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
        while let Some(&(at, bytes)) = self.unstored.front()
            && at <= mark
        {
            self.unstored.pop_front();
            self.reached(bytes);
        }
    }

    /// Records that this many bytes of the assignment are in the store. Reports them in steps.
    fn reached(&mut self, bytes: u64) {
        self.bytes = self.bytes.max(bytes);
        if self.bytes - self.reported_bytes >= PROGRESS_STEP_BYTES {
            self.report();
        }
    }

    fn report(&mut self) {
        let more = self.bytes - self.reported_bytes;
        if more > 0 && self.reported_bytes == 0 {
            self.fetch.delivered(self.from);
        }
        self.reported_bytes = self.bytes;
        self.fetch
            .images
            .received_by_reason()
            .get_or_create(&self.why.label())
            .inc_by(more);
        self.fetch
            .plan()
            .received(self.number, self.bytes, self.fetch.now_ms());
        self.fetch.progress.send_modify(|progress| {
            progress.bytes_done += more;
            progress.bytes_received += more;
        });
    }

    /// Adds to the counter of content received from this source.
    fn moved(&mut self, bytes: u64) {
        self.moved_bytes += bytes;
        let limits = self.fetch.images.limits();
        limits
            .moved_bytes(Direction::Down)
            .of(self.from)
            .fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for AssignmentProgress<'_> {
    fn drop(&mut self) {
        // Count the content of a request that was broken off, too.
        self.moved(self.bytes.saturating_sub(self.moved_bytes));
    }
}

/// Assignment that a worker executes. Dropping it returns the assignment to the plan, however the worker ends.
struct AssignmentGuard<'a> {
    fetch: &'a SharedFetch,
    number: u64,
    reassigned: Arc<Notify>,
    has_ended: bool,
    /// True if other workers may have new work once this assignment has ended.
    notifies: bool,
}

impl<'a> AssignmentGuard<'a> {
    fn new(fetch: &'a SharedFetch, number: u64) -> Self {
        let reassigned = fetch.reassigned().entry(number).or_default().clone();
        Self {
            fetch,
            number,
            reassigned,
            has_ended: false,
            notifies: true,
        }
    }

    /// Waits until the plan reassigns the assignment.
    async fn wait_for_reassignment(&self) {
        self.reassigned.notified().await;
    }

    fn finish(mut self) {
        self.has_ended = true;
        self.notifies = self.fetch.plan().finish(self.number, self.fetch.now_ms());
    }

    fn return_assignment(mut self, present: &ChunkRanges) {
        self.has_ended = true;
        self.fetch
            .plan()
            .return_assignment(self.number, present, self.fetch.now_ms());
    }
}

impl Drop for AssignmentGuard<'_> {
    fn drop(&mut self) {
        self.fetch.reassigned().remove(&self.number);
        if !self.has_ended {
            self.fetch.plan().return_assignment(
                self.number,
                &ChunkRanges::empty(),
                self.fetch.now_ms(),
            );
        }
        if self.notifies {
            self.fetch.changed.send_replace(());
        }
    }
}

//! Server for blobs in the protocol of iroh-blobs. It answers requests for ranges of one blob, and for the list of
//! ranges that are present. It accepts no content, and never follows references from a blob to other blobs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_core::{BlobHash, EndpointId, Part};
use blixard_runtime::tasks;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use iroh::endpoint::VarInt;
use iroh_blobs::protocol::{ChunkRanges, ObserveItem, Request};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::limits::{Direction, Limits};
use super::store::{Reading, Store};
use super::tree::GROUP_BYTES;
use super::verified::TICKET_HOLDERS;
use blixard_transport::{Connection, RecvStream, SendStream};

/// Bytes read and sent at once: large compared with the cost of a step, small compared with memory.
const STEP_BYTES: usize = 256 << 10;
/// Bytes sent at once under a rate limit, so that all peers that share the limit get something soon.
const LIMITED_STEP_BYTES: usize = GROUP_BYTES as usize;
/// Maximum number of range boundaries in one answer, so that it fits into a message. Later ranges are reported once
/// earlier ones have merged.
const EDGES_MAX: usize = 100_000;
/// Code that resets a stream when the disk does not have the requested content.
const FAILED: VarInt = VarInt::from_u32(3);

/// Maximum concurrent streams of a client that may read only some blobs: enough for the workers of one fetch, and for
/// its queries of the present ranges.
const PUBLISHED_STREAMS_MAX: u32 = 16;
/// Maximum length of a request: several times what the ranges of the longest assignment take. A request with very many
/// ranges would take long to read.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Longest time that a peer may leave sent data unread.
const UNREAD_MAX: Duration = Duration::from_secs(60);
/// Time limit for a peer to send its request once a stream is open.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a connection without requests is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Serves one connection of a client that may read only some blobs: those for which `may_read` returns true.
pub(super) async fn serve_published(
    store: Store,
    limits: Limits,
    connection: Connection,
    may_read: impl Fn(BlobHash) -> bool + Send + Sync,
) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(PUBLISHED_STREAMS_MAX));
    // Clients outside of the cluster can create any number of keys, so they share one queue of the rate limits and one
    // counter.
    let server = Server::new(store, limits, TICKET_HOLDERS);
    let mut streams = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = timeout(IDLE_MAX, connection.accept_bi()) => match accepted {
                Ok(Ok((send, recv))) => streams.push(server.answer(send, recv, &may_read)),
                Ok(Err(_)) => return,
                Err(_) if streams.is_empty() => return connection.close(0u32.into(), b"idle"),
                Err(_) => {}
            },
            Some(()) = streams.next() => {}
        }
    }
}

/// Serves one connection of a member until it ends.
pub(super) async fn serve(store: Store, limits: Limits, connection: Connection) {
    let server = Server::new(
        store,
        limits,
        EndpointId(*connection.remote_id().as_bytes()),
    );
    let server = Arc::new(server);
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept_bi() => {
                let Ok((send, recv)) = accepted else { return };
                let server = server.clone();
                tasks::spawn_in(&mut streams, async move {
                    server.answer(send, recv, |_| true).await
                });
            }
            Some(_) = streams.join_next() => {}
        }
    }
}

/// Server for one peer.
struct Server {
    store: Store,
    limits: Limits,
    peer: EndpointId,
    sent_bytes: Arc<AtomicU64>,
}

impl Server {
    fn new(store: Store, limits: Limits, peer: EndpointId) -> Self {
        let sent_bytes = limits.moved_bytes(Direction::Up).of(peer);
        Self {
            store,
            limits,
            peer,
            sent_bytes,
        }
    }

    async fn answer(
        &self,
        mut send: SendStream,
        mut recv: RecvStream,
        may_read: impl Fn(BlobHash) -> bool,
    ) {
        let Ok(Ok(request)) = timeout(REQUEST_TIMEOUT, recv.read_to_end(REQUEST_BYTES_MAX)).await
        else {
            return;
        };
        let Ok(request) = postcard::from_bytes(&request) else {
            return;
        };

        let answered = match request {
            Request::Get(request) if request.ranges.is_blob() => {
                let hash = BlobHash(*request.hash.as_bytes());
                if may_read(hash) {
                    self.send_ranges(&mut send, hash, request.ranges[0].clone())
                        .await
                } else {
                    Ok(())
                }
            }
            Request::Observe(request) => {
                let hash = BlobHash(*request.hash.as_bytes());
                if may_read(hash) {
                    self.send_present(&mut send, hash).await
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        };

        match answered {
            // For missing content, the stream ends without a byte. `finish` fails only on a closed stream, of which the
            // reader knows already.
            Ok(()) => drop(send.finish()),
            Err(error) => {
                tracing::debug!(peer = %self.peer.short(), %error, "failed to send content");
                let _ = send.reset(FAILED);
            }
        }
    }

    /// Sends ranges of a blob, with the hashes that prove them.
    async fn send_ranges(
        &self,
        send: &mut SendStream,
        hash: BlobHash,
        ranges: ChunkRanges,
    ) -> io::Result<()> {
        let held = self.store.held(hash);
        if held.ranges.is_empty() {
            return Ok(());
        }
        let mut reading = Reading::new(
            &self.store,
            Part {
                hash,
                bytes: held.bytes,
            },
            ranges,
            true,
        );
        let mut length = Some(Bytes::copy_from_slice(&held.bytes.to_le_bytes()));
        loop {
            let step = reading.next(STEP_BYTES).await;
            // The response begins with the blob's length. Send the length only once the first content is ready, because
            // it would otherwise take a packet of its own.
            if let Some(length) = length.take_if(|_| step.is_ok()) {
                self.send(send, length).await?;
            }
            match step {
                Ok(Some(step)) => self.send(send, step.bytes.into()).await?,
                Ok(None) => return Ok(()),
                Err(error) => {
                    if held.is_whole() {
                        tracing::error!(blob = %hash, %error, "failed to serve a blob: `blixard image verify` repairs it");
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Sends the list of ranges of a blob that are present.
    async fn send_present(&self, send: &mut SendStream, hash: BlobHash) -> io::Result<()> {
        let held = self.store.held(hash);
        let ranges = match held.ranges.boundaries().get(EDGES_MAX) {
            Some(edge) => &held.ranges & &ChunkRanges::from(..*edge),
            None => held.ranges,
        };
        let item = postcard::to_vec(&ObserveItem {
            size: held.bytes,
            ranges,
        })
        .map_err(io::Error::other)?;
        let message = postcard::to_vec(&(item.len() as u64)).map_err(io::Error::other)?;
        self.send(send, [message, item].concat().into()).await
    }

    /// Sends bytes as fast as the rate limits allow.
    async fn send(&self, to: &mut SendStream, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let is_limited = self.limits.is_limited(Direction::Up, self.peer);
            let most = if is_limited {
                LIMITED_STEP_BYTES
            } else {
                bytes.len()
            };
            let next = bytes.split_to(most.min(bytes.len()));
            self.limits
                .admit(Direction::Up, self.peer, next.len() as u64)
                .await;
            self.sent_bytes
                .fetch_add(next.len() as u64, Ordering::Relaxed);
            let taken = timeout(UNREAD_MAX, to.write_chunk(next)).await;
            taken
                .map_err(|_| io::Error::other("the reader stopped reading"))?
                .map_err(io::Error::other)?;
        }
        Ok(())
    }
}

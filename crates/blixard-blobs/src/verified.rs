//! Stream of a blob's content from some byte to its end, with its sender and receiver. It is for clients that may read
//! only this blob.
//!
//! Members request any ranges of any blob (`serve.rs`). Holders of a ticket get this stream instead: the requested
//! content, the hashes that prove it, and nothing else.

use std::io;
use std::time::Duration;

use bao_tree::io::fsm::{ResponseDecoder, ResponseDecoderNext};
use bao_tree::io::{BaoContentItem, DecodeError};
use bao_tree::{BaoTree, ChunkNum, ChunkRanges};
use blixard_core::{BlobHash, EndpointId, Part};
use bytes::Bytes;
use iroh_blobs::Hash;
use iroh_blobs::util::RecvStreamAsyncStreamReader;
use tokio::time::timeout;

use super::Images;
use super::limits::Direction;
use super::store::Reading;
use super::tree::GROUP;
use blixard_transport::{RecvStream, SendStream};

/// Unit of verification in bytes. A stream may begin at any multiple of it.
pub const PIECE_BYTES: u64 = 16 << 10;
/// Bytes that `Images::send` reads from the store at once. It calls `count` after each such step.
const STEP_BYTES: usize = 64 << 10;
/// Time limit for a reader to accept a piece. A link with 0.5 KiB/s is fast enough.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// Key under which all holders of a ticket share the limit on sent content. A queue for each client would be kept
/// forever, and clients can create any number of keys.
pub(super) const TICKET_HOLDERS: EndpointId = EndpointId([0; 32]);

/// Reason why a stream of content ended too soon.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The received content does not match the hash.
    #[error("the received content does not match the hash: {0}")]
    Wrong(String),
    /// The stream broke off.
    #[error("the stream was interrupted: {0}")]
    Lost(#[source] io::Error),
}

fn from_byte(from_bytes: u64) -> ChunkRanges {
    ChunkRanges::from(ChunkNum::full_chunks(from_bytes)..)
}

impl Images {
    /// Sends the content of a complete blob from a byte on, as fast as the rate limits allow. `from_bytes` is a
    /// multiple of [`PIECE_BYTES`]. Calls `count` with the number of content bytes of each step.
    ///
    /// # Errors
    /// When the blob is not complete or is damaged, or the reader has gone or accepts nothing for too long.
    pub async fn send(
        &self,
        hash: BlobHash,
        from_bytes: u64,
        to: &mut SendStream,
        count: impl Fn(u64),
    ) -> io::Result<()> {
        let Some(bytes) = self.complete_bytes(hash) else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the blob is not complete on this node",
            ));
        };
        let mut reading = Reading::new(
            &self.inner.store,
            Part { hash, bytes },
            from_byte(from_bytes),
            true,
        );
        while let Some(step) = reading.next(STEP_BYTES).await? {
            let mut bytes = Bytes::from(step.bytes);
            let content_bytes = step.content_bytes;
            while !bytes.is_empty() {
                let next = bytes.split_to(bytes.len().min(PIECE_BYTES as usize));
                self.inner
                    .limits
                    .admit(Direction::Up, TICKET_HOLDERS, next.len() as u64)
                    .await;
                match timeout(PIECE_TIMEOUT, to.write_chunk(next)).await {
                    Ok(written) => written.map_err(io::Error::other)?,
                    Err(_) => {
                        return Err(io::Error::new(
                            io::ErrorKind::TimedOut,
                            "the reader stopped reading",
                        ));
                    }
                }
            }
            count(content_bytes);
        }
        Ok(())
    }
}

/// Receiver for [`Images::send`].
pub struct BlobReceiver {
    decoder: Option<ResponseDecoder<RecvStreamAsyncStreamReader<RecvStream>>>,
}

impl BlobReceiver {
    /// Receives the content of a blob from a byte on, which is a multiple of [`PIECE_BYTES`] and less than the blob's
    /// length.
    pub fn new(blob: Part, from_bytes: u64, from: RecvStream) -> Self {
        let tree = BaoTree::new(blob.bytes, GROUP);
        let reader = RecvStreamAsyncStreamReader::new(from);
        let decoder = ResponseDecoder::new(
            Hash::from_bytes(blob.hash.0).into(),
            from_byte(from_bytes),
            tree,
            reader,
        );
        Self {
            decoder: Some(decoder),
        }
    }

    /// Returns the next piece in order, checked against the hash, or `None` after the last.
    ///
    /// # Errors
    /// When the stream breaks off or does not match the hash. Later calls return `None`.
    pub async fn next(&mut self) -> Result<Option<Bytes>, StreamError> {
        while let Some(decoder) = self.decoder.take() {
            let ResponseDecoderNext::More((rest, item)) = decoder.next().await else {
                break;
            };
            match item {
                Ok(BaoContentItem::Leaf(leaf)) => {
                    self.decoder = Some(rest);
                    return Ok(Some(leaf.data));
                }
                Ok(BaoContentItem::Parent(_)) => self.decoder = Some(rest),
                Err(
                    error @ (DecodeError::ParentHashMismatch(_) | DecodeError::LeafHashMismatch(_)),
                ) => {
                    return Err(StreamError::Wrong(error.to_string()));
                }
                Err(error) => return Err(StreamError::Lost(error.into())),
            }
        }
        Ok(None)
    }
}

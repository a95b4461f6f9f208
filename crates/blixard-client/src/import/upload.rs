//! Sends a file of this host to a node, which keeps it as a blob until an image uses it.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, bail};
use blixard_core::{BlobHash, ErrorCode};
use blixard_images::{Downloader, Event, ImageError, without_secrets};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

use super::{Fetcher, Importer, Step};

/// Bytes read at once from a file for an upload: large enough that reading costs little compared to sending.
const CHUNK_BYTES: usize = 256 << 10;

/// Content that is opened for an upload.
pub struct Upload {
    reader: Reader,
    /// Name for messages.
    name: String,
    /// Length, if it is known before reading.
    bytes_total: Option<u64>,
}

enum Reader {
    File(File),
    Stream(Box<dyn AsyncRead + Send + Unpin>),
}

impl Upload {
    /// Opens a file.
    pub async fn open(path: &Path) -> anyhow::Result<Self> {
        let name = path.display().to_string();
        if name.contains("://") && !path.exists() {
            let url = without_secrets(&name);
            let message = format!("{url} is a URL, and only a disk is downloaded");
            let error = ImageError::new(ErrorCode::InvalidRequest, message);
            bail!(error.next_step("download the file first"));
        }

        let file = tokio::fs::File::open(path).await;
        let file = file.with_context(|| format!("open {name}"))?;
        let metadata = file.metadata().await;
        let metadata = metadata.with_context(|| format!("open {name}"))?;
        if metadata.is_dir() {
            bail!("{name} is a directory: name the file in it that holds the disk or kernel");
        }

        // Virtual files, as in /proc, report a size of 0. Their size is known only after reading.
        let bytes_total = match metadata.len() {
            bytes if bytes > 0 && metadata.is_file() => Some(bytes),
            _ => None,
        };
        Ok(Self {
            reader: Reader::File(file.into_std().await),
            name,
            bytes_total,
        })
    }

    /// Opens a disk. Unpacks and converts a regular file first, if a node cannot use it as it is.
    pub async fn open_disk(path: &Path, downloader: &Downloader) -> anyhow::Result<Self> {
        match Self::open(path).await? {
            Self {
                reader: Reader::File(file),
                name,
                bytes_total: Some(_),
            } => {
                let fetcher = Fetcher::of_user(downloader.clone());
                let disk = fetcher.unpack(file, Some(path), &name).await?;
                Ok(Self::of_file(name, disk)?)
            }
            of_unknown_length => Ok(of_unknown_length),
        }
    }

    /// Takes an open regular file whose position is its start.
    pub fn of_file(name: String, file: File) -> io::Result<Self> {
        Ok(Self {
            name,
            bytes_total: Some(file.metadata()?.len()),
            reader: Reader::File(file),
        })
    }

    /// Takes content whose length is not known.
    pub fn of_stream(name: String, content: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Self {
            name,
            bytes_total: None,
            reader: Reader::Stream(Box::new(content)),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// Reason why reading stopped early. The error of a failed upload does not distinguish a read error on this host
/// from a lost node.
#[derive(Clone, Default)]
pub struct ReadFailure(Arc<Mutex<Option<io::Error>>>);

impl ReadFailure {
    /// Stores an error, and returns another of the same kind, which ends the upload.
    pub fn store(&self, error: io::Error) -> io::Error {
        let kind = error.kind();
        *self.0.lock() = Some(error);
        kind.into()
    }

    /// Returns the stored error, if there is one.
    pub fn take(&self) -> Option<io::Error> {
        self.0.lock().take()
    }
}

/// Counts the bytes of an upload, and reports them to the observer.
struct SentBytes {
    downloader: Downloader,
    name: String,
    bytes_done: AtomicU64,
    bytes_total: Option<u64>,
}

impl SentBytes {
    fn add(&self, bytes: usize) {
        let bytes = bytes as u64;
        self.downloader.tell(Event::Sending {
            name: &self.name,
            bytes_done: self.bytes_done.fetch_add(bytes, Ordering::Relaxed) + bytes,
            bytes_total: self.bytes_total,
        });
    }
}

impl Importer {
    /// Uploads content, and returns its hash. Empty content is an error.
    #[doc(hidden)]
    pub async fn upload(&self, upload: Upload) -> anyhow::Result<BlobHash> {
        let Upload {
            reader,
            name,
            bytes_total,
        } = upload;
        let sent = SentBytes {
            downloader: self.downloader.clone(),
            name: name.clone(),
            bytes_done: AtomicU64::new(0),
            bytes_total,
        };
        let _step = Step(&self.downloader);
        sent.add(0);

        // A node on this host reads a regular file itself.
        if let Reader::File(file) = &reader
            && bytes_total > Some(0)
            && let Some(blob) = self
                .client
                .offer_file(file, |bytes| sent.add(bytes))
                .await?
        {
            return Ok(blob.hash);
        }

        let failure = ReadFailure::default();
        let blob = self
            .client
            .upload(chunks_of(reader, sent, failure.clone()))
            .await;
        if let Some(error) = failure.take() {
            return Err(error).with_context(|| format!("read {name}"));
        }
        Ok(blob?.hash)
    }
}

fn chunks_of(
    reader: Reader,
    sent: SentBytes,
    failure: ReadFailure,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let reader: Box<dyn AsyncRead + Send + Unpin> = match reader {
        Reader::File(file) => Box::new(tokio::fs::File::from_std(file)),
        Reader::Stream(content) => content,
    };
    let mut chunks = ReaderStream::with_capacity(reader, CHUNK_BYTES);
    let mut is_first = true;
    futures::stream::poll_fn(move |context| {
        let next = std::task::ready!(chunks.poll_next_unpin(context));
        let is_empty = std::mem::take(&mut is_first) && next.is_none();
        std::task::Poll::Ready(match next {
            Some(Ok(chunk)) => {
                sent.add(chunk.len());
                Some(Ok(chunk))
            }
            Some(Err(error)) => Some(Err(failure.store(error))),
            None if is_empty => Some(Err(failure.store(io::Error::other("it is empty")))),
            None => None,
        })
    })
}

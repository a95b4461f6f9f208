//! Fetches a share with only its ticket: the client needs no node, and is not a member of the other cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::Part;
use tokio::sync::watch;
use tokio::time::timeout;

use super::listing::{Listing, ListingError, shown};
use super::staging::Staging;
pub use super::staging::StagingError;
use super::ticket::ShareTicket;
use super::wire::{Request, SharePart};
use blixard_blobs::{BlobReceiver, StreamError};
use blixard_runtime::backoff;
use blixard_runtime::tasks;
use blixard_transport::{Connection, Protocol, SecretKey, Transport, TransportConfig};

/// Bytes that are collected before they are written. A kill loses at most these and the bytes in transit.
const WRITE_BYTES: usize = 256 << 10;
/// Time without progress after which a fetch fails. A restart of the node takes less time.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(60);
/// Bounds of the backoff after a failure.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(200);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time limit for sending a request. It needs no round trip, so it takes long only if the node allows no more streams.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time without data on an open connection. A piece can take some seconds when a node with the lowest rate
/// limit serves as many clients as it can.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// Progress of a fetch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FetchProgress {
    /// Name of the share. Empty while it is not known.
    pub name: String,
    /// Number of files in the share.
    pub files: usize,
    /// Bytes that are received and verified.
    pub done_bytes: u64,
    /// Bytes that an earlier fetch has received.
    pub found_bytes: u64,
    /// Total bytes of the share.
    pub total_bytes: u64,
    /// Reason of the last failure, while the fetch waits for its next attempt.
    pub waits: Option<String>,
}

/// Result of a fetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// Path of the file or folder.
    pub path: PathBuf,
    /// True for a folder.
    pub is_folder: bool,
    /// Number of files.
    pub files: usize,
    /// Total bytes of all files.
    pub bytes: u64,
    /// Bytes of content that this run has received.
    pub received_bytes: u64,
    /// Path of the replaced folder, if it could not be removed.
    pub leftover: Option<PathBuf>,
}

/// Reason why a fetch failed. Verified content stays for the next attempt, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The node does not accept the ticket.
    #[error("the node refused the ticket: its share was stopped, has expired, or never existed")]
    Refused,
    /// The node could not be reached, or sent nothing for too long.
    #[error("no data arrived for {} s: {reason}", NO_PROGRESS_MAX.as_secs())]
    Unreachable {
        /// Failure of the last attempt.
        reason: String,
    },
    /// The received bytes do not match the hash in the ticket.
    #[error("the received content does not match the ticket: {0}")]
    Lie(String),
    /// The listing is not valid: it comes from an attacker or from a newer version.
    #[error("the share is not valid: {0}")]
    Listing(#[from] ListingError),
    /// The share has the name of a hidden file, and the caller gave no other name.
    #[error("the share is named {0:?}, like a hidden file, which programs may read automatically")]
    Hidden(String),
    /// The content cannot be written on this host.
    #[error(transparent)]
    Staging(#[from] StagingError),
    /// This host cannot open a socket or start a thread.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

/// Failure of one attempt.
enum AttemptError {
    /// Another attempt may succeed.
    Lost(String),
    /// No further attempt can succeed.
    Final(FetchError),
}

impl<E: Into<FetchError>> From<E> for AttemptError {
    fn from(error: E) -> Self {
        Self::Final(error.into())
    }
}

/// Fetches the share of a ticket to a path. Without a path, it goes to the current folder, under the name of the share.
/// The target appears in one step, when it is complete. An existing target is replaced only on request, and a folder
/// never by a file. A fetch that was interrupted or killed continues where it was when it is started again.
///
/// # Errors
/// See [`FetchError`].
pub async fn fetch(
    ticket: &ShareTicket,
    target: Option<&Path>,
    is_replacing: bool,
    progress: &watch::Sender<FetchProgress>,
) -> Result<Fetched, FetchError> {
    let bind = vec![([0, 0, 0, 0], 0).into(), ([0; 16], 0).into()];
    // A new key for each fetch, so that the other node does not learn the identity of the client.
    let transport = Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: true,
    })
    .await?;
    let fetched = fetch_over(&transport, ticket, target, is_replacing, progress).await;
    transport.close().await;
    fetched
}

/// Fetches a share over an existing endpoint.
pub(super) async fn fetch_over(
    transport: &Transport,
    ticket: &ShareTicket,
    target: Option<&Path>,
    is_replacing: bool,
    progress: &watch::Sender<FetchProgress>,
) -> Result<Fetched, FetchError> {
    transport.learn(&ticket.node);
    let fetch = Fetch {
        transport,
        ticket,
        progress,
    };
    let listing = Arc::new(fetch.listing().await?);
    let target = match target {
        Some(target) => target.to_owned(),
        None if listing.name.starts_with(b".") => {
            return Err(FetchError::Hidden(shown(&listing.name)));
        }
        None => PathBuf::from(shown(&listing.name)),
    };
    let hash = ticket.listing.hash;
    let copy = listing.clone();
    let opening = tasks::blocking(move || Staging::open(copy, hash, &target, is_replacing));
    let mut staging = opening.await.map_err(anyhow::Error::from)??;
    let found_bytes = staging.done_bytes();
    progress.send_replace(FetchProgress {
        name: shown(&listing.name),
        files: listing.files(),
        done_bytes: found_bytes,
        found_bytes,
        total_bytes: listing.bytes(),
        waits: None,
    });
    if let Some(content) = listing.content {
        let mut retry = RetryState::begin();
        while staging.done_bytes() < content.bytes {
            let before = staging.done_bytes();
            let (rest, received) = fetch.content(content, staging).await?;
            staging = rest;
            if let Err(failure) = received {
                retry
                    .after(failure, staging.done_bytes() > before, progress)
                    .await?;
            }
        }
    }
    let finishing = tasks::blocking(move || staging.finish(is_replacing));
    let (path, leftover) = finishing.await.map_err(anyhow::Error::from)??;
    Ok(Fetched {
        path,
        is_folder: listing.is_folder(),
        files: listing.files(),
        bytes: listing.bytes(),
        received_bytes: listing.bytes() - found_bytes,
        leftover,
    })
}

/// Backoff of a fetch, and the time since its last progress.
struct RetryState {
    failures: u32,
    since: Instant,
}

impl RetryState {
    fn begin() -> Self {
        Self {
            failures: 0,
            since: Instant::now(),
        }
    }

    /// Waits before the next attempt. Returns the error when no further attempt can succeed, or when there was no
    /// progress for too long.
    async fn after(
        &mut self,
        failure: AttemptError,
        has_progress: bool,
        progress: &watch::Sender<FetchProgress>,
    ) -> Result<(), FetchError> {
        let reason = match failure {
            AttemptError::Final(error) => return Err(error),
            AttemptError::Lost(reason) => reason,
        };
        if has_progress {
            *self = Self::begin();
        }
        if self.since.elapsed() >= NO_PROGRESS_MAX {
            return Err(FetchError::Unreachable { reason });
        }
        self.failures += 1;
        tracing::debug!(reason, failures = self.failures, "retrying a fetch");
        progress.send_modify(|progress| progress.waits = Some(reason));
        tokio::time::sleep(backoff::after(
            self.failures,
            RETRY_WAIT_MIN,
            RETRY_WAIT_MAX,
        ))
        .await;
        Ok(())
    }
}

struct Fetch<'a> {
    transport: &'a Transport,
    ticket: &'a ShareTicket,
    progress: &'a watch::Sender<FetchProgress>,
}

impl Fetch<'_> {
    async fn listing(&self) -> Result<Listing, FetchError> {
        let mut retry = RetryState::begin();
        loop {
            match self.try_listing().await {
                Ok(encoded) => return Ok(Listing::decode(&encoded)?),
                Err(failure) => retry.after(failure, false, self.progress).await?,
            }
        }
    }

    async fn try_listing(&self) -> Result<Vec<u8>, AttemptError> {
        let (connection, mut received) = self
            .request(SharePart::Listing, self.ticket.listing, 0)
            .await?;
        let mut encoded = Vec::new();
        while let Some(piece) = next(&connection, &mut received).await? {
            encoded.extend_from_slice(&piece);
        }
        Ok(encoded)
    }

    /// Receives the missing content. Always returns the staging, with the content that has arrived, also after a
    /// failure.
    async fn content(
        &self,
        content: Part,
        mut staging: Staging,
    ) -> Result<(Staging, Result<(), AttemptError>), FetchError> {
        let (connection, mut received) = match self
            .request(SharePart::Content, content, staging.done_bytes())
            .await
        {
            Ok(asked) => asked,
            Err(failure) => return Ok((staging, Err(failure))),
        };
        loop {
            let mut buffer = Vec::with_capacity(WRITE_BYTES);
            let mut ended = None;
            while buffer.len() < WRITE_BYTES && ended.is_none() {
                match next(&connection, &mut received).await {
                    Ok(Some(piece)) => buffer.extend_from_slice(&piece),
                    Ok(None) => ended = Some(Ok(())),
                    Err(failure) => ended = Some(Err(failure)),
                }
            }
            let writing = tasks::blocking(move || {
                let written = staging.write(&buffer);
                (staging, written)
            });
            let (rest, written) = writing.await.map_err(anyhow::Error::from)?;
            staging = rest;
            written?;
            let done_bytes = staging.done_bytes();
            self.progress.send_modify(|progress| {
                progress.done_bytes = done_bytes;
                progress.waits = None;
            });
            match ended {
                Some(Ok(())) if done_bytes < content.bytes => {
                    return Ok((
                        staging,
                        Err(AttemptError::Lost("the answer was too short".to_owned())),
                    ));
                }
                Some(ended) => return Ok((staging, ended)),
                None => {}
            }
        }
    }

    async fn request(
        &self,
        part: SharePart,
        blob: Part,
        from_bytes: u64,
    ) -> Result<(Connection, BlobReceiver), AttemptError> {
        let connected = self
            .transport
            .connect(self.ticket.node.endpoint, Protocol::Share)
            .await;
        let connection = connected.map_err(|error| AttemptError::Lost(error.to_string()))?;
        let asked = async {
            let (mut send, recv) = connection.open_bi().await?;
            let request = Request {
                secret: self.ticket.secret,
                part,
                from_bytes,
            };
            send.write_all(&request.encode()).await?;
            send.finish()?;
            anyhow::Ok(recv)
        };
        match timeout(REQUEST_TIMEOUT, asked).await {
            Ok(Ok(recv)) => Ok((connection, BlobReceiver::new(blob, from_bytes, recv))),
            Ok(Err(error)) => Err(connection_failure(&connection, format!("{error:#}"))),
            Err(_) => Err(close_silent(&connection, REQUEST_TIMEOUT)),
        }
    }
}

/// Returns the failure of a connection, which is final when the node refused the ticket.
fn connection_failure(connection: &Connection, reason: String) -> AttemptError {
    match blixard_transport::refusal(connection) {
        Some(_) => AttemptError::Final(FetchError::Refused),
        None => AttemptError::Lost(reason),
    }
}

/// Closes a connection on which no data arrived for this long, so that the next attempt opens a new one.
fn close_silent(connection: &Connection, silence: Duration) -> AttemptError {
    connection.close(0_u32.into(), b"no data arrived");
    AttemptError::Lost(format!("no data arrived for {} s", silence.as_secs()))
}

async fn next(
    connection: &Connection,
    received: &mut BlobReceiver,
) -> Result<Option<bytes::Bytes>, AttemptError> {
    match timeout(SILENCE_MAX, received.next()).await {
        Ok(Ok(piece)) => Ok(piece),
        Ok(Err(StreamError::Wrong(what))) => Err(AttemptError::Final(FetchError::Lie(what))),
        Ok(Err(error @ StreamError::Lost(_))) => {
            Err(connection_failure(connection, error.to_string()))
        }
        Err(_) => Err(close_silent(connection, SILENCE_MAX)),
    }
}

//! Tunnels: upgraded HTTP streams that carry one TCP connection between a client and a guest.
//!
//! ```text
//! program ── Socket ── client ── Stream ── node ── Stream ── the VM's node ── Socket ── QEMU
//! ```
//!
//! Each hop runs [`carry`]. Only `carry` passes a regular end of the stream on to the next hop: a [`Socket`] or
//! [`Stream`] that is dropped before its shutdown is reset. So a tunnel that is cut anywhere, even by the death of a
//! process, never looks complete.

mod pool;
mod socket;
mod stream;

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use pool::Pool;
pub use pool::PooledConnection;
pub use socket::Socket;
pub use stream::{Cut, Stream};
pub(crate) use stream::{Halves, RawStream};

/// Buffer for each direction.
const BUFFER_BYTES: usize = 32 << 10;
/// Time that the client gets to read the guest's last bytes before a reset discards them. Servers often say why they
/// close a connection.
const LAST_BYTES_TIME: Duration = Duration::from_millis(500);
/// After a write to one side has failed: longest time for which the bytes from that side are still passed on.
const DRAIN_TIME: Duration = Duration::from_secs(2);
/// The same for a side that has only stopped reading. That side may have sent a complete message to a slow reader.
const DRAIN_TIME_AFTER_LEAVING: Duration = Duration::from_secs(30);

/// Failure of a tunnel, by the side on which it began.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Broken {
    /// The side of the client failed.
    #[error(transparent)]
    Client(io::Error),
    /// The side of the guest failed.
    #[error(transparent)]
    Guest(io::Error),
}

/// Progress of a tunnel, in both directions.
#[derive(Debug, Default)]
pub struct Progress {
    from_client: Direction,
    from_guest: Direction,
}

impl Progress {
    /// Returns true when the guest has sent at least one byte.
    pub fn has_guest_answered(&self) -> bool {
        self.from_guest.has_bytes.get().is_some()
    }

    /// Returns true when the client has sent all its bytes.
    pub fn has_client_ended(&self) -> bool {
        self.from_client.ended.is_cancelled()
    }
}

#[derive(Debug, Default)]
struct Direction {
    /// Set when the source has sent its first byte.
    has_bytes: OnceLock<()>,
    /// Cancelled when the regular end of the source has been passed on to the target.
    ended: CancellationToken,
    /// Set when a write to the source of this direction has failed. A socket reports a reset only once, so its next read
    /// looks like a regular end.
    has_source_failed: OnceLock<()>,
}

/// Failure of one direction.
enum Failed {
    Source(io::Error),
    /// The target has failed. The opposite direction gets this much time to deliver what the target has already sent.
    Target(io::Error, Duration),
}

/// Copies bytes both ways until both directions have ended. A slow reader slows its sender down, for any time.
///
/// `check_end` runs when the guest's bytes end. If it returns an error, that end counts as a failure of the guest's
/// side.
///
/// # Errors
/// When a side fails. The caller then drops both, which resets them.
pub async fn carry(
    client: impl AsyncRead + AsyncWrite,
    guest: impl AsyncRead + AsyncWrite,
    progress: &Progress,
    check_end: impl Future<Output = io::Result<()>>,
) -> Result<(), Broken> {
    let (from_client, mut to_client) = tokio::io::split(client);
    let (from_guest, mut to_guest) = tokio::io::split(guest);
    let Progress {
        from_client: up,
        from_guest: down,
    } = progress;
    let mut last_answer = None;

    let result = {
        let mut last_question = None;
        let is_regular = std::future::ready(Ok(()));
        let sending = pass(
            from_client,
            &mut to_guest,
            up,
            down,
            &mut last_question,
            is_regular,
        );
        let receiving = pass(
            from_guest,
            &mut to_client,
            down,
            up,
            &mut last_answer,
            check_end,
        );
        let sending = async { blame(sending.await, down, Broken::Client, Broken::Guest).await };
        let receiving = async { blame(receiving.await, up, Broken::Guest, Broken::Client).await };
        tokio::try_join!(sending, receiving)
    };

    if let (Err(Broken::Guest(_)), Some(at)) = (&result, last_answer) {
        sleep_until(at + LAST_BYTES_TIME).await;
    }
    result.map(drop)
}

/// Attributes the failure of one direction to the client or the guest. After a failure of the target, first waits a
/// limited time for the opposite direction to end.
async fn blame(
    passed: Result<(), Failed>,
    opposite: &Direction,
    source: fn(io::Error) -> Broken,
    target: fn(io::Error) -> Broken,
) -> Result<(), Broken> {
    match passed {
        Ok(()) => Ok(()),
        Err(Failed::Source(error)) => Err(source(error)),
        Err(Failed::Target(error, drain_time)) => {
            let _ = timeout(drain_time, opposite.ended.cancelled()).await;
            Err(target(error))
        }
    }
}

/// Copies one direction, and passes its regular end on.
async fn pass(
    mut source: impl AsyncRead + Unpin,
    target: &mut (impl AsyncWrite + Unpin),
    direction: &Direction,
    opposite: &Direction,
    last_write: &mut Option<Instant>,
    check_end: impl Future<Output = io::Result<()>>,
) -> Result<(), Failed> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = tokio::select! {
            biased;
            len = source.read(&mut buffer) => len.map_err(Failed::Source)?,
            // Do not wait only for the source to end: a guest without a network never closes its side.
            error = reader_left(target) => return Err(Failed::Target(error, DRAIN_TIME_AFTER_LEAVING)),
        };
        if len == 0 {
            break;
        }
        let _ = direction.has_bytes.set(());
        if let Err(error) = target.write_all(&buffer[..len]).await {
            let _ = opposite.has_source_failed.set(());
            return Err(Failed::Target(error, DRAIN_TIME));
        }
        *last_write = Some(Instant::now());
    }

    if direction.has_source_failed.get().is_some() {
        return Err(Failed::Source(io::ErrorKind::ConnectionReset.into()));
    }
    check_end.await.map_err(Failed::Source)?;
    // The shutdown fails only if the target is closed. The opposite direction reports that, unless it has already ended
    // regularly.
    let _ = target.shutdown().await;
    direction.ended.cancel();
    Ok(())
}

/// Waits until the reader of a stream has left. A [`Stream`] reports that as the error of a flush, and wakes the task
/// that flushed last.
async fn reader_left(stream: &mut (impl AsyncWrite + Unpin)) -> io::Error {
    let flush = std::future::poll_fn(|cx| match Pin::new(&mut *stream).poll_flush(cx) {
        Poll::Ready(Err(error)) => Poll::Ready(error),
        Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
    });
    flush.await
}

#[cfg(test)]
mod tests;

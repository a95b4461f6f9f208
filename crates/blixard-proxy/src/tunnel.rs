//! Copies bytes between a client and a backend, for WebSockets and for passthrough. An idle tunnel holds no buffer.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, split};
use tokio::time::timeout;

/// The content of a full TLS record.
const CHUNK_BYTES: usize = 16 << 10;

/// Copies in both directions, until both have ended or one fails.
///
/// When one side has closed, the other may continue as long as it is not quiet for `half_closed_idle`.
pub(crate) async fn relay(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    half_closed_idle: Duration,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    let (from_backend, to_backend) = split(backend);
    let has_copied = AtomicBool::new(false);
    let mut upstream = pin!(copy(from_client, to_backend, &has_copied));
    let mut downstream = pin!(copy(from_backend, to_client, &has_copied));

    tokio::select! {
        result = &mut upstream => {
            result?;
            finish(downstream, &has_copied, half_closed_idle).await
        }
        result = &mut downstream => {
            result?;
            finish(upstream, &has_copied, half_closed_idle).await
        }
    }
}

/// Waits for the remaining direction. Keepalive cannot end it, because no task reads from the closed side any more.
async fn finish(
    mut copying: Pin<&mut impl Future<Output = io::Result<()>>>,
    has_copied: &AtomicBool,
    idle: Duration,
) -> io::Result<()> {
    loop {
        has_copied.store(false, Ordering::Relaxed);
        match timeout(idle, &mut copying).await {
            Ok(result) => return result,
            Err(_) if has_copied.load(Ordering::Relaxed) => {}
            Err(elapsed) => return Err(elapsed.into()),
        }
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    has_copied: &AtomicBool,
) -> io::Result<()> {
    loop {
        let chunk = read_chunk(&mut from).await?;
        if chunk.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(&chunk).await?;
        to.flush().await?;
        has_copied.store(true, Ordering::Relaxed);
    }
}

/// Reads the next bytes, or none at the end. The buffer is on the stack, and exists only during a poll.
async fn read_chunk(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    poll_fn(|context| {
        let mut space = [MaybeUninit::uninit(); CHUNK_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut *from).poll_read(context, &mut buffer))?;
        Ok(buffer.filled().to_vec()).into()
    })
    .await
}

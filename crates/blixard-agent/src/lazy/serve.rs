//! Serves one disk to one hypervisor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_runtime::tasks;
use tokio::io::BufReader;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

use super::ReadStats;
use super::nbd::{self, NbdError, Request};
use blixard_blobs::PartialBlob;

/// Maximum concurrent connections. A hypervisor has one, and opens another when it considers the first one lost.
const CONNECTIONS_MAX: usize = 4;
/// Maximum concurrent reads on one connection, as many as QEMU sends. The next request is read once one of them is
/// answered. Together with the maximum length of a read, this limits the memory of a connection.
const READS_MAX: usize = 16;
/// Unit in which hypervisors count the length of disks.
const SECTOR_BYTES: u64 = 512;
/// Pause after a connection could not be accepted, for example because this process has too many open files.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(200);

/// Accepts connections and serves the disk on them.
pub(super) async fn accept(
    listener: UnixListener,
    disk: Arc<PartialBlob>,
    stats: ReadStats,
    read_timeout: Duration,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let disk = disk.clone();
                    let stats = stats.clone();
                    tasks::spawn_in(&mut connections, async move {
                        if let Err(error) = serve(stream, disk, stats, read_timeout).await {
                            tracing::debug!(%error, "a hypervisor's connection to its disk ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept the connection of a hypervisor to its disk");
                    tokio::time::sleep(ACCEPT_RETRY_WAIT).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve(
    mut stream: UnixStream,
    disk: Arc<PartialBlob>,
    stats: ReadStats,
    read_timeout: Duration,
) -> std::io::Result<()> {
    // A file may end within a sector, but a disk has only whole ones.
    let export_bytes = disk.bytes().next_multiple_of(SECTOR_BYTES);
    if !nbd::handshake(&mut stream, export_bytes).await? {
        return Ok(());
    }
    let (requests, replies) = stream.into_split();
    let mut requests = BufReader::new(requests);
    let replies = Arc::new(Mutex::new(replies));
    let read_slots = Arc::new(Semaphore::new(READS_MAX));
    // The reads end with the connection.
    let mut reads = JoinSet::new();
    while let Some(request) = nbd::read_request(&mut requests).await? {
        while reads.try_join_next().is_some() {}
        match request {
            Request::Read {
                cookie,
                offset,
                length,
            } => {
                stats.record_read(
                    offset.min(disk.bytes())
                        ..offset.saturating_add(length.into()).min(disk.bytes()),
                );
                let slot = read_slots
                    .clone()
                    .acquire_owned()
                    .await
                    .map_err(std::io::Error::other)?;
                let disk = disk.clone();
                let stats = stats.clone();
                let replies = replies.clone();
                tasks::spawn_in(&mut reads, async move {
                    answer(
                        &disk,
                        &stats,
                        &replies,
                        (cookie, offset, length),
                        export_bytes,
                        read_timeout,
                    )
                    .await;
                    drop(slot);
                });
            }
            Request::Refused { cookie } => {
                nbd::reply(&mut *replies.lock().await, cookie, Err(NbdError::Invalid)).await?;
            }
            Request::Disconnect => break,
        }
    }
    Ok(())
}

async fn answer(
    disk: &PartialBlob,
    stats: &ReadStats,
    replies: &Mutex<OwnedWriteHalf>,
    (cookie, offset, length): (u64, u64, u32),
    export_bytes: u64,
    read_timeout: Duration,
) {
    let content = match offset
        .checked_add(u64::from(length))
        .filter(|end| *end <= export_bytes)
    {
        None => Err(NbdError::Invalid),
        Some(end) => {
            let range = offset.min(disk.bytes())..end.min(disk.bytes());
            let is_present = disk.has(&range);
            let begun = Instant::now();
            let read = disk.read(range, read_timeout).await;
            stats.count(is_present, read.is_ok(), begun.elapsed());
            let read = read.map(|mut content| {
                content.resize(length as usize, 0);
                content
            });
            read.map_err(|error| {
                tracing::warn!(%error, "content for a guest is not available; the guest gets a disk error");
                NbdError::Io
            })
        }
    };
    let content = content.as_deref().map_err(|error| *error);
    // If the client has disconnected, the loop that reads its requests detects that.
    let _ = nbd::reply(&mut *replies.lock().await, cookie, content).await;
}

//! Serves a read-only disk to one hypervisor, over NBD on a socket of this host.

mod protocol;

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_runtime::tasks::{self, TaskGuard};
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

pub use protocol::answer_with_errors;
use protocol::{NbdError, Request};

/// Maximum concurrent connections. A hypervisor has one, and opens another when it considers the first one lost.
const CONNECTIONS_MAX: usize = 4;
/// Maximum concurrent reads on one connection, as many as QEMU sends. The next request is read once one of them is
/// answered. Together with the maximum length of a read, this limits the memory of a connection.
const READS_MAX: usize = 16;
/// Unit in which hypervisors count the length of disks.
const SECTOR_BYTES: u64 = 512;
/// Pause after a connection could not be accepted, for example because this process has too many open files.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(200);

/// Creates a folder with exactly this mode.
///
/// # Errors
/// When its parent cannot be written to.
pub fn create_folder(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    // The mode of an existing folder is not changed above, and a strict umask restricts the mode of a new one.
    std::fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Removes a folder of sockets, if it exists.
///
/// # Errors
/// When it cannot be written to.
pub fn remove_folder(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Serves a file of this length on a socket in a folder, until the guard is dropped. Each user who can enter the folder
/// can connect.
///
/// `read` is called in the order of the requests, with a range of the file. It returns the bytes, or `None` for an
/// error.
///
/// # Errors
/// When the socket cannot be created.
pub fn serve<Read, Content>(
    folder: &Path,
    socket: &str,
    file_bytes: u64,
    read: Read,
) -> io::Result<TaskGuard>
where
    Read: Fn(Range<u64>) -> Content + Clone + Send + 'static,
    Content: Future<Output = Option<Vec<u8>>> + Send + 'static,
{
    let listener = listen(folder, socket)?;
    Ok(tasks::spawn_tied(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => {
                        let served = serve_connection(stream, file_bytes, read.clone());
                        tasks::spawn_in(&mut connections, async move {
                            if let Err(error) = served.await {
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
    }))
}

/// Listens on a socket in a folder. The address of a socket holds only 107 bytes, and the path of a data directory may
/// be longer. So the address leads through a descriptor of the folder.
fn listen(folder: &Path, name: &str) -> io::Result<UnixListener> {
    let socket = folder.join(name);
    match std::fs::remove_file(&socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let dir = File::open(folder)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()))?;
    std::fs::set_permissions(&socket, Permissions::from_mode(0o666))?;
    Ok(listener)
}

async fn serve_connection<Content>(
    mut stream: UnixStream,
    file_bytes: u64,
    read: impl Fn(Range<u64>) -> Content,
) -> io::Result<()>
where
    Content: Future<Output = Option<Vec<u8>>> + Send + 'static,
{
    // A file may end within a sector, but a disk has only whole ones.
    let export_bytes = file_bytes.next_multiple_of(SECTOR_BYTES);
    if !protocol::handshake(&mut stream, export_bytes).await? {
        return Ok(());
    }
    let (requests, replies) = stream.into_split();
    let mut requests = BufReader::new(requests);
    let replies = Arc::new(Mutex::new(replies));
    let read_slots = Arc::new(Semaphore::new(READS_MAX));
    // The reads end with the connection.
    let mut reads = JoinSet::new();

    while let Some(request) = protocol::read_request(&mut requests).await? {
        while reads.try_join_next().is_some() {}
        let (cookie, offset, length) = match request {
            Request::Read {
                cookie,
                offset,
                length,
            } if offset.saturating_add(length.into()) <= export_bytes => (cookie, offset, length),
            Request::Read { cookie, .. } | Request::Refused { cookie } => {
                let replies = &mut *replies.lock().await;
                protocol::reply(replies, cookie, Err(NbdError::Invalid)).await?;
                continue;
            }
            Request::Disconnect => break,
        };

        let end = offset + u64::from(length);
        let content = read(offset.min(file_bytes)..end.min(file_bytes));
        let slot = read_slots.clone().acquire_owned().await;
        let slot = slot.map_err(io::Error::other)?;
        let replies = replies.clone();
        tasks::spawn_in(&mut reads, async move {
            let mut content = content.await;
            if let Some(content) = &mut content {
                content.resize(length as usize, 0);
            }
            let content = content.as_deref().ok_or(NbdError::Io);
            // If the client has disconnected, the loop that reads its requests detects that.
            let _ = protocol::reply(&mut *replies.lock().await, cookie, content).await;
            drop(slot);
        });
    }
    Ok(())
}

//! Passes the writes of a guest to the node, and holds its flushes until a replica has those writes.
//!
//! The guard does this, and not the node, because QEMU must get its answers also while the node restarts.
//!
//! ```text
//! mod.rs   the threads: one listens on `writes.sock`, one reads the log of each disk, and two serve the stream
//! nbd.rs   reads the log of one disk
//! ```
//!
//! `stream/write_log.rs` of the core decides which request waits.
//!
//! No thread here waits for a disk, and none waits for anything while it has the lock. So the thread for the lease can
//! take that lock.

mod nbd;

use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::StreamId;
use blixard_core::stream::{Connection, IoResult, Log, ORDER_BYTES, Order, WRITE_BYTES_MAX};
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::{Condvar, Mutex};
use rustix::net::SendFlags;

use crate::write_log::{LogRequest, LogResponse, read_line, write_line};
use nbd::LogReader;
pub(crate) use nbd::changed_ranges;

/// Time limit for the request that begins a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Wait after a failed `accept`, as when the guard has too many open files.
const ACCEPT_RETRY_WAIT: Duration = Duration::from_millis(100);
/// Most requests that wait. QEMU sends at most 16 at a time for each of nine disks.
const WAITING_MAX: usize = 160;
/// Buffer for QEMU's requests. A short write arrives in one system call, and a long one bypasses the buffer.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// Request of QEMU that has not been answered.
struct Unanswered {
    socket: Arc<UnixStream>,
    cookie: [u8; 8],
}

/// Handle of the write log. Clones share their state.
#[derive(Clone)]
pub(super) struct WriteLog(Arc<Shared>);

struct Shared {
    log: Mutex<Log<Unanswered>>,
    /// Wakes the thread that sends the stream.
    has_changed: Condvar,
}

impl Unanswered {
    fn answer(self, result: IoResult) {
        let reply = nbd::reply(self.cookie, result);
        // The replies to all requests that may wait fit into the buffer of the socket.
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        if rustix::net::send(&*self.socket, &reply, flags) != Ok(reply.len()) {
            let _ = self.socket.shutdown(Shutdown::Both);
        }
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(work).map(drop)
}

impl WriteLog {
    /// Listens on a socket. The log costs the guest nothing until the node gives QEMU a connection.
    pub(super) fn listen(path: &str) -> io::Result<Self> {
        let listener = UnixListener::bind(path)?;
        let write_log = Self(Arc::new(Shared {
            log: Mutex::new(Log::default()),
            has_changed: Condvar::new(),
        }));
        let server = write_log.clone();
        spawn("write-log", move || server.accept(&listener))?;
        Ok(write_log)
    }

    /// Begins or ends the refusal of all requests that would wait. QEMU could otherwise not pause the guest.
    pub(super) fn set_refusing(&self, is_refusing: bool) {
        self.change(|log| log.set_refusing(is_refusing));
    }

    /// Returns true if a refusal may be the cause of an I/O error.
    pub(super) fn may_have_refused(&self) -> bool {
        self.0.log.lock().may_have_refused()
    }

    /// Changes the log, and sends the answers that are due then.
    fn change<T>(&self, change: impl FnOnce(&mut Log<Unanswered>) -> T) -> T {
        let mut log = self.0.log.lock();
        let result = change(&mut log);
        answer_due(&mut log);
        self.0.has_changed.notify_all();
        result
    }

    fn accept(&self, listener: &UnixListener) {
        for connection in 0..u64::MAX {
            match listener.accept() {
                // The node learns of a failure from the end of its connection.
                Ok((socket, _)) => drop(self.begin(connection, socket)),
                Err(_) => std::thread::sleep(ACCEPT_RETRY_WAIT),
            }
        }
    }

    /// Answers the request that begins a connection.
    fn begin(&self, connection: Connection, socket: UnixStream) -> io::Result<()> {
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let request = read_line(&mut &socket)?;
        socket.set_read_timeout(None)?;

        let response: LogResponse = self.change(|log| {
            match &request {
                LogRequest::Open { stream, disks } => log.open(*stream, disks)?,
                LogRequest::Release { stream } => log.release(*stream),
                LogRequest::Status | LogRequest::Serve { .. } => {}
            }
            Ok(log.status())
        });
        let answered = write_line(&socket, &response);

        let socket = Arc::new(socket);
        match request {
            LogRequest::Serve { disk } => {
                answered?;
                let server = self.clone();
                spawn("disk-log", move || {
                    // QEMU reports the end of its connection as an I/O error, unless it has ended it itself.
                    let _ = server.read_disk(connection, disk, &socket);
                    let _ = socket.shutdown(Shutdown::Both);
                    server.change(|log| log.remove_disk(connection));
                })
            }
            LogRequest::Open { stream, .. } if response.is_ok() => {
                let started = answered.and_then(|()| self.start_stream(stream, &socket));
                if started.is_err() {
                    self.end_stream(stream, &socket);
                }
                started
            }
            _ => answered,
        }
    }

    fn read_disk(
        &self,
        connection: Connection,
        disk: String,
        socket: &Arc<UnixStream>,
    ) -> io::Result<()> {
        // The disk is added first, because the node may open a stream as soon as QEMU has the last reply.
        self.change(|log| log.add_disk(connection, disk));
        nbd::handshake(&**socket)?;

        let mut reader = LogReader::new(BufReader::with_capacity(READ_BUFFER_BYTES, &**socket));
        while let Some(request) = reader.next()? {
            let unanswered = Unanswered {
                socket: socket.clone(),
                cookie: request.cookie,
            };
            let Some(change) = request.change else {
                unanswered.answer(IoResult::Done);
                continue;
            };
            self.change(|log| {
                if log.waiting_count() >= WAITING_MAX {
                    return Err(io::Error::other("QEMU has sent too many requests"));
                }
                log.add(connection, change, unanswered);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn start_stream(&self, stream: StreamId, socket: &Arc<UnixStream>) -> io::Result<()> {
        // The default buffer takes only one long entry. A smaller buffer than this is slower, but works.
        let _ = setsockopt(&**socket, sockopt::SndBuf, &(8 * WRITE_BYTES_MAX));

        let sender = self.clone();
        let entries = socket.clone();
        spawn("stream-out", move || {
            let _ = sender.send_entries(stream, &entries);
            sender.end_stream(stream, &entries);
        })?;
        let receiver = self.clone();
        let orders = socket.clone();
        spawn("stream-in", move || {
            let _ = receiver.read_orders(stream, &orders);
            receiver.end_stream(stream, &orders);
        })
    }

    /// Ends both threads of a stream. The node learns of that from the end of its connection.
    fn end_stream(&self, stream: StreamId, socket: &UnixStream) {
        self.change(|log| log.disconnect(stream));
        let _ = socket.shutdown(Shutdown::Both);
    }

    fn send_entries(&self, stream: StreamId, mut socket: &UnixStream) -> io::Result<()> {
        while let Some(entry) = self.next_entry(stream) {
            socket.write_all(&entry)?;
        }
        Ok(())
    }

    /// Waits for the next entry of a stream. Returns `None` at its end.
    fn next_entry(&self, stream: StreamId) -> Option<Vec<u8>> {
        let mut log = self.0.log.lock();
        while log.is_connected(stream) {
            if let Some(entry) = log.take_unsent(stream) {
                answer_due(&mut log);
                return Some(entry);
            }
            self.0.has_changed.wait(&mut log);
        }
        None
    }

    fn read_orders(&self, stream: StreamId, mut socket: &UnixStream) -> io::Result<()> {
        loop {
            let mut bytes = [0; ORDER_BYTES];
            socket.read_exact(&mut bytes)?;
            let order = Order::decode(bytes).map_err(io::Error::other)?;
            self.change(|log| log.obey(stream, order));
        }
    }
}

fn answer_due(log: &mut Log<Unanswered>) {
    for (request, result) in log.take_answers() {
        request.answer(result);
    }
}

//! Gets connections to backends from the router. One thread makes the blocking calls, one at a time.

use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use blixard_hypervisor::router::{BackendRequest, receive, send};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::failure::Failure;
use crate::listeners::set_connection_options;

/// Length of the queue. Further callers wait, in the order of their arrival.
const QUEUED_CALLS_MAX: usize = 256;

type SharedStream = Arc<Mutex<Option<Arc<UnixStream>>>>;

pub(crate) struct RouterLink {
    stream: SharedStream,
    queue: mpsc::Sender<Call>,
}

struct Call {
    request: BackendRequest,
    reply: oneshot::Sender<Result<OwnedFd, Failure>>,
}

impl RouterLink {
    /// Starts the thread, which ends when the link is dropped.
    pub(crate) fn start() -> io::Result<Self> {
        let stream = SharedStream::default();
        let (queue, calls) = mpsc::channel(QUEUED_CALLS_MAX);
        let shared = stream.clone();
        std::thread::Builder::new()
            .name("router".into())
            .spawn(move || make_calls(&shared, calls))?;
        Ok(Self { stream, queue })
    }

    /// Uses this connection to the router from now on.
    pub(crate) fn replace(&self, stream: UnixStream) {
        *self.stream.lock() = Some(Arc::new(stream));
    }

    pub(crate) fn is_connected(&self) -> bool {
        let Some(stream) = self.stream.lock().clone() else {
            return false;
        };
        // Without requested events, `poll` reports only errors and a closed connection.
        let mut watched = [PollFd::new(stream.as_fd(), PollFlags::empty())];
        poll(&mut watched, PollTimeout::ZERO) != Ok(1)
    }

    /// Returns an established connection. The caller sets the time limit.
    pub(crate) async fn connect(&self, request: BackendRequest) -> Result<TcpStream, Failure> {
        let (reply, answer) = oneshot::channel();
        let call = Call { request, reply };
        self.queue.send(call).await.map_err(|_| Failure::NoRouter)?;
        let socket = answer.await.map_err(|_| Failure::NoRouter)??;

        established(socket)
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable => Failure::Silent,
                _ => Failure::Refused,
            })
    }
}

async fn established(socket: OwnedFd) -> io::Result<TcpStream> {
    let socket = TcpStream::from_std(socket.into())?;
    socket.writable().await?;
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    // This fails for a socket whose error the router's own `connect` has already taken.
    socket.peer_addr()?;
    set_connection_options(&socket)?;
    Ok(socket)
}

fn make_calls(shared: &SharedStream, mut calls: mpsc::Receiver<Call>) {
    while let Some(call) = calls.blocking_recv() {
        if call.reply.is_closed() {
            continue;
        }
        let stream = shared.lock().clone();
        let result = match stream {
            Some(stream) => request_socket(&stream, &call.request),
            None => Err(Failure::NoRouter),
        };
        // If the caller has gone meanwhile, this closes the socket.
        let _ = call.reply.send(result);
    }
}

fn request_socket(stream: &UnixStream, request: &BackendRequest) -> Result<OwnedFd, Failure> {
    match send(stream, request, &[]).and_then(|()| receive::<Result<(), String>>(stream)) {
        // The kernel leaves the descriptor out if this process has too many open files.
        Ok((Ok(()), mut descriptors)) => descriptors.pop().ok_or(Failure::NoSockets),
        Ok((Err(_), _)) => Err(Failure::Refused),
        Err(_) => {
            // A late answer would give the next caller a socket to another VM. The node passes a new connection.
            let _ = stream.shutdown(Shutdown::Both);
            Err(Failure::NoRouter)
        }
    }
}

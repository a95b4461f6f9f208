//! A TCP connection whose writes wait for the budget of its server (`budget.rs`).
//!
//! It lies below TLS and below the tunnel of a proxy, so it sees the same bytes as the kernel. It needs no privilege,
//! and works with any congestion control of the kernel. Only Linux reports the state of a socket; elsewhere no write
//! waits.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use blixard_runtime::congestion::Drains;
use blixard_runtime::tasks;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::budget::{Budget, FlowId, TICK};
use super::flow::TcpState;

/// The servers to which this process has connections, by name and port. Servers behind the same bottleneck have
/// separate budgets, but see the same delay, and so share that link.
static SERVERS: Mutex<BTreeMap<String, Weak<Mutex<Server>>>> = Mutex::new(BTreeMap::new());

/// All connections to one server.
struct Server {
    budget: Budget,
    /// A second descriptor of each connection, from which the ticks read its state.
    sockets: BTreeMap<FlowId, OwnedFd>,
    wakers: BTreeMap<FlowId, Waker>,
    /// True while a task runs the ticks.
    is_ticking: bool,
}

pub(super) struct Socket {
    stream: TcpStream,
    /// `None` if the kernel does not report the state of the socket.
    member: Option<(Arc<Mutex<Server>>, FlowId)>,
}

fn server_named(name: &str) -> Arc<Mutex<Server>> {
    let mut servers = SERVERS.lock();
    if let Some(server) = servers.get(name).and_then(Weak::upgrade) {
        return server;
    }
    let server = Arc::new(Mutex::new(Server {
        budget: Budget::new(Instant::now(), Drains::of_process()),
        sockets: BTreeMap::new(),
        wakers: BTreeMap::new(),
        is_ticking: false,
    }));
    servers.retain(|_, server| server.strong_count() > 0);
    servers.insert(name.to_owned(), Arc::downgrade(&server));
    server
}

impl Server {
    /// Reads the busy sockets, and wakes the connections that may write.
    fn tick(&mut self) {
        for id in self.budget.busy_flows() {
            if let Some(state) = read_state(self.sockets[&id].as_fd()) {
                self.budget.observe(Instant::now(), id, &state);
            }
        }
        for id in self.budget.grant(Instant::now()) {
            if let Some(waker) = self.wakers.remove(&id) {
                waker.wake();
            }
        }
    }
}

/// Runs the ticks of a server until it is idle.
async fn run_ticks(server: Arc<Mutex<Server>>) {
    loop {
        tokio::time::sleep(TICK).await;
        let mut server = server.lock();
        server.tick();
        if server.budget.is_idle() {
            server.is_ticking = false;
            return;
        }
    }
}

impl Socket {
    /// Adds a connection that has written nothing yet to the budget of a server.
    pub(super) fn new(stream: TcpStream, server_name: &str) -> io::Result<Self> {
        let Some(state) = read_state(stream.as_fd()) else {
            return Ok(Self {
                stream,
                member: None,
            });
        };
        let descriptor = stream.as_fd().try_clone_to_owned()?;
        let shared = server_named(server_name);
        let mut server = shared.lock();
        let id = server.budget.open(Instant::now(), &state);
        server.sockets.insert(id, descriptor);
        drop(server);
        Ok(Self {
            stream,
            member: Some((shared, id)),
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some((server, id)) = &self.member {
            let mut server = server.lock();
            server.budget.close(*id);
            server.sockets.remove(id);
            server.wakers.remove(id);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, member } = self.get_mut();
        let Some((shared, id)) = member else {
            return Pin::new(stream).poll_write_vectored(context, slices);
        };
        ready!(stream.poll_write_ready(context))?;

        // The lock covers the write, which does not block. Otherwise a tick could see bytes that are not recorded yet.
        let mut server = shared.lock();
        if !std::mem::replace(&mut server.is_ticking, true) {
            tasks::spawn(run_ticks(shared.clone()));
        }
        let now = Instant::now();
        let wanted = slices.iter().map(|slice| slice.len() as u64).sum();
        let Some(allowed) = server.budget.request(now, *id, wanted) else {
            server.wakers.insert(*id, context.waker().clone());
            return Poll::Pending;
        };
        let slices = first_bytes(slices, allowed as usize);
        let written = ready!(Pin::new(stream).poll_write_vectored(context, &slices))?;
        server.budget.written(now, *id, written as u64);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn first_bytes<'a>(slices: &'a [IoSlice<'_>], mut count: usize) -> Vec<IoSlice<'a>> {
    let mut first = Vec::with_capacity(slices.len());
    for slice in slices {
        let length = slice.len().min(count);
        first.push(IoSlice::new(&slice[..length]));
        count -= length;
    }
    first
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no package that we use wraps TCP_INFO")]
fn read_state(socket: BorrowedFd<'_>) -> Option<TcpState> {
    use std::os::fd::AsRawFd;
    use std::time::Duration;

    use nix::libc;

    // SAFETY: the struct has only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes to `info`.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if status != 0 || length as usize <= std::mem::offset_of!(libc::tcp_info, tcpi_min_rtt) {
        return None;
    }

    // Before the first measurement, the shortest round trip has the highest possible value.
    let shortest_us = info.tcpi_min_rtt.min(info.tcpi_rtt);
    Some(TcpState {
        // The kernel counts the SYN as a byte.
        acknowledged_bytes: info.tcpi_bytes_acked.checked_sub(1)?,
        unsent_bytes: info.tcpi_notsent_bytes.into(),
        segment_bytes: info.tcpi_snd_mss.into(),
        smoothed_round_trip: Duration::from_micros(info.tcpi_rtt.into()),
        shortest_round_trip: Duration::from_micros(shortest_us.into()),
        has_gap: info.tcpi_sacked > 0,
        is_stalled: info.tcpi_retransmits > 0,
    })
}

#[cfg(not(target_os = "linux"))]
fn read_state(_: BorrowedFd<'_>) -> Option<TcpState> {
    None
}

#[cfg(all(test, target_os = "linux"))]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_long_write_arrives_in_pieces_and_the_kernel_accounts_for_each_byte() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let mut socket = Socket::new(stream, &address.to_string()).unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        let content = Vec::from_iter((0..4_u32 << 20).map(|position| (position % 251) as u8));

        let first = socket.write(&content).await.unwrap();
        assert!(first < 256 << 10, "{first}");
        let mut received = vec![0; content.len()];
        let (written, read) = tokio::join!(
            socket.write_all(&content[first..]),
            peer.read_exact(&mut received)
        );
        written.unwrap();
        read.unwrap();
        assert!(received == content);

        // An answer carries the last acknowledgement.
        peer.write_u8(1).await.unwrap();
        socket.read_u8().await.unwrap();
        let state = read_state(socket.stream.as_fd()).unwrap();
        assert_eq!(state.acknowledged_bytes, content.len() as u64);

        // The second descriptor must not keep the connection open.
        drop(socket);
        assert_eq!(peer.read(&mut [0]).await.unwrap(), 0);
    }
}

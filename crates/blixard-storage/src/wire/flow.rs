//! Carries long answers of the protocol for replicas.
//!
//! The sender sends only as many bytes as the receiver has granted. So the receiver can always read what arrives into
//! memory, even while its disk is slow. An unread stream could end the whole connection.
//!
//! The flow control window of one QUIC stream is too small to fill a long path with losses, and the transport does not
//! support a larger window. So the bytes alternate between several streams, the channels.

mod reassembly;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_blobs::{Direction, Limits};
use blixard_core::EndpointId;
use blixard_repository::Progress;
use blixard_runtime::tasks::{TaskGuard, spawn_tied};
use blixard_transport::{Connection, RecvStream, SendStream};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Request, counted, lost};
use reassembly::Reassembly;

/// Bytes that may be sent before the first grant. They all take the stream of the request.
const CREDIT_BYTES_FIRST: u64 = 256 << 10;
/// Bounds for the window: the bytes that may be granted and not yet read. Within the bounds, the window is what was
/// read in `WINDOW_ROUND_TRIPS` round trips. It is no larger because a migrating guest stays paused until these bytes
/// are read.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = 8 << 20;
const WINDOW_ROUND_TRIPS: u32 = 6;
const WINDOW_TIME_MIN: Duration = Duration::from_millis(50);
const CHANNELS: usize = 6;
/// Consecutive bytes on one channel. This is also the largest write, and the fewest bytes that the receiver reads
/// before it sends the next grant.
const STEP_BYTES: usize = 64 << 10;
/// Grants for the bytes of one window. Each grant wakes several threads on both nodes.
const GRANTS_PER_WINDOW: u64 = 16;
/// Longest wait for a peer that makes no progress. It is limited because a guest's writes take extra space while its
/// point is read.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which a waiting thread checks whether it has to give up.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Everything that a blocking thread needs to wait for a peer.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) runtime: Handle,
    pub(crate) limits: Limits,
    pub(crate) peer: EndpointId,
    pub(crate) round_trip: Duration,
    pub(crate) progress: Progress,
}

impl Link {
    /// Blocks on a future. Fails when the check of `progress` fails, or after `STALL_TIMEOUT`.
    pub(crate) fn wait<T>(&self, future: impl Future<Output = T>) -> io::Result<T> {
        let deadline = Instant::now() + STALL_TIMEOUT;
        let mut future = std::pin::pin!(future);
        while Instant::now() < deadline {
            if let Ok(output) = self
                .runtime
                .block_on(async { tokio::time::timeout(CHECK_EVERY, &mut future).await })
            {
                return Ok(output);
            }
            self.progress.advance(0)?;
        }
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no progress for {} s", STALL_TIMEOUT.as_secs()),
        ))
    }
}

/// Returns the channel of the byte at a position, and the number of bytes from there until the channel may change.
fn channel_at(position: u64) -> (usize, usize) {
    let step = position / STEP_BYTES as u64;
    let within = position % STEP_BYTES as u64;
    let channel = if position < CREDIT_BYTES_FIRST {
        0
    } else {
        (step % CHANNELS as u64) as usize
    };
    (channel, STEP_BYTES - within as usize)
}

type ChannelOffers = BTreeMap<u64, mpsc::Sender<(usize, SendStream)>>;

/// Passes the channels that a peer opens on one connection to the answers in progress. An answer is identified by the
/// index of the stream of its request.
#[derive(Clone, Default)]
pub(crate) struct Channels(Arc<Mutex<ChannelOffers>>);

impl Channels {
    fn lock(&self) -> MutexGuard<'_, ChannelOffers> {
        self.0.lock()
    }

    pub(crate) fn offer(&self, of: u64, number: usize, stream: SendStream) {
        // Channel 0 is the stream of the request itself.
        if (1..CHANNELS).contains(&number)
            && let Some(answer) = self.lock().get(&of)
        {
            // The answer may have ended.
            let _ = answer.try_send((number, stream));
        }
    }
}

/// Streams on which the answer to one request is sent.
pub(crate) struct AnswerStreams {
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
    pub(crate) channels: Channels,
}

impl AnswerStreams {
    /// Sends the first message of the answer.
    pub(crate) async fn begin<T: Serialize>(
        &mut self,
        result: Result<T, &io::Error>,
    ) -> io::Result<()> {
        let message = super::answer(result)?;
        self.send.write_all(&message).await.map_err(lost)
    }

    /// Returns the writer for the rest of the answer.
    pub(crate) fn rest(self, link: Link) -> Outgoing {
        Outgoing::new(link, self.send, self.recv, self.channels)
    }
}

/// Rest of an answer, for a blocking writer. It is complete only after [`Outgoing::finish`].
pub(crate) struct Outgoing {
    link: Link,
    streams: BTreeMap<usize, SendStream>,
    offers: mpsc::Receiver<(usize, SendStream)>,
    channels: Channels,
    grants: RecvStream,
    credit_bytes: u64,
    position: u64,
}

impl Outgoing {
    pub(crate) fn new(
        link: Link,
        send: SendStream,
        grants: RecvStream,
        channels: Channels,
    ) -> Self {
        let (offered, offers) = mpsc::channel(CHANNELS);
        channels.lock().insert(grants.id().index(), offered);
        Self {
            link,
            streams: [(0, send)].into(),
            offers,
            channels,
            grants,
            credit_bytes: CREDIT_BYTES_FIRST,
            position: 0,
        }
    }

    /// Sends some parts, one after the other. QUIC keeps their buffers until the peer has them, and makes no copy.
    pub(crate) fn send(&mut self, parts: impl IntoIterator<Item = Vec<u8>>) -> io::Result<()> {
        let mut unsent = VecDeque::new();
        for mut part in parts {
            // The window limits only the bytes that are sent, and not the spare capacity of their buffers.
            part.shrink_to_fit();
            if !part.is_empty() {
                unsent.push_back(Bytes::from(part));
            }
        }
        while !unsent.is_empty() {
            self.send_step(&mut unsent)?;
        }
        Ok(())
    }

    /// Sends bytes with their length.
    pub(crate) fn send_counted(&mut self, content: Vec<u8>) -> io::Result<()> {
        let length = (content.len() as u32).to_be_bytes();
        self.send([length.into(), content])
    }

    /// Takes as many bytes from `unsent` as the present channel and the credit allow, and sends them.
    fn send_step(&mut self, unsent: &mut VecDeque<Bytes>) -> io::Result<()> {
        let Self {
            link,
            streams,
            offers,
            grants,
            credit_bytes,
            position,
            ..
        } = self;
        link.wait(async {
            let (channel, room) = channel_at(*position);
            while *credit_bytes == 0 {
                let mut grant = [0; 4];
                grants.read_exact(&mut grant).await.map_err(lost)?;
                *credit_bytes = u32::from_be_bytes(grant).into();
            }
            while !streams.contains_key(&channel) {
                tokio::select! {
                    Some((number, stream)) = offers.recv() => streams.insert(number, stream),
                    _ = streams[&0].stopped() => return Err(io::Error::other("the other node has given up")),
                };
            }

            let mut chunks = take_front(unsent, room.min(*credit_bytes as usize));
            let length = chunks.iter().map(Bytes::len).sum::<usize>() as u64;
            link.limits.admit(Direction::Up, link.peer, length).await;
            let stream = streams.get_mut(&channel).expect("the channel has arrived");
            stream.write_all_chunks(&mut chunks).await.map_err(lost)?;
            *credit_bytes -= length;
            *position += length;
            Ok(())
        })?
    }

    /// Ends the answer.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.streams
            .values_mut()
            .try_for_each(|stream| stream.finish().map_err(lost))
    }
}

/// Removes at most `bytes_max` bytes from the front of a queue.
fn take_front(queue: &mut VecDeque<Bytes>, mut bytes_max: usize) -> Vec<Bytes> {
    let mut taken = Vec::new();
    while bytes_max > 0
        && let Some(mut chunk) = queue.pop_front()
    {
        if chunk.len() > bytes_max {
            queue.push_front(chunk.split_off(bytes_max));
        }
        bytes_max -= chunk.len();
        taken.push(chunk);
    }
    taken
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.channels.lock().remove(&self.grants.id().index());
    }
}

/// Number of bytes that may be under way.
struct Window {
    bytes: u64,
    /// Length of the periods in which the rate is measured, and the beginning of the present one.
    period: Duration,
    since: Instant,
    /// Bytes that were read in the present period, and in the two before.
    read_bytes: [u64; 3],
}

impl Window {
    fn new(round_trip: Duration, now: Instant) -> Self {
        let period = WINDOW_TIME_MIN.max(round_trip * WINDOW_ROUND_TRIPS);
        Self {
            bytes: CREDIT_BYTES_FIRST,
            period,
            since: now,
            read_bytes: [0; 3],
        }
    }

    /// Returns the bytes to read before the next grant. The sender has the credit for all of them.
    fn bytes_per_grant(&self) -> u64 {
        (self.bytes / GRANTS_PER_WINDOW).max(STEP_BYTES as u64)
    }

    /// Returns the bytes to grant after `read_bytes` were read. A grant is at most twice what was read, so the window
    /// at most doubles in a round trip. A large first grant would let a short answer bypass the rate limit.
    fn grant(&mut self, read_bytes: u64, now: Instant) -> u64 {
        if now - self.since >= self.period {
            self.since = now;
            self.read_bytes = [0, self.read_bytes[0], self.read_bytes[1]];
        }
        self.read_bytes[0] += read_bytes;
        let wanted = self
            .read_bytes
            .into_iter()
            .fold(WINDOW_BYTES_MIN, u64::max)
            .min(WINDOW_BYTES_MAX);
        let left = self.bytes - read_bytes;
        self.bytes = wanted.clamp(left, left + 2 * read_bytes);
        self.bytes - left
    }
}

/// Rest of an answer, for a blocking reader. A read that finds no bytes may wait for `CHECK_EVERY`, unless the bytes for
/// its whole buffer arrive. So the buffer should not be longer than the message that is expected.
pub(crate) struct Incoming {
    link: Link,
    connection: Connection,
    grants: SendStream,
    has_all_channels: bool,
    arrived: Arc<Mutex<Reassembly<RecvStream>>>,
    /// Bytes that were read since the last grant.
    read_bytes: u64,
    window: Window,
    _receiver: TaskGuard,
}

impl Incoming {
    pub(crate) fn new(
        link: Link,
        connection: Connection,
        grants: SendStream,
        recv: RecvStream,
    ) -> Self {
        let arrived = Arc::new(Mutex::new(Reassembly::new(recv)));
        let shared = arrived.clone();
        let receive = poll_fn(move |context| shared.lock().poll_channels(context));
        Self {
            window: Window::new(link.round_trip, Instant::now()),
            _receiver: link.runtime.block_on(async { spawn_tied(receive) }),
            link,
            connection,
            grants,
            has_all_channels: false,
            arrived,
            read_bytes: 0,
        }
    }

    fn open_channels(&mut self) -> io::Result<()> {
        for number in 1..CHANNELS {
            let request = counted(&serde_json::to_vec(&Request::Channel {
                of: self.grants.id().index(),
                number,
            })?);
            let (mut send, recv) = self.link.wait(self.connection.open_bi())?.map_err(lost)?;
            self.link.wait(send.write_all(&request))?.map_err(lost)?;
            self.arrived.lock().add_channel(number, recv);
        }
        self.has_all_channels = true;
        Ok(())
    }

    /// Grants the sender further bytes. The first call also opens the other channels.
    fn grant(&mut self) -> io::Result<()> {
        if !self.has_all_channels {
            self.open_channels()?;
        }

        let read_bytes = std::mem::take(&mut self.read_bytes);
        let granted = self.window.grant(read_bytes, Instant::now());
        self.arrived.lock().grant(granted);
        self.link.wait(async {
            self.link
                .limits
                .admit(Direction::Down, self.link.peer, read_bytes)
                .await;
            // The other side stops reading grants when it has sent all.
            let _ = self.grants.write_all(&(granted as u32).to_be_bytes()).await;
        })
    }
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        if self.read_bytes >= self.window.bytes_per_grant() {
            self.grant()?;
        }

        let until_grant = self.window.bytes_per_grant() - self.read_bytes;
        let wanted = buffer.len().min(until_grant as usize);
        let take = poll_fn(|context| self.arrived.lock().poll_take(context, wanted));
        let bytes = self.link.wait(take)??;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        self.read_bytes += bytes.len() as u64;
        Ok(bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_holds_six_round_trips_within_its_bounds() {
        let mut now = Instant::now();
        let mut window = Window::new(Duration::from_millis(50), now);
        // A step every 3 ms is 100 steps in six round trips.
        for (step_every_ms, expected_steps) in [(3, 100), (1, 128), (10, 30), (100, 16)] {
            for _ in 0..1_000 {
                now += Duration::from_millis(step_every_ms);
                assert!(window.grant(STEP_BYTES as u64, now) <= 2 * STEP_BYTES as u64);
            }
            assert_eq!(window.bytes / STEP_BYTES as u64, expected_steps);
        }
    }
}

//! A network that delays, reorders, stalls and cuts traffic.
//!
//! Streams behave like QUIC streams: the data of one stream arrives in order, or the stream ends; different streams can
//! overtake each other. A lost packet is only a delay. One direction can be cut while the other works. When a
//! connection has received nothing for the idle time, it ends for both sides. That happens over a cut, with a dead
//! process, or with a paused one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use super::executor::{self, virtual_ns};
use super::process::Process;
use super::rng::SeededRng;

/// Idle time after which a connection ends.
const IDLE: Duration = Duration::from_secs(3);
/// Interval between the attempts to send a packet over a cut.
const RESEND: Duration = Duration::from_millis(40);

/// Condition of the network.
#[derive(Clone, Copy)]
pub(crate) struct NetworkConditions {
    /// Percentage of packets that must be sent again.
    pub(crate) loss_percent: u64,
    /// Percentage of packets with an extra delay of 5 to 200 ms, as on a detour.
    pub(crate) detour_percent: u64,
    /// Longest delay of a packet that is neither lost nor detoured, in microseconds.
    pub(crate) micros_max: u64,
}

impl NetworkConditions {
    pub(crate) const FAIR: Self = Self {
        loss_percent: 0,
        detour_percent: 1,
        micros_max: 1_000,
    };
}

/// One direction of a stream.
#[derive(Default)]
struct Flow {
    arrived: BytesMut,
    has_ended: bool,
    is_broken: bool,
    /// True when the writing process died: the end of the stream is never sent.
    is_orphan: bool,
    reader: Option<Waker>,
}

type Shared = Arc<Mutex<Flow>>;

fn wake(flow: &Shared) {
    if let Some(reader) = flow.lock().reader.take() {
        reader.wake();
    }
}

fn break_flow(flow: &Shared) {
    flow.lock().is_broken = true;
    wake(flow);
}

/// Both directions of a stream between two processes.
struct Stream {
    ends: [Weak<Process>; 2],
    flows: [Shared; 2],
}

impl Stream {
    fn is_of(&self, process: &Arc<Process>) -> bool {
        self.ends
            .iter()
            .any(|end| std::ptr::eq(end.as_ptr(), Arc::as_ptr(process)))
    }

    fn is_between(&self, a: u64, b: u64) -> bool {
        let hosts: BTreeSet<u64> = self
            .ends
            .iter()
            .filter_map(|end| Some(end.upgrade()?.hardware.number))
            .collect();
        hosts == BTreeSet::from([a, b])
    }

    fn is_gone(&self) -> bool {
        self.flows.iter().all(|flow| flow.lock().is_broken)
    }
}

pub(crate) struct Network {
    rng: SeededRng,
    network_conditions: Mutex<NetworkConditions>,
    /// Cut directions, each with a serial number from `cut_count`. The number distinguishes a cut that has lasted from
    /// one that was healed and made again.
    cuts: Mutex<BTreeMap<(u64, u64), u64>>,
    cut_count: Mutex<u64>,
    streams: Mutex<Vec<Stream>>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            rng: SeededRng::new(seed),
            network_conditions: Mutex::new(NetworkConditions::FAIR),
            cuts: Mutex::default(),
            cut_count: Mutex::default(),
            streams: Mutex::default(),
        })
    }

    pub(crate) fn set_conditions(&self, network_conditions: NetworkConditions) {
        *self.network_conditions.lock() = network_conditions;
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cuts.lock().contains_key(&(from, to))
    }

    /// Chooses the delay of a packet.
    fn delay(&self) -> Duration {
        let network_conditions = *self.network_conditions.lock();
        let mut delay = self.rng.micros(20, network_conditions.micros_max);
        if self.rng.percent(network_conditions.detour_percent) {
            delay += self.rng.millis(5, 200);
        }
        while self.rng.percent(network_conditions.loss_percent) {
            delay += self.rng.millis(20, 300);
        }
        delay
    }

    /// Waits for the delay of one packet. Returns false when the direction is cut, so that the packet is lost.
    pub(crate) async fn deliver(&self, from: u64, to: u64) -> bool {
        executor::sleep(self.delay()).await;
        !self.is_cut(from, to)
    }

    /// Cuts one direction. Connections over it end when the same cut still exists after the idle time.
    pub(crate) fn cut(self: &Arc<Self>, from: u64, to: u64) {
        let mut count = self.cut_count.lock();
        *count += 1;
        let this = *count;
        drop(count);
        self.cuts.lock().insert((from, to), this);
        let network = self.clone();
        drop(executor::spawn(async move {
            executor::sleep(IDLE).await;
            let is_same = network.cuts.lock().get(&(from, to)) == Some(&this);
            if is_same {
                network.end_streams(|stream| stream.is_between(from, to));
            }
        }));
    }

    pub(crate) fn heal(&self) {
        self.cuts.lock().clear();
    }

    /// Ends the streams of a process that has died or is paused. The peers of a dead process notice within the idle
    /// time, those of a paused one after it, if it is still paused.
    pub(crate) fn stop_answering(self: &Arc<Self>, process: &Arc<Process>) {
        let network = self.clone();
        let process = process.clone();
        let after = if process.has_ended() {
            self.rng.millis(0, 3_000)
        } else {
            IDLE
        };
        drop(executor::spawn(async move {
            executor::sleep(after).await;
            if process.has_ended() || process.is_paused() {
                network.end_streams(|stream| stream.is_of(&process));
            }
        }));
    }

    fn end_streams(&self, which: impl Fn(&Stream) -> bool) {
        let mut streams = self.streams.lock();
        streams.retain(|stream| !stream.is_gone());
        let ending: Vec<Shared> = streams
            .iter()
            .filter(|stream| which(stream))
            .flat_map(|stream| stream.flows.clone())
            .collect();
        drop(streams);
        ending.iter().for_each(break_flow);
    }

    /// Opens a stream between two processes, and returns both of its ends.
    pub(crate) fn stream(
        self: &Arc<Self>,
        from: &Arc<Process>,
        to: &Arc<Process>,
    ) -> [(Sending, Receiving); 2] {
        let there = Shared::default();
        let back = Shared::default();
        let ends = [Arc::downgrade(from), Arc::downgrade(to)];
        let mut streams = self.streams.lock();
        // Drops ended streams from time to time, so that the list stays short.
        if streams.len() % 64 == 63 {
            streams.retain(|stream| !stream.is_gone());
        }
        streams.push(Stream {
            ends,
            flows: [there.clone(), back.clone()],
        });
        drop(streams);
        let a = from.hardware.number;
        let b = to.hardware.number;
        let send_there = self.spawn_carrier(a, b, there.clone());
        let send_back = self.spawn_carrier(b, a, back.clone());
        [(send_there, Receiving(back)), (send_back, Receiving(there))]
    }

    /// Starts the task that carries written data to the reader of a flow.
    fn spawn_carrier(self: &Arc<Self>, from: u64, to: u64, flow: Shared) -> Sending {
        let (packets, mut queue) = mpsc::unbounded_channel::<(u64, Bytes)>();
        let network = self.clone();
        let carried = flow.clone();
        drop(executor::spawn(async move {
            while let Some((arrives_at, bytes)) = queue.recv().await {
                executor::sleep(Duration::from_nanos(
                    arrives_at.saturating_sub(virtual_ns()),
                ))
                .await;
                while network.is_cut(from, to) {
                    executor::sleep(RESEND).await;
                    if carried.lock().is_broken {
                        return;
                    }
                }
                carried.lock().arrived.extend_from_slice(&bytes);
                wake(&carried);
            }
            {
                let mut carried = carried.lock();
                carried.has_ended = !carried.is_orphan;
            }
            wake(&carried);
        }));
        Sending {
            network: self.clone(),
            flow,
            packets,
            last_arrival: 0,
        }
    }
}

/// Writing half of a stream. Dropping it ends the stream after the data that was written.
pub(crate) struct Sending {
    network: Arc<Network>,
    flow: Shared,
    packets: mpsc::UnboundedSender<(u64, Bytes)>,
    /// Virtual time at which the last packet arrives, in nanoseconds. No later packet may arrive before it.
    last_arrival: u64,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.flow.lock().is_orphan = is_dying();
    }
}

/// Returns true while a dead process is being dropped: its peers receive no end of the stream.
fn is_dying() -> bool {
    super::process::current().is_some_and(|process| process.has_ended())
}

impl AsyncWrite for Sending {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.flow.lock().is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let delay = u64::try_from(self.network.delay().as_nanos()).unwrap_or(u64::MAX);
        self.last_arrival = self.last_arrival.max(virtual_ns() + delay);
        let packet = (self.last_arrival, Bytes::copy_from_slice(bytes));
        Poll::Ready(match self.packets.send(packet) {
            Ok(()) => Ok(bytes.len()),
            Err(_) => Err(io::ErrorKind::ConnectionReset.into()),
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Reading half of a stream. Dropping it makes the writes of the other side fail.
pub(crate) struct Receiving(Shared);

impl Drop for Receiving {
    fn drop(&mut self) {
        if !is_dying() {
            self.0.lock().is_broken = true;
        }
    }
}

impl AsyncRead for Receiving {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut flow = self.0.lock();
        if flow.is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if flow.arrived.is_empty() && !flow.has_ended {
            flow.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = out.remaining().min(flow.arrived.len());
        out.put_slice(&flow.arrived[..count]);
        flow.arrived.advance(count);
        Poll::Ready(Ok(()))
    }
}

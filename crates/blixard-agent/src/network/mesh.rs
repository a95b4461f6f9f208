//! Carries packets between this host's router and other nodes, whole, on QUIC streams.
//!
//! A node sends on a connection that it has dialled. Flows are spread over its streams, so that a lost packet delays few
//! of them. Nothing here waits for a slow receiver: full queues drop.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{EndpointId, MeshRoutes};
use blixard_router::frames::{BATCH_BYTES, BaseDelay, Clock, Dropper, Frame};
use blixard_runtime::metrics::Metrics;
use blixard_runtime::tasks;
use blixard_transport::{Connection, Handler, Protocol, RecvStream, Transport, handler};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::io::BufReader;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use super::routes::{Flow, Routes};

/// Number of groups of streams to one node, and also the number of streams in each group. The source address selects
/// the group, and the flow selects the stream in it. So a guest's flood fills only the queues of its own group.
const STREAMS_PER_GROUP: u64 = 16;
/// Most bytes that are queued for one stream, and (`QUEUES_BYTES`) for all streams of this node.
const STREAM_QUEUE_BYTES: usize = 512 << 10;
const QUEUES_BYTES: usize = 64 << 20;
/// Memory of a queued packet beside its bytes.
const PACKET_OVERHEAD_BYTES: usize = 128;
const STREAM_IDLE: Duration = Duration::from_secs(30);

/// Carrier of one node's packets. Clones share their state.
#[derive(Clone)]
pub(super) struct Mesh(Arc<Inner>);

struct Inner {
    transport: Transport,
    metrics: Arc<Metrics>,
    routes: Mutex<Routes>,
    device: RwLock<Option<Arc<AsyncFd<OwnedFd>>>>,
    reader: Mutex<Option<JoinHandle<()>>>,
    clock: Clock,
}

/// A node, and the number of one of the streams to that node.
type StreamKey = (EndpointId, u64);

/// Queue of one stream.
struct Queue {
    frames: mpsc::UnboundedSender<Queued>,
    space: Arc<Semaphore>,
}

struct Queued {
    frame: Bytes,
    /// The frame's bytes in the limit of its stream and in the limit of all streams.
    _space: [OwnedSemaphorePermit; 2],
}

impl Mesh {
    pub(super) fn new(transport: Transport, metrics: Arc<Metrics>) -> Self {
        let (routes, device, reader) = Default::default();
        Self(Arc::new(Inner {
            transport,
            metrics,
            routes,
            device,
            reader,
            clock: Clock::start(),
        }))
    }

    pub(super) fn set_routes(&self, table: MeshRoutes) {
        self.0.routes.lock().table = table;
    }

    /// Begins to carry the packets of a router's device.
    pub(super) fn attach(&self, device: OwnedFd) -> io::Result<()> {
        let runtime = tasks::bulk();
        let _entered = runtime.enter();
        let device = blixard_router::devices::watch(device)?;
        *self.0.device.write() = Some(device.clone());
        *self.0.reader.lock() = Some(tasks::spawn(self.clone().read_device(device)));
        Ok(())
    }

    /// Closes the device. Blocks until that is done.
    pub(super) fn detach(&self) {
        *self.0.device.write() = None;
        if let Some(reader) = self.0.reader.lock().take() {
            reader.abort();
            let _ = futures::executor::block_on(reader);
        }
    }

    pub(super) fn handler(&self) -> Handler {
        let mesh = self.clone();
        handler(move |connection| mesh.clone().serve(connection))
    }

    fn count_drop(&self, reason: &'static str) {
        self.0
            .metrics
            .guest_packets_dropped
            .get_or_create(&[("reason", reason.into())])
            .inc();
    }

    async fn read_device(self, device: Arc<AsyncFd<OwnedFd>>) {
        let hasher = RandomState::new();
        let space = Arc::new(Semaphore::new(QUEUES_BYTES));
        let mut queues = HashMap::<StreamKey, Queue>::new();
        let mut writers = JoinSet::new();
        let mut frame = Frame::default();
        while frame.read_device(&device, self.0.clock).await.is_ok() {
            let Some(flow) = Flow::of(frame.packet()) else {
                continue;
            };

            let receivers = self.0.routes.lock().receivers(flow);
            if receivers.is_empty() {
                self.count_drop("no_route");
            }
            let group = hasher.hash_one(flow.source) % STREAMS_PER_GROUP;
            let stream = group * STREAMS_PER_GROUP + hasher.hash_one(flow) % STREAMS_PER_GROUP;
            for node in receivers {
                let key = (node, stream);
                if queues.get(&key).is_none_or(Queue::is_closed) {
                    remove_ended_queues(&mut queues, &mut writers);
                    queues.insert(key, self.start_writer(key, &mut writers));
                }
                if queues[&key].push(frame.bytes(), &space).is_none() {
                    self.count_drop("queue_full");
                }
            }
        }
    }

    /// Starts the task that writes one stream, and returns the queue of that stream.
    fn start_writer(&self, key: StreamKey, writers: &mut JoinSet<StreamKey>) -> Queue {
        let (frames, queued) = mpsc::unbounded_channel();
        let (node, _) = key;
        let mesh = self.clone();
        tasks::spawn_in(writers, async move {
            if mesh.write_stream(node, queued).await.is_err() {
                mesh.count_drop("unreachable");
            }
            key
        });
        Queue {
            frames,
            space: Arc::new(Semaphore::new(STREAM_QUEUE_BYTES)),
        }
    }

    /// Sends the frames of a queue until it is idle. After a failure, the next packet starts another stream.
    async fn write_stream(
        &self,
        node: EndpointId,
        mut queue: mpsc::UnboundedReceiver<Queued>,
    ) -> anyhow::Result<()> {
        let (mut stream, _) = self
            .0
            .transport
            .connect(node, Protocol::Guests)
            .await?
            .open_bi()
            .await?;
        loop {
            let first = match tokio::time::timeout(STREAM_IDLE, queue.recv()).await {
                Ok(Some(first)) => first,
                Ok(None) => return Ok(stream.finish()?),
                Err(_) => {
                    // The stream is idle. Accept no more frames, send those that have just been queued, and then
                    // finish.
                    queue.close();
                    continue;
                }
            };
            let mut frames = first.frame.clone();
            if frames.len() < BATCH_BYTES && !queue.is_empty() {
                let mut batch = frames.to_vec();
                while batch.len() < BATCH_BYTES
                    && let Ok(next) = queue.try_recv()
                {
                    batch.extend_from_slice(&next.frame);
                }
                frames = batch.into();
            }
            self.0.metrics.guest_sent_bytes.inc_by(frames.len() as u64);
            stream.write_chunk(frames).await?;
        }
    }

    async fn serve(self, connection: Connection) {
        let base = Arc::new(Mutex::new(BaseDelay::default()));
        let mut readers = JoinSet::new();
        while let Ok((_, stream)) = connection.accept_bi().await {
            while readers.try_join_next().is_some() {}
            let mesh = self.clone();
            let read = mesh.read_stream(connection.clone(), stream, base.clone());
            tasks::spawn_in(&mut readers, read);
        }
    }

    async fn read_stream(
        self,
        connection: Connection,
        stream: RecvStream,
        base: Arc<Mutex<BaseDelay>>,
    ) -> io::Result<()> {
        let node = EndpointId(*connection.remote_id().as_bytes());
        let mut stream = BufReader::with_capacity(BATCH_BYTES, stream);
        let mut dropper = Dropper::default();
        let mut frame = Frame::default();
        loop {
            let sent_ms = frame.read_stream(&mut stream).await?;
            let now_ms = self.0.clock.now_ms();
            self.0
                .metrics
                .guest_received_bytes
                .inc_by(frame.bytes().len() as u64);

            let lateness_ms = base.lock().lateness_ms(sent_ms, now_ms);
            if !Flow::of(frame.packet()).is_some_and(|flow| self.0.routes.lock().accept(node, flow))
            {
                self.count_drop("refused");
            } else if dropper.drops(lateness_ms, now_ms, || round_trip(&connection)) {
                self.count_drop("late");
            } else {
                let device = self.0.device.read();
                if device
                    .as_ref()
                    .is_none_or(|device| frame.write_device(device).is_err())
                {
                    self.count_drop("no_router");
                }
            }
        }
    }
}

fn remove_ended_queues(queues: &mut HashMap<StreamKey, Queue>, writers: &mut JoinSet<StreamKey>) {
    while let Some(Ok(ended)) = writers.try_join_next() {
        // The stream may have a new queue by now.
        if queues.get(&ended).is_some_and(Queue::is_closed) {
            queues.remove(&ended);
        }
    }
}

impl Queue {
    fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }

    /// Queues a frame. Returns `None` if this queue or all queues together are full, or if the stream has ended.
    fn push(&self, frame: &[u8], all: &Arc<Semaphore>) -> Option<()> {
        let bytes = (frame.len() + PACKET_OVERHEAD_BYTES) as u32;
        let space = [
            self.space.clone().try_acquire_many_owned(bytes).ok()?,
            all.clone().try_acquire_many_owned(bytes).ok()?,
        ];
        self.frames
            .send(Queued {
                frame: Bytes::copy_from_slice(frame),
                _space: space,
            })
            .ok()
    }
}

fn round_trip(connection: &Connection) -> Duration {
    connection
        .paths()
        .iter()
        .find(|path| path.is_selected())
        .map(|path| path.rtt())
        .unwrap_or_default()
}

//! Sends the stream of a VM to its replica, and passes the replica's confirmations to the guard.
//!
//! Any failure ends the stream. The guard then keeps holding flushes, until `streams.rs` has left the stream.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::login_authority;
use blixard_core::steps::{EnterStep, PointInfo, SyncPlan};
use blixard_core::stream::{Entry, EntryKind, Order};
use blixard_core::{
    Change, DiskId, PointLogin, PointMark, Stamp, State, StreamId, SyncAttempt, VmId,
};
use blixard_hypervisor::write_log::OpenStream;
use blixard_hypervisor::{Launch, Tracking};
use blixard_runtime::{clock, tasks};
use blixard_transport::{RecvStream, SendStream};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::messages::{Checkpoint, Feedback, StreamHead, WINDOW_BYTES, WINDOW_ENTRIES, read_entry};
use super::streams::{StreamTurn, Streams};
use crate::context::Context;
use crate::failure::driver_error;
use crate::ids::random_id;
use crate::point::{receivers_of, replica_receiver};
use crate::replica::Receivers;
use crate::wire::flow::AnswerStreams;
use crate::wire::{self, Asker, StampedPoint, lost};

/// A replica that confirms nothing for this time, or for this many round trips if that is longer, is given up.
const STALL_TIME_MIN: Duration = Duration::from_secs(2);
const STALL_ROUND_TRIPS: u32 = 10;
/// Buffer for the entries of the guard. The content of a long entry bypasses it.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// Facts of the state with which a stream ends when they change.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Terms {
    attempt: SyncAttempt,
    /// Checkpoints name this authority, so a rotation of logins needs a new point.
    login: Option<PointLogin>,
}

/// Entries that are sent and not confirmed.
struct Window {
    /// Length of each.
    unconfirmed: VecDeque<usize>,
    bytes: usize,
    confirmed: u64,
    /// Time of the last confirmation, or of the first entry after all earlier ones were confirmed.
    progress_at: Instant,
    /// True if that first entry is still the oldest, so that its confirmation shows how long a flush waits.
    is_timed: bool,
}

/// Marker that the guard has yet to send.
struct ExpectedMarker {
    content: Vec<u8>,
    position: oneshot::Sender<u64>,
}

/// One stream on the node of its VM.
struct Sender {
    context: Arc<Context>,
    receivers: Receivers,
    turn: StreamTurn,
    vm: VmId,
    stream: StreamId,
    terms: Terms,
    launch: Launch,
    disks: Vec<DiskId>,
    stall_time: Duration,
    window: watch::Sender<Window>,
    markers: Mutex<VecDeque<ExpectedMarker>>,
}

type Orders = tokio::sync::Mutex<OwnedWriteHalf>;
/// The mark and the stamps of the point that a replica has.
type HeldPoint = (PointMark, Vec<Stamp>);

impl Terms {
    fn of(state: &State, vm: VmId, context: &Context, asker: Asker) -> io::Result<Self> {
        let attempt = state.sync_attempt(vm, context.me, asker.node);
        Ok(Self {
            attempt: attempt.map_err(io::Error::other)?,
            login: login_authority::for_point(state, &state.vms[&vm]),
        })
    }
}

/// Answers the request of a replica for a stream. Returns when that stream has ended.
pub(crate) async fn send_stream(
    streams: &Streams,
    receivers: &Receivers,
    group: DiskId,
    disks: Vec<DiskId>,
    asker: Asker,
    mut answer: AnswerStreams,
) -> io::Result<()> {
    let vm = group.owning_vm();
    let opened = match open(streams, receivers, vm, disks, asker).await {
        Ok(opened) => opened,
        Err(error) => {
            streams.note_reason(vm, error);
            None
        }
    };
    let Some((sender, OpenStream { socket, disk_bytes })) = opened else {
        return answer.begin(Ok(None::<StreamHead>)).await;
    };
    // This reason stays if the connection ends, because this task is then dropped.
    streams.note_reason(vm, "the replica's node does not answer");
    let stream = sender.stream;
    answer.begin(Ok(StreamHead { stream, disk_bytes })).await?;

    // The writes of a guest would delay consensus on the node's own thread.
    let streams = streams.clone();
    let running = tasks::bulk().spawn(async move {
        let ended = tokio::select! {
            Err(error) = sender.run(socket, answer, asker) => error,
            () = sender.turn.ended.notified() => io::Error::other(streams.reason_of_end()),
        };
        streams.note_reason(vm, ended);
    });
    Ok(AbortOnDropHandle::new(running).await?)
}

/// Begins a stream. Returns `None` if the VM needs none, has no guest, or has a stream to another replica.
async fn open(
    streams: &Streams,
    receivers: &Receivers,
    vm: VmId,
    disks: Vec<DiskId>,
    asker: Asker,
) -> io::Result<Option<(Sender, OpenStream)>> {
    let context = &streams.context;
    let raft = &context.raft;
    if raft.read(|state| Terms::of(state, vm, context, asker).is_err()) {
        return Ok(None);
    }
    let Some(turn) = streams.take_turn(vm, asker.node).await else {
        return Ok(None);
    };
    let Some(status) = streams.status_of_log(vm).await? else {
        return Ok(None);
    };

    // The terms are read after this `LeaveSync` and before the stream begins. So if the guest is replaced at any later
    // time, the `LeaveSync` of its launch changes the terms, and apply refuses this attempt.
    if raft.read(|state| state.leaves_before_stream(vm, status.stream)) {
        streams.leave(vm, status).await?;
    }
    raft.barrier().await.map_err(io::Error::other)?;
    let terms = raft.read(|state| Terms::of(state, vm, context, asker))?;
    let launch = describe(context, vm, &disks).await?;

    let stream = StreamId(random_id()?.0);
    let described = launch.clone();
    let opened = context.blocking(move |context| {
        let opened = context.driver.open_stream(&described, stream);
        opened.map_err(driver_error)
    });
    let opened = opened.await?;

    let round_trip = context.peers.round_trip(asker.peer);
    let window = Window {
        unconfirmed: VecDeque::new(),
        bytes: 0,
        confirmed: 0,
        progress_at: Instant::now(),
        is_timed: false,
    };
    let sender = Sender {
        context: context.clone(),
        receivers: receivers.clone(),
        turn,
        vm,
        stream,
        terms,
        launch,
        disks,
        stall_time: STALL_TIME_MIN.max(round_trip * STALL_ROUND_TRIPS),
        window: watch::Sender::new(window),
        markers: Mutex::default(),
    };
    Ok(Some((sender, opened)))
}

/// Describes the guest of a VM. Fails unless the VM has exactly the disks that its replica expects, in that order.
async fn describe(context: &Context, vm: VmId, disks: &[DiskId]) -> io::Result<Launch> {
    let described = context.agent.describe_disks(vm).await;
    let launch = described.map_err(io::Error::other)?;

    let mut own = Vec::new();
    if !launch.disks.is_empty() {
        own.push(launch.vm.clone());
    }
    own.extend(launch.volumes.iter().map(|volume| volume.id.clone()));
    if !own.into_iter().eq(disks.iter().map(DiskId::to_string)) {
        return Err(io::Error::other("its disks are being changed"));
    }
    Ok(launch)
}

fn guest_has_ended(_: impl std::error::Error) -> io::Error {
    io::Error::other("the guard has ended the stream")
}

fn replica_has_ended(_: impl std::error::Error) -> io::Error {
    io::Error::other("the replica has ended the stream")
}

impl Sender {
    async fn run(
        &self,
        socket: std::os::unix::net::UnixStream,
        answer: AnswerStreams,
        asker: Asker,
    ) -> io::Result<Infallible> {
        socket.set_nonblocking(true)?;
        let (entries, orders) = UnixStream::from_std(socket)?.into_split();
        let orders = Orders::new(orders);
        // The replica asks for the next checkpoint only when it has the last one.
        let (requests, wanted_checkpoints) = mpsc::channel(1);

        tokio::select! {
            result = self.send_entries(entries, answer.send) => result,
            result = self.read_feedback(answer.recv, &orders, requests) => result,
            result = self.serve_checkpoints(wanted_checkpoints, &orders) => result,
            error = self.await_stall() => Err(error),
            error = self.await_other_terms(asker) => Err(error),
        }
    }

    async fn send_entries(
        &self,
        entries: OwnedReadHalf,
        mut send: SendStream,
    ) -> io::Result<Infallible> {
        let mut entries = BufReader::with_capacity(READ_BUFFER_BYTES, entries);
        let mut window = self.window.subscribe();
        let mut position = 0;
        loop {
            let (mut entry, mut content) =
                read_entry(&mut entries).await.map_err(guest_has_ended)?;
            position += 1;
            if entry.kind == EntryKind::Marker {
                let marker = self.markers.lock().pop_front();
                let marker = marker.ok_or_else(|| io::Error::other("an unexpected marker"))?;
                content = marker.content;
                entry = Entry::marker(content.len() as u32);
                let _ = marker.position.send(position);
            }

            let has_room = window.wait_for(|window| {
                window.unconfirmed.len() < WINDOW_ENTRIES && window.bytes < WINDOW_BYTES
            });
            drop(has_room.await.map_err(io::Error::other)?);
            // Only the first entry after a rest wakes the task that waits for a stall.
            self.window
                .send_if_modified(|window| window.add(content.len()));

            let header = Bytes::copy_from_slice(&entry.encode());
            let mut parts = [header, Bytes::from(content)];
            let sent = send.write_all_chunks(&mut parts).await;
            sent.map_err(replica_has_ended)?;
        }
    }

    async fn read_feedback(
        &self,
        mut recv: RecvStream,
        orders: &Orders,
        requests: mpsc::Sender<HeldPoint>,
    ) -> io::Result<Infallible> {
        loop {
            match wire::receive(&mut recv).await.map_err(replica_has_ended)? {
                Feedback::Confirm(position) => {
                    let mut confirmed = Ok(None);
                    self.window
                        .send_modify(|window| confirmed = window.confirm(position));
                    let wait = confirmed?;
                    give_order(orders, Order::Confirm(position)).await?;
                    if let Some(wait) = wait {
                        self.turn.note_wait(wait);
                    }
                }
                Feedback::Checkpoint { mark, stamps } => {
                    requests.try_send((mark, stamps)).map_err(lost)?;
                }
            }
        }
    }

    /// Answers the first request for a checkpoint, gets the VM in sync, and then answers all further requests.
    async fn serve_checkpoints(
        &self,
        mut requests: mpsc::Receiver<HeldPoint>,
        orders: &Orders,
    ) -> io::Result<Infallible> {
        let has_ended = || io::Error::other("the replica has ended the stream");
        // Each point has all disks of its VM.
        let disk = self.disks.first();
        let disk = disk.ok_or_else(|| io::Error::other("its disks are being changed"))?;
        let mut other_points = self.context.stamps.watch_points(*disk);

        let first = requests.recv().await.ok_or_else(has_ended)?;
        other_points.mark_unchanged();
        let checkpoint = self.take_checkpoint(first).await?;
        self.pass_marker(orders, Order::Mark, checkpoint.encode()?)
            .await?;
        self.enter(orders).await?;

        loop {
            let content = tokio::select! {
                held = requests.recv() => {
                    other_points.mark_unchanged();
                    self.try_checkpoint(held.ok_or_else(has_ended)?).await.encode()?
                }
                // The replica has the writes after that point too. Without a later stamp, it would rank below that point.
                _ = other_points.changed() => Checkpoint::REMINDER.to_vec(),
            };
            self.pass_marker(orders, Order::Mark, content).await?;
        }
    }

    /// Takes a checkpoint. After a failure the stream itself is intact, and the replica asks again.
    async fn try_checkpoint(&self, held: HeldPoint) -> Checkpoint {
        self.take_checkpoint(held).await.unwrap_or_else(|error| {
            tracing::debug!(vm = %self.vm, %error, "cannot take a checkpoint");
            Checkpoint {
                point: None,
                variables: Vec::new(),
            }
        })
    }

    /// Has the guard send a marker, and waits until the replica has confirmed it.
    async fn pass_marker(&self, orders: &Orders, order: Order, content: Vec<u8>) -> io::Result<()> {
        let (position, known) = oneshot::channel();
        let marker = ExpectedMarker { content, position };
        self.markers.lock().push_back(marker);
        give_order(orders, order).await?;

        let position = known.await.map_err(io::Error::other)?;
        let mut window = self.window.subscribe();
        let confirmed = window.wait_for(|window| window.confirmed >= position).await;
        confirmed.map(drop).map_err(io::Error::other)
    }

    async fn enter(&self, orders: &Orders) -> io::Result<()> {
        let holder = self.context.agent.lease_holder();
        let holder = holder.ok_or_else(|| io::Error::other("its node has no lease"))?;

        for step in SyncPlan::entering(self.vm, self.terms.attempt, holder, self.stream).steps() {
            match step {
                // When the replica has confirmed this marker, it has each write whose flush did not wait.
                EnterStep::Hold => self.pass_marker(orders, Order::Hold, Vec::new()).await?,
                EnterStep::Record(change) => {
                    let proposed = self.context.runner.insist(Change::Availability(change));
                    proposed.await.map_err(io::Error::other)?;
                }
            }
        }
        self.turn.note_entered();
        Ok(())
    }

    async fn take_checkpoint(&self, (since, held): HeldPoint) -> io::Result<Checkpoint> {
        let context = &self.context;
        let group = DiskId::of_vm(self.vm);
        let replica = self.terms.attempt.replica;
        let mut info = PointInfo::new(random_id()?.into(), clock::now());
        info.login = self.terms.login;

        let mut tracking = Tracking::new(replica_receiver(replica), info.mark.to_string());
        tracking.is_replica = true;
        tracking.receivers = context.raft.read(|state| receivers_of(state, group));
        tracking.since.insert(None, since.to_string());
        for volume in &self.launch.volumes {
            let serial = Some(volume.serial.clone());
            tracking.since.insert(serial, since.to_string());
        }

        // The turn outlasts a stream that ends meanwhile, so that this removes no bitmap of the replica's next point.
        let turn = self.receivers.turn(group, replica).await;
        self.receivers.note_sent(group, replica, info.mark);
        let launch = self.launch.clone();
        let disks = self.disks.clone();
        let taken = context.blocking(move |context| {
            let _turn = turn;
            let mut pending = context.stamps.begin_checkpoint(&disks, &held)?;
            let variables = context.driver.take_checkpoint(&launch, &tracking);
            let variables = variables.map_err(driver_error)?.unwrap_or_default();
            pending.fix()?;
            let stamps = pending.stamps.clone();
            let point = Some(StampedPoint { info, stamps });
            Ok(Checkpoint { point, variables })
        });
        taken.await
    }

    /// Returns when the replica has confirmed nothing for too long. An idle guest never ends its stream that way.
    async fn await_stall(&self) -> io::Error {
        let mut changes = self.window.subscribe();
        loop {
            let waiting = changes.wait_for(|window| !window.unconfirmed.is_empty());
            let deadline = match waiting.await {
                Ok(window) => window.progress_at + self.stall_time,
                Err(error) => return io::Error::other(error),
            };
            if Instant::now() >= deadline {
                let seconds = self.stall_time.as_secs();
                return io::Error::other(format!(
                    "the replica has confirmed no write for {seconds} s"
                ));
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    async fn await_other_terms(&self, asker: Asker) -> io::Error {
        let context = &self.context;
        let mut applied = context.raft.watch();
        loop {
            applied.notice();
            match context
                .raft
                .read(|state| Terms::of(state, self.vm, context, asker))
            {
                Ok(terms) if terms == self.terms => applied.changed().await,
                Ok(_) => return io::Error::other("its disks or its logins have changed"),
                Err(error) => return error,
            };
        }
    }
}

async fn give_order(orders: &Orders, order: Order) -> io::Result<()> {
    let written = orders.lock().await.write_all(&order.encode()).await;
    written.map_err(guest_has_ended)
}

impl Window {
    /// Adds an entry. Returns true if all earlier ones were confirmed.
    fn add(&mut self, bytes: usize) -> bool {
        let was_empty = self.unconfirmed.is_empty();
        if was_empty {
            self.progress_at = Instant::now();
            self.is_timed = true;
        }
        self.unconfirmed.push_back(bytes);
        self.bytes += bytes;
        was_empty
    }

    /// Removes the entries up to a position. Returns the time that the oldest has waited, unless other entries were
    /// ahead of it.
    fn confirm(&mut self, position: u64) -> io::Result<Option<Duration>> {
        let count = position.saturating_sub(self.confirmed) as usize;
        if count == 0 || count > self.unconfirmed.len() {
            return Err(io::Error::other(
                "the replica has confirmed a wrong position",
            ));
        }
        self.bytes -= self.unconfirmed.drain(..count).sum::<usize>();
        self.confirmed = position;

        let waited = self.progress_at.elapsed();
        self.progress_at = Instant::now();
        Ok(std::mem::take(&mut self.is_timed).then_some(waited))
    }
}

//! Asks the node of a VM for a stream, and follows it until it ends.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_core::steps::ReplicaSource;
use blixard_runtime::{clock, tasks};
use blixard_transport::{RecvStream, SendStream};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use super::messages::{Feedback, StreamHead, WINDOW_ENTRIES, read_entry};
use super::store::{Input, Outputs, store};
use crate::context::Context;
use crate::replica::ReplicaCopier;
use crate::wire::{self, Request, StampedPoint, lost};

/// Time limit for the beginning of a stream. The VM's node needs a write to the cluster, and sessions with QEMU.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Task of the replica that brings it in sync, and then keeps its point recent.
struct Follower<'a> {
    context: &'a Arc<Context>,
    copier: &'a ReplicaCopier,
    source: &'a ReplicaSource,
    inputs: mpsc::Sender<Input>,
    feedback: Arc<Mutex<SendStream>>,
    reminded: Arc<Notify>,
    /// True once the entries of the stream count.
    has_caught_up: AtomicBool,
}

/// Follows a stream to its end. Returns false if the VM's node has sent none.
///
/// # Errors
/// When this node cannot store the stream, or the stream has ended before the replica has caught up.
pub(crate) async fn follow(
    context: &Arc<Context>,
    copier: &ReplicaCopier,
    source: &ReplicaSource,
) -> io::Result<bool> {
    let request = Request::Stream {
        group: source.group.id,
        disks: source.group.disk_ids(),
    };
    let asked = context.peers.open(source.node, &request);
    let (head, send, recv) = tokio::time::timeout(OPEN_TIMEOUT, asked).await??;
    let Some::<StreamHead>(head) = head else {
        return Ok(false);
    };

    // The queue has room for all unconfirmed entries, and for the two inputs of the follower.
    let (inputs, queued) = mpsc::channel(WINDOW_ENTRIES + 2);
    let (confirmed, positions) = watch::channel(0);
    let (points, checkpoints) = mpsc::channel(1);
    let reminded = Arc::new(Notify::new());
    let outputs = Outputs {
        confirmed,
        points,
        reminded: reminded.clone(),
    };
    let group = source.group.clone();
    let storing = context.clone();
    let stored = tasks::spawn(async move {
        let stored =
            storing.blocking(move |context| store(context, &group, &head, queued, outputs));
        stored.await
    });

    // The writes of a guest would delay consensus on the node's own thread.
    let feedback = Arc::new(Mutex::new(send));
    let exchange = exchange(recv, inputs.clone(), positions, feedback.clone());
    let exchange = AbortOnDropHandle::new(tasks::bulk().spawn(exchange));
    let follower = Follower {
        context,
        copier,
        source,
        inputs,
        feedback,
        reminded,
        has_caught_up: AtomicBool::new(false),
    };
    let ended = tokio::select! {
        error = exchange => error?,
        Err(error) = follower.run(checkpoints) => error,
    };

    // This ends the stream for the VM's node, and the inputs of the store.
    let has_caught_up = follower.has_caught_up.load(Ordering::Relaxed);
    drop(follower);
    stored.await??;
    if !has_caught_up {
        return Err(ended);
    }
    Ok(true)
}

/// Passes entries to the store, and its confirmations to the VM's node. Returns the reason for the end.
async fn exchange(
    recv: RecvStream,
    inputs: mpsc::Sender<Input>,
    positions: watch::Receiver<u64>,
    feedback: Arc<Mutex<SendStream>>,
) -> io::Error {
    tokio::select! {
        Err(error) = receive_entries(recv, inputs) => error,
        Err(error) = send_confirmations(positions, &feedback) => error,
    }
}

fn store_has_ended(_: impl std::error::Error) -> io::Error {
    io::Error::other("the stream is no longer stored")
}

async fn receive_entries(
    mut recv: RecvStream,
    inputs: mpsc::Sender<Input>,
) -> io::Result<Infallible> {
    loop {
        let read = read_entry(&mut recv).await;
        let (entry, content) =
            read.map_err(|_| io::Error::other("the VM's node has ended the stream"))?;
        let sent = inputs.send(Input::Entry(entry, content)).await;
        sent.map_err(store_has_ended)?;
    }
}

async fn send_confirmations(
    mut positions: watch::Receiver<u64>,
    feedback: &Mutex<SendStream>,
) -> io::Result<Infallible> {
    loop {
        positions.changed().await.map_err(store_has_ended)?;
        let position = *positions.borrow_and_update();
        send(feedback, &Feedback::Confirm(position)).await?;
    }
}

async fn send(stream: &Mutex<SendStream>, feedback: &Feedback) -> io::Result<()> {
    let message = wire::counted(&serde_json::to_vec(feedback)?);
    stream.lock().await.write_all(&message).await.map_err(lost)
}

impl Follower<'_> {
    async fn run(&self, mut checkpoints: mpsc::Receiver<StampedPoint>) -> io::Result<Infallible> {
        let group = &self.source.group;
        let fetched = self.copier.copy_point(self.source).await?;
        // The store keeps the locks until its last segment is applied, so no promotion begins while it confirms writes.
        let locks = Arc::new(self.context.lock(&group.disk_ids()).await);
        let mut point = match self.context.own_replica(group).await? {
            Some(point) if Some(point.info.mark) == fetched.map(|point| point.mark) => point,
            _ => return Err(io::Error::other("the replica has lost its point")),
        };
        self.give(Input::Base(point.clone(), locks.clone())).await?;

        let period = Duration::from_millis(self.source.period_ms());
        loop {
            let started = Instant::now();
            self.give(Input::Asked(clock::now(), clock::uptime()))
                .await?;
            let request = Feedback::Checkpoint {
                mark: point.info.mark,
                stamps: point.stamps,
            };
            send(&self.feedback, &request).await?;
            let answered = checkpoints.recv().await;
            point = answered.ok_or_else(|| io::Error::other("the stream is no longer stored"))?;
            self.has_caught_up.store(true, Ordering::Relaxed);

            self.copier
                .copy_snapshots_until(group.id, &locks, started + period, &self.reminded)
                .await;
        }
    }

    async fn give(&self, input: Input) -> io::Result<()> {
        self.inputs.send(input).await.map_err(store_has_ended)
    }
}

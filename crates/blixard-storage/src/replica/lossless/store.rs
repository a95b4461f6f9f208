//! Writes a stream to the segments of a replica, confirms what is durable, and applies the segments. All calls block.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use blixard_consensus::runner::HeldLocks;
use blixard_core::stamp::Uptime;
use blixard_core::steps::PointInfo;
use blixard_core::stream::{Entry, EntryKind};
use blixard_core::{DiskGroup, Stamp, UnixMs};
use blixard_runtime::tasks;
use tokio::sync::{Notify, mpsc, watch};

use super::messages::{Checkpoint, StreamHead};
use crate::context::{Context, RESERVE_BYTES};
use crate::replica_files::JournalHead;
use crate::segment::SegmentWriter;
use crate::space::Space;
use crate::wire::StampedPoint;

/// Length at which a segment ends, and is applied.
const SEGMENT_BYTES: u64 = 32 << 20;
/// Most segments that wait to be applied. Further entries then wait, and so does the guest.
const WAITING_SEGMENTS_MAX: u64 = 8;
/// Nice value of the thread that applies segments. Beside the stream, it gets about a tenth of a processor.
const APPLIER_NICE: i32 = 10;
/// Most bytes between two confirmations. The VM's node sends further entries while these are flushed.
const BATCH_BYTES_MAX: u64 = 2 << 20;

/// Input of the store, in the order in which it counts.
pub(super) enum Input {
    Entry(Entry, Vec<u8>),
    /// The replica has this point from after the beginning of the stream, and nothing else changes its files.
    Base(StampedPoint, Arc<HeldLocks>),
    /// The replica asks for a checkpoint at this time.
    Asked(UnixMs, Uptime),
}

/// Results of the store, for the task that talks to the VM's node.
pub(super) struct Outputs {
    /// Position up to which all entries are durable.
    pub(super) confirmed: watch::Sender<u64>,
    /// The replica's durable point after each answer to a request for a checkpoint.
    pub(super) points: mpsc::Sender<StampedPoint>,
    /// Notified when the VM's node wants the next request for a checkpoint now.
    pub(super) reminded: Arc<Notify>,
}

/// The stream of one replica.
struct Store<'a> {
    context: &'a Context,
    group: &'a DiskGroup,
    head: &'a StreamHead,
    outputs: Outputs,
    space: Space,
    segment: SegmentWriter,
    /// Number and path of that segment. The first one has neither until the first checkpoint.
    committed: Option<(u64, PathBuf)>,
    /// Length of that segment at which the free space is checked again.
    checked_bytes: u64,
    point: Option<StampedPoint>,
    asked: Option<(UnixMs, Uptime)>,
    position: u64,
    locks: Option<Arc<HeldLocks>>,
    backlog: Backlog,
}

/// The segments that another thread has yet to apply.
struct Backlog {
    closed: Sender<ClosedSegment>,
    applied: Receiver<()>,
    count: u64,
    count_max: u64,
}

impl Backlog {
    /// Adds a segment, and waits while there are too many.
    fn add(&mut self, segment: ClosedSegment) -> io::Result<()> {
        let not_applied = || io::Error::other("a segment was not applied");
        self.closed.send(segment).map_err(|_| not_applied())?;
        self.count += 1;
        self.count -= self.applied.try_iter().count() as u64;
        while self.count > self.count_max {
            self.applied.recv().map_err(|_| not_applied())?;
            self.count -= 1;
        }
        Ok(())
    }
}

/// Segment that can be applied, with the locks of its disks.
type ClosedSegment = (PathBuf, Option<Arc<HeldLocks>>);

/// Stores a stream until its inputs end. The segments that are not applied by then stay, like any journal.
pub(super) fn store(
    context: &Context,
    group: &DiskGroup,
    head: &StreamHead,
    mut inputs: mpsc::Receiver<Input>,
    outputs: Outputs,
) -> io::Result<()> {
    let (closed, to_apply) = channel();
    let (done, applied) = channel();
    let store = Store {
        context,
        group,
        head,
        outputs,
        space: context.space_of(&group.disk_ids()),
        segment: context.files.begin_segment(head.stream, 0)?,
        committed: None,
        checked_bytes: 0,
        point: None,
        asked: None,
        position: 0,
        locks: None,
        backlog: Backlog {
            closed,
            applied,
            count: 0,
            count_max: WAITING_SEGMENTS_MAX,
        },
    };

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("segments".to_owned());
        let applier = thread.spawn_scoped(scope, move || apply_all(context, &to_apply, &done))?;
        let stored = store.run(&mut inputs);
        // The VM's node must learn of a failure now, and not only when all segments are applied.
        drop(inputs);
        let applied = applier.join();
        applied.map_err(|_| io::Error::other("the thread for segments has panicked"))??;
        stored
    })
}

fn apply_all(
    context: &Context,
    segments: &Receiver<ClosedSegment>,
    done: &Sender<()>,
) -> io::Result<()> {
    // No flush waits for this work while the backlog has room. The QEMU that writes the disks inherits the priority.
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), APPLIER_NICE);

    let runtime = tasks::bulk();
    for (path, _locks) in segments {
        let files = &context.files;
        files.apply(&path, &|disk, stamp| context.base_of(&runtime, disk, stamp))?;
        // The store may have ended.
        let _ = done.send(());
    }
    Ok(())
}

impl Store<'_> {
    fn run(mut self, inputs: &mut mpsc::Receiver<Input>) -> io::Result<()> {
        while let Some(first) = inputs.blocking_recv() {
            // One flush serves all entries that have arrived during the last one.
            let mut batch_bytes = self.take(first)?;
            while batch_bytes < BATCH_BYTES_MAX
                && let Ok(next) = inputs.try_recv()
            {
                batch_bytes += self.take(next)?;
            }
            if self.position > *self.outputs.confirmed.borrow() {
                self.segment.sync()?;
                self.outputs.confirmed.send_replace(self.position);
            }

            if self.segment.bytes() >= self.checked_bytes {
                self.check_space()?;
            }
            if self.committed.is_some() && self.segment.bytes() >= SEGMENT_BYTES {
                self.begin_next_segment(None)?;
            }
        }
        Ok(())
    }

    /// Handles an input. Returns the bytes of its content.
    fn take(&mut self, input: Input) -> io::Result<u64> {
        match input {
            Input::Base(point, locks) => {
                self.point = Some(point);
                self.locks = Some(locks);
            }
            Input::Asked(at, uptime) => self.asked = Some((at, uptime)),
            Input::Entry(entry, content) => {
                if entry.kind != EntryKind::Marker {
                    self.check_range(entry)?;
                    self.segment.append(entry, &content)?;
                } else if content == Checkpoint::REMINDER {
                    self.outputs.reminded.notify_one();
                } else if !content.is_empty() {
                    self.take_checkpoint(Checkpoint::decode(&content)?)?;
                }
                self.position += 1;
                return Ok(content.len() as u64);
            }
        }
        Ok(0)
    }

    /// Refuses an entry with which its segment could never be applied.
    fn check_range(&self, entry: Entry) -> io::Result<()> {
        let end = entry.offset.saturating_add(entry.length.into());
        match self.head.disk_bytes.get(usize::from(entry.disk)) {
            Some(bytes) if entry.length > 0 && end <= *bytes => Ok(()),
            _ => Err(io::Error::other("a write is outside its disk")),
        }
    }

    /// A segment that cannot be applied would leave the replica without any usable point until space is freed.
    fn check_space(&mut self) -> io::Result<()> {
        self.checked_bytes = self.segment.bytes() + SEGMENT_BYTES;
        let trash = &self.context.trash;
        self.space
            .make_room(trash, RESERVE_BYTES, self.checked_bytes)
    }

    fn take_checkpoint(&mut self, checkpoint: Checkpoint) -> io::Result<()> {
        let unasked = || io::Error::other("the replica has not asked for a checkpoint");
        let (asked_at, asked_uptime) = self.asked.take().ok_or_else(unasked)?;

        if let Some(mut point) = checkpoint.point {
            point.info.asked_at = Some(asked_at);
            point.info.asked_uptime = Some(asked_uptime);
            self.begin_next_segment(Some(point))?;
            let variables = checkpoint.variables;
            let marker = Entry::marker(variables.len() as u32);
            self.segment.append(marker, &variables)?;
        }
        let point = self.point.clone().ok_or_else(unasked)?;
        self.outputs
            .points
            .try_send(point)
            .map_err(io::Error::other)
    }

    /// Ends the present segment, and begins the next. All entries so far lead to the checkpoint, if there is one.
    fn begin_next_segment(&mut self, checkpoint: Option<StampedPoint>) -> io::Result<()> {
        let before = self.point.take();
        let before = before.ok_or_else(|| io::Error::other("the stream has no first point"))?;
        let point = checkpoint.unwrap_or_else(|| before.clone());
        let mut bases = before.stamps;

        self.segment.close()?;
        let (number, path) = match self.committed.take() {
            Some(committed) => committed,
            // Only all entries up to the first checkpoint together turn the first point into one instant.
            None => {
                let path = self.commit(0, &point, &bases)?;
                bases.clone_from(&point.stamps);
                // This segment may be long. The stream would stall if the next ones could not wait for it.
                self.backlog.count_max += self.segment.bytes() / SEGMENT_BYTES;
                (0, path)
            }
        };
        self.backlog.add((path, self.locks.clone()))?;

        let next = number + 1;
        self.segment = self.context.files.begin_segment(self.head.stream, next)?;
        self.committed = Some((next, self.commit(next, &point, &bases)?));
        self.checked_bytes = 0;
        self.point = Some(point);
        Ok(())
    }

    /// Lets the present segment count. It leads from the stamps `bases` to `point`. Returns its path.
    fn commit(
        &mut self,
        number: u64,
        point: &StampedPoint,
        bases: &[Stamp],
    ) -> io::Result<PathBuf> {
        let mut disks = Vec::new();
        for disk in &self.group.disks {
            disks.push((disk.id, disk.serial.as_ref().map(ToString::to_string)));
        }
        let head = JournalHead {
            point: PointInfo {
                stream: Some(self.head.stream),
                segment: Some(number),
                ..point.info
            },
            disks,
            stamps: point.stamps.clone(),
            bases: bases.to_vec(),
            renewed: None,
            disk_bytes: self.head.disk_bytes.clone(),
        };
        self.context.files.commit_segment(&mut self.segment, &head)
    }
}

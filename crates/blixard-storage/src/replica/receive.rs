//! Writes one point to a replica. A disk that has a point gets the new content by way of a journal. A disk without
//! a point is written directly.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_api::TrashReason;
use blixard_consensus::runner::HeldLocks;
use blixard_core::copies::Overwrite;
use blixard_core::steps::{PointInfo, ReplicaSource};
use blixard_core::{DiskGroup, DiskId, GroupDisk, ImageId, PointId, Stamp, State};
use blixard_hypervisor::{FirmwareFile, Piece, Place, StoredDisk};
use blixard_repository::Progress;
use blixard_repository::stream::Frame;
use blixard_runtime::{clock, tasks};

use crate::context::{Context, RESERVE_BYTES};
use crate::failure::driver_error;
use crate::replica_files::{Journal, JournalHead, stamp_of};
use crate::space::Space;
use crate::wire::client::Session;
use crate::wire::flow::Incoming;
use crate::wire::{self, ChunkHash, Held, Request, StampedPoint};

/// Pause after each MiB of a full copy while the node fetches an urgent image. A longer pause could make the transfer
/// of the point fail.
const YIELD_FOR: Duration = Duration::from_secs(1);

/// Point that has arrived, and is not durable yet.
pub(super) struct Received {
    point: PointInfo,
    journal: Journal,
    /// Bytes by which the journal may let the files grow.
    growth_bytes: u64,
    space: Space,
    /// This is the last field, so that the locks outlast the removal of the journal.
    _locks: HeldLocks,
}

/// Disk of a replica that is about to get a point.
struct IncomingDisk {
    file: StoredDisk,
    has_point: bool,
    /// True if the request tells the source the hashes of this disk's chunks.
    has_hashes: bool,
    /// Stamp of the content that the disk has now.
    overwritten: Option<Stamp>,
    /// Stamp that the disk gets.
    target: Option<Stamp>,
}

/// Fetches a point from the source. With `compares`, the request has the hashes of the replica's chunks, and the source
/// sends only chunks that differ. Returns `None` if the source has no record of the changes: the caller must then retry
/// with `compares`.
pub(super) async fn receive(
    context: &Arc<Context>,
    source: &ReplicaSource,
    compares: bool,
) -> io::Result<Option<Received>> {
    let locks = context.lock(&source.group.disk_ids()).await;
    let (progress, _cancel_on_drop) = context.guarded_progress(&source.group.disk_ids());
    let session = context.peers.session(source.node, progress).await?;
    let group = source.group.clone();
    context
        .blocking(move |context| receive_point(context, &group, &session, compares, locks))
        .await
}

impl Received {
    pub(super) fn point(&self) -> PointInfo {
        self.point
    }

    /// Makes the point durable, and applies it. `promised_bytes` is shared by concurrent flushes. It sums the space
    /// that they need, so that two flushes do not count on the same free space.
    pub(super) async fn flush(
        self,
        context: &Arc<Context>,
        promised_bytes: Arc<AtomicU64>,
    ) -> io::Result<()> {
        context
            .blocking(move |context| {
                let mut received = self;
                let growth_bytes = received.growth_bytes;
                let others_bytes = promised_bytes.fetch_add(growth_bytes, Ordering::Relaxed);
                let applied = received.apply(context, growth_bytes + others_bytes);
                promised_bytes.fetch_sub(growth_bytes, Ordering::Relaxed);
                applied
            })
            .await
    }

    fn apply(&mut self, context: &Context, needed_bytes: u64) -> io::Result<()> {
        // A journal that cannot be applied would leave the replica without any usable point until space is freed.
        self.space
            .make_room(&context.trash, RESERVE_BYTES, needed_bytes)?;

        let path = self.journal.commit()?;
        let runtime = tasks::bulk();
        context
            .files
            .apply(&path, &|disk, stamp| context.base_of(&runtime, disk, stamp))
    }
}

fn receive_point(
    context: &Context,
    group: &DiskGroup,
    session: &Session,
    compares: bool,
    locks: HeldLocks,
) -> io::Result<Option<Received>> {
    let files = &context.files;
    let ids = group.disk_ids();
    let base_of = |disk, stamp: Option<&Stamp>| context.base_of(&session.link.runtime, disk, stamp);
    if files.recover(&ids, &base_of).is_err() {
        // The source is reachable, so it can send the content of a damaged journal again.
        files.give_up_damaged_journals(&ids)?;
        files.recover(&ids, &base_of)?;
    }

    let image = context.raft.read(|state| image_of(state, group.id));
    let mut held = BTreeMap::new();
    let mut disks = Vec::new();
    let mut renewed = None;
    for disk in &group.disks {
        let (incoming, content) = describe(context, disk, session, compares)?;
        if incoming.file.starts_empty && incoming.has_point {
            renewed = Some(disk.id);
        }
        disks.push(incoming);
        held.insert(disk.id, content);
    }

    let bases = Vec::from_iter(held.values().filter_map(|held| held.stamp.clone()));
    let asked_at = Some(clock::now());
    let asked_uptime = Some(clock::uptime());
    let request = Request::Point {
        group: group.id,
        disks: ids.clone(),
        held,
    };
    let (StampedPoint { info, stamps }, mut incoming) = session.ask(&request)?;
    context
        .raft
        .read(|state| check_image(state, group.id, image, &stamps))?;
    let overwritten = Vec::from_iter(disks.iter().filter_map(|disk| disk.overwritten.clone()));
    set_aside_if_diverged(context, group.id, &overwritten, &stamps)?;
    for (disk, id) in disks.iter_mut().zip(&ids) {
        disk.target = stamp_of(&stamps, *id).cloned();
    }

    let point = PointInfo {
        asked_at,
        asked_uptime,
        ..info
    };
    let serials = disks.iter().map(|disk| disk.file.volume.clone());
    let head = JournalHead {
        point,
        disks: ids.into_iter().zip(serials).collect(),
        stamps,
        bases,
        renewed,
        disk_bytes: Vec::new(),
    };

    let mut journal = files.begin_journal(group.id, &head)?;
    let progress = &session.link.progress;
    let written = write_frames(context, &mut incoming, disks, &mut journal, progress)?;
    Ok(written.map(|growth_bytes| Received {
        point,
        journal,
        growth_bytes,
        space: context.space_of(&group.disk_ids()),
        _locks: locks,
    }))
}

fn image_of(state: &State, group: DiskId) -> Option<ImageId> {
    Some(state.vm_with_disk(group)?.image())
}

/// Checks that the incoming point is based on the VM's present image, and that this is still `described`: the VM's
/// image when the replica described its content.
fn check_image(
    state: &State,
    group: DiskId,
    described: Option<ImageId>,
    stamps: &[Stamp],
) -> io::Result<()> {
    let is_present = stamp_of(stamps, group).is_none_or(|stamp| state.is_on_present_image(stamp));
    if is_present && image_of(state, group) == described {
        return Ok(());
    }
    Err(io::Error::other("the VM is changing its image"))
}

/// Returns true if a disk of a replica has writes that neither the incoming point nor a snapshot has.
fn is_diverged(
    context: &Context,
    held: &[Stamp],
    incoming: &[Stamp],
    snapshots: &[PointId],
) -> bool {
    context.raft.read(|state| {
        incoming.iter().any(|stamp| {
            let held = stamp_of(held, stamp.disk());
            state.plan_overwrite(held, stamp, snapshots) == Overwrite::SetAside
        })
    })
}

/// Moves the disks of a replica to the trash if they have writes that no other copy is known to have. Returns an error
/// in that case, so that the next attempt creates new files.
fn set_aside_if_diverged(
    context: &Context,
    group: DiskId,
    held: &[Stamp],
    incoming: &[Stamp],
) -> io::Result<()> {
    // Most points descend from the replica, so the folder of snapshots is read only if that can matter.
    if !is_diverged(context, held, incoming, &[]) {
        return Ok(());
    }
    let snapshots = context.snapshots_in_replica(group)?.points()?;
    if !is_diverged(context, held, incoming, &snapshots) {
        return Ok(());
    }

    let source = context
        .raft
        .read(|state| state.replica_source(group, context.me));
    if !source.is_some_and(|source| source.may_set_aside(&snapshots)) {
        return Err(io::Error::other(
            "it has writes that the disk lacks, and waits until the VM has its snapshots back",
        ));
    }

    // The disks are of use only together.
    for disk in held.iter().map(Stamp::disk) {
        let reason = match context.files.stored_copy(disk)? {
            Some(_) => TrashReason::Dropped,
            // With the reason `Forgotten`, the trash keeps the folder although it has no point.
            None => TrashReason::Forgotten,
        };
        context.files.discard(disk, reason)?;
    }
    Err(io::Error::other(
        "it had writes that the disk lacks, and went to the trash; a new copy begins",
    ))
}

/// Describes what the replica has of a disk.
fn describe(
    context: &Context,
    disk: &GroupDisk,
    session: &Session,
    compares: bool,
) -> io::Result<(IncomingDisk, Held)> {
    let files = &context.files;
    let serial = disk.serial.as_ref().map(ToString::to_string);
    let mut file = StoredDisk::new(Place::Replicas, disk.id.to_string(), serial, 0);
    let base = session
        .link
        .runtime
        .block_on(context.agent.base_of(disk.id));
    file.base = base.map_err(io::Error::other)?;
    file.pool = context.pools.folder_for_copy(disk.id);
    files.discard_if_lost(disk.id)?;

    let copy = files.stored_copy(disk.id)?;
    let has_point = copy.is_some();
    // A replica that has lost its stamp keeps the noted stamp, which shows that its data has gone back.
    if !has_point && !files.stamps(disk.id)?.has_lost_its_stamp() {
        files.remove_point(disk.id)?;
    }
    let found = files.stamps(disk.id)?;
    let stamp = found.stamp().cloned();
    file.starts_empty = context
        .raft
        .read(|state| state.needs_new_file(disk.id, &found));

    // Nothing proves that the point of a replica without a stamp describes its data.
    let is_trusted = stamp.is_some() || !context.raft.read(State::has_stamps);
    let mark = match copy {
        Some(copy) if is_trusted && !file.starts_empty => Some(copy.point.mark),
        _ => None,
    };
    let mut hashes = None;
    if file.starts_empty {
        hashes = Some(Vec::new());
    } else if files.has_content(disk.id) && (compares || mark.is_none()) {
        hashes = Some(hashes_of(context, &file, &session.link.progress)?);
    }

    let incoming = IncomingDisk {
        file,
        has_point,
        has_hashes: hashes.is_some(),
        overwritten: found.overwritten(disk.id, has_point),
        target: None,
    };
    let held = Held {
        mark,
        hashes,
        stamp,
    };
    Ok((incoming, held))
}

fn hashes_of(
    context: &Context,
    disk: &StoredDisk,
    progress: &Progress,
) -> io::Result<Vec<(u64, ChunkHash)>> {
    let mut hashes = Vec::new();
    let read = context.driver.read_stored(disk, None, &mut |piece| {
        match piece {
            Piece::Data(chunk, content) => hashes.push((chunk, wire::hash_of(&content))),
            Piece::Zeros(chunk) => hashes.push((chunk, wire::hash_of(&[]))),
            _ => {}
        }
        progress.advance(0)
    });
    read.map_err(driver_error)?;
    Ok(hashes)
}

fn other_disks() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the point has other disks than its group",
    )
}

/// Writes content to a disk without a point. Its stamp shows it as incomplete until the journal is applied.
fn write_directly(
    context: &Context,
    disk: &IncomingDisk,
    content: &mut dyn Iterator<Item = io::Result<Piece>>,
) -> io::Result<()> {
    let files = &context.files;
    let target = disk.target.as_ref();
    let has_file = target.is_some_and(|target| files.has_content(target.disk()));

    // An existing file is marked as incomplete before the first write. A new file is marked once the driver has created
    // it.
    if has_file && let Some(target) = target {
        files.begin_change(target)?;
    }
    let written = context.driver.write_stored(&disk.file, content);
    written.map_err(driver_error)?;
    if !has_file && let Some(target) = target {
        files.begin_change(target)?;
    }
    Ok(())
}

/// Writes a frame to the journal, and returns its piece. Fails for a malformed frame, so that no journal with such a
/// frame is committed.
fn write_checked(journal: &mut dyn Write, frame: Frame) -> io::Result<Piece> {
    frame.write_to(journal)?;
    frame.into_piece()
}

/// Writes the frames of a point. Returns the bytes by which the journal may let the files grow. Returns `None` if the
/// source sends a whole disk in place of its changes: the caller must ask again, with hashes.
fn write_frames(
    context: &Context,
    incoming: &mut Incoming,
    mut disks: Vec<IncomingDisk>,
    journal: &mut dyn Write,
    progress: &Progress,
) -> io::Result<Option<u64>> {
    let mut next = || {
        progress.advance(0)?;
        Frame::read(&mut |buffer| incoming.read_exact(buffer))
    };
    let mut following = next()?;
    for _ in FirmwareFile::ALL {
        let Some(frame) = following.take_if(|frame| frame.is_firmware()) else {
            break;
        };
        write_checked(journal, frame)?;
        following = next()?;
    }

    let mut growth_bytes = 0;
    while let Some(head) = following.take() {
        let Piece::Disk {
            volume,
            bytes,
            is_incremental,
            ..
        } = head.clone().into_piece()?
        else {
            return Err(other_disks());
        };
        let position = disks.iter().position(|disk| disk.file.volume == volume);
        let mut disk = disks.swap_remove(position.ok_or_else(other_disks)?);
        if disk.has_point && !disk.has_hashes && !is_incremental {
            return Ok(None);
        }

        let frames = std::iter::from_fn(|| {
            while let Some(frame) = next().transpose() {
                match &frame {
                    Ok(disk) if disk.is_disk() => {
                        following = frame.ok();
                        break;
                    }
                    // An empty part stands for a chunk that the replica has.
                    Ok(part) if part.is_empty_part() => continue,
                    Ok(data)
                        if data.is_data() && !is_incremental && context.transfers.is_urgent() =>
                    {
                        std::thread::sleep(YIELD_FOR);
                    }
                    _ => {}
                }
                return Some(frame);
            }
            None
        });
        if !disk.has_point {
            disk.file.bytes = bytes;
            let mut content = frames.fuse().map(|frame| frame?.into_piece());
            write_directly(context, &disk, &mut content)?;
            continue;
        }

        head.write_to(journal)?;
        // The frames are compressed, so the size of the journal says nothing about that of its content.
        let mut content_bytes = 0;
        for frame in frames {
            if let Piece::Data(_, data) | Piece::Part(_, data) = write_checked(journal, frame?)? {
                content_bytes += data.len() as u64;
            }
        }
        let unallocated_bytes = bytes.saturating_sub(context.files.allocated_bytes(&disk.file));
        growth_bytes += content_bytes.min(unallocated_bytes);
    }

    if !disks.is_empty() {
        return Err(other_disks());
    }
    Ok(Some(growth_bytes))
}

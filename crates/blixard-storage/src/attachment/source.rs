//! Reads an attached point: a backup from its target, and a snapshot from the node that has its VM at that moment.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::{Attachment, AttachmentSource, NodeId, PointId, State, TargetName, VmId};
use blixard_disks::{CHUNK_BYTES, DiskFormat, qcow2};
use blixard_repository::{ImageFile, OpenPoint, PointFile, Progress, Repository};
use blixard_runtime::tasks;

use crate::context::Context;
use crate::wire::flow::AnswerStreams;
use crate::wire::{self, Asker, Request, SnapshotPart};

/// Time in which another node has to send one part of a snapshot.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// An opened point.
pub(super) struct Source {
    pub(super) point: OpenPoint,
    /// Image below the VM's own disk.
    pub(super) base: Option<(ImageFile, DiskFormat)>,
    /// Present unless the point is a backup.
    snapshot: Option<SnapshotReader>,
    fetched_bytes: Arc<AtomicU64>,
}

#[derive(Clone)]
struct SnapshotReader {
    context: Arc<Context>,
    vm: VmId,
    point: PointId,
    fetched_bytes: Arc<AtomicU64>,
}

/// Opens a point for the guest of a VM.
pub(super) async fn open(
    context: Arc<Context>,
    reader: VmId,
    attachment: Attachment,
) -> io::Result<Source> {
    tasks::blocking(move || open_blocking(&context, reader, attachment)).await?
}

fn open_blocking(
    context: &Arc<Context>,
    reader: VmId,
    attachment: Attachment,
) -> io::Result<Source> {
    let id = attachment.id;
    let fetched_bytes = Arc::<AtomicU64>::default();
    let mut snapshot = None;
    let point = match attachment.source {
        AttachmentSource::Backup(target) => {
            let opened = open_backup(context, reader, &target, id, fetched_bytes.clone());
            opened.map_err(|error| io::Error::other(format!("target {target}: {error}")))?
        }
        AttachmentSource::Snapshot(vm) => {
            let reader = SnapshotReader {
                context: context.clone(),
                vm,
                point: id,
                fetched_bytes: fetched_bytes.clone(),
            };
            snapshot = Some(reader.clone());
            let store = context.snapshots_of(vm)?;
            store.open_point(id, move |object| reader.read(SnapshotPart::Object(object)))?
        }
        _ => {
            return Err(io::Error::other(
                "this node does not know the kind of the point",
            ));
        }
    };

    let base = point
        .manifest
        .vm
        .base_file()
        .map(|(file, format)| match format {
            blixard_core::DiskFormat::Raw => (file, DiskFormat::Raw),
            blixard_core::DiskFormat::Qcow2 => (file, DiskFormat::Qcow2),
        });
    let source = Source {
        base,
        point,
        snapshot,
        fetched_bytes,
    };
    source.check_base()?;
    Ok(source)
}

fn open_backup(
    context: &Context,
    reader: VmId,
    target: &TargetName,
    id: PointId,
    fetched_bytes: Arc<AtomicU64>,
) -> io::Result<OpenPoint> {
    let target = context.raft.read(|state| state.target(target).cloned());
    let repository = Repository::open_read_only(&target.map_err(io::Error::other)?)?;
    let store = repository.find(id)?.ok_or_else(backup_not_found)?.store;
    let objects = store.clone();
    let point = store.open_point(id, move |object| {
        counted(&fetched_bytes, objects.stored(object))
    })?;

    // The path of a target may lead to another folder on each node, so this node checks the project of the backup.
    let project = point.manifest.vm.name.project();
    let is_in_project = context.raft.read(|state| {
        let vm = state.vms.get(&reader);
        vm.is_some_and(|vm| vm.name.project() == project)
    });
    if !is_in_project {
        return Err(backup_not_found());
    }
    Ok(point)
}

fn backup_not_found() -> io::Error {
    io::Error::other("it does not have the backup")
}

/// Adds the length of fetched content to a total, and passes the result on.
fn counted(total: &AtomicU64, fetched: io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    if let Ok(content) = &fetched {
        total.fetch_add(content.len() as u64, Ordering::Relaxed);
    }
    fetched
}

impl Source {
    pub(super) fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes.load(Ordering::Relaxed)
    }

    /// Returns a MiB of the image's file. It blocks.
    pub(super) fn base_chunk(&self, number: u64) -> io::Result<Vec<u8>> {
        match (&self.snapshot, &self.base) {
            (Some(snapshot), _) => snapshot.read(SnapshotPart::Image(number)),
            (None, Some((file, _))) => self.point.chunk(&PointFile::image(file), number),
            (None, None) => Err(io::Error::other("the disk has no image")),
        }
    }

    /// Checks that a qcow2 image names no other file, which QEMU would open on this host. The image in a backup has not
    /// passed the checks of an import here.
    fn check_base(&self) -> io::Result<()> {
        if !matches!(self.base, Some((_, DiskFormat::Qcow2))) {
            return Ok(());
        }
        let header = qcow2::Header::read(&mut Cursor::new(self.base_chunk(0)?));
        let checked = header.and_then(|header| header.check_self_contained());
        checked.map_err(|flaw| io::Error::other(format!("its image is refused: {flaw}")))
    }
}

impl SnapshotReader {
    /// Returns a part of the snapshot. It blocks.
    fn read(&self, part: SnapshotPart) -> io::Result<Vec<u8>> {
        let Self { context, vm, .. } = self;
        let node = context
            .raft
            .read(|state| Some(state.vms.get(vm)?.placement?.node));
        let node = node.ok_or_else(|| io::Error::other("the VM of the snapshot has no node"))?;
        if node == context.me {
            return counted(
                &self.fetched_bytes,
                read_own(context, *vm, self.point, part),
            );
        }

        let deadline = Instant::now() + FETCH_TIMEOUT;
        let progress = Progress::new(move || {
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("node {node} answers too slowly")));
            }
            Ok(())
        });
        let session = tasks::bulk().block_on(context.peers.session(node, progress))?;
        let request = Request::SnapshotPart {
            vm: *vm,
            point: self.point,
            part,
        };
        let ((), mut incoming) = session.ask(&request)?;
        let bytes_max = match part {
            SnapshotPart::Object(object) => object.stored_bytes_max(),
            SnapshotPart::Image(_) => CHUNK_BYTES,
        };
        counted(
            &self.fetched_bytes,
            wire::read_counted(&mut incoming, bytes_max),
        )
    }
}

/// Returns a part of a snapshot of one of this node's VMs. It blocks.
fn read_own(
    context: &Context,
    vm: VmId,
    point: PointId,
    part: SnapshotPart,
) -> io::Result<Vec<u8>> {
    let number = match part {
        SnapshotPart::Object(object) => return context.snapshots_of(vm)?.stored(object),
        SnapshotPart::Image(number) => number,
    };
    let image = context.raft.read(|state| {
        let mut snapshots = state.points_of(vm).snapshots.iter();
        let snapshot = snapshots.find(|snapshot| snapshot.point.id == point)?;
        let image = state.image_below(state.vms.get(&vm)?, snapshot.point.own_stamp());
        Some(state.images.get(&image)?.manifest.disk()?.part)
    });
    let image = image.ok_or_else(|| io::Error::other("the snapshot was deleted"))?;

    let mut file = File::open(context.images.place(image.hash))?;
    file.seek(SeekFrom::Start(number.saturating_mul(CHUNK_BYTES)))?;
    let mut content = Vec::new();
    file.take(CHUNK_BYTES).read_to_end(&mut content)?;
    Ok(content)
}

/// Returns true if a VM has a snapshot, and a guest on a node has that snapshot attached.
fn is_attached_on(state: &State, vm: VmId, point: PointId, node: NodeId) -> bool {
    let snapshots = &state.points_of(vm).snapshots;
    let mut placements = state
        .vms_reading(point)
        .filter_map(|reader| reader.placement);
    snapshots.iter().any(|snapshot| snapshot.point.id == point)
        && placements.any(|placement| placement.node == node)
}

/// Reads a part of a snapshot for another node, if a guest there has the snapshot attached.
async fn read_for(
    context: &Arc<Context>,
    node: NodeId,
    vm: VmId,
    point: PointId,
    part: SnapshotPart,
) -> io::Result<Vec<u8>> {
    let raft = &context.raft;
    if !raft.read(|state| is_attached_on(state, vm, point, node)) {
        // This node's state may lag behind that of the asking node, so it catches up before it refuses.
        raft.barrier().await.map_err(io::Error::other)?;
    }
    if !raft.read(|state| is_attached_on(state, vm, point, node)) {
        return Err(io::Error::other(
            "the snapshot is lost, or no longer attached",
        ));
    }
    context
        .blocking(move |context| read_own(context, vm, point, part))
        .await
}

/// Sends a part of a snapshot to the node of a guest that has it attached.
pub(crate) async fn send_part(
    context: &Arc<Context>,
    vm: VmId,
    point: PointId,
    part: SnapshotPart,
    asker: Asker,
    mut streams: AnswerStreams,
) -> io::Result<()> {
    let content = read_for(context, asker.node, vm, point, part).await;
    streams.begin(content.as_ref().map(drop)).await?;
    let content = content?;

    let link = context.peers.link(asker.peer, Progress::new(|| Ok(())));
    let mut outgoing = streams.rest(link);
    tasks::blocking(move || {
        outgoing.send_counted(content)?;
        outgoing.finish()
    })
    .await?
}

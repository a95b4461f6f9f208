//! Reads a point of a running guest.
//!
//! From the instant of the point on, a job for each disk copies each range to a scratch file before the guest
//! overwrites it. The scratch file on top of the disk therefore shows the point. The guest waits only for its own
//! host's disk. Several points can overlap. Each has a slot: a number from which the names of its parts follow. The
//! parts are a descriptor set, a scratch node, a job and an export for each disk.
//!
//! The point of a replica needs none of these parts if the guest has written nothing since the last one.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::super::argv::{IO_THREAD, VARIABLES_NODE};
use super::super::machine::{Machine, PluggedVolume};
use super::super::nodes::DiskNode;
use super::super::write_log;
use super::{Sink, Source, WriteWatches, bitmaps, export, firmware_in_file, firmware_piece};
use crate::driver::GuestError;
use crate::folder::{DISK_FILE, FROZEN_FILE, Folder, MEMORY_FILE, POINT_FILE, POINT_SOCKET};
use crate::nbd::Export;
use crate::point::{FirmwareFile, GuestActivity, Piece, Tracking};
use crate::qmp::Session;
use crate::qmp::agent::{GuestFsfreezeFreeze, GuestFsfreezeThaw};
use crate::qmp::block::{
    Backing, BlockNode, Cache, Discard, POINT_NODES, POINT_SLOTS, Storage, point_name,
};
use crate::qmp::commands::{
    Action, AddFd, BlockExportDel, BlockdevAdd, BlockdevDel, NamedNode, NbdServerStop, QueryFdsets,
    QueryNamedBlockNodes, QueryStatus, RemoveFd, Transaction,
};
use crate::qmp::migration::QueryVersion;
use crate::sessions::{agent, monitor};
use crate::spec::DiskFormat;
use blixard_disks::overlay;

/// Name of a scratch file until it is open.
const SCRATCH_FILE: &str = "scratch.qcow2";
/// Descriptor set of the first scratch file.
const FIRST_SET: usize = 1001;
/// Interval at which the removal of a node is repeated while its export or device lets go of it.
const DELETE_POLL: Duration = Duration::from_millis(5);

/// Disk of a running guest.
pub(super) struct GuestDisk<'a> {
    /// Serial number of a volume.
    volume: Option<String>,
    node: DiskNode<'a>,
    file: PathBuf,
}

impl<'a> GuestDisk<'a> {
    pub(super) fn own(vm: &'a str, folder: &Folder) -> Self {
        Self {
            volume: None,
            node: DiskNode::first(vm, None),
            file: folder.path().join(DISK_FILE),
        }
    }

    pub(super) fn volume(volume: &'a PluggedVolume, volumes_folder: &Path) -> Self {
        Self {
            volume: Some(volume.serial.clone()),
            node: DiskNode::of_volume(volume),
            file: volumes_folder.join(&volume.id).join(DISK_FILE),
        }
    }

    /// Returns the path for its scratch file in a pool, unless it is in the root folder.
    fn scratch_in_pool(&self) -> Option<PathBuf> {
        crate::pools::pool_of(&self.file)?;
        Some(fs::read_link(&self.file).ok()?.with_file_name(SCRATCH_FILE))
    }
}

/// A point of a running guest.
pub(super) enum TakenPoint {
    /// No disk has changed since the receiver's point. These pieces are the whole point.
    Unchanged(Vec<Piece>),
    Kept(KeptPoint),
}

/// A point that QEMU keeps.
pub(super) struct KeptPoint {
    slot: usize,
    disks: Vec<(Source, Export)>,
    variables: Option<Export>,
    tpm: Option<Piece>,
    was_frozen: bool,
}

fn set_of(slot: usize, index: usize) -> u32 {
    (FIRST_SET + slot * POINT_NODES + index) as u32
}

fn changes_of(slot: usize) -> String {
    format!("changes{slot}")
}

/// Removes all parts of all points from QEMU, which frees the scratch files. Points that are being read then fail. The
/// caller holds the VM's lock.
pub(in crate::qemu) fn end_all(folder: &Folder) -> Result<(), GuestError> {
    if !folder.path().join(POINT_FILE).exists() {
        return Ok(());
    }
    // QEMU refuses this if it has no server.
    let _ = monitor(folder)?.execute(&NbdServerStop {});
    let _ = fs::remove_file(folder.path().join(POINT_SOCKET));
    end_slots(folder, &Vec::from_iter(0..POINT_SLOTS))?;
    write_log::resume_discards(&mut monitor(folder)?)?;
    // If the mark remains, the next point repeats these steps.
    let _ = fs::remove_file(folder.path().join(POINT_FILE));
    Ok(())
}

/// Removes the parts of one point. The caller holds the VM's lock.
pub(super) fn end(folder: &Folder, slot: usize) -> Result<(), GuestError> {
    end_slots(folder, &[slot])
}

fn end_slots(folder: &Folder, slots: &[usize]) -> Result<(), GuestError> {
    let mut monitor = monitor(folder)?;
    let sets = monitor.execute(&QueryFdsets {})?;
    let parts = slots
        .iter()
        .flat_map(|slot| (0..POINT_NODES).map(|index| (*slot, index)));
    for (slot, index) in parts {
        // The descriptor set of a disk is added before its other parts, and removed after them. So without the set,
        // there is nothing to remove.
        let fdset_id = set_of(slot, index);
        if !sets.iter().any(|set| set.fdset_id == fdset_id) {
            continue;
        }

        let name = point_name(slot, index);
        // An error is ignored, because the export may not exist. If an export stays, it keeps its node in use, and
        // `delete_node` fails.
        let _ = monitor.execute(&BlockExportDel {
            id: export::id_of(&name),
            mode: "hard",
        });
        monitor.end_job(&name)?;
        delete_node(&mut monitor, &name)?;
        let _ = monitor.execute(&RemoveFd { fdset_id });
    }

    bitmaps::remove(&mut monitor, |name| {
        slots.iter().any(|slot| name == changes_of(*slot))
    })?;
    Ok(())
}

/// Removes a block node, if it exists. Fails at the end of the session's time if its user keeps it.
pub(in crate::qemu) fn delete_node(monitor: &mut Session, name: &str) -> io::Result<()> {
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    if !nodes.iter().any(|node| node.node_name == name) {
        return Ok(());
    }
    loop {
        match monitor.execute(&BlockdevDel {
            node_name: name.to_owned(),
        }) {
            Err(error) if error.kind() == io::ErrorKind::Other && !monitor.is_late() => {
                std::thread::sleep(DELETE_POLL)
            }
            deleted => return deleted.map(drop),
        }
    }
}

/// Refuses a point that would abort QEMU. Release 0.3.0 gave an I/O thread to the guests of every QEMU, and a guest
/// outlives the upgrade of its node.
fn check_io_thread(folder: &Folder) -> Result<(), GuestError> {
    let plan = folder.plan().map_err(io::Error::other)?;
    let has_io_thread =
        plan.is_some_and(|plan| plan.argv.iter().any(|argument| argument == IO_THREAD));
    if has_io_thread
        && !monitor(folder)?
            .execute(&QueryVersion {})?
            .can_export_with_io_thread()
    {
        return Err(GuestError::NeedsRestart(
            "QEMU before 9.0 cannot copy the disks of a guest that release 0.3.0 has started",
        ));
    }
    Ok(())
}

/// Makes a point of the guest's own disk and of some volumes. The caller holds the VM's lock, and ends the slot.
pub(super) fn take(
    folder: &Folder,
    slot: usize,
    disks: &[GuestDisk<'_>],
    tracking: Option<&Tracking>,
    watches: Option<&WriteWatches>,
) -> Result<TakenPoint, GuestError> {
    let guard = folder.guard().map_err(io::Error::other)?;
    if guard.is_some_and(|guard| guard.lazy) {
        return Err(io::Error::other("the guest still reads its image from other nodes").into());
    }
    let mut session = monitor(folder)?;
    // QEMU has closed the disks of such a guest.
    if session.execute(&QueryStatus {})?.status == "postmigrate"
        || folder.path().join(MEMORY_FILE).exists()
    {
        return Err(io::Error::other("the guest is being moved or resumed").into());
    }

    let nodes = session.execute(&QueryNamedBlockNodes { flat: true })?;
    let mut sources = Vec::new();
    for disk in disks {
        let node = disk.node.present(&nodes).ok_or(GuestError::NeedsRestart(
            "the guest was started without one of its disks",
        ))?;
        sources.push(Source {
            volume: disk.volume.clone(),
            node: node.node_name.clone(),
            bytes: node.image.virtual_size,
            changes: None,
        });
    }

    if let Some(tracking) = tracking
        && tracking.is_replica
        && let Some(pieces) =
            take_unchanged(&mut session, folder, &nodes, &sources, tracking, watches)?
    {
        return Ok(TakenPoint::Unchanged(pieces));
    }
    // The monitor serves one client at a time.
    drop(session);

    let variables_bytes = match nodes.iter().find(|node| node.node_name == VARIABLES_NODE) {
        Some(variables) if has_own_disk(&sources) => Some(variables.image.virtual_size),
        _ => None,
    };
    keep(folder, slot, disks, sources, variables_bytes, tracking).map(TakenPoint::Kept)
}

/// Returns all pieces of a new point if no disk has changed since the receiver's point, and `None` otherwise. One
/// of `watches` then waits for the guest's next write.
fn take_unchanged(
    monitor: &mut Session,
    folder: &Folder,
    nodes: &[NamedNode],
    sources: &[Source],
    tracking: &Tracking,
    watches: Option<&WriteWatches>,
) -> io::Result<Option<Vec<Piece>>> {
    if !bitmaps::are_unchanged(nodes, sources, tracking) {
        return Ok(None);
    }

    // The watch begins before the instant of the point, so each write is either in the old bitmap or announced.
    let mut written = Vec::from_iter(sources.iter().map(|source| source.node.as_str()));
    if nodes.iter().any(|node| node.node_name == VARIABLES_NODE) {
        written.push(VARIABLES_NODE);
    }
    // Without a watch, the point is still valid, and the replica asks for the next one.
    let watch = watches.and_then(|watches| watches.arm(folder, monitor, &written).ok());

    let variables = firmware_of(folder, sources, FirmwareFile::Variables)?;
    // QEMU writes the variables in place. If they are the same before and after the instant, they belong to the point.
    if !bitmaps::renew(monitor, nodes, sources, tracking)?
        || firmware_of(folder, sources, FirmwareFile::Variables)? != variables
    {
        return Ok(None);
    }

    let tpm = firmware_of(folder, sources, FirmwareFile::Tpm)?;
    if let Some(watch) = watch {
        watch.add_point(tracking, tpm.clone());
    }

    let mut pieces = Vec::from_iter(variables);
    pieces.extend(tpm);
    pieces.extend(sources.iter().map(|source| Piece::Disk {
        volume: source.volume.clone(),
        bytes: source.bytes,
        chunks: 0,
        is_incremental: true,
    }));
    Ok(Some(pieces))
}

fn has_own_disk(sources: &[Source]) -> bool {
    sources.iter().any(|source| source.volume.is_none())
}

/// Reads a firmware file for a point. Only a point with the VM's own disk has firmware files.
fn firmware_of(
    folder: &Folder,
    sources: &[Source],
    file: FirmwareFile,
) -> io::Result<Option<Piece>> {
    if !has_own_disk(sources) {
        return Ok(None);
    }
    firmware_in_file(folder, file)
}

/// Has QEMU keep the present content of some disks. It also keeps the UEFI variables if `variables_bytes`, their size,
/// is `Some`.
fn keep(
    folder: &Folder,
    slot: usize,
    disks: &[GuestDisk<'_>],
    mut sources: Vec<Source>,
    variables_bytes: Option<u64>,
    tracking: Option<&Tracking>,
) -> Result<KeptPoint, GuestError> {
    check_io_thread(folder)?;
    File::create(folder.path().join(POINT_FILE))?;
    for source in &sources {
        write_log::stop_discards(&mut monitor(folder)?, &source.node)?;
    }
    let mut actions = bitmaps::plan(
        &mut monitor(folder)?,
        &mut sources,
        tracking,
        &changes_of(slot),
    )?;

    let variables = variables_bytes.map(|bytes| (VARIABLES_NODE, bytes));
    let devices = sources
        .iter()
        .map(|source| (source.node.as_str(), source.bytes));
    for (index, (device, bytes)) in devices.chain(variables).enumerate() {
        let name = point_name(slot, index);
        let fdset_id = set_of(slot, index);
        let in_pool = disks.get(index).and_then(GuestDisk::scratch_in_pool);
        let file = scratch_file(
            &in_pool.unwrap_or_else(|| folder.path().join(SCRATCH_FILE)),
            bytes,
        )?;
        let mut monitor = monitor(folder)?;
        monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
        monitor.execute(&BlockdevAdd {
            node: scratch_node(&name, fdset_id, device),
        })?;
        actions.push(Action::BlockdevBackup {
            job_id: name.clone(),
            device: device.to_owned(),
            target: name,
            sync: "none",
        });
    }

    let freeze = if tracking.is_some_and(|tracking| tracking.is_replica) {
        None
    } else {
        Freeze::begin(folder)
    };
    let taken =
        monitor(folder).and_then(|mut monitor| Ok(monitor.execute(&Transaction { actions })?));
    // The TPM's state is read after the instant of the disks, so it has each key that the disks need.
    let tpm = firmware_of(folder, &sources, FirmwareFile::Tpm);
    // Errors wait until here, so that the guest is thawed in any case.
    let was_frozen = match freeze {
        Some(freeze) => freeze.end(folder),
        None => false,
    };
    taken?;

    let mut monitor = monitor(folder)?;
    if !folder.path().join(POINT_SOCKET).exists() {
        export::start_server(&mut monitor, folder)?;
    }
    let mut variables = None;
    if variables_bytes.is_some() {
        let node = point_name(slot, sources.len());
        variables = Some(export::connect(&mut monitor, folder, &node, None, false)?);
    }
    let mut exports = Vec::new();
    for (index, source) in sources.into_iter().enumerate() {
        let node = point_name(slot, index);
        let export = export::connect(
            &mut monitor,
            folder,
            &node,
            source.changes.as_deref(),
            false,
        )?;
        exports.push((source, export));
    }

    Ok(KeptPoint {
        slot,
        disks: exports,
        variables,
        tpm: tpm?,
        was_frozen,
    })
}

impl TakenPoint {
    pub(super) fn read(
        self,
        folder: &Folder,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> Result<GuestActivity, GuestError> {
        match self {
            Self::Kept(point) => point.read(folder, tracking, sink),
            Self::Unchanged(pieces) => {
                pieces.into_iter().try_for_each(sink)?;
                Ok(GuestActivity::Running)
            }
        }
    }
}

impl KeptPoint {
    fn read(
        mut self,
        folder: &Folder,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> Result<GuestActivity, GuestError> {
        let variables = match &mut self.variables {
            Some(variables) => Some(firmware_piece(
                FirmwareFile::Variables,
                variables.read(0..crate::folder::used_bytes(variables.bytes))?,
            )?),
            None if self.disks.iter().any(|(source, _)| source.volume.is_none()) => {
                firmware_in_file(folder, FirmwareFile::Variables)?
            }
            None => None,
        };
        for piece in [variables, self.tpm].into_iter().flatten() {
            sink(piece)?;
        }
        for (source, export) in &mut self.disks {
            // The two layers above the image are the scratch file and the disk's own file.
            export::read_disk(export, source, 2, tracking, sink)?;
        }

        // The jobs must have run until now. Without its job, a scratch node shows the guest's newer content, and the
        // reads above would have reported no error.
        let mut monitor = monitor(folder)?;
        for index in 0..self.disks.len() + usize::from(self.variables.is_some()) {
            let status = monitor.job_status(&point_name(self.slot, index))?;
            if status.as_deref() != Some("running") {
                let reason = "QEMU has stopped keeping the old content of the disk, as it does when the host's disk is full";
                return Err(io::Error::other(reason).into());
            }
        }
        Ok(if self.was_frozen {
            GuestActivity::Frozen
        } else {
            GuestActivity::Running
        })
    }
}

/// Creates an empty image without a name, so that its space is freed when QEMU closes it.
fn scratch_file(path: &Path, bytes: u64) -> io::Result<File> {
    overlay::create(path, bytes, None)?;
    let file = OpenOptions::new().read(true).write(true).open(path);
    fs::remove_file(path).and(file)
}

fn scratch_node(name: &str, fdset_id: u32, source: &str) -> BlockNode {
    BlockNode {
        discard: Some(Discard::Unmap),
        cache: Some(Cache { no_flush: true }),
        backing: Some(Backing::Named(source.to_owned())),
        ..BlockNode::new(
            DiskFormat::Qcow2,
            Storage::file(format!("/dev/fdset/{fdset_id}")),
            false,
        )
        .named(name)
    }
}

/// File systems that the guest's agent was asked to freeze. The guard thaws them if this process does not.
struct Freeze {
    agent: Session,
    is_confirmed: bool,
}

impl Freeze {
    /// Asks the guest's agent to freeze the file systems. Returns `None` if the guest has no agent that answers.
    fn begin(folder: &Folder) -> Option<Self> {
        // The guards of releases without machine records do not thaw.
        Machine::read(folder).ok()??;
        let mut agent = agent(folder).ok()??;
        File::create(folder.path().join(FROZEN_FILE)).ok()?;
        let is_confirmed = agent.execute(&GuestFsfreezeFreeze {}).is_ok();
        Some(Self {
            agent,
            is_confirmed,
        })
    }

    /// Thaws the file systems. Returns true if they were frozen until now.
    fn end(mut self, folder: &Folder) -> bool {
        let thawed = self.agent.execute(&GuestFsfreezeThaw {});
        if thawed.is_ok() {
            // If the mark remains, the guard thaws again, which changes nothing.
            let _ = fs::remove_file(folder.path().join(FROZEN_FILE));
        }
        self.is_confirmed && thawed.is_ok_and(|count| count > 0)
    }
}

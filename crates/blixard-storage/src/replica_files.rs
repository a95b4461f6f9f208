//! Files of the replicas on this node. All calls block, and the caller holds the locks of the disks.
//!
//! ```text
//! vms/replicas/DISK/disk.qcow2       the content; for a VM's own disk also uefi-vars.fd and snapshots/
//! vms/replicas/DISK/stamp.json       its stamp and its point, beside the content; a replica without a point is incomplete
//! vms/replicas/DISK/replica.json     its point below feature level 5, and the record of its promotion
//! vms/replicas/journals/DISK.MARK.ready   a complete point that has to be applied, named after its first disk
//! vms/replicas/journals/DISK.STREAM-NUMBER.ready   a segment of a stream, which is applied after the one before it
//! vms/replicas/journals/ID.partial   a point that is arriving, or a segment that does not count yet
//! ```
//!
//! A disk that has a point changes only by a complete journal. So after any crash, all disks of a group have either the
//! old point, or a journal that leads to the new one. A journal names the stamps from which it leads, and is void for any
//! other content.

mod segments;

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::TrashReason;
use blixard_core::copies::{FoundStamps, ReplicaCopy, StampFile};
use blixard_core::steps::PointInfo;
use blixard_core::{DiskId, PointId, Stamp};
use blixard_hypervisor::pools::has_entry;
use blixard_hypervisor::{BaseDisk, FirmwareFile, Piece, Place, StoredDisk, VmDriver, stamp_file};
use blixard_repository::stream;
use blixard_runtime::private_file::write_private;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::failure::driver_error;
use crate::ids::random_id;
use crate::wire::{StampedPoint, counted, read_message};
use blixard_agent::pools::{DISK_FILE, NodePools};
use blixard_agent::stamps;
use blixard_agent::trash::{Disposal, Trash};

const RECORD_FILE: &str = "replica.json";

const JOURNALS: &str = "journals";
const READY: &str = "ready";
const PARTIAL: &str = "partial";
/// Bytes of a journal after which the host is asked to write them to its disk.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// Finds the image below the copy of a disk with a stamp. `Some(None)` is a copy without an image, such as that of a
/// volume. `None` is a copy that is of no use any more.
pub(crate) type BaseOf<'a> =
    &'a dyn Fn(DiskId, Option<&Stamp>) -> io::Result<Option<Option<BaseDisk>>>;

/// Disk of a journal that still has a file, with its serial number and its image.
type ExistingDisk<'a> = (DiskId, &'a Option<String>, Option<BaseDisk>);
/// Firmware files that a journal changes, each with its content unless it is deleted.
type FirmwareChanges = Vec<(FirmwareFile, Option<Vec<u8>>)>;

/// Content of `replica.json`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) point: PointInfo,
    /// Promotion that turns the replica into the disk. The record moves with the folder.
    pub(crate) promotion: Option<PointId>,
}

impl Record {
    fn new(point: PointInfo) -> Self {
        Self {
            point,
            promotion: None,
        }
    }
}

/// First message of a journal. Frames follow, for the firmware files and for the disks that had a point before.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JournalHead {
    pub(crate) point: PointInfo,
    /// All disks of the group, with their serial numbers.
    pub(crate) disks: Vec<(DiskId, Option<String>)>,
    /// Stamps of the point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stamps: Vec<Stamp>,
    /// Stamps of the content against which the changes were computed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) bases: Vec<Stamp>,
    /// Root disk of a container that changes its image. The frames have all its content, and fill a new file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) renewed: Option<DiskId>,
    /// Sizes of the disks, in a segment. Entries follow its head in place of frames.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) disk_bytes: Vec<u64>,
}

pub(crate) fn stamp_of(stamps: &[Stamp], disk: DiskId) -> Option<&Stamp> {
    stamps.iter().find(|stamp| stamp.disk() == disk)
}

/// Journal that is being written. It is deleted unless it is committed.
pub(crate) struct Journal {
    file: BufWriter<File>,
    path: PathBuf,
    ready: PathBuf,
    bytes: u64,
    /// Position up to which the host was asked to write the file to its disk.
    written_back_bytes: u64,
}

impl Write for Journal {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        let cached_bytes = self.bytes - self.written_back_bytes;
        if cached_bytes >= WRITE_BACK_BYTES {
            // At `DONTNEED`, Linux starts to write the dirty pages of the range. So the disk works while the rest of the
            // point arrives, and the commit has little to wait for. Linux drops only clean pages, so the journal stays
            // cached until it is applied. The call is only advice, and the commit reports a failed write.
            let _ = posix_fadvise(
                self.file.get_ref(),
                self.written_back_bytes as i64,
                cached_bytes as i64,
                PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            );
            self.written_back_bytes = self.bytes;
        }
        let length = self.file.write(content)?;
        self.bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Journal {
    /// Makes the point durable. It counts as the replica's from now on.
    pub(crate) fn commit(&mut self) -> io::Result<PathBuf> {
        self.file.write_all(&stream::encode_end(&Ok(())))?;
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        fs::rename(&self.path, &self.ready)?;
        sync_parent(&self.ready)?;
        Ok(self.ready.clone())
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // The next journal of the group replaces a file that remains.
        let _ = fs::remove_file(&self.path);
    }
}

pub(crate) struct ReplicaFiles {
    /// Root folder of the driver.
    root: PathBuf,
    driver: Arc<dyn VmDriver>,
    trash: Trash,
    pools: NodePools,
    /// Held while the journal of an earlier attempt is applied. The locks of the disks are not enough: the journal may
    /// include disks that belong to another group by now.
    recovery: Mutex<()>,
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Deletes a file, so that no power loss brings it back.
fn remove_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    sync_parent(path)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the record in the folder of a disk. A damaged record, or a record without its disk, counts as none.
pub(crate) fn record_in(folder: &Path) -> io::Result<Option<Record>> {
    let has_disk = has_entry(&folder.join(DISK_FILE))?;
    match unless_missing(fs::read(folder.join(RECORD_FILE)))? {
        Some(json) if has_disk => Ok(serde_json::from_slice(&json).ok()),
        _ => Ok(None),
    }
}

fn write_record_in(folder: &Path, record: Record) -> io::Result<()> {
    write_private(&folder.join(RECORD_FILE), &serde_json::to_vec(&record)?)
        .map_err(io::Error::other)
}

fn remove_record_in(folder: &Path) -> io::Result<()> {
    let path = folder.join(RECORD_FILE);
    if unless_missing(fs::remove_file(&path))?.is_some() {
        sync_parent(&path)?;
    }
    Ok(())
}

impl ReplicaFiles {
    pub(crate) fn new(
        root: PathBuf,
        driver: Arc<dyn VmDriver>,
        trash: Trash,
        pools: NodePools,
    ) -> Self {
        Self {
            root,
            driver,
            trash,
            pools,
            recovery: Mutex::default(),
        }
    }

    pub(crate) fn folder(&self, place: Place, disk: DiskId) -> PathBuf {
        place.folder(&self.root).join(disk.to_string())
    }

    /// Returns false only if the file is known to be missing. A pool that is unavailable may still have it.
    pub(crate) fn has_content(&self, disk: DiskId) -> bool {
        self.file_exists(disk).unwrap_or(true)
    }

    fn file_exists(&self, disk: DiskId) -> io::Result<bool> {
        self.pools
            .exists(&self.folder(Place::Replicas, disk).join(DISK_FILE))
    }

    /// Fails if the pool of one of these replicas is unavailable. Such a replica may be intact.
    pub(crate) fn check_readable(&self, disks: &[DiskId]) -> io::Result<()> {
        for disk in disks {
            self.file_exists(*disk)?;
        }
        Ok(())
    }

    /// Reads the stamps of a replica. Fails while its pool is unavailable.
    pub(crate) fn stamps(&self, disk: DiskId) -> io::Result<FoundStamps> {
        self.stamps_in(&self.folder(Place::Replicas, disk))
    }

    /// Reads the stamps of the disk in any folder.
    pub(crate) fn stamps_in(&self, folder: &Path) -> io::Result<FoundStamps> {
        stamps::read_in(&self.pools, folder)
    }

    /// Returns the content that the file of a replica has, without its journals. Fails while its pool is unavailable.
    pub(crate) fn stored_copy(&self, disk: DiskId) -> io::Result<Option<ReplicaCopy>> {
        if !self.file_exists(disk)? {
            return Ok(None);
        }
        let recorded = record_in(&self.folder(Place::Replicas, disk))?;
        let found = self.stamps(disk)?;
        Ok(found.replica(recorded.map(|record| record.point)))
    }

    /// Returns the content that a replica has, or will have once its journal is applied.
    pub(crate) fn copy_of(&self, disk: DiskId) -> io::Result<Option<ReplicaCopy>> {
        let journals = self.ready_journals(&[disk])?;
        for (_, head) in &journals {
            if self.has_content(disk) && self.is_applicable(head)? {
                return Ok(Some(ReplicaCopy {
                    point: head.point,
                    stamp: stamp_of(&head.stamps, disk).cloned(),
                }));
            }
        }

        let mut copy = self.stored_copy(disk)?;
        // The journals have confirmed writes, and do not fit the file.
        if let Some(copy) = &mut copy
            && !journals.is_empty()
        {
            copy.point.stream = None;
        }
        Ok(copy)
    }

    /// Returns true if the disks of a journal have the content for which it was computed.
    fn is_applicable(&self, head: &JournalHead) -> io::Result<bool> {
        for target in &head.stamps {
            let disk = target.disk();
            let base = stamp_of(&head.bases, disk);
            if !self.file_exists(disk)? {
                continue;
            }
            let found = self.stamps(disk)?;
            if !found.takes_changes(base, target) || !found.takes_segment(&head.point) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Marks the file of a replica as a mixture of two points. The mark stays until the change is complete and `target`
    /// is written as the stamp.
    pub(crate) fn begin_change(&self, target: &Stamp) -> io::Result<()> {
        let folder = self.folder(Place::Replicas, target.disk());
        stamps::write_in(&folder, &StampFile::changing_to(target.clone()))
    }

    /// Gives the disk in a folder a point, or takes its point away. Its stamp stays.
    pub(crate) fn set_point_in(&self, folder: &Path, point: Option<PointInfo>) -> io::Result<()> {
        let found = stamps::read_in(&self.pools, folder)?;
        let Some(file) = found.beside else {
            // The data has no stamp, so an earlier release wrote it. The note, which is the node's copy of the last
            // stamp, does not describe such data.
            stamp_file::remove_note(folder)?;
            return match point {
                Some(point) => write_record_in(folder, Record::new(point)),
                None => remove_record_in(folder),
            };
        };
        remove_record_in(folder)?;
        let file = StampFile {
            point,
            opened_in: None,
            ..file
        };
        stamps::write_in(folder, &file)
    }

    /// Gives the disk in a folder a point, but leaves the note, which is the node's copy of the last stamp. The newer
    /// stamp in the note shows that the disk's pool has returned with old content.
    pub(crate) fn set_point_of_old_copy(&self, folder: &Path, point: PointInfo) -> io::Result<()> {
        let Some(file) = self.stamps_in(folder)?.beside else {
            // With a note and no stamp, the disk would count as incomplete, and could be deleted.
            return self.set_point_in(folder, Some(point));
        };
        remove_record_in(folder)?;
        let file = StampFile {
            point: Some(point),
            opened_in: None,
            ..file
        };
        stamp_file::write_without_note(folder, &serde_json::to_vec(&file)?)
    }

    /// Moves a replica to the trash if its pool has lost the file, so that a new replica can take its place. Only the
    /// symlink into the pool is left in that case.
    pub(crate) fn discard_if_lost(&self, disk: DiskId) -> io::Result<()> {
        let link = self.folder(Place::Replicas, disk).join(DISK_FILE);
        if has_entry(&link)? && !self.file_exists(disk)? {
            self.discard(disk, TrashReason::Dropped)?;
        }
        Ok(())
    }

    pub(crate) fn write_record(&self, disk: DiskId, record: Record) -> io::Result<()> {
        write_record_in(&self.folder(Place::Replicas, disk), record)
    }

    /// Returns the space that the file of a replica takes.
    pub(crate) fn allocated_bytes(&self, disk: &StoredDisk) -> u64 {
        let file = disk.place.folder(&self.root).join(&disk.id).join(DISK_FILE);
        file.metadata().map_or(0, |facts| facts.blocks() * 512)
    }

    /// Returns the volumes and replicas that have a file.
    pub(crate) fn stored_disks(&self) -> Vec<(Place, DiskId)> {
        let mut found = Vec::new();
        for place in [Place::Volumes, Place::Replicas] {
            let entries = fs::read_dir(place.folder(&self.root)).into_iter().flatten();
            for entry in entries.flatten() {
                if let Ok(disk) = entry.file_name().to_string_lossy().parse()
                    && has_entry(&entry.path().join(DISK_FILE)).unwrap_or(false)
                {
                    found.push((place, disk));
                }
            }
        }
        found
    }

    /// Takes the point from a replica whose file is gone or incomplete. That point must not describe the next content.
    pub(crate) fn remove_point(&self, disk: DiskId) -> io::Result<()> {
        self.set_point_in(&self.folder(Place::Replicas, disk), None)
    }

    /// Turns a volume, or the own disk of a VM, into a replica with this point.
    pub(crate) fn demote(
        &self,
        disk: DiskId,
        is_vm: bool,
        point: Option<PointInfo>,
    ) -> io::Result<()> {
        let folder = if is_vm {
            self.root.join(disk.to_string())
        } else {
            self.folder(Place::Volumes, disk)
        };
        // The record moves with the folder, so no crash leaves the disk without its point.
        if folder.exists() {
            let mut point = point;
            if let Some(planned) = point {
                let found = stamps::read_in(&self.pools, &folder)?;
                point = Some(found.point_of_demoted(planned, random_id()?.into()));
            }
            self.set_point_in(&folder, point)?;
        }
        self.trash.demote(disk, is_vm).map_err(driver_error)
    }

    fn journals(&self, ending: &str) -> io::Result<Vec<PathBuf>> {
        let folder = Place::Replicas.folder(&self.root).join(JOURNALS);
        let Some(entries) = unless_missing(fs::read_dir(folder))? else {
            return Ok(Vec::new());
        };
        let mut paths = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == ending)
            {
                paths.push(path);
            }
        }
        // The names of the segments of a stream sort by their numbers.
        paths.sort();
        Ok(paths)
    }

    /// Returns the complete journals that have one of these disks. A damaged journal fails only the disk that
    /// it is named after.
    fn ready_journals(&self, disks: &[DiskId]) -> io::Result<Vec<(PathBuf, JournalHead)>> {
        let mut found = Vec::new();
        for path in self.journals(READY)? {
            let Some(mut file) = unless_missing(File::open(&path))? else {
                continue;
            };
            match read_message::<JournalHead>(&mut file) {
                Ok(head) if head.disks.iter().any(|(disk, _)| disks.contains(disk)) => {
                    found.push((path, head));
                }
                Err(error) if first_disk_of(&path).is_none_or(|disk| disks.contains(&disk)) => {
                    return Err(damaged_journal(&path, &error));
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// Deletes the damaged journals of these disks. Such a journal may have been applied in part, so the disks
    /// lose their point.
    pub(crate) fn give_up_damaged_journals(&self, disks: &[DiskId]) -> io::Result<()> {
        for path in self.journals(READY)? {
            if first_disk_of(&path).is_some_and(|disk| disks.contains(&disk))
                && let Err(error) = read_to_end(&path)
            {
                tracing::warn!(path = %path.display(), %error, "a journal is damaged; comparing its replica anew");
                disks.iter().try_for_each(|disk| self.remove_point(*disk))?;
                remove_durably(&path)?;
            }
        }
        Ok(())
    }

    /// Returns the point that all these disks have, or will have once their journals are applied. It needs no lock.
    pub(crate) fn point_of(&self, disks: &[DiskId]) -> io::Result<Option<StampedPoint>> {
        let mut points = Vec::new();
        let mut stamps = Vec::new();
        for disk in disks {
            let copy = self.copy_of(*disk)?;
            points.push(copy.as_ref().map(|copy| copy.point));
            stamps.extend(copy.and_then(|copy| copy.stamp));
        }
        Ok(PointInfo::common(&points).map(|info| StampedPoint { info, stamps }))
    }

    pub(crate) fn remove_partial_journals(&self) -> io::Result<()> {
        self.journals(PARTIAL)?.iter().try_for_each(fs::remove_file)
    }

    /// Returns the folder of the journals, and creates it if necessary.
    fn journals_folder(&self) -> io::Result<PathBuf> {
        let folder = Place::Replicas.folder(&self.root).join(JOURNALS);
        if !folder.exists() {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&folder)?;
            sync_parent(&folder)?;
        }
        Ok(folder)
    }

    pub(crate) fn begin_journal(&self, group: DiskId, head: &JournalHead) -> io::Result<Journal> {
        let folder = self.journals_folder()?;
        let first = head.disks.first().map_or(group, |(disk, _)| *disk);
        let path = folder.join(format!("{group}.{PARTIAL}"));
        let ready = folder.join(format!("{first}.{}.{READY}", head.point.mark));
        let file = File::options()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        let mut journal = Journal {
            file: BufWriter::new(file),
            path,
            ready,
            bytes: 0,
            written_back_bytes: 0,
        };
        journal.write_all(&counted(&serde_json::to_vec(head)?))?;
        Ok(journal)
    }

    /// Applies the complete journals of earlier attempts that have one of these disks.
    pub(crate) fn recover(&self, disks: &[DiskId], base_of: BaseOf<'_>) -> io::Result<()> {
        if self.ready_journals(disks)?.is_empty() {
            return Ok(());
        }
        let _recovery = self.recovery.lock();
        // Another caller may have applied a journal during the wait for the lock.
        for (path, _) in self.ready_journals(disks)? {
            self.apply(&path, base_of)?;
        }
        Ok(())
    }

    /// Deletes a journal and fails, unless its disks have the content for which it was computed. A pool may return with
    /// old content at any time, so this precedes each change of a stamp.
    fn remove_if_void(&self, path: &Path, head: &JournalHead) -> io::Result<()> {
        if self.is_applicable(head)? {
            return Ok(());
        }
        self.remove_with_later_segments(path, head)?;
        Err(io::Error::other(
            "the replica has returned with other content, and is compared anew",
        ))
    }

    /// Applies a complete journal to those of its disks that still exist, and deletes it. It can be repeated.
    pub(crate) fn apply(&self, path: &Path, base_of: BaseOf<'_>) -> io::Result<()> {
        let mut file = BufReader::new(File::open(path)?);
        let head: JournalHead = read_message(&mut file)?;
        self.remove_if_void(path, &head)?;

        let mut existing = Vec::new();
        for (disk, volume) in &head.disks {
            if self.has_content(*disk)
                && let Some(base) = base_of(*disk, stamp_of(&head.stamps, *disk))?
            {
                existing.push((*disk, volume, base));
            }
        }

        let firmware = match head.point.segment {
            Some(_) => self.write_segment(path, &head, &existing)?,
            None => self.write_frames(path, file, &head, &existing)?,
        };

        // The disks get their new point only after the content of all of them is written.
        self.remove_if_void(path, &head)?;
        for (disk, volume, _) in &existing {
            if volume.is_none() {
                for (file, content) in &firmware {
                    self.write_firmware(*disk, *file, content.as_deref())?;
                }
            }
            let folder = self.folder(Place::Replicas, *disk);
            match stamp_of(&head.stamps, *disk) {
                Some(stamp) => {
                    let file = StampFile::of_replica(stamp.clone(), Some(head.point));
                    stamps::write_in(&folder, &file)?;
                    remove_record_in(&folder)?;
                }
                None => self.set_point_in(&folder, Some(head.point))?,
            }
        }
        // A journal that came back after a power loss would overwrite a later point.
        remove_durably(path)
    }

    /// Writes the frames of a point to its disks.
    fn write_frames(
        &self,
        path: &Path,
        mut file: BufReader<File>,
        head: &JournalHead,
        existing: &[ExistingDisk<'_>],
    ) -> io::Result<FirmwareChanges> {
        let mut next = || {
            stream::decode(&mut |buffer| file.read_exact(buffer))
                .map_err(|error| damaged_journal(path, &error))
        };
        let (mut firmware, mut piece) = FirmwareFile::take_all(&mut next)?;
        while let Some(Piece::Disk {
            volume,
            bytes,
            chunks,
            ..
        }) = piece.take()
        {
            let mut content = content_until_next_disk(&mut next, &mut piece);
            if let Some((disk, _, base)) = existing.iter().find(|(_, own, _)| **own == volume) {
                let mut stored = StoredDisk::new(Place::Replicas, disk.to_string(), volume, bytes);
                stored.base.clone_from(base);
                stored.starts_empty = head.renewed == Some(*disk);
                // A disk without changed chunks is skipped, so most points of an idle guest need no QEMU. That is safe
                // even if the disk has grown: a file that is too small grows when it is used.
                if chunks > 0 || stored.starts_empty {
                    if let Some(target) = stamp_of(&head.stamps, *disk) {
                        self.remove_if_void(path, head)?;
                        self.begin_change(target)?;
                    }
                    self.driver
                        .write_stored(&stored, &mut content)
                        .map_err(driver_error)?;
                }
            }
            // Skips the frames that were not written, to reach the next disk.
            content.try_for_each(|piece| piece.map(drop))?;
        }
        // A file that the point lacks is deleted.
        let all = FirmwareFile::ALL.iter();
        Ok(all.map(|file| (*file, firmware.remove(file))).collect())
    }

    fn write_firmware(
        &self,
        disk: DiskId,
        file: FirmwareFile,
        content: Option<&[u8]>,
    ) -> io::Result<()> {
        let path = self.folder(Place::Replicas, disk).join(file.name());
        if unless_missing(fs::read(&path))?.as_deref() == content {
            return Ok(());
        }
        let Some(content) = content else {
            return fs::remove_file(path);
        };
        let has_same_size = path
            .metadata()
            .is_ok_and(|facts| facts.len() == content.len() as u64);
        if !has_same_size {
            return write_private(&path, content).map_err(io::Error::other);
        }

        // The file is written in place, because the hypervisor of a guest that is migrating here has it open. The
        // journal repeats an interrupted write.
        let mut file = File::options().write(true).open(&path)?;
        file.write_all(content)?;
        file.sync_data()
    }

    /// Returns the point that a replica has last got. It touches no pool.
    fn noted_point(&self, disk: DiskId) -> io::Result<Option<PointInfo>> {
        let folder = self.folder(Place::Replicas, disk);
        match stamp_file::read_note(&folder)? {
            Some(json) => {
                let file = serde_json::from_slice::<StampFile>(&json).ok();
                Ok(file.and_then(|file| file.point))
            }
            None => Ok(record_in(&folder)?.map(|record| record.point)),
        }
    }

    /// Gives the replica of a disk to the trash.
    pub(crate) fn discard(&self, disk: DiskId, reason: TrashReason) -> io::Result<()> {
        let _recovery = self.recovery.lock();
        self.give_up_damaged_journals(&[disk])?;
        // A journal may have been applied in part, so a disk with a journal goes to the trash without a point.
        let is_at_rest = self.ready_journals(&[disk])?.is_empty();
        let point = match self.file_exists(disk) {
            Ok(true) => self.stored_copy(disk)?.map(|copy| copy.point),
            // The trash keeps the replica with its last point, because the pool may return.
            _ => self.noted_point(disk)?,
        };
        let point = if is_at_rest { point } else { None };
        let disposal = Disposal {
            reason,
            occasion: point.map(|point| point.mark.into()),
            point: point.map(|point| (point.at, point.login)),
        };
        self.trash.discard_stored(Place::Replicas, disk, disposal)?;

        // A journal stays as long as one of its disks has a file.
        for (path, head) in self.ready_journals(&[disk])? {
            if !head.disks.iter().any(|(disk, _)| self.has_content(*disk)) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Returns the pieces of the current disk. If a `Piece::Disk` ends them, the iterator stores that piece in `following`.
fn content_until_next_disk<'a>(
    next: &'a mut dyn FnMut() -> io::Result<Option<Piece>>,
    following: &'a mut Option<Piece>,
) -> impl Iterator<Item = io::Result<Piece>> {
    let content = std::iter::from_fn(move || match next().transpose()? {
        Ok(disk @ Piece::Disk { .. }) => {
            *following = Some(disk);
            None
        }
        other => Some(other),
    });
    content.fuse()
}

/// Returns the disk that a journal is named after. Returns `None` for a journal of release 0.3.0, whose name has only
/// its mark.
fn first_disk_of(journal: &Path) -> Option<DiskId> {
    let name = journal.file_name()?.to_str()?;
    name.split('.').next()?.parse().ok()
}

/// Reads a whole journal, to find damage.
fn read_to_end(journal: &Path) -> io::Result<()> {
    let mut file = BufReader::new(File::open(journal)?);
    let head: JournalHead = read_message(&mut file)?;
    if head.point.segment.is_some() {
        return segments::read_checked(journal, &head).map(drop);
    }
    while stream::decode(&mut |buffer| file.read_exact(buffer))?.is_some() {}
    Ok(())
}

fn damaged_journal(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("read {}: {error}", path.display()))
}

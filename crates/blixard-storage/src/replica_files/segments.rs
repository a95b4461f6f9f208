//! Names the segments of a stream, and writes them to the disks of their replica.

use std::io;
use std::path::{Path, PathBuf};

use blixard_agent::stamps;
use blixard_core::copies::StampFile;
use blixard_core::{DiskId, StreamId};
use blixard_hypervisor::{FirmwareFile, Place, StoredDisk, stamp_file};

use super::{
    ExistingDisk, FirmwareChanges, JournalHead, PARTIAL, READY, ReplicaFiles, damaged_journal,
    remove_durably, stamp_of,
};
use crate::failure::driver_error;
use crate::segment::{Segment, SegmentWriter};
use crate::wire::counted;

/// Returns the name of the segment that lies this many numbers after the one with `head`.
fn name_of(head: &JournalHead, later: u64) -> Option<String> {
    let (first_disk, _) = head.disks.first()?;
    let stream = head.point.stream?;
    let number = head.point.segment?.checked_add(later)?;
    Some(format!("{first_disk}.{stream}-{number:020}.{READY}"))
}

/// Reads a segment. Fails if it has lost entries: only the last segment of a stream may lack its end mark.
pub(super) fn read_checked(path: &Path, head: &JournalHead) -> io::Result<Segment> {
    // The next segment begins only after the end mark is written, so this is checked first.
    let has_next = name_of(head, 1).is_some_and(|name| path.with_file_name(name).exists());
    let segment = Segment::read(path)?;
    if has_next && !segment.is_closed {
        let error = io::Error::new(io::ErrorKind::InvalidData, "a checksum is wrong");
        return Err(damaged_journal(path, &error));
    }
    Ok(segment)
}

impl ReplicaFiles {
    /// Creates a segment, which does not count until [`Self::commit_segment`].
    pub(crate) fn begin_segment(&self, stream: StreamId, number: u64) -> io::Result<SegmentWriter> {
        let name = format!("{stream}-{number}.{PARTIAL}");
        SegmentWriter::create(self.journals_folder()?.join(name))
    }

    /// Lets a segment count, with all entries that it has or gets. Returns its path.
    pub(crate) fn commit_segment(
        &self,
        segment: &mut SegmentWriter,
        head: &JournalHead,
    ) -> io::Result<PathBuf> {
        let name = name_of(head, 0).ok_or_else(|| io::Error::other("a segment needs a stream"))?;
        let path = self.journals_folder()?.join(name);
        segment.commit(&counted(&serde_json::to_vec(head)?), &path)?;
        Ok(path)
    }

    /// Deletes a journal that does not fit its disks. The later segments of its stream go with it.
    pub(super) fn remove_with_later_segments(
        &self,
        path: &Path,
        head: &JournalHead,
    ) -> io::Result<()> {
        if head.point.segment.is_some() {
            // Without its segments, a replica with this point would seem to have all writes that it has confirmed.
            for (disk, _) in &head.disks {
                self.forget_stream(*disk)?;
            }
        }
        remove_durably(path)?;
        for later in 1.. {
            match name_of(head, later).map(|name| path.with_file_name(name)) {
                Some(next) if next.exists() => remove_durably(&next)?,
                _ => break,
            }
        }
        Ok(())
    }

    /// Takes the stream from the point of a replica.
    fn forget_stream(&self, disk: DiskId) -> io::Result<()> {
        let found = self.stamps(disk)?;
        let Some(mut file) = found.beside else {
            return Ok(());
        };
        let Some(point) = file.point.as_mut().filter(|point| point.stream.is_some()) else {
            return Ok(());
        };
        point.stream = None;
        // The note stays, because it shows that the pool has returned with old content.
        let folder = self.folder(Place::Replicas, disk);
        stamp_file::write_without_note(&folder, &serde_json::to_vec(&file)?)
    }

    /// Writes the entries of a segment to its disks.
    pub(super) fn write_segment(
        &self,
        path: &Path,
        head: &JournalHead,
        existing: &[ExistingDisk<'_>],
    ) -> io::Result<FirmwareChanges> {
        let segment = read_checked(path, head)?;
        for (index, ((id, _), bytes)) in head.disks.iter().zip(&head.disk_bytes).enumerate() {
            let Some((_, volume, base)) = existing.iter().find(|(disk, ..)| disk == id) else {
                continue;
            };
            let mut pieces = segment.pieces_of(index).peekable();
            if pieces.peek().is_none() {
                continue;
            }

            if let Some(target) = stamp_of(&head.stamps, *id) {
                self.remove_if_void(path, head)?;
                // The point tells this segment from the others with the same stamp.
                let changing = StampFile {
                    point: Some(head.point),
                    ..StampFile::changing_to(target.clone())
                };
                stamps::write_in(&self.folder(Place::Replicas, *id), &changing)?;
            }
            let mut stored =
                StoredDisk::new(Place::Replicas, id.to_string(), (*volume).clone(), *bytes);
            stored.base.clone_from(base);
            let written = self.driver.write_stored(&stored, &mut pieces);
            written.map_err(driver_error)?;
        }

        let mut firmware = Vec::new();
        if let Some(variables) = segment.variables()? {
            firmware.push((FirmwareFile::Variables, Some(variables)));
        }
        Ok(firmware)
    }
}

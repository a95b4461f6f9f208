//! Reads and verifies points. No content is returned before its hash is checked.

use std::collections::HashSet;
use std::io;

use blake3::Hash;
use blixard_disks::{CHUNK_BYTES, Piece};

use crate::chunk_list::disk_name;
use crate::workers::in_order;
use crate::{ImageFile, PointManifest, Progress, VmStore, damaged, is_damage};

impl VmStore {
    /// Returns the pieces of a point, with the disks that `is_wanted` selects by their serial numbers. The firmware files
    /// belong to the VM's own disk. The caller must stop at the first error.
    ///
    /// # Errors
    /// When the list of chunks or the firmware files cannot be read.
    pub fn pieces(
        &self,
        manifest: &PointManifest,
        is_wanted: &dyn Fn(Option<&str>) -> bool,
        progress: &Progress,
    ) -> io::Result<impl Iterator<Item = io::Result<Piece>> + use<>> {
        let mut list = self.chunk_list(manifest)?;
        let mut firmware = Vec::new();
        for file in blixard_disks::FirmwareFile::ALL
            .iter()
            .filter(|_| is_wanted(None))
        {
            if let Some(hash) = list
                .0
                .get(file.name())
                .and_then(|listed| listed.hashes().next())
            {
                firmware.push(Piece::Firmware(*file, self.chunk(hash)?));
            }
        }
        let volumes: Vec<_> = list
            .disks()
            .filter(|(volume, _)| is_wanted(*volume))
            .map(|(it, _)| it.map(str::to_owned))
            .collect();

        let store = self.clone();
        let progress = progress.clone();
        let counter = progress.clone();
        let disk = move |volume: Option<String>| {
            let disk = list
                .0
                .remove(&disk_name(volume.as_deref()))
                .unwrap_or_default();
            let head = Piece::Disk {
                volume,
                bytes: disk.bytes,
                chunks: disk.chunks.len() as u64,
                is_incremental: false,
            };
            let store = store.clone();
            let read = move |(number, hash): (u64, Option<Hash>)| {
                let store = store.clone();
                move || {
                    hash.map_or(Ok(Piece::Zeros(number)), |hash| {
                        Ok(Piece::Data(number, store.chunk(hash)?))
                    })
                }
            };
            [Ok(head)]
                .into_iter()
                .chain(in_order(disk.chunks.into_iter().map(read), &progress))
        };
        let pieces = firmware
            .into_iter()
            .map(Ok)
            .chain(volumes.into_iter().flat_map(disk));
        Ok(pieces.map(move |piece| piece.and_then(|piece| counter.count(&piece).map(|()| piece))))
    }

    /// Returns the content of a file of a backup's image, in chunks. The caller must stop at the first error.
    ///
    /// # Errors
    /// When the list of chunks cannot be read, or lacks the file.
    pub fn image_file(
        &self,
        manifest: &PointManifest,
        file: &ImageFile,
        progress: &Progress,
    ) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + use<>> {
        let listed = self
            .chunk_list(manifest)?
            .0
            .remove(file.name)
            .unwrap_or_default();
        let hashes: Vec<Hash> = listed.hashes().collect();
        if hashes.len() as u64 != file.part.bytes.div_ceil(CHUNK_BYTES) {
            return Err(damaged(format!("the point lacks the file {}", file.name)));
        }

        progress.expect(file.part.bytes);
        let store = self.clone();
        let counter = progress.clone();
        let read = move |hash| {
            let store = store.clone();
            move || store.chunk(hash)
        };
        let counted =
            move |content: Vec<u8>| counter.advance(content.len() as u64).map(|()| content);
        Ok(in_order(hashes.into_iter().map(read), progress)
            .map(move |content| content.and_then(&counted)))
    }

    /// Reads all points. Returns the number of those that are damaged.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn count_damaged(&self, progress: &Progress) -> io::Result<usize> {
        let all = self.points()?.len();
        let found = self.verify(&self.manifests(progress)?, progress)?;
        let intact = found.iter().filter(|damage| damage.is_none()).count();
        Ok(all.saturating_sub(intact))
    }

    /// Reads all chunks of some points, each only once. Returns for each point what is damaged, if anything.
    pub(crate) fn verify(
        &self,
        manifests: &[PointManifest],
        progress: &Progress,
    ) -> io::Result<Vec<Option<String>>> {
        let mut seen = HashSet::new();
        let mut broken = HashSet::new();
        let mut verify_one = |manifest| {
            let list = match self.chunk_list(manifest) {
                Err(error) if is_damage(&error) => return Ok(Some(error.to_string())),
                list => list?,
            };

            let unread: Vec<Hash> = list.hashes().filter(|hash| seen.insert(*hash)).collect();
            progress.expect(unread.len() as u64 * CHUNK_BYTES);
            let check = |hash| {
                let store = self.clone();
                move || match store.chunk(hash) {
                    Err(error) if is_damage(&error) => Ok(Some(hash)),
                    read => read.map(|_| None),
                }
            };
            for damage in in_order(unread.into_iter().map(check), progress) {
                broken.extend(damage?);
                progress.advance(CHUNK_BYTES)?;
            }

            let count = list.hashes().filter(|hash| broken.contains(hash)).count();
            let all = list.hashes().count();
            Ok((count > 0).then(|| format!("damaged or missing: {count} of {all} chunks")))
        };
        manifests.iter().map(&mut verify_one).collect()
    }
}

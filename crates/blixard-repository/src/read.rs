//! Reads and verifies points. No content is returned before its hash is checked.

use std::collections::HashSet;
use std::io;

use blake3::Hash;
use blixard_disks::{CHUNK_BYTES, Piece};

use crate::chunk_list::{ListedFile, disk_name};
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
        if is_wanted(None) {
            for file in blixard_disks::FirmwareFile::ALL {
                if let Some(listed) = list.0.get(file.name())
                    && let Some(hash) = listed.hashes().next()
                {
                    firmware.push(Piece::Firmware(*file, self.chunk(hash)?));
                }
            }
        }
        let volumes: Vec<_> = list
            .disks()
            .filter(|(volume, _)| is_wanted(*volume))
            .map(|(volume, _)| volume.map(str::to_owned))
            .collect();

        let store = self.clone();
        let progress = progress.clone();
        let counter = progress.clone();
        let disks = volumes.into_iter().flat_map(move |volume| {
            let disk = list
                .0
                .remove(&disk_name(volume.as_deref()))
                .unwrap_or_default();
            store.pieces_of_disk(volume, disk, &progress)
        });
        let pieces = firmware.into_iter().map(Ok).chain(disks);
        Ok(pieces.map(move |piece| {
            let piece = piece?;
            counter.count(&piece)?;
            Ok(piece)
        }))
    }

    /// Returns the head of a disk and then its chunks, which workers read ahead.
    fn pieces_of_disk(
        &self,
        volume: Option<String>,
        disk: ListedFile,
        progress: &Progress,
    ) -> impl Iterator<Item = io::Result<Piece>> + use<> {
        let head = Piece::Disk {
            volume,
            bytes: disk.bytes,
            chunks: disk.chunks.len() as u64,
            is_incremental: false,
        };
        let store = self.clone();
        let reads = disk.chunks.into_iter().map(move |(number, hash)| {
            let store = store.clone();
            move || match hash {
                Some(hash) => Ok(Piece::Data(number, store.chunk(hash)?)),
                None => Ok(Piece::Zeros(number)),
            }
        });
        std::iter::once(Ok(head)).chain(in_order(reads, progress))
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
        let reads = hashes.into_iter().map(move |hash| {
            let store = store.clone();
            move || store.chunk(hash)
        });
        Ok(in_order(reads, progress).map(move |content| {
            let content = content?;
            counter.advance(content.len() as u64)?;
            Ok(content)
        }))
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
        let mut damages = Vec::new();
        for manifest in manifests {
            let list = match self.chunk_list(manifest) {
                Err(error) if is_damage(&error) => {
                    damages.push(Some(error.to_string()));
                    continue;
                }
                list => list?,
            };

            let unread: Vec<Hash> = list.hashes().filter(|hash| seen.insert(*hash)).collect();
            progress.expect(unread.len() as u64 * CHUNK_BYTES);
            let checks = unread.into_iter().map(|hash| {
                let store = self.clone();
                move || match store.chunk(hash) {
                    Err(error) if is_damage(&error) => Ok(Some(hash)),
                    read => read.map(|_| None),
                }
            });
            for damage in in_order(checks, progress) {
                broken.extend(damage?);
                progress.advance(CHUNK_BYTES)?;
            }

            let count = list.hashes().filter(|hash| broken.contains(hash)).count();
            let all = list.hashes().count();
            damages
                .push((count > 0).then(|| format!("damaged or missing: {count} of {all} chunks")));
        }
        Ok(damages)
    }
}

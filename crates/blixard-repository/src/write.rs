//! Writes a point: its new chunks, then its list, then its manifest. An interruption leaves only chunks, which the next
//! attempt does not send again.
//!
//! The writer must know which chunks the storage has. In a folder, it lists them. Listing a large bucket takes
//! thousands of requests, so there only one point a day does that. For the other points, the writer looks up a sample
//! of the previous point's chunks, and then assumes that all of them exist. It looks up each further chunk before it
//! sends it.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blake3::Hash;
use blixard_core::{BlobHash, Mebibytes, PointVolume, UnixMs};
use blixard_disks::{CHUNK_BYTES, Piece};
use blixard_runtime::clock;
use parking_lot::Mutex;

use crate::chunk_list::{CHUNKS_MAX, ChunkList, DISK, ListedFile, disk_name};
use crate::store::{CHUNKS, DAMAGED, POINTS};
use crate::workers::{Workers, in_order};
use crate::{ImageFile, PointManifest, Progress, VmStore, context, is_damage};

/// Time for which points rely on one listing of a bucket's chunks. It is a little less than a day, so that each daily
/// backup makes a new listing.
const LIST_VALID_MS: u64 = 23 * 3600 * 1000;
/// Chunks of the newest point that are looked up in place of a list.
const SAMPLE_CHUNKS: usize = 8;

/// Receiver of the pieces of a point.
pub type Sink<'a> = &'a mut dyn FnMut(Piece) -> io::Result<()>;

/// A chunk that is stored: its file, its number, its hash, and the bytes that it has added.
type StoredChunk = (String, u64, Hash, u64);

struct Writer<'a> {
    store: &'a VmStore,
    progress: &'a Progress,
    workers: Workers<StoredChunk>,
    /// Chunks that the store has intact, or that a worker is writing.
    present: Arc<Mutex<HashSet<Hash>>>,
    /// Time of the earlier listing on which this point relies; `None` if it has listed the storage itself. With `Some`,
    /// `present` starts with only the previous point's chunks, so the storage may have more.
    listed_at: Option<UnixMs>,
    /// Files of the previous point that this point can build on: all their chunks are present.
    base: ChunkList,
    list: ChunkList,
    /// Name of the disk whose chunks arrive.
    disk: String,
    added_bytes: u64,
}

impl VmStore {
    /// Writes a point with the files of its image.
    ///
    /// `read` passes the pieces to its sink, and returns the manifest. Its first argument has the `mark` of the
    /// previous point for each disk whose chunks are all intact, by the disk's serial number (`None` is the VM's own
    /// disk). For these disks, `read` may leave out the chunks that have not changed since that mark.
    ///
    /// # Errors
    /// When `read` or the storage fails. The point does not exist then, unless only the last flush has failed.
    pub fn write(
        &self,
        image: &[(ImageFile, PathBuf)],
        progress: &Progress,
        read: impl FnOnce(BTreeMap<Option<String>, String>, Sink<'_>) -> io::Result<PointManifest>,
    ) -> io::Result<PointManifest> {
        let marked: HashSet<Hash> = self.listed(DAMAGED, |name| name.parse::<Hash>().ok())?;
        let newest = self.manifests(progress)?.into_iter().next();
        let mut base = match newest.as_ref().map(|newest| self.chunk_list(newest)) {
            Some(Ok(list)) => list,
            Some(Err(error)) if !is_damage(&error) => return Err(error),
            Some(Err(_)) | None => ChunkList::default(),
        };

        let mut listed_at = None;
        if marked.is_empty()
            && let Some(newest) = &newest
        {
            listed_at = self.time_of_valid_list(newest, &base, progress)?;
        }
        let present: HashSet<Hash> = match listed_at {
            Some(_) => base.hashes().collect(),
            None => self.unmarked_chunks(&marked)?,
        };
        base.0
            .retain(|_, file| file.hashes().all(|hash| present.contains(&hash)));
        // An image file of the previous point is reused only if its hash is the same. The update of a container gives
        // its VM other files under the same names.
        let earlier_files = newest.as_ref().map(|newest| newest.vm.image_files());
        for (file, _) in image {
            if !earlier_files
                .iter()
                .flatten()
                .any(|earlier| earlier == file)
            {
                base.0.remove(file.name);
            }
        }

        let mut since = BTreeMap::new();
        if let Some(newest) = &newest {
            for (volume, _) in base.disks() {
                since.insert(volume.map(str::to_owned), newest.mark.to_string());
            }
        }

        let mut writer = Writer {
            store: self,
            progress,
            workers: Workers::new(progress),
            present: Arc::new(Mutex::new(present)),
            listed_at,
            base,
            list: ChunkList::default(),
            disk: DISK.to_owned(),
            added_bytes: 0,
        };
        // The image comes first, because a running guest's writes take extra space while its point is read.
        for (file, path) in image {
            writer.add_image_file(file, path)?;
        }
        let manifest = read(since, &mut |piece| writer.add_piece(piece))?;
        writer.finish(manifest, &marked)
    }

    /// Returns the time of the last listing of the storage's chunks, if a new point may rely on it. Returns `None` if
    /// the point has to list them again.
    fn time_of_valid_list(
        &self,
        newest: &PointManifest,
        files: &ChunkList,
        progress: &Progress,
    ) -> io::Result<Option<UnixMs>> {
        let now = clock::now();
        let listed_at = newest.listed_at.unwrap_or(newest.point.created_at);
        let count = files.hashes().count();
        let is_recent = listed_at.0.abs_diff(now.0) < LIST_VALID_MS;
        if !self.objects.storage.has_costly_lists() || !is_recent || count == 0 {
            return Ok(None);
        }

        // The clock chooses the offset, so that each point checks a different sample.
        let step = count.div_ceil(SAMPLE_CHUNKS);
        let sample = files.hashes().skip(now.0 as usize % step).step_by(step);
        let lookups = sample.map(|hash| {
            let store = self.clone();
            move || store.objects.storage.exists(&store.name(CHUNKS, hash))
        });
        for exists in in_order(lookups, progress) {
            if !exists? {
                return Ok(None);
            }
        }
        Ok(Some(listed_at))
    }
}

impl Writer<'_> {
    fn add_image_file(&mut self, image: &ImageFile, path: &Path) -> io::Result<()> {
        let ImageFile { name, part } = *image;
        if let Some(file) = self.base.0.remove(name) {
            self.list.0.insert(name.to_owned(), file);
            return Ok(());
        }

        self.list.0.insert(
            name.to_owned(),
            ListedFile {
                bytes: part.bytes,
                ..ListedFile::default()
            },
        );
        self.progress.expect(part.bytes);
        let mut file = File::open(path).map_err(context("open the image"))?;
        let mut hasher = blake3::Hasher::new();
        for number in 0..part.bytes.div_ceil(CHUNK_BYTES) {
            let mut content = vec![0; CHUNK_BYTES.min(part.bytes - number * CHUNK_BYTES) as usize];
            file.read_exact(&mut content)
                .map_err(context("read the image"))?;
            hasher.update(&content);
            self.progress.advance(content.len() as u64)?;
            self.add_chunk(name, number, content)?;
        }
        if hasher.finalize() != part.hash.0 {
            return Err(io::Error::other(
                "the node's copy of the image is damaged: run `blixard image verify`",
            ));
        }
        Ok(())
    }

    fn add_piece(&mut self, piece: Piece) -> io::Result<()> {
        self.progress.count(&piece)?;
        match piece {
            Piece::Firmware(file, content) => {
                self.file(file.name()).bytes = content.len() as u64;
                if content.is_empty() {
                    Ok(())
                } else {
                    self.add_chunk(file.name(), 0, content)
                }
            }
            Piece::Disk {
                volume,
                bytes,
                chunks,
                is_incremental,
            } => {
                let name = disk_name(volume.as_deref());
                let earlier = match self.base.0.remove(&name) {
                    _ if !is_incremental => ListedFile::default(),
                    Some(earlier) if earlier.bytes <= bytes => earlier,
                    _ => return Err(io::Error::other("the changes have no base")),
                };
                *self.file(&name) = ListedFile { bytes, ..earlier };
                self.disk = name;
                check_size(chunks)
            }
            Piece::Data(number, content) => self.add_chunk(&self.disk.clone(), number, content),
            Piece::Zeros(number) => {
                self.file(&self.disk.clone()).chunks.insert(number, None);
                Ok(())
            }
            _ => Err(io::Error::other("the point has an unknown piece")),
        }
    }

    fn file(&mut self, name: &str) -> &mut ListedFile {
        self.list.0.entry(name.to_owned()).or_default()
    }

    fn add_chunk(&mut self, file: &str, number: u64, content: Vec<u8>) -> io::Result<()> {
        if self.workers.is_full() {
            self.record_next()?;
        }
        let store = self.store.clone();
        let present = self.present.clone();
        let file = file.to_owned();
        let knows_all_chunks = self.listed_at.is_none();
        self.workers.push(move || {
            let hash = store.objects.codec.hash(&content);
            let name = store.name(CHUNKS, hash);
            let is_unknown = present.lock().insert(hash);
            let mut bytes = 0;
            if is_unknown && (knows_all_chunks || !store.objects.storage.exists(&name)?) {
                bytes = store.put(&name, &content)?;
            }
            Ok((file, number, hash, bytes))
        })
    }

    /// Waits for the oldest chunk. Returns false if none is in progress.
    fn record_next(&mut self) -> io::Result<bool> {
        let Some((file, number, hash, bytes)) = self.workers.pop()? else {
            return Ok(false);
        };
        self.file(&file).chunks.insert(number, Some(hash));
        self.added_bytes += bytes;
        Ok(true)
    }

    fn finish(
        mut self,
        mut manifest: PointManifest,
        marked: &HashSet<Hash>,
    ) -> io::Result<PointManifest> {
        while self.record_next()? {}
        let Self {
            store,
            list,
            added_bytes,
            progress,
            listed_at,
            ..
        } = self;
        let storage = &store.objects.storage;
        let id = manifest.point.id;
        let disk = list
            .0
            .get(DISK)
            .ok_or_else(|| io::Error::other("the point has no disk"))?;
        check_size(list.0.values().map(|file| file.chunks.len() as u64).sum())?;

        storage.sync(&store.prefix(CHUNKS))?;
        let used: HashSet<Hash> = list.hashes().collect();
        let repaired: Vec<Hash> = marked.intersection(&used).copied().collect();
        if listed_at.is_none() {
            check_presence(store, used)?;
        }
        for hash in repaired {
            // The bucket's access key may lack the right to delete. If the mark stays, the next point only writes the
            // chunk once more.
            let _ = storage.delete(&store.name(DAMAGED, hash));
        }

        manifest.listed_at = listed_at;
        let text = list.text();
        manifest.list_hash = BlobHash(store.objects.codec.hash(text.as_bytes()).into());
        manifest.point.added_bytes =
            added_bytes + store.put(&store.name(POINTS, format!("{id}.list")), text.as_bytes())?;
        manifest.point.disk_bytes = disk.bytes;
        manifest.point.data_bytes = list
            .disks()
            .map(|(_, disk)| disk.bytes.min(disk.hashes().count() as u64 * CHUNK_BYTES))
            .sum();
        for (serial, volume) in list
            .disks()
            .filter_map(|(volume, file)| Some((volume?, file)))
        {
            let size = Mebibytes(volume.bytes.div_ceil(1 << 20));
            manifest.point.volumes.push(PointVolume::new(
                serial.parse().map_err(io::Error::other)?,
                size,
            ));
        }
        storage.sync(&store.prefix(POINTS))?;

        progress.advance(0)?;
        store.put(
            &store.name(POINTS, format!("{id}.json")),
            &serde_json::to_vec(&manifest)?,
        )?;
        storage.sync(&store.prefix(POINTS))?;
        Ok(manifest)
    }
}

/// Checks that the storage lists all these chunks.
fn check_presence(store: &VmStore, mut missing: HashSet<Hash>) -> io::Result<()> {
    let storage = &store.objects.storage;
    storage.list(&store.prefix(CHUNKS), &mut |name| {
        if let Ok(hash) = name.parse::<Hash>() {
            missing.remove(&hash);
        }
    })?;
    if missing.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the storage has lost {} of the chunks",
        missing.len()
    )))
}

fn check_size(chunks: u64) -> io::Result<()> {
    if chunks <= CHUNKS_MAX {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the VM has {chunks} MiB of data, and a point holds at most {CHUNKS_MAX} MiB"
    )))
}

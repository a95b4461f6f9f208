//! Reads single chunks of a point, in any order. No content is returned before its hash is checked.

use std::io;

use blixard_core::{BlobHash, PointId};
use blixard_disks::{CHUNK_BYTES, ChunkContent};

use crate::chunk_list::{ChunkList, LIST_BYTES_MAX, ListedFile, disk_name};
use crate::{ImageFile, Object, PointManifest, VmStore, context, damaged};

/// Function that returns an object as it is stored.
type FetchOne = Box<dyn Fn(Object) -> io::Result<Vec<u8>> + Send + Sync>;

/// A point whose manifest and list of chunks were read.
pub struct OpenPoint {
    /// Its manifest.
    pub manifest: PointManifest,
    list: ChunkList,
    store: VmStore,
    fetch: FetchOne,
}

/// Name of a disk of a point, or of a file of its image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointFile(String);

impl PointFile {
    /// Names the VM's own disk, or the volume with this serial number.
    pub fn disk(volume: Option<&str>) -> Self {
        Self(disk_name(volume))
    }

    /// Names a file of a backup's image.
    pub fn image(file: &ImageFile) -> Self {
        Self(file.name.to_owned())
    }
}

impl VmStore {
    /// Opens a point whose objects come from `fetch`, in the encoding of this store.
    ///
    /// # Errors
    /// When `fetch` fails, or an object is damaged.
    pub fn open_point(
        &self,
        id: PointId,
        fetch: impl Fn(Object) -> io::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> io::Result<OpenPoint> {
        let manifest = self.decode_manifest(id, fetch(Object::Manifest(id))?)?;
        let name = self.name_of(Object::List(id));
        let hash = Some(manifest.list_hash.0.into());
        let text = self.decode(&name, fetch(Object::List(id))?, LIST_BYTES_MAX, hash)?;
        Ok(OpenPoint {
            manifest,
            list: ChunkList::parse(&text).map_err(context(format!("{name} is damaged")))?,
            store: self.clone(),
            fetch: Box::new(fetch),
        })
    }
}

impl OpenPoint {
    fn listed(&self, file: &PointFile) -> io::Result<&ListedFile> {
        let listed = self.list.0.get(&file.0);
        listed.ok_or_else(|| damaged(format!("the point lacks the file {}", file.0)))
    }

    /// Returns the length of a file.
    ///
    /// # Errors
    /// When the point lacks it.
    pub fn bytes_of(&self, file: &PointFile) -> io::Result<u64> {
        Ok(self.listed(file)?.bytes)
    }

    /// Returns a function that tells, for the number of a chunk, whether the file has data or zeros there, or leaves
    /// the chunk to its base image.
    ///
    /// # Errors
    /// When the point lacks the file.
    pub fn contents_of(
        &self,
        file: &PointFile,
    ) -> io::Result<impl Fn(u64) -> ChunkContent + use<'_>> {
        let chunks = &self.listed(file)?.chunks;
        Ok(move |number| match chunks.get(&number) {
            None => ChunkContent::Base,
            Some(None) => ChunkContent::Zeros,
            Some(Some(_)) => ChunkContent::Data,
        })
    }

    /// Reads and verifies a chunk. Returns an empty vector for a chunk of zeros.
    ///
    /// # Errors
    /// When the point lacks it, it is damaged, or it cannot be fetched.
    pub fn chunk(&self, file: &PointFile, number: u64) -> io::Result<Vec<u8>> {
        let Some(listed) = self.listed(file)?.chunks.get(&number) else {
            let text = format!("the point lacks chunk {number} of {}", file.0);
            return Err(damaged(text));
        };
        let Some(hash) = *listed else {
            return Ok(Vec::new());
        };
        let object = Object::Chunk(BlobHash(hash.into()));
        let name = self.store.name_of(object);
        let stored = (self.fetch)(object)?;
        self.store.decode(&name, stored, CHUNK_BYTES, Some(hash))
    }
}

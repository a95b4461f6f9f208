//! Copies points from one store to another of the same encoding, object by object.

use std::collections::{BTreeSet, HashSet};
use std::io;

use blake3::Hash;
use blixard_core::{BlobHash, PointId};
use blixard_disks::CHUNK_BYTES;
use serde::{Deserialize, Serialize};

use crate::chunk_list::LIST_BYTES_MAX;
use crate::store::{CHUNKS, DAMAGED, MANIFEST_BYTES_MAX, POINTS};
use crate::{VmStore, damaged};

/// Chunks that are requested at once.
const BATCH_CHUNKS: usize = 64;

/// Object of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Object {
    /// The manifest of a point.
    Manifest(PointId),
    /// Its list of chunks.
    List(PointId),
    /// The chunk with this hash.
    Chunk(BlobHash),
}

/// Function that fetches objects from the source store. It calls its second argument with the stored bytes of each
/// object, in order.
pub type Fetch<'a> =
    &'a mut dyn FnMut(&[Object], &mut dyn FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()>;

impl Object {
    /// Returns the most bytes that it can take in a store.
    pub fn stored_bytes_max(self) -> u64 {
        crate::store::stored_bytes_max(self.bytes_max())
    }

    fn bytes_max(self) -> u64 {
        match self {
            Self::Manifest(_) => MANIFEST_BYTES_MAX,
            Self::List(_) => LIST_BYTES_MAX,
            Self::Chunk(_) => CHUNK_BYTES,
        }
    }
}

impl VmStore {
    pub(crate) fn name_of(&self, object: Object) -> String {
        match object {
            Object::Manifest(id) => self.name(POINTS, format!("{id}.json")),
            Object::List(id) => self.name(POINTS, format!("{id}.list")),
            Object::Chunk(hash) => self.name(CHUNKS, hash),
        }
    }

    /// Returns an object as it is stored.
    ///
    /// # Errors
    /// When it is missing, or the storage fails.
    pub fn stored(&self, object: Object) -> io::Result<Vec<u8>> {
        self.objects
            .storage
            .get(&self.name_of(object), object.stored_bytes_max())
    }

    /// Copies a point, and verifies each object. An interrupted copy continues with the chunks that it lacks.
    ///
    /// # Errors
    /// When `fetch` or the storage fails, or an object is damaged.
    pub fn copy_point(&self, id: PointId, fetch: Fetch<'_>) -> io::Result<()> {
        let mut described = Vec::new();
        fetch(&[Object::Manifest(id), Object::List(id)], &mut |stored| {
            described.push(stored);
            Ok(())
        })?;
        let [stored_manifest, list] = described
            .try_into()
            .map_err(|_| damaged("the answer lacks an object"))?;
        let manifest = self.decode_manifest(id, stored_manifest.clone())?;
        let storage = &self.objects.storage;
        storage.put(&self.name_of(Object::List(id)), list)?;

        let marked: HashSet<Hash> = self.listed(DAMAGED, |name| name.parse::<Hash>().ok())?;
        let present = self.unmarked_chunks(&marked)?;
        let list = self.chunk_list(&manifest)?;
        let missing: BTreeSet<[u8; 32]> = list
            .hashes()
            .filter(|hash| !present.contains(hash))
            .map(Into::into)
            .collect();
        for batch in Vec::from_iter(missing).chunks(BATCH_CHUNKS) {
            let objects: Vec<Object> = batch
                .iter()
                .map(|hash| Object::Chunk(BlobHash(*hash)))
                .collect();
            let mut expected = objects.iter().zip(batch);
            fetch(&objects, &mut |stored| {
                let (object, hash) = expected
                    .next()
                    .ok_or_else(|| damaged("the answer has too many objects"))?;
                let name = self.name_of(*object);
                self.decode(&name, stored.clone(), CHUNK_BYTES, Some((*hash).into()))?;
                storage.put(&name, stored)
            })?;
            if expected.next().is_some() {
                return Err(damaged("the answer lacks an object"));
            }
        }

        // The manifest makes the point complete, so all other objects are flushed before it.
        storage.sync(&self.prefix(CHUNKS))?;
        storage.sync(&self.prefix(POINTS))?;
        storage.put(&self.name_of(Object::Manifest(id)), stored_manifest)?;
        storage.sync(&self.prefix(POINTS))
    }
}

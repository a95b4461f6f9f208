//! The objects of one owner: names, manifests, lists, and the deletion of points.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blake3::Hash;
use blixard_core::{PointId, UnixMs};
use blixard_disks::CHUNK_BYTES;
use serde::Deserialize;

use crate::chunk_list::{ChunkList, LIST_BYTES_MAX};
use crate::codec::Codec;
use crate::folder::Folder;
use crate::manifest::FORMAT;
use crate::storage::{Backend, Storage};
use crate::workers::in_order;
use crate::{Pacing, PointManifest, Progress, context, damaged};

pub(crate) const POINTS: &str = "points";
pub(crate) const CHUNKS: &str = "chunks";
pub(crate) const DAMAGED: &str = "damaged";
/// Length of a manifest, which has the VM's user data and files.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// The end of the year 9999, after which a time has no usual form as text.
const TIME_MAX: UnixMs = UnixMs(253_402_300_800_000);
/// Folder of the snapshots in that of a VM, and the name of their only owner.
const SNAPSHOTS: &str = "snapshots";
const SNAPSHOT_OWNER: &str = "vm";

/// Storage with the encoding of its objects.
pub(crate) struct Objects {
    pub(crate) storage: Storage,
    pub(crate) codec: Codec,
    /// True if damage must not be marked.
    pub(crate) is_read_only: bool,
}

/// The points of one VM in one repository. Cheap to clone.
#[derive(Clone)]
pub struct VmStore {
    pub(crate) objects: Arc<Objects>,
    pub(crate) owner: String,
}

impl VmStore {
    /// Returns the snapshots in the folder of a VM. They are deleted with that folder.
    pub fn of_snapshots(vm_folder: &Path) -> Self {
        let storage = Storage::new(Backend::Folder(Folder {
            base: vm_folder.to_owned(),
            root: vm_folder.join(SNAPSHOTS),
        }));
        let objects = Objects {
            storage,
            codec: Codec::default(),
            is_read_only: false,
        };
        Self {
            objects: Arc::new(objects),
            owner: SNAPSHOT_OWNER.to_owned(),
        }
    }

    /// Makes all further requests to its repository a part of long work. Only the first call has an effect.
    pub fn pace(&self, pacing: Pacing) {
        self.objects.storage.pacing.get_or_init(|| pacing);
    }

    pub(crate) fn prefix(&self, kind: &str) -> String {
        format!("{kind}/{}", self.owner)
    }

    pub(crate) fn name(&self, kind: &str, rest: impl std::fmt::Display) -> String {
        format!("{kind}/{}/{rest}", self.owner)
    }

    /// Lists this owner's objects of one kind, and collects what `value_of` returns for their names. Skips a name for
    /// which it returns `None`.
    pub(crate) fn listed<T, All>(
        &self,
        kind: &str,
        value_of: impl Fn(&str) -> Option<T>,
    ) -> io::Result<All>
    where
        All: Default + Extend<T>,
    {
        let mut all = All::default();
        self.objects
            .storage
            .list(&self.prefix(kind), &mut |name| all.extend(value_of(name)))?;
        Ok(all)
    }

    /// Lists the chunks that the storage has, except those that are marked as damaged.
    pub(crate) fn unmarked_chunks(&self, marked: &HashSet<Hash>) -> io::Result<HashSet<Hash>> {
        self.listed(CHUNKS, |name| {
            name.parse().ok().filter(|hash| !marked.contains(hash))
        })
    }

    fn get(&self, name: &str, bytes_max: u64, hash: Option<Hash>) -> io::Result<Vec<u8>> {
        let stored = self
            .objects
            .storage
            .get(name, stored_bytes_max(bytes_max))?;
        self.decode(name, stored, bytes_max, hash)
    }

    pub(crate) fn decode(
        &self,
        name: &str,
        stored: Vec<u8>,
        bytes_max: u64,
        hash: Option<Hash>,
    ) -> io::Result<Vec<u8>> {
        let content = self
            .objects
            .codec
            .decode(stored, bytes_max)
            .map_err(context(format!("{name} is damaged")))?;
        if hash.is_some_and(|hash| hash != self.objects.codec.hash(&content)) {
            return Err(damaged(format!("{name} is damaged: it has another hash")));
        }
        Ok(content)
    }

    /// Stores content. Returns the bytes that it takes.
    pub(crate) fn put(&self, name: &str, content: &[u8]) -> io::Result<u64> {
        let encoded = self.objects.codec.encode(content)?;
        let bytes = encoded.len() as u64;
        self.objects.storage.put(name, encoded)?;
        Ok(bytes)
    }

    /// Reads and verifies a chunk. Marks a damaged one, so that no new point relies on it.
    pub(crate) fn chunk(&self, hash: Hash) -> io::Result<Vec<u8>> {
        self.get(&self.name(CHUNKS, hash), CHUNK_BYTES, Some(hash))
            .inspect_err(|error| {
                // A missing chunk needs a mark only in a bucket. In a folder, each new point lists all chunks, and so
                // notices that one is missing.
                let needs_mark = match error.kind() {
                    io::ErrorKind::NotFound => self.objects.storage.has_costly_lists(),
                    kind => kind == io::ErrorKind::InvalidData,
                };
                if needs_mark && !self.objects.is_read_only {
                    // The caller reports the damage, which matters more than a missing mark.
                    let _ = self
                        .objects
                        .storage
                        .put(&self.name(DAMAGED, hash), Vec::new());
                }
            })
    }

    /// Returns the ids of the complete points.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn points(&self) -> io::Result<Vec<PointId>> {
        self.listed(POINTS, point_of)
    }

    /// Returns the ids of the points that may have chunks: also those whose copy or deletion was interrupted.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn points_with_lists(&self) -> io::Result<Vec<PointId>> {
        self.listed(POINTS, |name| {
            name.strip_suffix(".list")?.parse::<PointId>().ok()
        })
    }

    /// Reads the manifest of a point.
    ///
    /// # Errors
    /// When it is missing or damaged, has a newer format, or the storage fails.
    pub fn manifest(&self, id: PointId) -> io::Result<PointManifest> {
        let stored = self.objects.storage.get(
            &self.name(POINTS, format!("{id}.json")),
            stored_bytes_max(MANIFEST_BYTES_MAX),
        )?;
        self.decode_manifest(id, stored)
    }

    pub(crate) fn decode_manifest(
        &self,
        id: PointId,
        stored: Vec<u8>,
    ) -> io::Result<PointManifest> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }

        let name = self.name(POINTS, format!("{id}.json"));
        let json = self.decode(&name, stored, MANIFEST_BYTES_MAX, None)?;
        if let Ok(Versioned { format }) = serde_json::from_slice(&json)
            && format > FORMAT
        {
            return Err(damaged(format!(
                "{name} has format {format}: run a newer release of Blixard"
            )));
        }
        match serde_json::from_slice::<PointManifest>(&json) {
            Ok(manifest) if manifest.point.id == id && manifest.point.created_at < TIME_MAX => {
                Ok(manifest)
            }
            _ => Err(damaged(format!(
                "{name} is damaged: it is not the manifest of this point"
            ))),
        }
    }

    /// Returns the manifests that are not damaged, the newest first.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn manifests(&self, progress: &Progress) -> io::Result<Vec<PointManifest>> {
        let reads = self.points()?.into_iter().map(|id| {
            let store = self.clone();
            move || match store.manifest(id) {
                Ok(manifest) => Ok(Some(manifest)),
                Err(error) if crate::is_damage(&error) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let all = in_order(reads, progress).filter_map(Result::transpose);
        let mut all: Vec<PointManifest> = all.collect::<io::Result<_>>()?;
        all.sort_by_key(|manifest| std::cmp::Reverse(manifest.point.order()));
        Ok(all)
    }

    pub(crate) fn chunk_list(&self, manifest: &PointManifest) -> io::Result<ChunkList> {
        let name = self.name(POINTS, format!("{}.list", manifest.point.id));
        let text = self.get(&name, LIST_BYTES_MAX, Some(manifest.list_hash.0.into()))?;
        ChunkList::parse(&text).map_err(context(format!("{name} is damaged")))
    }

    /// Deletes points, if they exist. [`Self::free_space`] deletes their chunks.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn delete(&self, points: &[PointId]) -> io::Result<()> {
        for id in points {
            self.objects
                .storage
                .delete(&self.name(POINTS, format!("{id}.json")))?;
        }
        // The deletions must be durable before chunks are deleted. Otherwise a power loss could bring back a manifest
        // that lacks its chunks.
        self.objects.storage.sync(&self.prefix(POINTS))
    }

    /// Deletes the objects that no complete point needs. In a bucket, the chunks of an interrupted point stay until a
    /// later point lists all chunks.
    ///
    /// # Errors
    /// When the storage fails. Nothing is deleted while a manifest or list cannot be read.
    pub fn free_space(&self, progress: &Progress) -> io::Result<()> {
        let points = self.points()?;
        let mut needed = HashSet::new();
        let mut newest: Option<PointManifest> = None;
        for id in &points {
            let unreadable = format!("no space is freed while {id} cannot be read");
            let manifest = self.manifest(*id).map_err(context(&unreadable))?;
            needed.extend(
                self.chunk_list(&manifest)
                    .map_err(context(&unreadable))?
                    .hashes(),
            );
            let created_at = manifest.point.created_at;
            if newest
                .as_ref()
                .is_none_or(|newest| newest.point.created_at < created_at)
            {
                newest = Some(manifest);
            }
            progress.advance(0)?;
        }

        // If the newest point has avoided listing the bucket's chunks, this function avoids it too. It then takes the
        // candidates for deletion from the `.list` files of the deleted points.
        let mut kinds = vec![CHUNKS, DAMAGED, POINTS];
        if newest.is_some_and(|newest| newest.listed_at.is_some())
            && let Some(chunks) = self.chunks_of_deleted_points(&points)?
        {
            let unused = chunks.difference(&needed);
            self.delete_objects(unused.map(|hash| self.name(CHUNKS, hash)), progress)?;
            kinds.retain(|kind| *kind != CHUNKS);
        }

        // The `.list` files, in `POINTS`, are deleted last. After an interruption, they show that chunks remain to be
        // deleted.
        for kind in kinds {
            let unused: Vec<_> = self.listed(kind, |name| {
                is_unused(name, &points, &needed).then(|| self.name(kind, name))
            })?;
            self.delete_objects(unused.into_iter(), progress)?;
        }
        Ok(())
    }

    /// Returns the chunks in the lists that have no manifest, or `None` if such a list is damaged.
    fn chunks_of_deleted_points(&self, complete: &[PointId]) -> io::Result<Option<HashSet<Hash>>> {
        let mut chunks = HashSet::new();
        for id in self.points_with_lists()? {
            if complete.contains(&id) {
                continue;
            }
            let name = self.name(POINTS, format!("{id}.list"));
            let text = self.get(&name, LIST_BYTES_MAX, None);
            match text.and_then(|text| ChunkList::parse(&text)) {
                Ok(list) => chunks.extend(list.hashes()),
                Err(error) if crate::is_damage(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(chunks))
    }

    fn delete_objects(
        &self,
        names: impl Iterator<Item = String>,
        progress: &Progress,
    ) -> io::Result<()> {
        let deletions = names.map(|name| {
            let objects = self.objects.clone();
            move || objects.storage.delete(&name)
        });
        in_order(deletions, progress).collect()
    }
}

/// Returns true for a list or a chunk that no complete point needs, and for the temporary file of an interrupted write.
/// Returns false for any other name, because a person may have put that file there.
fn is_unused(name: &str, points: &[PointId], needed: &HashSet<Hash>) -> bool {
    if let Some(id) = name.strip_suffix(".list") {
        return id.parse().is_ok_and(|id| !points.contains(&id));
    }
    name.starts_with(".tmp")
        || name
            .parse::<Hash>()
            .is_ok_and(|hash| !needed.contains(&hash))
}

/// Returns a limit for content of this length after compression and encryption.
pub(crate) fn stored_bytes_max(bytes_max: u64) -> u64 {
    bytes_max + bytes_max / 64 + 4096
}

/// Returns the point whose manifest has this name.
pub(crate) fn point_of(name: &str) -> Option<PointId> {
    name.strip_suffix(".json")?.parse().ok()
}

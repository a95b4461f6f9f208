//! The repository of a target: its header, and the backups of all VMs and clusters in it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_core::{Backup, BackupTarget, ClusterId, PointId, VmId, VmName};
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::codec::Codec;
use crate::folder::Folder;
use crate::manifest::FORMAT;
use crate::storage::{Backend, Storage};
use crate::store::{Objects, POINTS, point_of};
use crate::workers::in_order;
use crate::{Pacing, PointManifest, Progress, VmStore, damaged, is_damage};

const HEADER: &str = "repository.json";
const HEADER_BYTES_MAX: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    /// Hash of empty content under the key; `None` without encryption.
    key_check: Option<String>,
}

/// Repository of a target.
pub struct Repository(Arc<Objects>);

/// A backup in a repository, before its manifest is read.
#[derive(Clone)]
#[non_exhaustive]
pub struct Entry {
    /// Id of the backup.
    pub id: PointId,
    /// Id of its VM.
    pub vm: VmId,
    /// All points of that VM from the same cluster.
    pub store: VmStore,
}

impl Entry {
    /// Returns true if this cluster has made the backup.
    pub fn is_from(&self, cluster: ClusterId) -> bool {
        self.store.owner == owner(cluster, self.vm)
    }

    /// Reads the manifest. Returns `None` if the backup was deleted after it was listed.
    fn describe(&self) -> io::Result<Option<(Backup, Option<PointManifest>)>> {
        let mut backup = Backup::new(self.id, self.vm);
        let owner = self.store.owner.split_once('.');
        backup.cluster = owner.map(|(_, cluster)| cluster.to_owned());
        match self.store.manifest(self.id) {
            Ok(manifest) => {
                backup.vm = Some(manifest.vm.name.clone());
                backup.point = Some(manifest.point.clone());
                backup.is_scheduled = manifest.is_scheduled;
                Ok(Some((backup, Some(manifest))))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if is_damage(&error) => {
                backup.damage = Some(error.to_string());
                Ok(Some((backup, None)))
            }
            Err(error) => Err(error),
        }
    }
}

/// Conditions for backups. Without any, all are selected.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Selection {
    /// Only this backup.
    pub backup: Option<PointId>,
    /// Only the backups of VMs that have had this name, or that have the id `vm_id`.
    pub vm: Option<VmName>,
    /// Id of the VM that has that name now.
    pub vm_id: Option<VmId>,
    /// Only the backups of VMs in these projects.
    pub projects: Option<std::collections::BTreeSet<blixard_core::ProjectName>>,
}

impl Selection {
    /// Returns true if the VM with these backups is selected.
    fn has_vm_of(&self, backups: &[Backup]) -> bool {
        if self.vm.is_some()
            && !backups
                .iter()
                .any(|backup| backup.vm == self.vm || Some(backup.vm_id) == self.vm_id)
        {
            return false;
        }
        let Some(projects) = &self.projects else {
            return true;
        };
        // A VM never leaves its project, so any intact manifest gives the project of all its backups. Without an intact
        // manifest, the backups count as part of the default project.
        match backups.iter().find_map(|backup| backup.vm.as_ref()) {
            Some(name) => projects.contains(name.project()),
            None => projects.contains(blixard_core::ProjectName::DEFAULT),
        }
    }
}

fn owner(cluster: ClusterId, vm: VmId) -> String {
    format!("{vm}.{}", cluster.short())
}

fn refused(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

impl Repository {
    fn connect(target: &BackupTarget, is_read_only: bool) -> io::Result<Self> {
        let backend = match target.location.strip_prefix("s3://") {
            Some(location) => Backend::Bucket(Bucket::open(location, target)?.into()),
            None if !target.location.starts_with('/') => {
                return Err(refused(
                    "a location is s3://BUCKET/PATH, or the absolute path of a folder",
                ));
            }
            None if target.describes_server() => {
                return Err(refused(
                    "only a bucket has an endpoint, a region or certificates",
                ));
            }
            None => {
                let root = PathBuf::from(&target.location);
                if !root.is_dir() {
                    return Err(io::Error::other(format!(
                        "there is no folder {}: create or mount it",
                        target.location
                    )));
                }
                Backend::Folder(Folder {
                    base: root.clone(),
                    root,
                })
            }
        };
        Ok(Self(Arc::new(Objects {
            storage: Storage::new(backend),
            codec: Codec::new(target.key.as_deref())?,
            is_read_only,
        })))
    }

    /// Opens a repository. It must have a header, so that nothing is written to an empty mount point.
    ///
    /// # Errors
    /// When the storage fails, has no repository, or has one with another key or a newer format.
    pub fn open(target: &BackupTarget) -> io::Result<Self> {
        Self::connect(target, false)?.with_header(target)
    }

    /// Opens a repository like [`Self::open`], for callers that only read.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn open_read_only(target: &BackupTarget) -> io::Result<Self> {
        Self::connect(target, true)?.with_header(target)
    }

    /// Opens a repository like [`Self::open`], for work that waits through an outage from its first request on.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn open_paced(target: &BackupTarget, pacing: Pacing) -> io::Result<Self> {
        let repository = Self::connect(target, false)?;
        repository.pace(pacing);
        repository.with_header(target)
    }

    /// Makes all further requests a part of long work. Only the first call has an effect.
    pub fn pace(&self, pacing: Pacing) {
        self.0.storage.pacing.get_or_init(|| pacing);
    }

    /// Writes and deletes an object. Returns the reasons why retention would free no space.
    ///
    /// # Errors
    /// When the object cannot be written.
    pub fn probe(&self) -> io::Result<Vec<String>> {
        self.0.storage.probe()
    }

    fn with_header(self, target: &BackupTarget) -> io::Result<Self> {
        if self.has_header()? {
            return Ok(self);
        }
        Err(io::Error::other(format!(
            "{} has no {HEADER}: check the location, and that it is mounted",
            target.location
        )))
    }

    /// Creates a repository, unless the location has one with this key.
    ///
    /// # Errors
    /// When the storage fails, or has a repository with another key or a newer format.
    pub fn create(target: &BackupTarget) -> io::Result<()> {
        Self::ensure_header(target, true)
    }

    /// Checks that a location which is in use still has its repository, and replaces a lost header.
    ///
    /// # Errors
    /// Like [`Self::create`], and when the location is empty.
    pub fn find_again(target: &BackupTarget) -> io::Result<()> {
        Self::ensure_header(target, false)
    }

    fn ensure_header(target: &BackupTarget, may_be_empty: bool) -> io::Result<()> {
        let repository = Self::connect(target, false)?;
        if repository.has_header()? {
            return Ok(());
        }

        // The header may have been lost. A new one with another key would lock out the backups.
        let entries = repository.entries()?;
        if entries.is_empty() && !may_be_empty {
            return Err(refused(
                "the location has no repository: mount it, or check the endpoint; to begin anew there, add it under \
                 another name",
            ));
        }
        if !entries.is_empty()
            && !entries
                .iter()
                .any(|entry| entry.store.manifest(entry.id).is_ok())
        {
            return Err(refused(
                "the location has backups that this key cannot read: give their key with --key-file",
            ));
        }
        let header = Header {
            format: FORMAT,
            key_check: repository.0.codec.key_check(),
        };
        repository
            .0
            .storage
            .put(HEADER, serde_json::to_vec(&header)?)?;
        repository.0.storage.sync("")
    }

    /// Returns false without a header, and an error for one that does not fit.
    fn has_header(&self) -> io::Result<bool> {
        let json = match self.0.storage.get(HEADER, HEADER_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            json => json?,
        };
        let advice = "delete it, and add the target again with its key";
        let header: Header = serde_json::from_slice(&json)
            .map_err(|_| damaged(format!("{HEADER} is damaged: {advice}")))?;

        match (header.key_check, self.0.codec.key_check()) {
            _ if header.format > FORMAT => Err(refused(
                "the repository has a newer format: run a newer release of Blixard",
            )),
            (stored, own) if stored == own => Ok(true),
            (None, _) => Err(refused(
                "the repository is not encrypted: use --no-encryption, or another location",
            )),
            (Some(_), None) => Err(refused(
                "the repository is encrypted: give its key with --key-file",
            )),
            (Some(_), Some(_)) => Err(refused(
                "the repository has another key: give that with --key-file",
            )),
        }
    }

    /// Returns the store for the backups that a cluster makes of a VM. Each cluster has its own store, because a VM
    /// keeps its id when another cluster restores it.
    pub fn store(&self, cluster: ClusterId, vm: VmId) -> VmStore {
        VmStore {
            objects: self.0.clone(),
            owner: owner(cluster, vm),
        }
    }

    /// Returns the backup whose manifest has this name.
    fn entry_of(&self, name: &str) -> Option<Entry> {
        let (owner, file) = name.split_once('/')?;
        let (vm, _cluster) = owner.split_once('.')?;
        Some(Entry {
            id: point_of(file)?,
            vm: vm.parse().ok()?,
            store: VmStore {
                objects: self.0.clone(),
                owner: owner.to_owned(),
            },
        })
    }

    /// Lists all backups. Those of one store follow each other.
    fn entries(&self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.0
            .storage
            .list(POINTS, &mut |name| entries.extend(self.entry_of(name)))?;
        entries.sort_by(|a, b| (&a.store.owner, a.id).cmp(&(&b.store.owner, b.id)));
        Ok(entries)
    }

    /// Finds a backup.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn find(&self, id: PointId) -> io::Result<Option<Entry>> {
        Ok(self.entries()?.into_iter().find(|entry| entry.id == id))
    }

    /// Calls `each` with the selected backups. With `reads_chunks`, this verifies all their content.
    ///
    /// # Errors
    /// When the storage or `each` fails. Damage is no error, but a part of the results.
    pub fn survey(
        &self,
        selection: &Selection,
        reads_chunks: bool,
        progress: &Progress,
        each: &mut dyn FnMut(Backup) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut entries = self.entries()?;
        entries.retain(|entry| selection.backup.is_none_or(|id| id == entry.id));
        for of_one_store in entries.chunk_by(|a, b| a.store.owner == b.store.owner) {
            let reads = of_one_store
                .iter()
                .cloned()
                .map(|entry| move || entry.describe());
            let described = in_order(reads, progress).filter_map(Result::transpose);
            let (mut backups, manifests): (Vec<_>, Vec<_>) =
                described.collect::<io::Result<_>>()?;
            if !selection.has_vm_of(&backups) {
                continue;
            }

            if reads_chunks {
                let store = &of_one_store[0].store;
                let found = store.verify(
                    &manifests.into_iter().flatten().collect::<Vec<_>>(),
                    progress,
                )?;
                let readable = backups.iter_mut().filter(|backup| backup.point.is_some());
                for (backup, damage) in readable.zip(found) {
                    backup.damage = damage;
                }
                // A retention may have deleted a backup and its chunks meanwhile.
                let remaining = store.points()?;
                backups.retain(|backup| remaining.contains(&backup.id));
            }
            backups.into_iter().try_for_each(&mut *each)?;
        }
        Ok(())
    }
}

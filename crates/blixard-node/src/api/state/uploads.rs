//! Blobs that clients have uploaded, until an image or a share uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_blobs::ImportedBlob;
use blixard_core::{BlobHash, ProjectName};
use parking_lot::{Mutex, MutexGuard};

/// Uploaded blob. Several clients may have uploaded the same content independently.
pub(crate) struct Upload {
    pub(crate) blob: ImportedBlob,
    /// Time of the last upload.
    at: Instant,
    /// Number of uploads that were not used yet.
    waiting: usize,
    /// Projects of the keys that have uploaded the blob. Other projects must not get its content by naming its hash.
    projects: BTreeSet<ProjectName>,
}

/// Uploaded blobs of this node.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<BTreeMap<BlobHash, Upload>>);

impl Uploads {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<BlobHash, Upload>> {
        self.0.lock()
    }

    /// Counts one more upload of a blob.
    pub(crate) fn add(&self, blob: ImportedBlob) {
        let mut uploads = self.lock();
        let earlier = uploads.remove(&blob.hash);
        let upload = Upload {
            blob,
            at: Instant::now(),
            waiting: earlier.as_ref().map_or(0, |upload| upload.waiting) + 1,
            projects: earlier.map(|upload| upload.projects).unwrap_or_default(),
        };
        uploads.insert(upload.blob.hash, upload);
    }

    /// Lets projects use an upload.
    pub(crate) fn allow<'a>(
        &self,
        hash: BlobHash,
        projects: impl Iterator<Item = &'a ProjectName>,
    ) {
        if let Some(upload) = self.lock().get_mut(&hash) {
            upload.projects.extend(projects.cloned());
        }
    }

    /// Returns true if a blob waits here, and no key of this project has uploaded it.
    pub(crate) fn is_foreign(&self, hash: BlobHash, project: &ProjectName) -> bool {
        let uploads = self.lock();
        let upload = uploads.get(&hash);
        upload.is_some_and(|upload| !upload.projects.contains(project))
    }

    /// Marks one upload of each blob as used, and drops blobs without unused uploads. Other clients may still need
    /// their uploads of the same blob.
    pub(crate) fn mark_used(&self, blobs: impl IntoIterator<Item = BlobHash>) {
        let mut uploads = self.lock();
        for hash in blobs {
            if let Some(upload) = uploads.get_mut(&hash) {
                upload.waiting = upload.waiting.saturating_sub(1);
            }
        }
        uploads.retain(|_, upload| upload.waiting > 0);
    }

    /// Drops the blobs whose last upload was `age` ago or earlier.
    pub(crate) fn drop_older_than(&self, age: Duration) {
        self.lock().retain(|_, upload| upload.at.elapsed() < age);
    }
}

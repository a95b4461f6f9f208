//! The work of a node on its pools.
//!
//! ```text
//! watch.rs         reports the condition of each pool, and the pool of each disk
//! probe.rs         asks a pool on a thread that may hang with it
//! relocate.rs      moves a disk to another pool
//! description.rs   writes beside each disk whose it is
//! adoption.rs      recognises those disks when a pool is added
//! ```

mod adoption;
mod description;
mod probe;
mod relocate;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_agent::pools::{DISK_FILE, SNAPSHOTS_FOLDER};
use blixard_core::{CopyKind, DiskId, PoolName};
use blixard_hypervisor::Place;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use crate::context::Context;

/// Disks that change their pool at once. More would only make hard disks seek.
const RELOCATIONS_MAX: usize = 2;

/// Worker for the pools of one node. Clones share their state.
#[derive(Clone)]
pub struct PoolWorker {
    context: Arc<Context>,
    shared: Arc<Shared>,
}

struct Shared {
    relocations: Semaphore,
    /// Last attempt for each disk that changes its pool.
    attempts: Mutex<BTreeMap<DiskId, Attempt>>,
    /// Starts the next report.
    changed: Notify,
}

/// Progress of a change of pool.
#[derive(Clone)]
struct Attempt {
    to: PoolName,
    percent: Option<u8>,
    failure: Option<String>,
}

impl PoolWorker {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        let shared = Shared {
            relocations: Semaphore::new(RELOCATIONS_MAX),
            attempts: Mutex::default(),
            changed: Notify::new(),
        };
        Self {
            context,
            shared: Arc::new(shared),
        }
    }

    fn attempts(&self) -> MutexGuard<'_, BTreeMap<DiskId, Attempt>> {
        self.shared.attempts.lock()
    }
}

fn place_of(kind: CopyKind) -> Option<Place> {
    match kind {
        CopyKind::Vm => None,
        CopyKind::Volume => Some(Place::Volumes),
        CopyKind::Replica => Some(Place::Replicas),
    }
}

/// The two large parts of a copy, each of which is in one pool.
struct Parts {
    /// Folder of the copy in the data directory.
    folder: PathBuf,
    disk: PathBuf,
    snapshots: PathBuf,
}

impl Parts {
    fn of(root: &Path, disk: DiskId, kind: CopyKind) -> Self {
        let parent = match place_of(kind) {
            Some(place) => place.folder(root),
            None => root.to_owned(),
        };
        let folder = parent.join(disk.to_string());
        Self {
            disk: folder.join(DISK_FILE),
            snapshots: folder.join(SNAPSHOTS_FOLDER),
            folder,
        }
    }
}

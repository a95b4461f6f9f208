//! The parts of the node that all work on disks uses.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use blixard_agent::agent::Agent;
use blixard_agent::pools::{NodePools, SNAPSHOTS_FOLDER};
use blixard_agent::stamps::Stamps;
use blixard_agent::transfers::Transfers;
use blixard_agent::trash::Trash;
use blixard_api::MigrationProgress;
use blixard_blobs::Images;
use blixard_consensus::Raft;
use blixard_consensus::runner::{DiskLock, HeldLocks};
use blixard_core::steps::{OldFolder, OldGuest, PointInfo};
use blixard_core::{DiskGroup, DiskId, NodeId, PointId, Stamp, UnixMs, VmId};
use blixard_hypervisor::{BaseDisk, ExitReason, GuestError, Migrator, Place, VmDriver, VmState};
use blixard_repository::{Progress, VmStore};
use blixard_runtime::tasks;
use blixard_transport::Transport;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::confirmations::Confirmations;
use crate::failure::driver_error;
use crate::replica_files::ReplicaFiles;
use crate::space::Space;
use crate::wire::client::Peers;
use crate::wire::{Request, StampedPoint, Status};

/// Space that snapshots, restores and replicas leave to the guests of this node.
pub(crate) const RESERVE_BYTES: u64 = 256 << 20;
/// Free space that other work, such as a backup or an export, leaves. That work needs local space only for the old
/// content of blocks that a running guest overwrites meanwhile.
pub(crate) const SCRATCH_RESERVE_BYTES: u64 = 32 << 20;

/// Runner of the steps of a node.
pub type Runner = blixard_consensus::runner::Runner<Activity>;

/// Present activity of a step.
#[derive(Clone)]
pub enum Activity {
    /// The step copies data.
    Copying(Progress),
    /// The step waits, for this reason.
    Delayed(String),
    /// The step is in a phase that has a name of its own.
    Step {
        /// Name of the phase, for people.
        step: String,
        /// Bytes of the phase that are done.
        bytes_done: u64,
        /// All bytes of the phase; 0 if they are not known.
        bytes_total: u64,
    },
    /// The step migrates a VM to this node.
    Arriving(MigrationProgress),
}

/// Parts of the node that the work on disks needs.
pub struct StorageServices {
    /// This node's member of the Raft group.
    pub raft: Raft,
    /// Runner of the node's steps.
    pub runner: Runner,
    /// Endpoint for the connections to other nodes.
    pub transport: Transport,
    /// Store of the images below the disks.
    pub images: Images,
    /// Transfers of images, whose rate limits also apply to disks.
    pub transfers: Transfers,
    /// Agent that runs the guests.
    pub agent: Agent,
    /// Trash for the disks that are replaced.
    pub trash: Trash,
    /// Stamps of the node's own disks.
    pub stamps: Stamps,
    /// Driver that reads and writes the disks.
    pub driver: Arc<dyn VmDriver>,
    /// Root folder of the driver.
    pub vms: PathBuf,
    /// Folder for the sockets of attached snapshots and backups.
    pub attachments: PathBuf,
}

pub(crate) struct Context {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) runner: Runner,
    pub(crate) peers: Peers,
    pub(crate) images: Images,
    pub(crate) transfers: Transfers,
    pub(crate) agent: Agent,
    pub(crate) trash: Trash,
    pub(crate) stamps: Stamps,
    pub(crate) driver: Arc<dyn VmDriver>,
    pub(crate) vms: PathBuf,
    pub(crate) files: ReplicaFiles,
    pub(crate) confirmations: Confirmations,
    pub(crate) pools: NodePools,
    /// True while the host shuts down and is still handing its VMs with HA over to other nodes.
    pub(crate) is_handing_over: AtomicBool,
}

impl Context {
    pub(crate) fn new(services: StorageServices) -> Self {
        let StorageServices {
            raft,
            runner,
            transport,
            images,
            transfers,
            agent,
            trash,
            stamps,
            driver,
            vms,
            attachments: _,
        } = services;
        let pools = NodePools::new(runner.node(), raft.clone(), &vms);
        Self {
            me: runner.node(),
            peers: Peers::new(raft.clone(), transport, transfers.limits().clone()),
            files: ReplicaFiles::new(vms.clone(), driver.clone(), trash.clone(), pools.clone()),
            confirmations: Confirmations::new(&vms),
            pools,
            raft,
            runner,
            images,
            transfers,
            agent,
            trash,
            stamps,
            driver,
            vms,
            is_handing_over: AtomicBool::new(false),
        }
    }

    /// Takes the locks of the folders of some disks.
    pub(crate) async fn lock(&self, disks: &[DiskId]) -> HeldLocks {
        let subjects = Vec::from_iter(disks.iter().copied().map(DiskLock::Folders));
        self.runner.locks().take(subjects).await
    }

    /// Runs blocking work.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let context = self.clone();
        tasks::blocking(move || work(&context)).await?
    }

    /// Runs blocking work that keeps the locks of some disks until it ends, even if the caller has given up.
    pub(crate) async fn with_locks<T: Send + 'static>(
        self: &Arc<Self>,
        disks: &[DiskId],
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let locks = self.lock(disks).await;
        self.blocking(move |context| {
            let _locks = locks;
            work(context)
        })
        .await
    }

    pub(crate) async fn with_migrator<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&dyn Migrator) -> Result<T, GuestError> + Send + 'static,
    ) -> io::Result<T> {
        self.blocking(|context| work(context.driver.migrator()).map_err(driver_error))
            .await
    }

    /// Returns the file systems to which work on some disks may write.
    pub(crate) fn space_of(&self, disks: &[DiskId]) -> Space {
        self.raft
            .read(|state| Space::of(state, self.me, &self.vms, disks))
    }

    /// Returns a counter for work that writes to disks. The work ends when the guard is dropped, or space gets short.
    pub(crate) fn guarded_progress(&self, disks: &[DiskId]) -> (Progress, DropGuard) {
        let cancel = CancellationToken::new();
        let guard = cancel.clone().drop_guard();
        let space = self.space_of(disks);
        let progress = Progress::new(move || {
            if cancel.is_cancelled() {
                return Err(io::Error::other("it was interrupted"));
            }
            space.check(RESERVE_BYTES)
        });
        (progress, guard)
    }

    /// Returns the image below the copy of a disk that has a stamp. It blocks.
    ///
    /// `Some(None)` is a copy without an image, such as that of a volume. `None` is a copy that is of no use: the state
    /// no longer has the disk, or this node cannot get the earlier image below the copy.
    pub(crate) fn base_of(
        &self,
        runtime: &Handle,
        disk: DiskId,
        stamp: Option<&Stamp>,
    ) -> io::Result<Option<Option<BaseDisk>>> {
        let found = self.raft.read(|state| {
            let vm = state.vm_with_disk(disk)?;
            Some((vm.id, vm.image(), state.image_below(vm, stamp)))
        });
        let Some((vm, present_image, image)) = found else {
            let raft = &self.raft;
            let is_volume = raft.read(|state| state.storage.volumes.contains_key(&disk));
            return Ok(is_volume.then_some(None));
        };

        let base = match runtime.block_on(self.agent.base_on(vm, image)) {
            Ok(base) => base,
            // The copy is based on an image that the VM no longer uses. No node fetches such an image for a replica, so
            // a retry would not help.
            Err(_) if image != present_image => return Ok(None),
            Err(reason) => return Err(io::Error::other(reason)),
        };
        let exists = self.raft.read(|state| state.vms.contains_key(&vm));
        Ok(exists.then_some(base))
    }

    /// Returns the store of the snapshots in the folder of a VM or of its replica. Fails while their pool is
    /// unavailable, because the store would seem empty. It blocks.
    pub(crate) fn snapshots_in(&self, folder: &Path) -> io::Result<VmStore> {
        self.pools.exists(&folder.join(SNAPSHOTS_FOLDER))?;
        Ok(VmStore::of_snapshots(folder))
    }

    /// Returns the store of the snapshots in a VM's own folder.
    pub(crate) fn snapshots_of(&self, vm: VmId) -> io::Result<VmStore> {
        self.snapshots_in(&self.vms.join(vm.to_string()))
    }

    /// Returns the store of the snapshots in the replica of a group.
    pub(crate) fn snapshots_in_replica(&self, group: DiskId) -> io::Result<VmStore> {
        self.snapshots_in(&self.files.folder(Place::Replicas, group))
    }

    /// Returns a store in this node's trash that has a snapshot of one of this node's VMs. When a VM is restored on the
    /// node of its replica, the replica goes to the trash, possibly with the only copy of a snapshot. It blocks.
    pub(crate) fn trashed_snapshot(&self, vm: VmId, id: PointId) -> io::Result<Option<VmStore>> {
        let disk = DiskId::of_vm(vm);
        if self.raft.read(|state| state.node_of_disk(disk)) != Some(self.me) {
            return Ok(None);
        }
        for item in self.trash.items_with(&[disk])? {
            if let Ok(store) = self.snapshots_in(&self.trash.folder_of(&item))
                && store.manifest(id).is_ok()
            {
                return Ok(Some(store));
            }
        }
        Ok(None)
    }

    /// Returns the store for a new snapshot in a folder. The first snapshot goes to the pool of the disk.
    pub(crate) fn snapshots_to_write(&self, folder: &Path, disk: DiskId) -> io::Result<VmStore> {
        let path = folder.join(SNAPSHOTS_FOLDER);
        if !self.pools.exists(&path)? && folder.exists() {
            // If the store was lost from its pool, its dangling symlink is still at this path.
            self.pools.files.release(&path)?;
            let pool = self.pools.folder_for_copy(disk);
            self.pools.files.create(&path, &pool, |real| {
                DirBuilder::new().mode(0o700).create(real)
            })?;
            File::open(folder)?.sync_all()?;
        }
        Ok(VmStore::of_snapshots(folder))
    }

    /// Returns the store for a new snapshot in a VM's own folder.
    pub(crate) fn own_snapshots_to_write(&self, vm: VmId) -> io::Result<VmStore> {
        self.snapshots_to_write(&self.vms.join(vm.to_string()), DiskId::of_vm(vm))
    }

    /// Returns the point that this node's replica of a group has, with the times of its last confirmation. Fails while
    /// its pool is unavailable.
    pub(crate) async fn own_replica(
        self: &Arc<Self>,
        group: &DiskGroup,
    ) -> io::Result<Option<StampedPoint>> {
        let id = group.id;
        let disks = group.disk_ids();
        self.blocking(move |context| {
            context.files.check_readable(&disks)?;
            // A replica whose journal is damaged has no point.
            let mut point = context.files.point_of(&disks).ok().flatten();
            if let Some(point) = &mut point {
                point.info = context.confirmations.apply(id, point.info);
            }
            Ok(point)
        })
        .await
    }

    /// Returns the point of this node's replica of a group, if it can be read now.
    pub(crate) async fn own_point(self: &Arc<Self>, group: &DiskGroup) -> Option<PointInfo> {
        Some(self.own_replica(group).await.ok()??.info)
    }

    /// Returns the snapshots that this node's replica of a group has, unless they cannot be listed.
    pub(crate) async fn own_snapshots(self: &Arc<Self>, group: DiskId) -> Option<Vec<PointId>> {
        self.blocking(move |context| context.snapshots_in_replica(group)?.points())
            .await
            .ok()
    }

    /// Describes the folder that a VM has on this node. It blocks.
    pub(crate) fn folder_of(&self, vm: VmId) -> io::Result<Option<OldFolder>> {
        let name = vm.to_string();
        let all = self.driver.list().map_err(io::Error::other)?;
        let Some(found) = all.into_iter().find(|folder| folder.vm == name) else {
            return Ok(None);
        };
        let guest = match found.state {
            VmState::Starting | VmState::Running(_) => OldGuest::Running,
            VmState::Exited { reason, at_ms, .. } => OldGuest::Ended {
                at: UnixMs(at_ms),
                is_clean: matches!(
                    reason,
                    ExitReason::Stopped | ExitReason::GuestShutdown | ExitReason::Forced { .. }
                ),
            },
            VmState::Damaged { .. } => OldGuest::Unknown,
        };
        let epoch = found.epoch;
        Ok(Some(OldFolder { epoch, guest }))
    }

    /// Returns true if a node answers a question about a group in time.
    pub(crate) async fn answers(&self, node: NodeId, group: DiskId, limit: Duration) -> bool {
        if node == self.me {
            return true;
        }
        let request = Request::Status { group };
        let answer = self.peers.ask::<Status>(node, &request, limit).await;
        answer.is_ok()
    }
}

//! Gives dropped replicas and stray folders to the trash, and asks the nodes about their trash.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use blixard_api::{TrashEntry, TrashReason};
use blixard_core::{
    DiskId, EntryId, FeatureLevel, NodeId, Original, Placement, Replica, State, StorageReport,
};
use blixard_hypervisor::{Place, VmState};
use blixard_runtime::tasks;
use tokio::runtime::Handle;

use super::wire::Request;
use super::{Inner, Replicas};
use blixard_agent::trash::{Disposal, Item, Trash};

/// Time in which the node of a disk has to answer, before a replica counts as its last copy within reach.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which a node has to list its trash, and to delete entries.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the folders are compared with the state.
const STRAYS_EVERY: Duration = Duration::from_secs(10);

impl Replicas {
    /// Carries out the order to delete a replica, unless it has become the last copy within reach.
    pub(super) async fn delete(&self, disk: DiskId) -> io::Result<Option<StorageReport>> {
        if self.is_last_copy(disk).await? {
            // Below that level, the order stays until the disk's node answers.
            let level = self.inner.raft.read(|state| state.level);
            return Ok((level >= FeatureLevel::FOURTH).then_some(StorageReport::Kept(disk)));
        }

        let replicas = self.clone();
        let runtime = Handle::current();
        let delete = move || {
            let Inner {
                raft, me, files, ..
            } = &*replicas.inner;
            let (order, original) =
                raft.read(|state| (state.replica(disk, *me), state.original_of(disk)));
            let Some(order) = order.filter(|it| !it.is_wanted()) else {
                return Ok(None);
            };
            files.driver.migrator().abandon(&disk.to_string())?;
            let reason = match replicas.apply_journals(&runtime, disk) {
                Ok(()) => TrashReason::Dropped,
                Err(error) => {
                    tracing::warn!(%disk, %error, "cannot apply the last point of a dropped replica");
                    // The trash keeps such a folder although it has no point.
                    TrashReason::Forgotten
                }
            };
            files.discard(disk, reason)?;
            if order == Replica::Retired {
                let reason = match original {
                    Original::Deleted => TrashReason::Deleted,
                    _ => TrashReason::Dropped,
                };
                let disposal = Disposal::new(reason);
                files.trash.discard_stored(Place::Volumes, disk, disposal)?;
            }
            Ok(Some(StorageReport::Deleted(disk, order)))
        };
        self.with_locks(&[disk], delete).await
    }

    /// Applies the point that a crash has left in a journal. Until then the replica has no point, and the trash would
    /// delete it like a part of a first copy. It blocks.
    fn apply_journals(&self, runtime: &Handle, disk: DiskId) -> io::Result<()> {
        let base_of = |other| match self.base_of(runtime, other)? {
            None if other == disk => Err(io::Error::other("the cluster no longer has its disk")),
            base => Ok(base),
        };
        self.inner.files.recover(&[disk], &base_of)
    }

    /// Returns true if this node's dropped replica is complete, and the disk itself is out of reach. The leader may have
    /// decided before the disk's host was lost, or before it knew that.
    async fn is_last_copy(&self, disk: DiskId) -> io::Result<bool> {
        let Inner { raft, me, .. } = &*self.inner;
        let original = raft.read(|state| {
            let is_of_use =
                state.replica(disk, *me) == Some(Replica::Dropped) && state.may_use_replica(disk);
            is_of_use.then(|| state.original_of(disk))
        });
        let replicas = self.clone();
        let point = tasks::blocking(move || replicas.inner.files.point_of(&[disk])).await?;
        // A replica whose journal is damaged has no point.
        let point = point.ok().flatten();

        Ok(match original.filter(|_| point.is_some()) {
            Some(Original::On(node) | Original::Promoting(node)) => {
                self.status_at(node, disk, ORIGINAL_TIMEOUT).await.is_none()
            }
            Some(Original::Missing(node)) => node != Some(*me),
            _ => false,
        })
    }

    /// Moves the folders for which the state has no use to the trash. Never returns.
    pub async fn discard_strays(self) {
        // An older state would not know the newest VMs.
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(super::LOOK_WAIT_MIN).await;
        }
        let mut last_failure = None;
        loop {
            let failure = self.discard_strays_once().await.err();
            let failure = failure.map(|error| error.to_string());
            if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(error, "cannot move a stray folder to the trash; retrying");
            }
            last_failure = failure;
            tokio::time::sleep(STRAYS_EVERY).await;
        }
    }

    async fn discard_strays_once(&self) -> io::Result<()> {
        let me = self.inner.me;
        // The files of a removed node stay as they are.
        if !self.inner.raft.read(|state| state.nodes.contains_key(&me)) {
            return Ok(());
        }
        self.on_trash(Trash::take_set_aside).await?;

        for (vm, epoch) in self.inner.agent.stray_vms() {
            let disk = DiskId::of_vm(vm);
            let made_for = Placement { node: me, epoch };
            let is_known = move |state: &State| state.knows_vm_folder(vm, made_for);
            self.discard_stray(disk, is_known, move |replicas| {
                let files = &replicas.inner.files;
                let found = files.driver.list().map_err(io::Error::other)?;
                let found = found.into_iter().find(|it| it.vm == vm.to_string());
                match found.map(|it| it.state) {
                    // The agent ends the guest first.
                    None | Some(VmState::Starting | VmState::Running(_)) => Ok(()),
                    Some(_) => files.trash.discard_vm(vm, TrashReason::Forgotten),
                }
            })
            .await?;
        }

        let replicas = self.clone();
        let stored = tasks::blocking(move || replicas.inner.files.stored_disks()).await?;
        for (place, disk) in stored {
            let is_known = move |state: &State| match place {
                Place::Replicas => state.knows_replica(disk, me),
                _ => state.knows_folder(disk, me),
            };
            self.discard_stray(disk, is_known, move |replicas| {
                let files = &replicas.inner.files;
                match place {
                    Place::Replicas => files.discard(disk, TrashReason::Forgotten),
                    _ => {
                        let disposal = Disposal::new(TrashReason::Forgotten);
                        files.trash.discard_stored(place, disk, disposal)
                    }
                }
            })
            .await?;
        }
        Ok(())
    }

    /// Runs `discard` with the lock of a disk, unless the state knows the folder by then.
    async fn discard_stray(
        &self,
        disk: DiskId,
        is_known: impl Fn(&State) -> bool + Copy + Send + 'static,
        discard: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if self.inner.raft.read(is_known) {
            return Ok(());
        }
        let replicas = self.clone();
        let work = move || {
            if replicas.inner.raft.read(is_known) {
                return Ok(());
            }
            discard(&replicas)
        };
        self.with_locks(&[disk], work).await
    }

    async fn on_trash<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Trash) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let trash = self.inner.files.trash.clone();
        tasks::blocking(move || work(&trash)).await?
    }

    /// Lists the trash of a node.
    pub async fn trash_at(&self, node: NodeId) -> io::Result<Vec<TrashEntry>> {
        if node == self.inner.me {
            return self.on_trash(Trash::entries).await;
        }
        self.ask(node, &Request::Trash {}, LIST_TIMEOUT).await
    }

    /// Lists the disks of which a node has an intact copy. The answer does not depend on the node's state, because a
    /// folder that the state has forgotten reaches the trash only later, and not at all on a full disk.
    pub async fn copies_at(&self, node: NodeId) -> io::Result<BTreeSet<DiskId>> {
        if node != self.inner.me {
            return self.ask(node, &Request::Copies {}, LIST_TIMEOUT).await;
        }
        let replicas = self.clone();
        tasks::blocking(move || replicas.own_copies()).await?
    }

    fn own_copies(&self) -> io::Result<BTreeSet<DiskId>> {
        let files = &self.inner.files;
        // A folder that moves meanwhile must not be missed, so the places are read in the order in which it moves.
        let mut disks = files.trash.originals()?;
        for (place, disk) in files.stored_disks() {
            if place == Place::Replicas && files.record(disk)?.is_some() {
                disks.insert(disk);
            }
        }
        disks.extend(files.trash.discarded_disks()?);
        Ok(disks)
    }

    /// Returns the disks of an entry, which its node then keeps for their restore.
    pub async fn choose_at(&self, node: NodeId, entry: EntryId) -> io::Result<Vec<Item>> {
        if node == self.inner.me {
            return self.on_trash(move |trash| trash.choose(entry)).await;
        }
        let request = Request::ChooseEntry { entry };
        self.ask(node, &request, LIST_TIMEOUT).await
    }

    /// Has a node delete disks of its trash.
    pub async fn empty_at(&self, node: NodeId, items: Vec<(EntryId, DiskId)>) -> io::Result<()> {
        if node != self.inner.me {
            let request = Request::EmptyTrash { items };
            return self.ask(node, &request, DELETE_TIMEOUT).await;
        }
        // The node must know of each restore that has been ordered.
        self.inner.raft.barrier().await.map_err(io::Error::other)?;
        self.on_trash(move |trash| trash.delete(&items)).await
    }
}

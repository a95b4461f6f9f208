//! Turns replicas into the disks of a VM or into a volume. An entry of the trash first becomes such a replica.

use std::io;

use blixard_api::TrashReason;
use blixard_core::{DiskId, DiskOwner, PointId, StorageReport};
use blixard_hypervisor::{Launch, Place};
use blixard_repository::VmStore;
use blixard_runtime::tasks;
use tokio::runtime::Handle;

use super::Replicas;
use super::files::{self, Record};
use super::wire::PointInfo;
use crate::points::driver_error;
use blixard_agent::login_authority;
use blixard_agent::trash::Disposal;

/// Tries after which the status of a VM shows why its promotion fails. The first ones may wait for an earlier guest.
const QUIET_TRIES: u32 = 5;

impl Replicas {
    /// Makes one try at a promotion.
    pub(super) async fn try_promotion(
        &self,
        group: DiskId,
        tries: u32,
    ) -> io::Result<Option<StorageReport>> {
        let result = self.promote(group).await;
        let failure = result.as_ref().err().filter(|_| tries > QUIET_TRIES);
        self.inner
            .agent
            .note_promotion(group.owning_vm(), failure.map(ToString::to_string));
        Ok(result?.map(|(report, _)| report))
    }

    /// Returns the report of a promotion, and the mark of its point.
    pub(super) async fn promote(&self, id: DiskId) -> io::Result<Option<(StorageReport, PointId)>> {
        let found = self.inner.raft.read(|state| {
            let group = state.disk_group(id)?;
            let promotion = state
                .promotion_of(&group)
                .filter(|promotion| promotion.node == self.inner.me)?;
            let waiting = state
                .storage
                .promotions
                .iter()
                .filter(|(_, known)| **known == promotion);
            Some((
                group.vm(),
                promotion.id,
                waiting.map(|(disk, _)| *disk).collect::<Vec<_>>(),
            ))
        });
        let Some((vm, promotion, disks)) = found else {
            return Ok(None);
        };
        let vm = vm.filter(|_| disks.contains(&id));
        let mut launch = match vm {
            Some(vm) => Some(
                self.inner
                    .agent
                    .describe_disks(vm)
                    .await
                    .map_err(io::Error::other)?,
            ),
            None => None,
        };
        launch
            .iter_mut()
            .for_each(|launch| launch.arrival = Some(promotion.to_string()));

        let replicas = self.clone();
        let runtime = Handle::current();
        let own = disks.clone();
        let point = self
            .with_locks(&disks, move || {
                replicas.promote_disks(&runtime, promotion, &own, launch.as_ref())
            })
            .await?;
        let Some(vm) = vm else {
            return Ok(Some((
                StorageReport::Promoted {
                    id: promotion,
                    snapshots: Vec::new(),
                    login: None,
                },
                point.mark,
            )));
        };

        let store = VmStore::of_snapshots(&self.inner.files.root.join(vm.to_string()));
        let (listed, uncollected, login) = self.inner.raft.read(|state| {
            let listed: Vec<PointId> = state
                .points_of(vm)
                .snapshots
                .iter()
                .map(|it| it.point.id)
                .collect();
            let uncollected = state.uncollected_snapshots(vm, self.inner.me);
            (
                listed,
                uncollected,
                point
                    .login
                    .map(|login| login_authority::from_point(state, vm, login)),
            )
        });
        let snapshots = tasks::blocking(move || {
            let (kept, mut deleted): (Vec<_>, Vec<_>) = store
                .points()?
                .into_iter()
                .partition(|id| listed.contains(id));
            deleted.retain(|id| !uncollected.contains(id));
            // The next deletion of a snapshot frees their chunks.
            store.delete(&deleted).map(|()| kept)
        });
        Ok(Some((
            StorageReport::Promoted {
                id: promotion,
                snapshots: snapshots.await??,
                login,
            },
            point.mark,
        )))
    }

    /// Moves the folders of replicas to those of their disks, the VM's own last. Returns their point.
    fn promote_disks(
        &self,
        runtime: &Handle,
        id: PointId,
        disks: &[DiskId],
        vm: Option<&Launch>,
    ) -> io::Result<PointInfo> {
        let files = &self.inner.files;
        files.recover(disks, &|disk| self.base_of(runtime, disk))?;
        let reason = if self.take_from_trash(id, disks, vm)? {
            TrashReason::Replaced
        } else {
            TrashReason::Forgotten
        };
        let in_the_way = Disposal {
            occasion: Some(id),
            ..Disposal::new(reason)
        };
        let launch_of = |disk: &DiskId| vm.filter(|launch| launch.vm == disk.to_string());

        let mut points = Vec::new();
        let mut pending = Vec::new();
        for disk in disks {
            let target = launch_of(disk).map_or_else(
                || files.folder(Place::Volumes, *disk),
                |vm| files.root.join(&vm.vm),
            );
            let promoted = files::record_in(&target)?.filter(|record| record.promotion == Some(id));
            pending.extend(promoted.is_none().then_some(*disk));
            points.push(promoted.or(files.record(*disk)?).map(|record| record.point));
        }
        let point = points
            .first()
            .copied()
            .flatten()
            .filter(|first| points.iter().all(|point| *point == Some(*first)));
        let point = point.ok_or_else(|| {
            io::Error::other("the replica has lost its point: fail over to another one")
        })?;

        pending.sort_by_key(|disk| launch_of(disk).is_some());
        for disk in pending {
            files.write_record(
                disk,
                Record {
                    point,
                    promotion: Some(id),
                },
            )?;
            files
                .trash
                .promote(disk, launch_of(&disk), in_the_way)
                .map_err(driver_error)?;
        }
        Ok(point)
    }

    /// Turns the disks of an entry of the trash into replicas. Returns false if the trash has none of them.
    fn take_from_trash(
        &self,
        id: PointId,
        disks: &[DiskId],
        vm: Option<&Launch>,
    ) -> io::Result<bool> {
        let files = &self.inner.files;
        let mut items = files.trash.items_of(id.into())?;
        items.retain(|(item, _)| disks.contains(&item.disk));
        let Some((first, _)) = items.first() else {
            return Ok(false);
        };

        let login = match &first.owner {
            Some(DiskOwner::Vm(owner)) => owner.login,
            _ => None,
        };
        let point = PointInfo {
            mark: id,
            at: first.content_at,
            version: None,
            login,
            asked_at: None,
        };
        // The first disk goes last, so that each try gives all disks the same point.
        for (item, folder) in items.iter().rev() {
            files.discard(item.disk, TrashReason::Dropped)?;
            files::write_record_in(
                folder,
                Record {
                    point,
                    promotion: None,
                },
            )?;
            let keeps_snapshots = match vm.filter(|launch| launch.vm == item.disk.to_string()) {
                Some(launch) => self.has_previous_placement(launch)?,
                None => false,
            };
            files.trash.give_back(item, keeps_snapshots)?;
        }
        Ok(true)
    }

    /// Returns true if this node has the folder of the placement that came just before a launch.
    fn has_previous_placement(&self, launch: &Launch) -> io::Result<bool> {
        let found = self.inner.files.driver.list().map_err(io::Error::other)?;
        Ok(found
            .iter()
            .any(|it| it.vm == launch.vm && it.epoch + 1 == launch.epoch))
    }
}

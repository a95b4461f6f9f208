//! Keeps the writes that a failover has lost.
//!
//! The old node saves its disks as a snapshot, and turns them into a replica. Then the VM's node collects that snapshot.
//! Both steps move only the chunks that differ.

use std::io;
use std::time::{Duration, Instant};

use blixard_core::limits::EVENT_REASON_BYTES_MAX;
use blixard_core::{
    Consistency, DiskId, FeatureLevel, NodeId, Point, PointId, PointLogin, Salvage, State,
    StorageReport, UnixMs, VmId,
};
use blixard_hypervisor::{Disk, ExitReason, Launch, MEMORY_MIB_MIN, Place, VmState, Volume};
use blixard_repository::{PointManifest, Progress, Subject, VmStore};
use blixard_runtime::{backoff, clock, tasks};
use tokio_util::sync::CancellationToken;

use super::pull::Session;
use super::wire::PointInfo;
use super::{Inner, Replicas};
use crate::points::{RESERVE_BYTES, check_space, driver_error, random_id};
use blixard_agent::login_authority;

/// Waits after the attempts at a snapshot that fail. After the last one, the files stay as they are.
const RETRY_WAITS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(15),
];

/// Shortest and longest wait between two tries to collect a snapshot. Each may read a whole disk.
const COLLECT_WAITS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(600));
/// Interval at which such a wait looks at the snapshot's old node.
const LOOK_EVERY: Duration = Duration::from_secs(1);

fn not_salvaged(id: PointId, mut reason: String) -> Option<StorageReport> {
    reason.truncate(reason.floor_char_boundary(EVENT_REASON_BYTES_MAX));
    Some(StorageReport::NotSalvaged(
        id,
        reason.replace(char::is_control, " "),
    ))
}

/// Returns the authority that the guest of the old disks trusts. Later rotations have reached only the VM's new disks.
fn login_of(state: &State, salvage: &Salvage) -> Option<PointLogin> {
    let login = salvage.login.or_else(|| state.login_of_guest(salvage.vm))?;
    Some(login_authority::in_form_of_point(login, salvage.vm))
}

impl Replicas {
    fn salvage_of(&self, id: PointId) -> Option<Salvage> {
        self.inner
            .raft
            .read(|state| state.storage.salvages.get(&id).cloned())
    }

    /// Returns the snapshot of a salvage, which moves with the VM's folder.
    async fn saved_point(&self, id: PointId, salvage: &Salvage) -> io::Result<Option<Point>> {
        let files = &self.inner.files;
        let disk = DiskId::of_vm(salvage.vm);
        let own = files.root.join(disk.to_string());
        // The folder may move in either direction between two looks.
        let folders = [own.clone(), files.folder(Place::Replicas, disk), own];
        tasks::blocking(move || {
            folders
                .iter()
                .find_map(|it| Some(VmStore::of_snapshots(it).manifest(id).ok()?.point))
        })
        .await
    }

    pub(super) async fn salvage(&self, id: PointId) -> io::Result<Option<StorageReport>> {
        let Some(salvage) = self.salvage_of(id) else {
            return Ok(None);
        };
        let mut point = self.saved_point(id, &salvage).await?;
        if salvage.saved.is_some() {
            return Ok(
                not_salvaged(id, "the snapshot was deleted".to_owned()).filter(|_| point.is_none())
            );
        }

        let replicas = self.clone();
        let vm = salvage.vm;
        let look = move || {
            let files = &replicas.inner.files;
            let found = files
                .driver
                .list()
                .map_err(io::Error::other)?
                .into_iter()
                .find(|it| it.vm == vm.to_string());
            io::Result::Ok((
                found.map(|it| (it.epoch, it.state)),
                files.has_content(DiskId::of_vm(vm)),
            ))
        };
        let ended_at = match tasks::blocking(look).await?? {
            // The agent kills the guest.
            (Some((_, VmState::Starting | VmState::Running(_))), _) => return Ok(None),
            (Some((epoch, VmState::Exited { reason, at_ms, .. })), _)
                if epoch == salvage.at.epoch =>
            {
                let is_clean = matches!(
                    reason,
                    ExitReason::Stopped | ExitReason::GuestShutdown | ExitReason::Forced { .. }
                );
                Some(UnixMs(at_ms)).filter(|at| !is_clean || *at >= salvage.point_at)
            }
            // An earlier attempt has ended before its report.
            (None, true) => None,
            _ => {
                return Ok(not_salvaged(
                    id,
                    "it has no files of that placement".to_owned(),
                ));
            }
        };

        let mut waits = RETRY_WAITS.into_iter();
        while let Some(at) = ended_at.filter(|_| point.is_none()) {
            match self.save(id, &salvage, at).await {
                Ok(saved) => point = Some(saved),
                Err(error) => {
                    let may_pass = !matches!(
                        error.kind(),
                        io::ErrorKind::StorageFull | io::ErrorKind::Unsupported
                    );
                    let Some(wait) = waits.next().filter(|_| may_pass) else {
                        return Ok(not_salvaged(id, error.to_string()));
                    };
                    tokio::time::sleep(wait).await;
                }
            }
        }

        let replicas = self.clone();
        let disks = self.disks_left(&salvage);
        // The VM's own folder goes last, because it shows that work is left.
        let order = disks.clone().into_iter().rev();
        let own_point = self.point_of_old_disks(id, &salvage);
        let demote = move || {
            for disk in order {
                let is_vm = disk == DiskId::of_vm(vm);
                replicas.inner.files.demote(disk, is_vm, own_point)?;
            }
            Ok(())
        };
        self.with_locks(&disks, demote).await?;
        Ok(Some(StorageReport::Salvaged(id, point)))
    }

    /// Returns the point that the old disks have as a replica. They lack all that the VM has written since its failover.
    fn point_of_old_disks(&self, id: PointId, salvage: &Salvage) -> Option<PointInfo> {
        self.inner.raft.read(|state| {
            (state.level >= FeatureLevel::FOURTH).then(|| PointInfo {
                mark: id,
                at: salvage.point_at,
                version: None,
                login: login_of(state, salvage),
                asked_at: None,
            })
        })
    }

    /// Returns the VM's own disk, and then those of its old volumes that this node has not got back.
    fn disks_left(&self, salvage: &Salvage) -> Vec<DiskId> {
        let Inner { raft, me, .. } = &*self.inner;
        raft.read(|state| {
            salvage
                .disks()
                .filter(|it| {
                    state
                        .storage
                        .volumes
                        .get(it)
                        .is_none_or(|it| it.node != Some(*me))
                })
                .collect()
        })
    }

    async fn save(&self, id: PointId, salvage: &Salvage, at: UnixMs) -> io::Result<Point> {
        let Inner {
            raft,
            me,
            agent,
            files,
            ..
        } = &*self.inner;
        let disks = self.disks_left(salvage);
        let subject = raft.read(|state| {
            let vm = state.vms.get(&salvage.vm)?;
            let mut subject = Subject::of(state, vm)?;
            subject.login = login_of(state, salvage);
            Some(subject)
        });
        let subject = subject.ok_or_else(|| io::Error::other("the VM was deleted"))?;

        let mut launch = Launch::new(
            salvage.vm.to_string(),
            subject.name.to_string(),
            1,
            MEMORY_MIB_MIN,
        );
        launch.disks.push(Disk::new(
            agent
                .base_of(DiskId::of_vm(salvage.vm))
                .await
                .map_err(io::Error::other)?,
            None,
        ));
        let volumes = salvage
            .volumes
            .iter()
            .filter(|(disk, _)| disks.contains(disk));
        launch.volumes = volumes
            .map(|(id, it)| Volume::new(id.to_string(), it.serial.as_str(), 0))
            .collect();

        let cancel = CancellationToken::new();
        let me = *me;
        let root = files.root.clone();
        let driver = files.driver.clone();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let store = VmStore::of_snapshots(&root.join(&launch.vm));
        let progress = Progress::new(move || match cancel.is_cancelled() {
            true => Err(io::Error::other("it was interrupted")),
            false => check_space(me, &root, RESERVE_BYTES),
        });
        let point = Point::new(id, at.min(clock::now()), Consistency::Crash);
        let write = move || {
            let written = store.write(&[], &progress, |_, sink| {
                driver
                    .read_point(&launch, None, sink)
                    .map_err(driver_error)?;
                Ok(PointManifest::new(point, random_id()?, subject))
            });
            if written.is_err() {
                // What remains takes only space.
                let _ = store
                    .delete(&[id])
                    .and_then(|()| store.free_space(&Progress::new(|| Ok(()))));
            }
            Ok(written?.point)
        };
        self.with_locks(&disks, write).await
    }

    pub(super) async fn collect(&self, id: PointId) -> io::Result<Option<StorageReport>> {
        let Inner { raft, me, .. } = &*self.inner;
        let Some(old) = self.salvage_of(id).map(|salvage| salvage.at.node) else {
            return Ok(None);
        };
        let (vm, _) = raft
            .read(|state| state.snapshot_to_collect(id, *me))
            .map_err(io::Error::other)?;
        let store = VmStore::of_snapshots(&self.inner.files.root.join(vm.to_string()));
        if !tasks::blocking(move || store.manifest(id).is_ok()).await? {
            // A replica may have a snapshot whose old node is away.
            let mut result = self.collect_from(old, vm, id).await;
            let replicas = raft.read(|state| state.vms.get(&vm).map(|it| state.whole_replicas(it)));
            for node in replicas.into_iter().flatten().filter(|node| *node != old) {
                if result.is_err() && self.collect_from(node, vm, id).await.is_ok() {
                    result = Ok(());
                }
            }
            result?;
        }
        Ok(Some(StorageReport::Collected(id)))
    }

    /// Waits before another try to collect a snapshot, but not beyond the moment at which its old node is ready.
    pub(super) async fn wait_to_collect(&self, id: PointId, tries: u32) {
        let old_node = || {
            self.inner.raft.read(|state| {
                let salvage = state.storage.salvages.get(&id)?;
                let node = salvage.at.node;
                let replica = state.replica(DiskId::of_vm(salvage.vm), node);
                Some((state.history.lost.contains(&node), replica))
            })
        };
        let before = old_node();
        let end = Instant::now() + backoff::after(tries, COLLECT_WAITS.0, COLLECT_WAITS.1);
        while Instant::now() < end && old_node() == before {
            tokio::time::sleep_until(end.min(Instant::now() + LOOK_EVERY).into()).await;
        }
    }

    async fn collect_from(&self, node: NodeId, vm: VmId, id: PointId) -> io::Result<()> {
        let (peer, connection) = self.connect(node).await?;
        let replicas = self.clone();
        let copy = move |store: &VmStore, progress: &Progress| {
            let session = Session {
                link: replicas.link(peer, progress.clone()),
                connection,
            };
            store.copy_point(id, &mut |objects, each| session.fetch(vm, objects, each))
        };
        self.inner.points.add_snapshot(vm, id, copy).await
    }
}

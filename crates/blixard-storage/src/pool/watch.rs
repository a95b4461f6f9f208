//! Reports the condition of this node's pools and the pool of each copy, and has the pools delete what was released.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_agent::pools::pool_at;
use blixard_core::limits::LOCATIONS_PER_REPORT_MAX;
use blixard_core::{Change, DiskId, DiskLocation, PoolChange, PoolName, State};
use blixard_hypervisor::pools::{has_entry, pool_of};

use super::probe::{Call, Probe};
use super::{Parts, PoolWorker};
use crate::context::Context;
use crate::failure::driver_error;

/// Time between two rounds of a node with pools, and of one without. The latter may have files in a removed pool.
const ROUND_EVERY: Duration = Duration::from_secs(2);
const IDLE_ROUND_EVERY: Duration = Duration::from_secs(60);

/// Interval at which the files of interrupted changes of pool are looked for.
const TIDY_EVERY: Duration = Duration::from_secs(60);
/// Interval at which the descriptions of the disks are compared with the state.
const DESCRIBE_EVERY: Duration = Duration::from_secs(10);

/// File or folder of a copy.
enum Part {
    InRoot,
    InPool { pool: PathBuf, target: PathBuf },
}

/// The parts of a copy that exist, or that have a link.
struct FoundCopy {
    disk: Option<Part>,
    snapshots: Option<Part>,
}

#[derive(Default)]
struct WatchedPool {
    probe: Probe,
    cleanup: Call<()>,
}

/// State of the watch between its rounds.
#[derive(Default)]
struct Watch {
    pools: BTreeMap<PathBuf, WatchedPool>,
    tidying: Call<()>,
    tidied_at: Option<Instant>,
    describing: Call<()>,
    described_at: Option<Instant>,
}

impl Part {
    fn read(path: &Path) -> io::Result<Option<Self>> {
        if let (Some(pool), Ok(target)) = (pool_of(path), std::fs::read_link(path)) {
            return Ok(Some(Self::InPool { pool, target }));
        }
        Ok(has_entry(path)?.then_some(Self::InRoot))
    }
}

/// Reads the links of this node's copies. It touches no pool.
fn find_copies(context: &Context) -> io::Result<BTreeMap<DiskId, FoundCopy>> {
    let copies = context
        .raft
        .read(|state| Vec::from_iter(state.copies_on(context.me)));
    let mut found = BTreeMap::new();
    for (disk, kind) in copies {
        let parts = Parts::of(&context.vms, disk, kind);
        let copy = FoundCopy {
            disk: Part::read(&parts.disk)?,
            snapshots: Part::read(&parts.snapshots)?,
        };
        found.insert(disk, copy);
    }
    Ok(found)
}

impl PoolWorker {
    /// Watches the pools. Never returns.
    pub async fn run(self) {
        let Context {
            raft, runner, me, ..
        } = &*self.context;
        runner.catch_up().await;
        let has_pools = |state: &State| {
            state.pools.of(*me).next().is_some() || state.pools.located_on(*me).next().is_some()
        };

        let mut watch = Watch::default();
        let mut last_failure = None;
        loop {
            let is_active = raft.read(has_pools);
            let failure = self
                .run_round(&mut watch, is_active)
                .await
                .err()
                .map(|it| it.to_string());
            if let Some(error) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(error, "cannot find the pools of the disks; retrying");
            }
            last_failure = failure;

            if is_active {
                let _ = tokio::time::timeout(ROUND_EVERY, self.shared.changed.notified()).await;
            } else {
                let _ = tokio::time::timeout(IDLE_ROUND_EVERY, runner.until(has_pools)).await;
            }
        }
    }

    async fn run_round(&self, watch: &mut Watch, is_active: bool) -> io::Result<()> {
        let context = &self.context;
        let mut copies = BTreeMap::new();
        if is_active {
            copies = context.blocking(find_copies).await?;
        }
        let released = context
            .blocking(|it| Ok(it.pools.files.pools_with_released()))
            .await?;

        let mut files = BTreeMap::from_iter(released.into_iter().map(|pool| (pool, Vec::new())));
        context.raft.read(|state| {
            files.extend(
                state
                    .pools
                    .of(context.me)
                    .map(|it| (it.folder().into(), Vec::new())),
            );
        });
        for copy in copies.values() {
            if let Some(Part::InPool { pool, target }) = &copy.disk {
                files.entry(pool.clone()).or_default().push(target.clone());
            }
        }
        watch.pools.retain(|folder, _| files.contains_key(folder));
        for (folder, files) in files {
            let pool = watch.pools.entry(folder.clone()).or_default();
            pool.probe.update(&folder, files).await;
            if pool.probe.works() {
                let trash = context.trash.clone();
                // The next round tries again, and the probe reports a pool that fails.
                pool.cleanup
                    .run(move || drop(trash.make_room(Some(&folder), 0)))
                    .await;
            }
        }

        for change in context
            .raft
            .read(|state| self.reports(state, watch, &copies))
        {
            if let PoolChange::Report(_, id, status) = &change {
                tracing::debug!(pool = %id, problem = ?status.problem, "the condition of a pool has changed");
            }
            // After a failure, the next round reports again.
            context.runner.propose(Change::Pool(change)).await;
        }

        if is_active && watch.tidied_at.is_none_or(|at| at.elapsed() > TIDY_EVERY) {
            watch.tidied_at = Some(Instant::now());
            let worker = self.clone();
            watch.tidying.run(move || worker.tidy()).await;
        }
        if is_active
            && watch
                .described_at
                .is_none_or(|at| at.elapsed() > DESCRIBE_EVERY)
        {
            watch.described_at = Some(Instant::now());
            let worker = self.clone();
            watch.describing.run(move || worker.describe()).await;
        }
        Ok(())
    }

    /// Brings the descriptions of the disks in pools up to date. It blocks.
    fn describe(&self) {
        let context = &self.context;
        let copies = context
            .raft
            .read(|state| Vec::from_iter(state.copies_on(context.me)));
        for (disk, kind) in copies {
            // The next round tries again, and the probe reports a pool that fails.
            if let Err(error) = super::description::update(context, disk, kind) {
                tracing::debug!(%disk, %error, "cannot describe a disk in its pool");
            }
        }
    }

    /// Deletes what interrupted changes of pool have left. It blocks.
    fn tidy(&self) {
        let context = &self.context;
        if let Err(error) = context.driver.end_disk_moves().map_err(driver_error) {
            tracing::warn!(%error, "cannot clean up after an interrupted change of pool; retrying");
        }
        let copies = context
            .raft
            .read(|state| Vec::from_iter(state.copies_on(context.me)));
        for (disk, kind) in copies {
            // The lock keeps a move from beginning meanwhile.
            let attempts = self.attempts();
            if !attempts.contains_key(&disk) {
                let _ = context
                    .pools
                    .files
                    .end_folder_move(&Parts::of(&context.vms, disk, kind).snapshots);
            }
        }
    }

    /// Returns what the state does not know yet.
    fn reports(
        &self,
        state: &State,
        watch: &Watch,
        copies: &BTreeMap<DiskId, FoundCopy>,
    ) -> Vec<PoolChange> {
        let me = self.context.me;
        let mut reports = Vec::new();
        for pool in state.pools.of(me) {
            let watched = watch.pools.get(Path::new(&pool.folder()));
            let status = watched.map(|it| it.probe.status(&pool.status));
            if let Some(status) = status.filter(|it| pool.status.is_outdated_by(it)) {
                reports.push(PoolChange::Report(me, pool.id, status));
            }
        }

        let disks: BTreeSet<DiskId> = copies
            .keys()
            .copied()
            .chain(state.pools.located_on(me))
            .collect();
        let mut changed = Vec::new();
        for disk in disks {
            let location = copies
                .get(&disk)
                .and_then(|it| self.location_of(state, watch, disk, it));
            if state.is_new_location(me, disk, location.as_ref()) {
                changed.push((disk, location));
            }
        }
        let parts = changed.chunks(LOCATIONS_PER_REPORT_MAX);
        reports.extend(parts.map(|part| PoolChange::Locate(me, part.iter().cloned().collect())));
        reports
    }

    fn location_of(
        &self,
        state: &State,
        watch: &Watch,
        disk: DiskId,
        copy: &FoundCopy,
    ) -> Option<DiskLocation> {
        let name_of = |part: &Part| match part {
            Part::InRoot => Some(PoolName::default()),
            Part::InPool { pool, .. } => {
                pool_at(state, self.context.me, pool).map(|it| it.definition.name.clone())
            }
        };
        if let Some(part @ Part::InPool { pool, target }) = &copy.disk
            && let Some(WatchedPool { probe, .. }) = watch.pools.get(pool)
            && probe.lacks(target)
            && (probe.works() || name_of(part).is_none())
        {
            let mut location = DiskLocation::new(name_of(part));
            location.is_lost = true;
            return Some(location);
        }

        let wanted = state.pool_of_disk(disk);
        let names = Vec::from_iter(copy.disk.iter().chain(&copy.snapshots).map(name_of));
        let Some(elsewhere) = names.iter().find(|name| **name != wanted) else {
            return names.first().cloned().map(DiskLocation::new);
        };
        let mut location = DiskLocation::new(elsewhere.clone());
        if let Some(attempt) = self
            .attempts()
            .get(&disk)
            .filter(|it| Some(&it.to) == wanted.as_ref())
        {
            location.percent = attempt.percent;
            location.failure.clone_from(&attempt.failure);
        }
        Some(location)
    }
}

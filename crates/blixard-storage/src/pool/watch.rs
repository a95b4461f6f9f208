//! Reports the condition of this node's pools and the pool of each copy of a disk. Also frees released files: those in
//! a pool that the node has deleted, but that still take space there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_agent::pools::pool_at;
use blixard_core::limits::LOCATIONS_PER_REPORT_MAX;
use blixard_core::{Change, CopyKind, DiskId, DiskLocation, NodeId, PoolChange, PoolName, State};
use blixard_hypervisor::pools::{has_entry, pool_of};

use super::probe::{Call, Probe};
use super::{Parts, PoolWorker};
use crate::context::Context;
use crate::failure::driver_error;

/// Time between two rounds of a node with pools, and of a node without, which may still have files in a removed pool.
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

    /// Returns the name of the part's pool, unless the node no longer has that pool.
    fn pool_name(&self, state: &State, node: NodeId) -> Option<PoolName> {
        match self {
            Self::InRoot => Some(PoolName::default()),
            Self::InPool { pool, .. } => Some(pool_at(state, node, pool)?.definition.name.clone()),
        }
    }
}

fn copies_on_this_node(context: &Context) -> Vec<(DiskId, CopyKind)> {
    context
        .raft
        .read(|state| Vec::from_iter(state.copies_on(context.me)))
}

/// Returns true if a node has a pool, or a disk that the state locates in a pool.
fn has_pools(state: &State, node: NodeId) -> bool {
    state.pools.of(node).next().is_some() || state.pools.located_on(node).next().is_some()
}

/// Returns true if periodic work has never run, or not within its interval.
fn is_due(last: Option<Instant>, interval: Duration) -> bool {
    last.is_none_or(|at| at.elapsed() > interval)
}

/// Reads the links of this node's copies. It touches no pool.
fn find_copies(context: &Context) -> io::Result<BTreeMap<DiskId, FoundCopy>> {
    let mut found = BTreeMap::new();
    for (disk, kind) in copies_on_this_node(context) {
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

        let mut watch = Watch::default();
        let mut last_failure = None;
        loop {
            let is_active = raft.read(|state| has_pools(state, *me));
            let round = self.run_round(&mut watch, is_active).await;
            let failure = round.err().map(|error| error.to_string());
            if failure != last_failure
                && let Some(error) = &failure
            {
                tracing::warn!(error, "cannot find the pools of the disks; retrying");
            }
            last_failure = failure;

            if is_active {
                let _ = tokio::time::timeout(ROUND_EVERY, self.shared.changed.notified()).await;
            } else {
                let first_pool = runner.until(|state| has_pools(state, *me));
                let _ = tokio::time::timeout(IDLE_ROUND_EVERY, first_pool).await;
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
            .blocking(|context| Ok(context.pools.files.pools_with_released()))
            .await?;

        // The folder of each pool that is probed, with the files that the pool should have.
        let mut files = BTreeMap::from_iter(released.into_iter().map(|pool| (pool, Vec::new())));
        context.raft.read(|state| {
            for pool in state.pools.of(context.me) {
                files.insert(pool.folder().into(), Vec::new());
            }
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
                // `make_room` frees the pool's released files, and deletes old trash if the pool is short of its
                // reserve.
                let trash = context.trash.clone();
                // The next round tries again, and the probe reports a pool that fails.
                pool.cleanup
                    .run(move || drop(trash.make_room(Some(&folder), 0)))
                    .await;
            }
        }

        let reports = context
            .raft
            .read(|state| self.reports(state, watch, &copies));
        for change in reports {
            if let PoolChange::Report(_, id, status) = &change {
                tracing::debug!(pool = %id, problem = ?status.problem, "the condition of a pool has changed");
            }
            // After a failure, the next round reports again.
            context.runner.propose(Change::Pool(change)).await;
        }

        if is_active && is_due(watch.tidied_at, TIDY_EVERY) {
            watch.tidied_at = Some(Instant::now());
            let worker = self.clone();
            watch.tidying.run(move || worker.tidy()).await;
        }
        if is_active && is_due(watch.described_at, DESCRIBE_EVERY) {
            watch.described_at = Some(Instant::now());
            let worker = self.clone();
            watch.describing.run(move || worker.describe()).await;
        }
        Ok(())
    }

    /// Brings the descriptions of the disks in pools up to date. It blocks.
    fn describe(&self) {
        let context = &self.context;
        for (disk, kind) in copies_on_this_node(context) {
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
        for (disk, kind) in copies_on_this_node(context) {
            // The lock keeps a relocation from beginning meanwhile.
            let attempts = self.attempts();
            if !attempts.contains_key(&disk) {
                let _ = context
                    .pools
                    .files
                    .end_folder_move(&Parts::of(&context.vms, disk, kind).snapshots);
            }
        }
    }

    /// Returns the conditions of pools and the locations of disks that the state does not know yet.
    fn reports(
        &self,
        state: &State,
        watch: &Watch,
        copies: &BTreeMap<DiskId, FoundCopy>,
    ) -> Vec<PoolChange> {
        let me = self.context.me;
        let mut reports = Vec::new();
        for pool in state.pools.of(me) {
            let Some(watched) = watch.pools.get(Path::new(&pool.folder())) else {
                continue;
            };
            let status = watched.probe.status(&pool.status);
            if pool.status.is_outdated_by(&status) {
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
                .and_then(|copy| self.location_of(state, watch, disk, copy));
            if state.is_new_location(me, disk, location.as_ref()) {
                changed.push((disk, location));
            }
        }
        let parts = changed.chunks(LOCATIONS_PER_REPORT_MAX);
        reports.extend(parts.map(|part| PoolChange::Locate(me, part.iter().cloned().collect())));
        reports
    }

    /// Returns the pool of a copy. While its parts are in two pools, that is the pool which they have to leave.
    fn location_of(
        &self,
        state: &State,
        watch: &Watch,
        disk: DiskId,
        copy: &FoundCopy,
    ) -> Option<DiskLocation> {
        let me = self.context.me;
        // A missing file counts as lost only if its pool works or has been removed. Any other pool may return with the
        // file.
        if let Some(part @ Part::InPool { pool, target }) = &copy.disk
            && let Some(WatchedPool { probe, .. }) = watch.pools.get(pool)
            && probe.lacks(target)
            && (probe.works() || part.pool_name(state, me).is_none())
        {
            let mut location = DiskLocation::new(part.pool_name(state, me));
            location.is_lost = true;
            return Some(location);
        }

        let wanted = state.pool_of_disk(disk);
        let parts = copy.disk.iter().chain(&copy.snapshots);
        let names = Vec::from_iter(parts.map(|part| part.pool_name(state, me)));
        let Some(elsewhere) = names.iter().find(|name| **name != wanted) else {
            return names.first().cloned().map(DiskLocation::new);
        };
        let mut location = DiskLocation::new(elsewhere.clone());
        if let Some(attempt) = self.attempts().get(&disk)
            && Some(&attempt.to) == wanted.as_ref()
        {
            location.percent = attempt.percent;
            location.failure.clone_from(&attempt.failure);
        }
        Some(location)
    }
}

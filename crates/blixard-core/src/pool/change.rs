//! Adds and removes pools, records their condition, and checks the pools that definitions name.

use std::collections::{BTreeMap, BTreeSet};

use super::failure::end_needless_evictions;
use super::record::{DiskLocation, Pool, PoolChange, PoolDefinition, PoolStatus};
use super::refusal::PoolRefusal;
use super::relocation::record_of_location;
use crate::cluster::{Actor, FeatureLevel};
use crate::disk::{Replica, StorageEvent, StorageEventKind};
use crate::limits::{
    self, Checked, EVENTS_MAX, LOCATIONS_PER_REPORT_MAX, POOL_PATH_BYTES_MAX, POOLS_PER_NODE_MAX,
};
use crate::state::check_reporter;
use crate::{Answer, DiskId, EventKind, NodeId, Outcome, PoolName, Rejection, State, stamp};

fn check_status(status: &PoolStatus) -> Checked {
    status.problem.as_deref().map_or(Ok(()), limits::reason)
}

impl State {
    /// Checks that a pool can be added. Returns it if it exists with this definition.
    ///
    /// # Errors
    /// The reason why apply would reject it.
    pub fn check_pool(&self, definition: &PoolDefinition) -> Result<Option<&Pool>, Rejection> {
        let PoolDefinition { name, node, path } = definition;
        if name.is_default() {
            return Err(PoolRefusal::NameIsDefault.into());
        }
        limits::text("the path of a pool", path, POOL_PATH_BYTES_MAX)?;
        if !path.starts_with('/') || path.split('/').any(|part| part == "..") {
            return Err(PoolRefusal::PathIsRelative {
                path: path.to_string(),
            }
            .into());
        }
        let member = self.nodes.get(node).ok_or(Rejection::UnknownNode(*node))?;
        if member.is_witness() {
            return Err(PoolRefusal::OnWitness { node: *node }.into());
        }

        if let Some(known) = self.pools.get(*node, name) {
            if known.definition == *definition {
                return Ok(Some(known));
            }
            return Err(PoolRefusal::NameTaken {
                node: *node,
                pool: name.clone(),
                path: known.definition.path.clone(),
            }
            .into());
        }
        if let Some(other) = self
            .pools
            .of(*node)
            .find(|pool| pool.definition.path == *path)
        {
            let other = &other.definition.name;
            return Err(PoolRefusal::HasAnotherName {
                node: *node,
                pool: other.clone(),
                path: path.clone(),
            }
            .into());
        }
        limits::check_limit(
            self.pools.of(*node).count(),
            POOLS_PER_NODE_MAX,
            "pools of one host",
        )?;
        Ok(None)
    }

    /// Returns the disks of a node that are in a pool, or that are to be there.
    pub fn disks_in_pool(&self, node: NodeId, name: &PoolName) -> impl Iterator<Item = DiskId> {
        let is_in_pool = move |disk: &DiskId| {
            let location = self.pools.location(node, *disk);
            location.is_some_and(|location| location.pool.as_ref() == Some(name))
                || self.pool_of_disk(*disk).as_ref() == Some(name)
        };
        self.copies_on(node)
            .map(|(disk, _)| disk)
            .filter(is_in_pool)
    }

    /// Checks that a disk can be assigned to a pool. The disk's present pool always passes, even if no host has that
    /// pool any more.
    pub(crate) fn check_pool_of(&self, disk: DiskId, pool: &PoolName) -> Checked {
        if pool.is_default() || self.pool_of_disk(disk).as_ref() == Some(pool) {
            return Ok(());
        }
        let hosts = self
            .pools
            .all()
            .filter(|known| known.definition.name == *pool)
            .count();
        if hosts == 0 {
            return Err(PoolRefusal::NotFound { pool: pool.clone() }.into());
        }

        // The disk would lose a replica that no host can replace.
        let copies = nodes_keeping(self, disk).len();
        if hosts < copies {
            return Err(PoolRefusal::TooFewHosts {
                copies,
                hosts,
                pool: pool.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Records that the copies of a disk are still in its present pool. Call this before its definition gets a new one.
    pub(crate) fn leave_pool(&mut self, disk: DiskId, new: &PoolName) {
        let Some(old) = self.pool_of_disk(disk).filter(|old| old != new) else {
            return;
        };
        for node in nodes_keeping(self, disk) {
            let own = self.pools.locations.entry(node).or_default();
            let location = own
                .entry(disk)
                .or_insert_with(|| DiskLocation::new(Some(old.clone())));
            location.percent = None;
            location.failure = None;
        }
    }
}

pub(crate) fn change_pools(state: &mut State, by: Actor, change: &PoolChange) -> Outcome {
    match change {
        PoolChange::Add(pool) => {
            check_status(&pool.status)?;
            if state.check_pool(&pool.definition)?.is_none() {
                let own = state.pools.by_node.entry(pool.definition.node).or_default();
                own.insert(pool.definition.name.clone(), (**pool).clone());
            }
        }
        PoolChange::Remove { node, name, force } => remove_pool(state, *node, name, *force)?,
        PoolChange::Report(node, id, status) => {
            check_reporter(by, *node)?;
            check_status(status)?;
            let own = state.pools.by_node.get_mut(node).into_iter();
            // The pool may have been removed meanwhile.
            for pool in own
                .flat_map(BTreeMap::values_mut)
                .filter(|pool| pool.id == *id)
            {
                pool.status = status.clone();
            }
            reread_stamps_in_failed_pools(state, *node);
        }
        PoolChange::Locate(node, disks) => {
            check_reporter(by, *node)?;
            locate(state, *node, disks)?;
        }
    }
    end_needless_evictions(state);
    Ok(Answer::Done)
}

/// Returns the events of a change that is about to be applied: one for each VM or volume whose pool fails or returns.
pub(crate) fn pool_events(state: &State, change: &PoolChange) -> Vec<EventKind> {
    let PoolChange::Report(node, id, status) = change else {
        return Vec::new();
    };
    let Some(pool) = state.pools.of(*node).find(|pool| pool.id == *id) else {
        return Vec::new();
    };
    let what = match (&pool.status.problem, &status.problem) {
        _ if state.level < FeatureLevel::FIFTH => return Vec::new(),
        (None, Some(_)) => StorageEventKind::PoolFailed,
        (Some(_), None) => StorageEventKind::PoolReturned,
        _ => return Vec::new(),
    };

    let mut groups = BTreeSet::new();
    for disk in state.disks_in_pool(*node, &pool.definition.name) {
        if state.node_of_disk(disk) == Some(*node) {
            groups.insert(state.group_id_of(disk));
        }
    }
    let owners = groups.into_iter().filter_map(|group| state.owner_of(group));
    let events = owners.map(|owner| {
        EventKind::Storage(StorageEvent {
            of: owner.name(),
            node: Some(*node),
            what,
        })
    });
    events.take(EVENTS_MAX / 2).collect()
}

/// Has a node read the stamps of its unavailable disks again, because a pool may return with other content.
fn reread_stamps_in_failed_pools(state: &mut State, node: NodeId) {
    for disk in Vec::from_iter(state.pools.located_on(node)) {
        let is_own = state.node_of_disk(disk) == Some(node);
        if is_own && state.pools.obstacle_of_copy(node, disk).is_some() {
            stamp::reread_stamp_in_pool(state, disk);
        }
    }
    interrupt_promotions(state, node, |pool| pool.status.problem.is_some());
}

/// Has a node read the stamps in all its pools again. No node has watched those pools while this one was away.
pub(crate) fn reread_stamps_in_pools(state: &mut State, node: NodeId) {
    for disk in Vec::from_iter(state.pools.located_on(node)) {
        if state.node_of_disk(disk) == Some(node) {
            stamp::reread_stamp_in_pool(state, disk);
        }
    }
    interrupt_promotions(state, node, |_| true);
}

/// Records that the copies which a node has to promote may have changed with their pools. This also covers an entry
/// of the trash, whose location the node does not report.
fn interrupt_promotions(state: &mut State, node: NodeId, is_affected: impl Fn(&Pool) -> bool) {
    for (disk, promotion) in state.storage.promotions.clone() {
        let pool = state
            .pool_of_disk(disk)
            .and_then(|name| state.pools.get(node, &name));
        if promotion.node == node && pool.is_some_and(&is_affected) {
            state.set_promotion_interrupted(disk, true);
        }
    }
}

/// Returns the disks whose dropped replicas in a pool may have a snapshot that their VM has lost.
fn replicas_kept_for_snapshots(state: &State, node: NodeId, name: &PoolName) -> Vec<DiskId> {
    let mut kept = Vec::new();
    // A node reports no location of a dropped replica.
    for disk in state.storage.replicas.keys().copied() {
        if state.replica(disk, node) == Some(Replica::Dropped)
            && state.pool_of_disk(disk).as_ref() == Some(name)
            && !state.sought_snapshots(disk, node).is_empty()
        {
            kept.push(disk);
        }
    }
    kept
}

fn remove_pool(state: &mut State, node: NodeId, name: &PoolName, force: bool) -> Checked {
    if name.is_default() {
        return Err(PoolRefusal::IsDefault.into());
    }
    let unknown = || Rejection::UnknownPool(node, name.clone());
    let has_failed = state
        .pools
        .get(node, name)
        .ok_or_else(unknown)?
        .status
        .problem
        .is_some();
    let mut disks = BTreeSet::from_iter(state.disks_in_pool(node, name));
    if state.level >= FeatureLevel::FIFTH {
        disks.extend(replicas_kept_for_snapshots(state, node, name));
    }
    let disks = limits::listed(
        disks
            .into_iter()
            .filter_map(|disk| state.name_of_disk(disk)),
    );
    if !disks.is_empty() && !force {
        return Err(PoolRefusal::InUse {
            pool: name.clone(),
            node,
            disks,
        }
        .into());
    }

    let locations = state.pools.locations.get_mut(&node).into_iter();
    for location in locations.flat_map(BTreeMap::values_mut) {
        if location.pool.as_ref() == Some(name) {
            location.pool = None;
            // A copy in a failed pool was unusable. It must still count as unusable once the pool is removed.
            location.is_lost |= has_failed;
        }
    }
    state.pools.by_node.entry(node).or_default().remove(name);
    state.pools.by_node.retain(|_, pools| !pools.is_empty());
    separate_lost_disks(state, node);
    Ok(())
}

fn locate(
    state: &mut State,
    node: NodeId,
    disks: &BTreeMap<DiskId, Option<DiskLocation>>,
) -> Checked {
    limits::at_most("disks in a report", disks.len(), LOCATIONS_PER_REPORT_MAX)?;
    for location in disks.values().flatten() {
        location.failure.as_deref().map_or(Ok(()), limits::reason)?;
    }

    for (disk, location) in disks {
        let record = location
            .clone()
            .and_then(|location| record_of_location(state, *disk, location));
        if record.as_ref().is_some_and(|record| record.is_lost) {
            note_lost_file(state, node, *disk);
        }
        let own = state.pools.locations.entry(node).or_default();
        match record {
            Some(record) => own.insert(*disk, record),
            None => own.remove(disk),
        };
    }
    state.pools.locations.retain(|_, disks| !disks.is_empty());
    reread_stamps_in_failed_pools(state, node);
    separate_lost_disks(state, node);
    Ok(())
}

/// Has the cluster look for the snapshots of a VM whose pool has just lost its disk. The snapshots were stored beside
/// that disk, so they may be lost too.
fn note_lost_file(state: &mut State, node: NodeId, disk: DiskId) {
    let location = state.pools.location(node, disk);
    let is_known = location.is_some_and(|location| location.is_lost);
    if state.has_stamps() && !is_known && state.node_of_disk(disk) == Some(node) {
        state.seek_snapshots_again(disk.owning_vm());
    }
}

/// Gives each disk whose file a node has lost a promotion with an id of its own. Disks with the same promotion are
/// promoted together, so the other disks of a failover would wait for the lost file forever.
fn separate_lost_disks(state: &mut State, node: NodeId) {
    for (disk, promotion) in state.storage.promotions.clone() {
        let is_lost = state
            .pools
            .location(node, disk)
            .is_some_and(|location| location.is_lost);
        if promotion.node != node || !is_lost {
            continue;
        }
        let mut all = state.storage.promotions.iter();
        if all.any(|(other, its)| *other != disk && *its == promotion) {
            let mut own = promotion;
            let mut hasher = blake3::Hasher::new();
            hasher.update(&promotion.id.0).update(&disk.0);
            hasher.finalize_xof().fill(&mut own.id.0);
            state.storage.promotions.insert(disk, own);
        }
    }
}

fn nodes_keeping(state: &State, disk: DiskId) -> Vec<NodeId> {
    let own = state.node_of_disk(disk);
    let replicas = state.storage.replicas.get(&disk).into_iter().flatten();
    let others = replicas.filter(|(node, it)| it.is_wanted() && Some(**node) != own);
    others.map(|(node, _)| *node).chain(own).collect()
}

impl PoolChange {
    /// Describes a change that an admin has asked for.
    pub(crate) fn audit_object(&self) -> Option<String> {
        match self {
            Self::Add(pool) => {
                let PoolDefinition { name, node, path } = &pool.definition;
                Some(format!("pool {name} node={node} path={path}"))
            }
            Self::Remove { node, name, force } => {
                let force = if *force { " force" } else { "" };
                Some(format!("remove pool {name} node={node}{force}"))
            }
            Self::Report(..) | Self::Locate(..) => None,
        }
    }
}

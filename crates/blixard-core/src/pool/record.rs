//! Pools: named folders of a host for disks, from feature level 4 on.
//!
//! The definition of a VM or volume names the pool for all its copies. Each node reports where its copies are, and moves
//! those that are elsewhere.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DiskId, NodeId, PoolId, PoolName, limits};

/// Beginning of the name of the folder that Blixard creates at the path of a pool.
pub const POOL_FOLDER_PREFIX: &str = "blixard-";

/// Definition of a pool.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PoolDefinition {
    /// Name of the pool. The copies of a disk are in pools of one name.
    pub name: PoolName,
    /// Node whose host has the folder.
    pub node: NodeId,
    /// Absolute path of the folder. It cannot change.
    #[schemars(length(max = limits::POOL_PATH_BYTES_MAX), regex(pattern = "^/"))]
    pub path: String,
}

/// A pool of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pool {
    /// Its id.
    pub id: PoolId,
    /// Its definition.
    pub definition: PoolDefinition,
    /// Its last reported condition.
    pub status: PoolStatus,
}

/// Condition of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolStatus {
    /// Size of its file system.
    pub size_mib: u64,
    /// Free space there, to a hundredth of the size.
    pub free_mib: u64,
    /// Reason why it cannot be used.
    pub problem: Option<String>,
}

/// Place of one node's copy of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskLocation {
    /// Pool that has the copy, or a part of it that has yet to move. `None` if that pool was removed.
    pub pool: Option<PoolName>,
    /// True if that pool works, and no longer has the file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// Progress of the move to another pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// Reason why the last attempt at that change has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The pools of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pools {
    pub(crate) by_node: BTreeMap<NodeId, BTreeMap<PoolName, Pool>>,
    /// Copies that are in a named pool, or have to leave the data directory. Any other copy is where it should be.
    pub(crate) locations: BTreeMap<NodeId, BTreeMap<DiskId, DiskLocation>>,
}

/// Change of the pools.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PoolChange {
    /// Adds a pool whose folder its node has created.
    Add(Box<Pool>),
    /// Removes a pool. Its files stay.
    Remove {
        /// Its node.
        node: NodeId,
        /// Its name.
        name: PoolName,
        /// True to remove it although disks are in it.
        force: bool,
    },
    /// Reports the condition of a pool.
    Report(NodeId, PoolId, PoolStatus),
    /// Reports the pools of a node's copies. A disk without a value has no copy there.
    Locate(NodeId, BTreeMap<DiskId, Option<DiskLocation>>),
}

impl PoolDefinition {
    /// Creates a definition. A slash at the end of the path is dropped.
    pub fn new(name: PoolName, node: NodeId, path: &str) -> Self {
        let path = match path.trim_end_matches('/') {
            "" => path.to_owned(),
            trimmed => trimmed.to_owned(),
        };
        Self { name, node, path }
    }
}

impl Pool {
    /// Creates the record of a new pool.
    pub fn new(id: PoolId, definition: PoolDefinition) -> Self {
        let status = PoolStatus::default();
        Self {
            id,
            definition,
            status,
        }
    }

    /// Returns the folder with the pool's files. Blixard creates that folder only when the pool is added, so a missing
    /// folder reveals a file system that is not mounted.
    pub fn folder(&self) -> String {
        let path = self.definition.path.trim_end_matches('/');
        format!("{path}/{POOL_FOLDER_PREFIX}{}", self.id)
    }

    /// Describes why it cannot be used, if it has failed.
    pub fn obstacle(&self) -> Option<String> {
        let problem = self.status.problem.as_ref()?;
        let name = &self.definition.name;
        Some(format!("pool {name} is unavailable: {problem}"))
    }
}

impl PoolStatus {
    /// Returns true if the cluster should learn of a new condition. Free space changes all the time.
    pub fn is_outdated_by(&self, new: &Self) -> bool {
        self.problem != new.problem
            || self.size_mib.abs_diff(new.size_mib) > self.size_mib / 100
            || self.free_mib.abs_diff(new.free_mib) > self.size_mib / 100
    }
}

impl DiskLocation {
    /// Describes an intact copy.
    pub fn new(pool: Option<PoolName>) -> Self {
        Self {
            pool,
            is_lost: false,
            percent: None,
            failure: None,
        }
    }
}

impl Pools {
    /// Returns all pools, by their nodes.
    pub fn all(&self) -> impl Iterator<Item = &Pool> {
        self.by_node.values().flat_map(BTreeMap::values)
    }

    /// Returns the pools of a node.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = &Pool> {
        self.by_node
            .get(&node)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// Returns a pool of a node.
    pub fn get(&self, node: NodeId, name: &PoolName) -> Option<&Pool> {
        self.by_node.get(&node)?.get(name)
    }

    /// Returns the recorded place of a node's copy of a disk.
    pub fn location(&self, node: NodeId, disk: DiskId) -> Option<&DiskLocation> {
        self.locations.get(&node)?.get(&disk)
    }

    /// Returns the disks of a node whose places are recorded.
    pub fn located_on(&self, node: NodeId) -> impl Iterator<Item = DiskId> {
        self.locations
            .get(&node)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .copied()
    }

    /// Returns the reason why a node cannot use its copy of a disk, if the pool of the copy is the cause.
    pub fn obstacle_of_copy(&self, node: NodeId, disk: DiskId) -> Option<String> {
        let location = self.location(node, disk)?;
        let Some(name) = &location.pool else {
            if location.is_lost {
                return Some("its file is missing from a pool that was removed".to_owned());
            }
            return None;
        };
        if location.is_lost {
            return Some(format!("its file is missing from pool {name}"));
        }
        self.get(node, name)?.obstacle()
    }
}

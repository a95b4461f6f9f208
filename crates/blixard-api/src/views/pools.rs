//! Pools, and the changes of a disk's pool.

use blixard_core::{DiskId, NodeId, PoolName, State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A pool of one host.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolView {
    /// Its name.
    pub name: PoolName,
    /// Node of its host.
    pub node: NodeId,
    /// Its folder; `null` for the pool `default`, which is the data directory.
    pub path: Option<String>,
    /// Size of its file system. For the pool `default`, the disk that the node offers.
    pub size_mib: u64,
    /// Free space, to a hundredth of the size; `null` for the pool `default`.
    pub free_mib: Option<u64>,
    /// Sizes of the disks, volumes and replicas that belong into it.
    pub reserved_mib: u64,
    /// Limit of that sum: the size times the node's overcommit.
    pub allocatable_mib: u64,
    /// Reason why it is unavailable.
    pub problem: Option<String>,
    /// Disks of earlier pools. Only the answer to the addition of a pool has this, if it has found any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<FoundDisks>,
    /// Doubt about its folder. Only the answer to the addition of a pool has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl PoolView {
    /// Describes a pool that a member has.
    pub fn of(state: &State, node: NodeId, name: &PoolName) -> Option<Self> {
        let member = state.nodes.get(&node)?;
        let pool = state.pools.get(node, name);
        if pool.is_none() && !name.is_default() {
            return None;
        }
        let size_mib = match pool {
            Some(pool) => pool.status.size_mib,
            None => member.capacity.physical.disk_mib,
        };
        Some(Self {
            name: name.clone(),
            node,
            found: None,
            warning: None,
            path: pool.map(|pool| pool.definition.path.clone()),
            size_mib,
            free_mib: pool.map(|pool| pool.status.free_mib),
            reserved_mib: state.reserved_in(node, name),
            allocatable_mib: state.allocatable_in(member, name),
            problem: pool.and_then(|pool| pool.status.problem.clone()),
        })
    }
}

/// Request that adds a pool to a host. It changes nothing if the host has that pool.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutPool {
    /// Absolute path of its folder. Only the last part is created if it is missing.
    #[schemars(length(max = blixard_core::limits::POOL_PATH_BYTES_MAX), regex(pattern = "^/"))]
    pub path: String,
    /// True to check the request against the cluster, and to touch no folder.
    #[serde(default)]
    pub dry_run: bool,
    /// True to take the disks that another cluster has left in the folder. That cluster must no longer use them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopt: bool,
}

/// Disks that earlier pools have left in the folder of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FoundDisks {
    /// VMs and volumes whose disks are now in the node's trash, where they never expire.
    pub taken: Vec<String>,
    /// VMs and volumes of another cluster, whose disks were left alone.
    pub foreign: Vec<String>,
    /// Other members that have a pool in the folder. Their disks were left alone.
    pub hosts: Vec<NodeId>,
}

impl PutPool {
    /// Creates the request.
    pub fn new(path: String, dry_run: bool) -> Self {
        Self {
            path,
            dry_run,
            adopt: false,
        }
    }
}

/// Copy of a disk that is not in the pool which the disk's definition names.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolMoveView {
    /// Node of the copy.
    pub node: NodeId,
    /// Pool that it is still in; `null` for one that was removed.
    pub from: Option<PoolName>,
    /// Part of the move that is done; `null` while it waits.
    pub percent: Option<u8>,
    /// Reason why the last attempt has failed. The node tries again.
    pub failure: Option<String>,
}

/// The pool of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DiskPoolView {
    /// Pool that its definition names.
    pub name: PoolName,
    /// Copies that have yet to move there: the disk itself, and its replicas.
    pub moves: Vec<PoolMoveView>,
    /// Reason why its own node cannot use it.
    pub problem: Option<String>,
}

impl DiskPoolView {
    /// Describes the pool of a disk.
    pub fn of(state: &State, disk: DiskId) -> Self {
        let own = state.node_of_disk(disk);
        let replicas = state.storage.replicas.get(&disk).into_iter().flatten();
        let others = replicas
            .map(|(node, _)| *node)
            .filter(|node| Some(*node) != own);

        let mut moves = Vec::new();
        for node in own.into_iter().chain(others) {
            let Some(location) = state.misplaced_copy(disk, node) else {
                continue;
            };
            let obstacle = state.pools.obstacle_of_copy(node, disk);
            moves.push(PoolMoveView {
                node,
                from: location.pool.clone(),
                percent: location.percent,
                failure: obstacle.or(location.failure.clone()),
            });
        }
        Self {
            name: state.pool_of_disk(disk).unwrap_or_default(),
            moves,
            problem: own.and_then(|node| state.pools.obstacle_of_copy(node, disk)),
        }
    }
}

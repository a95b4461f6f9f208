//! Reasons to refuse a command about pools.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId, PoolName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PoolRefusal {
    OnWitness {
        node: NodeId,
    },
    NameTaken {
        node: NodeId,
        pool: PoolName,
        path: String,
    },
    HasAnotherName {
        node: NodeId,
        pool: PoolName,
        path: String,
    },
    NotFound {
        pool: PoolName,
    },
    TooFewHosts {
        copies: usize,
        hosts: usize,
        pool: PoolName,
    },
    IsDefault,
    InUse {
        pool: PoolName,
        node: NodeId,
        disks: String,
    },
}

impl PoolRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::OnWitness { node } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} is a witness, and keeps no disks"),
            )
            .then("choose another host"),
            Self::NameTaken { node, pool, path } => Explanation::new(
                ErrorCode::NameTaken,
                format!("node {node} has pool {pool} at {path}"),
            )
            .then("choose another name, or remove that pool first"),
            Self::HasAnotherName { node, pool, path } => Explanation::new(
                ErrorCode::Conflict,
                format!("node {node} has pool {pool} at {path} already"),
            )
            .then("use that pool"),
            Self::NotFound { pool } => Explanation::new(
                ErrorCode::NotFound,
                format!("no host has a pool named {pool}"),
            )
            .then("add it with `blixard pool add`"),
            Self::TooFewHosts {
                copies,
                hosts,
                pool,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "{copies} hosts keep a copy of the disk, and only {hosts} have pool \
                     {pool}"
                ),
            )
            .then("add it on further hosts, or keep fewer replicas"),
            Self::IsDefault => Explanation::new(
                ErrorCode::Conflict,
                "pool default is the data directory, and always exists",
            )
            .with_hint("`blixard pool list` shows the other pools"),
            Self::InUse { pool, node, disks } => Explanation::new(
                ErrorCode::InUse,
                format!("pool {pool} of node {node} has {disks}"),
            )
            .then(
                "first move them to another pool or host, or add --force if its disk is \
                     gone for good",
            ),
        }
    }
}

//! Reasons to refuse a command about pools.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::{ErrorCode, NodeId, PoolName, text};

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
    NameIsDefault,
    PathIsRelative {
        path: String,
    },
}

impl PoolRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::OnWitness { node } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} is a witness, and keeps no disks", node),
            )
            .then("choose another host"),
            Self::NameTaken { node, pool, path } => Explanation::new(
                ErrorCode::NameTaken,
                text!("{node} has pool {pool} at {path}", node),
            )
            .then("choose another name, or remove that pool first"),
            Self::HasAnotherName { node, pool, path } => Explanation::new(
                ErrorCode::Conflict,
                text!("{node} has pool {pool} at {path} already", node),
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
                text!("pool {pool} of {node} has {disks}", node),
            )
            .then(
                "first move them to another pool or host, or add --force if its disk is \
                     gone for good",
            ),
            Self::NameIsDefault => Explanation::invalid("pool default is the data directory")
                .then("choose another name"),
            Self::PathIsRelative { path } => {
                Explanation::invalid(format!("{path} is no absolute path on the host"))
                    .then("give one such as /mnt/disk/blixard")
            }
        }
    }
}

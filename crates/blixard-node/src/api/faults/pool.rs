//! Faults of requests about the folders of pools.

use blixard_api::{Fault, FaultKind};
use blixard_core::NodeId;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PoolFault {
    FolderHangs { node: NodeId, path: String },
    UnusableFolder { node: NodeId, reason: String },
}

impl From<PoolFault> for Fault {
    fn from(fault: PoolFault) -> Self {
        match fault {
            PoolFault::FolderHangs { node, path } => {
                let problem = format!("node {node} cannot add the pool: {path} does not answer");
                Self::new(FaultKind::Conflict, problem).then("check its mount")
            }
            PoolFault::UnusableFolder { node, reason } => {
                let problem = format!("node {node} cannot add the pool: {reason}");
                Self::new(FaultKind::Conflict, problem)
            }
        }
    }
}

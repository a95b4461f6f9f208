//! Faults of requests about the folders of pools.

use blixard_api::{Fault, FaultKind};
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PoolFault {
    FolderHangs { node: NodeId, path: String },
    UnusableFolder { node: NodeId, reason: String },
}

impl From<PoolFault> for Fault {
    fn from(fault: PoolFault) -> Self {
        match fault {
            PoolFault::FolderHangs { node, path } => {
                let problem = text!("{node} cannot add the pool: {path} does not answer", node);
                Self::about_hosts(FaultKind::Conflict, problem).then("check its mount")
            }
            PoolFault::UnusableFolder { node, reason } => {
                let problem = text!("{node} cannot add the pool: {reason}", node);
                Self::about_hosts(FaultKind::Conflict, problem)
            }
        }
    }
}

//! Faults of requests about the USB and PCI devices of hosts.

use blixard_api::{Fault, FaultKind};
use blixard_core::{NodeId, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DeviceFault {
    Unusable { node: NodeId, reason: String },
}

impl From<DeviceFault> for Fault {
    fn from(fault: DeviceFault) -> Self {
        match fault {
            DeviceFault::Unusable { node, reason } => {
                let problem = text!("{node} cannot give this device to guests: {reason}", node);
                Self::about_hosts(FaultKind::Conflict, problem)
            }
        }
    }
}

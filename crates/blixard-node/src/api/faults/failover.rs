//! Faults of requests about failovers, and the forecast of them.

use blixard_api::{Fault, FaultKind};
use blixard_core::{VmName, VolumeName};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FailoverFault {
    Diskless(VmName),
    VolumeIsAttached { volume: VolumeName, vm: VmName },
    VolumeIsUnused(VolumeName),
    Impossible { reason: String },
    NodeOrZoneNotFound { name: String },
}

impl From<FailoverFault> for Fault {
    fn from(fault: FailoverFault) -> Self {
        match fault {
            FailoverFault::Diskless(vm) => {
                let problem = format!("VM {vm} has no disk of which a host could have a replica");
                let next_step = format!("see `blixard vm show {vm}`");
                Self::new(FaultKind::Conflict, problem).with_hint(next_step)
            }
            FailoverFault::VolumeIsAttached { volume, vm } => {
                let problem = format!("volume {volume} fails over with its VM");
                let next_step = format!("run `blixard vm failover {vm}`");
                Self::new(FaultKind::Conflict, problem).then(next_step)
            }
            FailoverFault::VolumeIsUnused(volume) => {
                let problem = format!("no VM has used volume {volume} yet");
                Self::new(FaultKind::Conflict, problem).with_hint("attach it to a VM on any host")
            }
            FailoverFault::Impossible { reason } => Self::new(FaultKind::Conflict, reason),
            FailoverFault::NodeOrZoneNotFound { name } => {
                let problem = format!("there is no host or zone {name:?}");
                Self::new(FaultKind::NotFound, problem).then("`blixard cluster status` lists them")
            }
        }
    }
}

//! Faults of requests about volumes.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::VolumeName;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VolumeFault {
    NoSize,
    InUse(VolumeName),
}

impl From<VolumeFault> for Fault {
    fn from(fault: VolumeFault) -> Self {
        match fault {
            VolumeFault::NoSize => {
                let problem = "a new volume needs a `size`";
                Self::invalid_field("size", problem)
            }
            VolumeFault::InUse(volume) => {
                let problem = format!("the VM still lists volume {volume}, or is being started");
                let next_step =
                    format!("run `blixard volume detach {volume}`, or try again after the start");
                Self::with_code(FaultKind::Conflict, ErrorCode::InUse, problem).with_hint(next_step)
            }
        }
    }
}

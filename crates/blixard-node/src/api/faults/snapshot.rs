//! Faults of requests about the restore and the export of a VM's disks.

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::{NodeId, VmName, VolumeName, text};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SnapshotFault {
    OwnNodeIsSilent { node: NodeId, vm: VmName },
    OnAnotherImage(VmName),
    VolumeNotFound { vm: VmName, volume: VolumeName },
}

impl From<SnapshotFault> for Fault {
    fn from(fault: SnapshotFault) -> Self {
        match fault {
            SnapshotFault::OwnNodeIsSilent { node, vm } => {
                let problem = text!("{node} does not answer, and has the disk of VM {vm}", node);
                let next_step = format!(
                    "start that host, run `blixard vm recover {vm}`, or restore a backup as a new \
                     VM, with --name"
                );
                Self::from_text(FaultKind::Conflict, ErrorCode::Unavailable, problem)
                    .then(next_step)
            }
            SnapshotFault::OnAnotherImage(vm) => {
                let problem = format!("this disk of VM {vm} lies on another image");
                Self::new(FaultKind::Conflict, problem)
                    .then("export it with release 0.5.0 or later")
            }
            SnapshotFault::VolumeNotFound { vm, volume } => {
                let problem = format!("VM {vm} has no volume {volume} in this point");
                Self::new(FaultKind::NotFound, problem)
                    .with_hint("choose a volume that the VM had at that time")
            }
        }
    }
}

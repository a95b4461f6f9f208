//! Records of the disks of VMs, from feature level 3 on.
//!
//! A record tells a disk that is lost from one that was never made. A node creates only the second kind.
//!
//! ```text
//!            PlaceVm            ReportVmDisk            ReportVmDisk, not present
//!  (nothing) -------> not made --------------> held <=============================> missing
//!
//!  ForgetVm, or RemoveNode with force for the VM's node: back to (nothing)
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{DiskId, NodeId, VmId};

/// Record of a disk. Each placed VM has one for its own disk, even while that has no size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Disk {
    /// The VM that uses the disk.
    pub vm: VmId,
    /// Nodes that have its file.
    pub holders: BTreeSet<NodeId>,
    /// True once a node has had its file. From then on, no node creates the disk.
    pub is_made: bool,
}

impl DiskId {
    /// Returns the id of a VM's own disk.
    pub fn of_vm(vm: VmId) -> Self {
        Self(vm.0)
    }
}

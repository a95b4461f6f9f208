//! Records of the disks of VMs, from feature level 3 on.
//!
//! A record tells a disk that is lost from one that was never made. A node creates only the second kind.
//!
//! ```text
//!            PlaceVm            ReportVmDisk            ReportVmDisk, not present
//!  (nothing) -------> not made --------------> held <=============================> missing
//!
//!  ForgetVm, or RemoveNode with force for the VM's node: back to (nothing), unless another node may have a copy
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{NodeId, VmId};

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
    /// True once a replica of the disk was dropped, or may have been. The trash of a node may still have that replica.
    /// Set from feature level 4 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_had_replica: bool,
}

impl Disk {
    pub(crate) fn new(vm: VmId, holders: BTreeSet<NodeId>, is_made: bool) -> Self {
        Self {
            vm,
            holders,
            is_made,
            has_had_replica: false,
        }
    }
}

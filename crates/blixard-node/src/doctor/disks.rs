//! Checks of the disks of VMs on a node: those that are missing, and files that the cluster has no record of.

use blixard_core::{VmId, VmName};

use super::Finding;

/// Differences between a node's files and the records of disks.
#[derive(Debug, Clone)]
pub(crate) struct Disks {
    /// VMs of this node whose disk was made, and is no longer there.
    pub(crate) missing: Vec<(VmName, VmId)>,
    /// VMs that have a folder on this node, but are not placed here.
    pub(crate) strays: Vec<VmId>,
}

impl Disks {
    /// Returns one finding for each problem.
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let missing = self.missing.iter().map(|(name, id)| {
            Finding::failure(
                "disks",
                format!("the disk of VM {name} is missing from vms/{id} in the data directory"),
                format!("restore its file disk.qcow2 there, or give it up with `blixard vm delete {name}`"),
            )
        });
        let strays = self.strays.iter().map(|id| {
            Finding::warning(
                "disks",
                format!("vms/{id} in the data directory belongs to no VM of this node, and may hold a disk"),
                "copy what you need, then delete the folder; until then, the node may keep images that it does not use",
            )
        });
        missing.chain(strays)
    }
}

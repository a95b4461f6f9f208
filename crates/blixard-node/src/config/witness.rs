//! Settings of a witness, a node that only votes.

use anyhow::bail;

use super::NodeConfig;

impl NodeConfig {
    /// Returns true when the node exchanges images with other nodes.
    pub fn shares_images(&self) -> bool {
        self.p2p_enabled && !self.witness
    }

    pub(super) fn check_witness(&self) -> anyhow::Result<()> {
        let capacity = &self.capacity;
        if self.witness
            && [capacity.vcpus, capacity.memory_mib, capacity.disk_mib]
                .iter()
                .any(Option::is_some)
        {
            bail!(
                "witness: a witness runs no vms: remove capacity.vcpus, capacity.memory_mib and capacity.disk_mib"
            );
        }
        Ok(())
    }
}

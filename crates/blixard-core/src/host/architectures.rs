//! Finds the architecture of a node, and the default architecture for images.

use crate::cluster::Architecture;
use crate::{NodeId, State};

impl State {
    /// Returns the architecture of a node's guests. A node for ARM64 offers no processors until the state has its own.
    pub fn architecture_of_node(&self, node: NodeId) -> Architecture {
        let hypervisor = self.moves.hypervisors.get(&node);
        hypervisor
            .map(|hypervisor| hypervisor.architecture)
            .unwrap_or_default()
    }

    /// Returns the architecture for an image that is published for both: ARM64 if all hosts with guests have that.
    pub fn usual_architecture(&self) -> Architecture {
        let all = self.moves.hypervisors.values();
        let mut with_guests = all
            .filter(|hypervisor| !hypervisor.accelerator.is_empty())
            .peekable();
        if with_guests.peek().is_some()
            && with_guests.all(|hypervisor| hypervisor.architecture.is_arm())
        {
            Architecture::Arm64
        } else {
            Architecture::Amd64
        }
    }
}

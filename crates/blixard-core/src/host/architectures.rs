//! Finds the architecture of a node, and the default architecture for images.

use crate::cluster::Architecture;
use crate::{NodeId, State};

impl State {
    /// Returns the architecture of a node's guests, or the default, x86-64, if the node has not reported it. An ARM64
    /// node offers no vCPUs until the state has its architecture, so it gets no VM by that default.
    pub fn architecture_of_node(&self, node: NodeId) -> Architecture {
        let hypervisor = self.moves.hypervisors.get(&node);
        hypervisor
            .map(|hypervisor| hypervisor.architecture)
            .unwrap_or_default()
    }

    /// Returns the architecture to choose for an image that is published for both: ARM64 if all hosts that can run
    /// guests are ARM64, otherwise x86-64.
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

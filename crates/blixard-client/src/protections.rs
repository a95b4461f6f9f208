//! Asks the cluster which protections of VMs, such as HA, a change would end.

use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::{FirstBoot, Proposal, VmDefinition};

/// Returns a sentence for each protection that a proposal ends.
pub async fn ended_by(client: &Client, proposal: &Proposal) -> anyhow::Result<Vec<String>> {
    let everywhere = client.clone().in_project(None);
    match everywhere.ended_protections(proposal).await {
        Ok(sentences) => Ok(sentences),
        Err(error) if error.needs_upgrade() => Ok(Vec::new()),
        // Ignore a refusal here. The request for the change itself will be refused too, with a better message.
        Err(ClientError::Fault(fault)) if fault.kind != FaultKind::Unavailable => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Returns a definition without its first-boot and container settings. They can be large, and no protection depends on
/// them.
pub fn outline(definition: &VmDefinition) -> VmDefinition {
    let mut outline = definition.clone();
    outline.first_boot = FirstBoot::default();
    outline.container = Default::default();
    outline
}

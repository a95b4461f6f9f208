//! Finds the protections that a plan ends.

use blixard_core::Proposal;

use super::plan::{Action, Steps};
use crate::cluster::ClusterClient;
use crate::protections;

/// Most definitions in one request. This keeps a request far below the size limit of a body.
const DEFINITIONS_PER_REQUEST: usize = 200;

/// Returns a sentence for each protection that ends with the policies and the changed VMs of a plan.
pub(super) async fn ended_by(cluster: &ClusterClient, plan: &Steps) -> anyhow::Result<Vec<String>> {
    let mut changed = Vec::new();
    for step in plan.vms.iter().filter(|step| step.action == Action::Change) {
        if let Some((request, _)) = &step.request {
            changed.push(protections::outline(&request.definition));
        }
    }
    let mut proposal = Proposal::default();
    proposal.policies = plan
        .policies
        .iter()
        .map(|step| step.definition.clone())
        .collect();
    if changed.is_empty() && proposal.policies.is_empty() {
        return Ok(Vec::new());
    }

    let mut sentences = Vec::new();
    let mut parts = changed.chunks(DEFINITIONS_PER_REQUEST);
    // Send at least one request, because the policies alone may end protections.
    let first = parts.next().unwrap_or_default();
    for part in [first].into_iter().chain(parts) {
        proposal.definitions = part.to_vec();
        for sentence in protections::ended_by(&cluster.client, &proposal).await? {
            if !sentences.contains(&sentence) {
                sentences.push(sentence);
            }
        }
    }
    Ok(sentences)
}

//! Plans and writes the policies of a file. `--prune` never removes one.

use anyhow::Context;
use blixard_api::PutPolicy;
use blixard_core::Policy;
use blixard_core::limits::POLICIES_PER_PROJECT_MAX;
use serde::Serialize;

use super::check_count;
use super::file::ClusterFile;
use super::teams::TeamSteps;
use crate::cluster::ClusterClient;

/// Policy that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct PolicyStep {
    #[serde(flatten)]
    pub(super) definition: Policy,
    pub(super) is_new: bool,
    #[serde(skip)]
    position: String,
}

/// Returns the policies of a file that differ from the cluster's. The node checks each by a dry run, unless the plan
/// creates or changes the policy's project.
pub(super) async fn plan(
    cluster: &ClusterClient,
    file: &ClusterFile,
    teams: &TeamSteps,
) -> anyhow::Result<Vec<PolicyStep>> {
    let mut steps = Vec::<PolicyStep>::new();
    if file.policies.is_empty() {
        return Ok(steps);
    }
    let present = cluster
        .patiently(async |client| client.policies().await)
        .await?;
    for wanted in &file.policies {
        let mut definitions = present.iter().map(|view| &view.definition);
        let known = definitions.find(|policy| policy.name == wanted.value.name);
        if known == Some(&wanted.value) {
            continue;
        }
        let step = PolicyStep {
            definition: wanted.value.clone(),
            is_new: known.is_none(),
            position: file.position(wanted.referenced),
        };
        if !teams.changes_project(step.definition.name.project()) {
            step.write(cluster, true).await?;
        }
        if step.is_new {
            let project = step.definition.name.project();
            let known = present.iter().map(|view| &view.definition);
            let added = steps
                .iter()
                .filter(|step| step.is_new)
                .map(|step| &step.definition);
            let others = known
                .chain(added)
                .filter(|other| other.name.project() == project);
            check_count(
                others.count() + 1,
                POLICIES_PER_PROJECT_MAX,
                "policies of one project",
            )
            .with_context(|| step.position.clone())?;
        }
        steps.push(step);
    }
    Ok(steps)
}

impl PolicyStep {
    pub(super) async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()> {
        let mut request = PutPolicy::new(self.definition.clone());
        request.dry_run = dry_run;
        let written = cluster
            .patiently(async |client| client.put_policy(&request).await)
            .await;
        written.with_context(|| format!("{}: policy {}", self.position, self.definition.name))?;
        Ok(())
    }
}

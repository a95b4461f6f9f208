//! Plans and writes the projects, grants and rules of single sign-on of a file. `--prune` never removes one.

use anyhow::Context;
use blixard_api::{ClientError, PutGrant, PutProject};
use blixard_core::{LanName, Project, SignOnRule};
use serde::Serialize;

use super::document::GrantEntry;
use super::file::ClusterFile;
use super::host_steps::HostSteps;
use crate::cluster::ClusterClient;

/// Projects, grants and rules that have to be written.
#[derive(Debug, Default, Serialize)]
pub(super) struct TeamSteps {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) projects: Vec<TeamStep<Project>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) grants: Vec<TeamStep<GrantEntry>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) sso: Vec<TeamStep<SignOnRule>>,
}

/// Entry that has to be created or changed.
#[derive(Debug, Serialize)]
pub(super) struct TeamStep<Entry> {
    #[serde(flatten)]
    pub(super) entry: Entry,
    pub(super) is_new: bool,
    #[serde(skip)]
    position: String,
}

impl TeamSteps {
    /// Compares a file with the cluster. The node checks the projects that need none of the `missing` LANs.
    pub(super) async fn plan(
        cluster: &ClusterClient,
        file: &ClusterFile,
        missing: &[&LanName],
        hosts: &HostSteps,
    ) -> anyhow::Result<Self> {
        let mut steps = Self::default();
        if !file.projects.is_empty() {
            let present = cluster
                .patiently(async |client| client.projects().await)
                .await?;
            for wanted in &file.projects {
                let mut definitions = present.iter().map(|view| &view.definition);
                let known = definitions.find(|project| project.name == wanted.value.name);
                if known == Some(&wanted.value) {
                    continue;
                }
                let step = TeamStep::new(file, wanted, known.is_none());
                let project = &step.entry;
                let mut devices = project.devices.iter();
                let mut pools = project.pools.iter();
                let awaits_others = devices
                    .any(|name| hosts.device_names().contains(&name.as_str()))
                    || pools.any(|name| hosts.pool_names().contains(&name.as_str()))
                    || missing.iter().any(|lan| project.lans.contains(lan));
                if !awaits_others {
                    step.write(cluster, true).await?;
                }
                steps.projects.push(step);
            }
        }

        if !file.grants.is_empty() {
            let present = cluster
                .patiently(async |client| client.clients().await)
                .await?;
            for wanted in &file.grants {
                let GrantEntry {
                    role,
                    project,
                    name,
                    ..
                } = &wanted.value;
                let view = present.iter().find(|view| view.id == wanted.value.client);
                let mut grants = view.into_iter().flat_map(|view| &view.grants);
                let known = grants.find(|grant| grant.project == *project && grant.rule.is_none());
                let has_name = name
                    .as_ref()
                    .is_none_or(|name| view.is_some_and(|key| key.name == *name));
                let has_role =
                    known.is_some_and(|grant| grant.role == *role && grant.expires_at.is_none());
                if !has_name || !has_role {
                    steps
                        .grants
                        .push(TeamStep::new(file, wanted, known.is_none()));
                }
            }
        }

        if !file.sso.is_empty() {
            let present = cluster
                .patiently(async |client| client.sign_on().await)
                .await?;
            for wanted in &file.sso {
                if present.rules.iter().all(|view| view.rule != wanted.value) {
                    let step = TeamStep::new(file, wanted, true);
                    let issuer = present
                        .provider
                        .as_ref()
                        .map(|provider| provider.issuer.as_str());
                    let checked = step.entry.check_new(issuer);
                    checked
                        .map_err(|rejection| ClientError::Fault(rejection.into()))
                        .with_context(|| format!("{}: rule", step.position))?;
                    steps.sso.push(step);
                }
            }
        }
        Ok(steps)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.projects.is_empty() && self.grants.is_empty() && self.sso.is_empty()
    }

    /// Returns true if a project is going to be created or changed, so that no node can check its VMs and volumes yet.
    pub(super) fn changes_project(&self, name: &str) -> bool {
        self.projects
            .iter()
            .any(|step| step.entry.name.as_str() == name)
    }

    pub(super) async fn write(&self, cluster: &ClusterClient) -> anyhow::Result<()> {
        for step in &self.projects {
            step.write(cluster, false).await?;
        }
        for TeamStep {
            entry, position, ..
        } in &self.grants
        {
            let mut request = PutGrant::new(entry.role, entry.project.clone());
            request.name.clone_from(&entry.name);
            let written = cluster
                .patiently(async |client| client.put_grant(entry.client, &request).await)
                .await;
            written.with_context(|| format!("{position}: grant for {}", entry.client.short()))?;
        }
        for TeamStep {
            entry, position, ..
        } in &self.sso
        {
            let written = cluster
                .patiently(async |client| client.add_rule(entry).await)
                .await;
            written.with_context(|| format!("{position}: rule"))?;
        }
        Ok(())
    }
}

impl<Entry: Clone> TeamStep<Entry> {
    fn new(file: &ClusterFile, wanted: &serde_saphyr::Spanned<Entry>, is_new: bool) -> Self {
        Self {
            entry: wanted.value.clone(),
            is_new,
            position: file.position(wanted.referenced),
        }
    }
}

impl TeamStep<Project> {
    async fn write(&self, cluster: &ClusterClient, dry_run: bool) -> anyhow::Result<()> {
        let mut request = PutProject::new(self.entry.clone());
        request.dry_run = dry_run;
        let written = cluster
            .patiently(async |client| client.put_project(&request).await)
            .await;
        written.with_context(|| format!("{}: project {}", self.position, self.entry.name))?;
        Ok(())
    }
}

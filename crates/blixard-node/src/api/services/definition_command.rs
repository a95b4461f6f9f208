//! Builds and checks the command that defines a VM, for the requests of all releases that create or change one.

use blixard_core::limits::CONFIG_FILES_MAX;
use blixard_core::{
    ClientRole, ConfigFile, ConfigSource, DefineVm, DefinitionPlan, FeatureLevel, FirstBoot,
    Rejection, VmDefinition, VmId,
};

use crate::api::faults::{DefinitionFault, ImageFault};
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;
use blixard_agent::agent;
use blixard_api::Fault;
use blixard_runtime::clock;

/// Returns an id for a new VM.
pub(crate) fn random_id() -> Result<VmId, Fault> {
    let mut id = VmId([0; 16]);
    getrandom::fill(&mut id.0).map_err(anyhow::Error::from)?;
    Ok(id)
}

impl Server {
    /// Returns the command that changes the VM `id`, or creates a VM if `id` is `None`. Reads from documents the
    /// content of those first-boot files that `old` does not list.
    pub(crate) async fn define_command(
        &self,
        context: RequestContext,
        id: Option<VmId>,
        definition: VmDefinition,
        old: &FirstBoot,
    ) -> Result<DefineVm, Fault> {
        if let Some(policy) = &definition.backup {
            policy
                .check_zones()
                .map_err(|error| Fault::invalid_field("definition.backup", error))?;
        }
        if let Some(policy) = definition.snapshots {
            policy
                .check_zone()
                .map_err(|error| Fault::invalid_field("definition.snapshots", error))?;
        }
        let raft = &self.inner.raft;
        let project = definition.name.project();
        if id.is_none() && raft.read(|state| state.image_in(project, &definition.image).is_none()) {
            return Err(ImageFault::ImageNotFound(definition.image).into());
        }
        let mut added = definition.first_boot.files.clone();
        added.retain(|source| !old.files.contains(source));
        let rights = raft.read(|state| state.rights_of(context.caller.0, clock::now()));
        if !added.is_empty() && rights.in_cluster() < Some(ClientRole::Operator) {
            return Err(DefinitionFault::DocumentsInProject.into());
        }
        let files = self.config_files(added).await?;

        let mut command = match id {
            Some(id) => DefineVm::change(id, definition),
            None => DefineVm::create(random_id()?, definition),
        };
        command.files = files;
        Ok(command)
    }

    /// Returns the files of a container whose keys have other values now. A file whose key was deleted keeps its
    /// content. Any other VM has none, because cloud-init writes a file only once.
    pub(crate) async fn outdated_files(&self, id: VmId) -> Vec<ConfigSource> {
        let files = self.inner.raft.read(|state| {
            let vm = state.vms.get(&id)?;
            if state.level < FeatureLevel::FIFTH || !state.is_container(vm) {
                return None;
            }
            Some(vm.config_files().to_vec())
        });

        let documents = &self.inner.documents;
        let mut outdated = Vec::new();
        for ConfigFile { source, hash, .. } in files.unwrap_or_default() {
            if let Ok(Some(present)) = documents.hash(&source.document, &source.key).await
                && present != hash
            {
                outdated.push(source);
            }
        }
        outdated
    }

    /// Reads the files of a new vm, with the values that this node currently has.
    async fn config_files(&self, sources: Vec<ConfigSource>) -> Result<Vec<ConfigFile>, Fault> {
        let mut files = Vec::new();
        // One file above the limit is enough for the request to be rejected.
        for source in sources.into_iter().take(CONFIG_FILES_MAX + 1) {
            let (entry, content) = self
                .inner
                .documents
                .get(&source.document, &source.key)
                .await?;
            files.push(ConfigFile {
                source,
                hash: entry.hash,
                content,
            });
        }
        Ok(files)
    }

    /// Checks a command against the local state. The inner error is the rejection that the state machine would give.
    /// The outer error means that no driver would launch the VM, which the state machine cannot know.
    pub(crate) fn check_definition(
        &self,
        command: &DefineVm,
    ) -> Result<Result<DefinitionPlan, Rejection>, Fault> {
        self.inner.raft.read(|state| {
            let plan = state.plan_definition(command);
            if let Ok(plan) = &plan
                && let Some(image) = state.images.get(&plan.vm().image())
            {
                agent::check_launch(plan.vm(), plan.definition(), &image.manifest)
                    .map_err(Fault::bad_request)?;
            }
            Ok(plan)
        })
    }
}

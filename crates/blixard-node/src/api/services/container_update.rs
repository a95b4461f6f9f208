//! The API's part in giving a container another image: it checks the command, and delays the response until the VM has
//! the new image. At feature level 4, the updated container gets a new VM id (its successor), which is chosen here.

use std::time::Duration;

use blixard_api::Fault;
use blixard_core::{
    Answer, DefineVm, Difference, FeatureLevel, JobKind, Operation, OperationSteps, RestoreSource,
    State, Vm, VmId,
};

use crate::api::faults::{DefinitionFault, ImageFault};
use crate::api::state::Server;

/// Longest wait for the node of the VM, which moves the old root disk to its trash.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the VM that gets `id` as its new id when its update ends. Returns `None` once a VM with that id exists.
fn predecessor_of(state: &State, id: VmId) -> Option<&Vm> {
    if state.vms.contains_key(&id) {
        return None;
    }
    let mut vms = state.vms.values();
    vms.find(|vm| state.successor_of(vm.id) == Some(id))
}

fn is_update(operation: &Operation, vm: VmId) -> bool {
    operation.vm_id() == Some(vm)
        && matches!(
            operation.task,
            OperationSteps::Job(JobKind::Restore(RestoreSource::Update), _)
        )
}

/// Returns the VM whose update is unfinished, because its node has yet to replace the old root disk. `id` is the id
/// that the VM has after the update.
fn awaiting_update(state: &State, id: VmId) -> Option<&Vm> {
    let mut running = state.operations.running();
    if running.any(|operation| is_update(operation, id)) {
        return state.vms.get(&id);
    }
    predecessor_of(state, id)
}

fn changes_image(differences: &[Difference]) -> Option<&Difference> {
    let mut differences = differences.iter();
    differences.find(|difference| difference.property == "image")
}

impl Server {
    /// Checks and completes a command if it gives a container another image.
    pub(crate) async fn prepare_update(&self, command: &mut DefineVm) -> Result<(), Fault> {
        let updated = self.inner.raft.read(|state| {
            let vm = state.vms.get(&command.id)?;
            let image = &command.definition.image;
            if command.is_new || !state.is_container(vm) || !state.is_other_image(vm, image) {
                return None;
            }
            let has_image = state.image_in(vm.name.project(), image).is_some();
            Some((has_image, vm.placement.map(|at| at.node)))
        });
        let Some((has_image, node)) = updated else {
            return Ok(());
        };
        if !has_image {
            let image = &command.definition.image;
            return Err(ImageFault::ImageNotFound(image.clone()).into());
        }
        // The update would keep the VM off until that node is back.
        if let Some(node) = node
            && !self.group_status().await.reachable.contains(&node)
        {
            let vm = command.definition.name.clone();
            return Err(DefinitionFault::UpdateNodeIsSilent { node, vm }.into());
        }
        if self.inner.raft.read(|state| state.level) < FeatureLevel::FIFTH {
            command.successor = Some(super::definition_command::random_id()?);
        }
        Ok(())
    }

    /// Waits for a short time until the updates among these answers have ended.
    pub(crate) async fn await_updates(&self, answers: impl Iterator<Item = &Answer>) {
        let changed = answers.filter_map(|answer| match answer {
            Answer::Redefined { id, differences } if changes_image(differences).is_some() => {
                Some(*id)
            }
            _ => None,
        });
        let changed = Vec::from_iter(changed);

        let mut applied = self.inner.raft.watch();
        let replaced = async {
            applied.notice();
            while self.inner.raft.read(|state| {
                changed
                    .iter()
                    .any(|id| awaiting_update(state, *id).is_some())
            }) {
                applied.changed().await;
                applied.notice();
            }
        };
        let _ = tokio::time::timeout(REPLACEMENT_TIMEOUT, replaced).await;
    }

    /// Fails if a command with these differences was an update, and the VM does not have its new image.
    pub(crate) fn check_updated(&self, id: VmId, differences: &[Difference]) -> Result<(), Fault> {
        let Some(image) = changes_image(differences) else {
            return Ok(());
        };
        self.inner.raft.read(|state| {
            if let Some(Vm { name, .. }) = awaiting_update(state, id) {
                return Err(DefinitionFault::UpdateContinues(name.clone()).into());
            }
            let Some(vm) = state.vms.get(&id) else {
                return Ok(());
            };
            if state.definition(vm).image.as_str() == image.to {
                return Ok(());
            }

            let updates = state
                .operations
                .ended()
                .filter(|operation| is_update(operation, id));
            let last = updates.max_by_key(|operation| operation.number);
            let Some(failure) = last.and_then(|last| last.end.as_ref()?.failure.as_ref()) else {
                // Another command has changed the image again.
                return Ok(());
            };
            Err(Fault::from(DefinitionFault::UpdateFailed {
                vm: vm.name.clone(),
                image: image.from.clone(),
                reason: failure.reason.clone(),
            }))
        })
    }
}

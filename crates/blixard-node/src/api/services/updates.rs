//! The node's part in the update of a container: it chooses the successor's id, and answers when that VM exists.

use std::time::Duration;

use blixard_api::{Fault, FaultKind};
use blixard_core::{Answer, DefineVm, State, Vm, VmId};

use crate::api::state::Server;

/// Longest wait for the node of the VM, which moves the old root disk to its trash.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the VM whose place another one is about to take.
fn predecessor_of(state: &State, id: VmId) -> Option<&Vm> {
    if state.vms.contains_key(&id) {
        return None;
    }
    let mut vms = state.vms.values();
    vms.find(|vm| state.successor_of(vm.id) == Some(id))
}

impl Server {
    /// Makes a command an update if it gives a container another image.
    pub(crate) async fn choose_successor(&self, command: &mut DefineVm) -> Result<(), Fault> {
        let updated = self.inner.raft.read(|state| {
            let vm = state.vms.get(&command.id).filter(|_| !command.is_new)?;
            let image = &command.definition.image;
            let is_update = state.is_container(vm) && state.definition(vm).image != *image;
            let has_image = state.image_in(vm.name.project(), image).is_some();
            is_update.then(|| (has_image, vm.placement.map(|at| at.node)))
        });
        let Some((has_image, node)) = updated else {
            return Ok(());
        };
        if !has_image {
            let image = &command.definition.image;
            return Err(crate::api::messages::faults::no_image(image));
        }
        // The update would keep the VM from a failover, until that node is back.
        if let Some(node) = node
            && !self.group_status().await.reachable.contains(&node)
        {
            let name = &command.definition.name;
            let text = format!(
                "node {node} has the root disk of VM {name}, and does not answer: start that node, or fail the VM over"
            );
            return Err(Fault::new(FaultKind::Unavailable, text));
        }
        command.successor = Some(super::vm_commands::random_id()?);
        Ok(())
    }

    /// Waits for a short time until the VMs that these answers name have taken the places of their predecessors.
    pub(crate) async fn await_successors(&self, answers: impl Iterator<Item = &Answer>) {
        let changed = answers.filter_map(|answer| match answer {
            Answer::Redefined { id, .. } => Some(*id),
            _ => None,
        });
        let changed = Vec::from_iter(changed);
        let is_awaited = |state: &State| {
            changed
                .iter()
                .any(|id| predecessor_of(state, *id).is_some())
        };

        let mut applied = self.inner.raft.watch();
        let replaced = async {
            applied.notice();
            while self.inner.raft.read(is_awaited) {
                applied.changed().await;
                applied.notice();
            }
        };
        let _ = tokio::time::timeout(REPLACEMENT_TIMEOUT, replaced).await;
    }

    /// Fails for the id of a successor that does not exist yet.
    pub(crate) fn check_not_awaited(&self, id: VmId) -> Result<(), Fault> {
        let name = self
            .inner
            .raft
            .read(|state| Some(predecessor_of(state, id)?.name.clone()));
        let Some(name) = name else {
            return Ok(());
        };
        let text = format!(
            "the update of VM {name} continues, and ends when its node has removed the old root disk: see `blixard vm show {name}`"
        );
        Err(Fault::new(FaultKind::Unavailable, text))
    }
}

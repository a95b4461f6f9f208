//! Finds all copies of a VM on nodes and targets, and begins its recovery from one of them.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::Fault;
use blixard_core::copies::{CopyPlace, FoundCopy, Recovery, RecoveryOptions};
use blixard_core::{
    Backup, BackupTarget, Change, DiskId, NodeId, OperationChange, OperationId, Rejection, State,
    TargetName, Vm, VmId,
};
use blixard_repository::{Progress, Repository, Selection};
use blixard_runtime::clock;
use futures::StreamExt;
use futures::future::join_all;

use crate::api::faults::CopiesFault;
use crate::api::messages::request::RequestContext;
use crate::api::state::Server;

/// Nodes that are asked at once.
const NODES_AT_ONCE: usize = 128;
/// Time in which a target has to list the backups of a VM. Even with the wait for a guest to stop (below), a request
/// stays within the client's timeout.
const TARGET_TIMEOUT: Duration = Duration::from_secs(12);
/// Time in which a guest without usable disks has to shut down, and in which its node has to report that.
const STOP_TIMEOUT_MS: u64 = 5_000;
const STOP_WAIT_MAX: Duration = Duration::from_secs(12);

/// Copies that were found, and the nodes that have answered.
pub(crate) struct Survey {
    pub(crate) found: Vec<FoundCopy>,
    pub(crate) reachable: BTreeSet<NodeId>,
}

impl Survey {
    /// Ranks the copies.
    pub(crate) fn options(&self, state: &State, vm: VmId) -> Result<RecoveryOptions, Fault> {
        let vm = state.vms.get(&vm).ok_or(Rejection::UnknownVm)?;
        Ok(state.plan_recovery_of(vm, &self.found, &self.reachable, clock::now()))
    }
}

impl Server {
    /// Asks all nodes for their copies of a VM. Any node may have one in its trash.
    pub(crate) async fn survey_nodes(&self, vm: &Vm) -> Survey {
        let raft = &self.inner.raft;
        let disks = raft.read(|state| state.needed_disks(vm));
        let nodes = raft.read(|state| Vec::from_iter(state.nodes.keys().copied()));
        let queries = &self.inner.storage.queries;
        let answers = futures::stream::iter(nodes).map(|node| {
            let disks = disks.clone();
            async move { (node, queries.copies_of_disks_at(node, disks).await) }
        });
        let answers: Vec<_> = answers.buffered(NODES_AT_ONCE).collect().await;

        let expected = raft.read(|state| state.nodes_with_disks_of(vm));
        let own = vm.placement.map(|at| at.node);
        let mut survey = Survey {
            found: Vec::new(),
            reachable: BTreeSet::new(),
        };
        for (node, answer) in answers {
            match answer {
                Ok(copies) => {
                    survey.found.extend(copies);
                    survey.reachable.insert(node);
                }
                Err(_) if expected.contains(&node) => survey.found.push(FoundCopy {
                    place: if own == Some(node) {
                        CopyPlace::Disk(node)
                    } else {
                        CopyPlace::Replica(node)
                    },
                    content: Err(format!("node {node} does not answer")),
                }),
                Err(_) => {}
            }
        }
        let snapshots = raft.read(|state| state.snapshots_as_copies(vm, &survey.reachable));
        survey.found.extend(snapshots);
        survey
    }

    /// Lists the backups of a VM on all targets that its project may use.
    pub(crate) async fn survey_targets(&self, vm: &Vm) -> Vec<FoundCopy> {
        let raft = &self.inner.raft;
        let mut targets = raft.read(|state| Vec::from_iter(state.points.targets.keys().cloned()));
        targets.retain(|target| {
            raft.read(|state| state.check_target_in(vm.name.project(), target).is_ok())
        });
        let listings = join_all(targets.iter().map(|target| self.backups_of(vm, target))).await;

        let mut found = Vec::new();
        for (target, listing) in targets.into_iter().zip(listings) {
            let backups = match listing {
                Ok(backups) => backups,
                Err(reason) => {
                    let place = CopyPlace::Backup(target, None);
                    let content = Err(reason);
                    found.push(FoundCopy { place, content });
                    continue;
                }
            };
            for backup in backups {
                let place = CopyPlace::Backup(target.clone(), Some(backup.id));
                found.push(match (backup.point, backup.damage) {
                    (Some(point), None) => {
                        raft.read(|state| state.copy_of_point(vm, place, &point))
                    }
                    (_, damage) => FoundCopy {
                        place,
                        content: Err(format!("it is damaged: {}", damage.unwrap_or_default())),
                    },
                });
            }
        }
        found
    }

    pub(super) async fn backups_of(
        &self,
        vm: &Vm,
        name: &TargetName,
    ) -> Result<Vec<Backup>, String> {
        let target = self.inner.raft.read(|state| state.target(name).cloned());
        let target = target.map_err(|rejection| rejection.to_string())?;
        let id = vm.id;
        let mut selection = Selection::default();
        selection.vm_id = Some(id);
        selection.vm = Some(vm.name.clone());

        let list = move || list_backups(&target, &selection, id);
        match tokio::time::timeout(TARGET_TIMEOUT, self.on_target(name, list)).await {
            Ok(listed) => listed.map_err(|fault| fault.message),
            Err(_) => Err(format!("target {name} does not answer")),
        }
    }

    /// Begins a recovery. A guest that runs on a node which answers is stopped first.
    pub(crate) async fn recover(
        &self,
        context: RequestContext,
        id: OperationId,
        recovery: Recovery,
        reachable: &BTreeSet<NodeId>,
    ) -> Result<(), Fault> {
        let vm = recovery.vm;

        let runner = &self.inner.runner;
        if self
            .inner
            .raft
            .read(|state| has_reachable_guest(state, vm, reachable))
        {
            let timeout_ms = STOP_TIMEOUT_MS;
            runner.propose(Change::StopVm { id: vm, timeout_ms }).await;
            let stopped = runner.until(|state| !has_reachable_guest(state, vm, reachable));
            if tokio::time::timeout(STOP_WAIT_MAX, stopped).await.is_err() {
                return Err(CopiesFault::GuestStillRuns.into());
            }
        }

        let change = OperationChange::Recover(Box::new(recovery));
        self.change(context, Change::Operation(id, change)).await?;
        Ok(())
    }
}

/// Lists the selected backups of a VM. It blocks.
fn list_backups(
    target: &BackupTarget,
    selection: &Selection,
    vm: VmId,
) -> std::io::Result<Vec<Backup>> {
    let mut backups = Vec::new();
    let progress = Progress::new(|| Ok(()));
    Repository::open(target)?.survey(selection, false, &progress, &mut |backup| {
        // An earlier VM of this name has other disks.
        if backup.vm_id == vm {
            backups.push(backup);
        }
        Ok(())
    })?;
    Ok(backups)
}

/// Returns true if a VM has a guest to stop, on a node that answers.
fn has_reachable_guest(state: &State, id: VmId, reachable: &BTreeSet<NodeId>) -> bool {
    let Some(node) = state.node_of_disk(DiskId::of_vm(id)) else {
        return false;
    };
    let Some(vm) = state.vms.get(&id) else {
        return false;
    };
    reachable.contains(&node) && state.has_guest_to_stop(vm)
}

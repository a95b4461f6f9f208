//! Describes operations from the replicated state, without the progress that only their nodes know.

use blixard_api::{OperationKind, OperationProgress, OperationView};
use blixard_core::{
    Actor, JobKind, Operation, OperationSteps, RestoreSource, RestoreStep, SnapshotName, State,
};

pub(crate) fn view(state: &State, operation: &Operation) -> OperationView {
    let (kind, description) = describe(state, operation);
    let mut view = OperationView::new(operation.id, kind, description);
    view.vm = name_of_vm(state, operation).cloned();
    view.vm_id = operation.vm_id();
    view.parent = operation.parent;
    view.by = name_of_actor(state, operation.by);
    view.begun_at = operation.begun_at;
    view.can_cancel = state.check_cancellation(operation).is_ok();

    match &operation.end {
        Some(end) => {
            let failure = end.failure.as_ref();
            view.end(end.at, failure.map(|it| (it.code, it.reason.as_str())));
        }
        None => view.progress = Some(OperationProgress::new(step_of(operation))),
    }
    view
}

pub(crate) fn name_of_actor(state: &State, actor: Actor) -> String {
    match actor {
        Actor::Node(node) => format!("node {node}"),
        Actor::Client(key) => match state.name_of_client(key) {
            Some(name) => name.to_owned(),
            None => key.short(),
        },
    }
}

/// Returns the present name of the operation's VM, or the last known one of a deleted VM.
pub(crate) fn name_of_vm<'a>(
    state: &'a State,
    operation: &'a Operation,
) -> Option<&'a blixard_core::VmName> {
    let recorded = operation.vm.as_ref()?;
    let present = state.vms.get(&recorded.id);
    Some(present.map_or(&recorded.name, |vm| &vm.name))
}

/// Returns the descriptions of the moves that a drain or rebalancing has completed.
pub(crate) fn finished_parts(state: &State, parent: &Operation) -> Vec<String> {
    if !matches!(
        parent.task,
        OperationSteps::Drain(_) | OperationSteps::Rebalance(_)
    ) {
        return Vec::new();
    }
    let mut parts = Vec::new();
    for part in state.operations.ended() {
        if part.parent == Some(parent.id)
            && let Some(end) = part.end.as_ref().filter(|end| end.failure.is_none())
        {
            parts.push((end.at, describe(state, part).1));
        }
    }
    parts.sort();
    parts.into_iter().map(|(_, text)| text).collect()
}

fn describe(state: &State, operation: &Operation) -> (OperationKind, String) {
    let vm = match name_of_vm(state, operation) {
        Some(name) => format!("VM {name}"),
        None => "a VM".to_owned(),
    };
    let restore = |source: &RestoreSource, snapshot: Option<&SnapshotName>| {
        let snapshot = snapshot.map(ToString::to_string).unwrap_or_default();
        let original = |id| match state.vms.get(id) {
            Some(original) => format!("VM {}", original.name),
            None => "a deleted VM".to_owned(),
        };
        match source {
            RestoreSource::Snapshot(of, _) if Some(*of) == operation.vm_id() => (
                OperationKind::Restore,
                format!("restore of snapshot {snapshot} to {vm}"),
            ),
            RestoreSource::Snapshot(of, _) => (
                OperationKind::Clone,
                format!("copy of snapshot {snapshot} of {} to {vm}", original(of)),
            ),
            RestoreSource::Vm(of) => (
                OperationKind::Clone,
                format!("copy of {} to {vm}", original(of)),
            ),
            RestoreSource::Backup(target, backup) => (
                OperationKind::Restore,
                format!("restore of backup {backup} from {target} to {vm}"),
            ),
            RestoreSource::Empty => (
                OperationKind::Restore,
                format!("start of {vm} with an empty disk"),
            ),
            RestoreSource::Update => (
                OperationKind::Restore,
                format!("update of {vm} to another image"),
            ),
            RestoreSource::CopyOn(node) => (
                OperationKind::Restore,
                format!("recovery of {vm} from its copy on node {node}"),
            ),
            _ => (OperationKind::Unknown, format!("restore of {vm}")),
        }
    };

    match &operation.task {
        OperationSteps::Job(JobKind::Restore(source), name) => restore(source, name.as_ref()),
        OperationSteps::Restore(it) => restore(&it.source, it.snapshot.as_ref()),
        OperationSteps::Job(JobKind::DeleteSnapshot(_), Some(name)) => (
            OperationKind::Deletion,
            format!("deletion of snapshot {name} of {vm}"),
        ),
        OperationSteps::Job(task, _) => (kind_of_job(task), format!("{task} of {vm}")),
        OperationSteps::Migration(it) => (
            OperationKind::Migration,
            format!("move of {vm} from node {} to node {}", it.from.node, it.to),
        ),
        OperationSteps::Download(it) => (
            OperationKind::Download,
            format!("download of image {} from {}", it.image, it.source),
        ),
        OperationSteps::Drain(node) => (OperationKind::Drain, format!("drain of node {node}")),
        OperationSteps::Rebalance(it) => {
            let moves = if it.total == 1 { "move" } else { "moves" };
            let text = format!("rebalancing with {} {moves}", it.total);
            (OperationKind::Rebalance, text)
        }
        OperationSteps::Detach(it) => (
            OperationKind::Detach,
            format!("detachment of volume {} from {vm}", it.name),
        ),
    }
}

fn kind_of_job(task: &JobKind) -> OperationKind {
    match task {
        JobKind::Snapshot(_) => OperationKind::Snapshot,
        JobKind::Backup(_) | JobKind::ScheduledBackup(_) => OperationKind::Backup,
        JobKind::DeleteSnapshot(_) | JobKind::DeleteBackup(..) => OperationKind::Deletion,
        JobKind::VerifyBackups(_) => OperationKind::Verification,
        JobKind::Restore(_) => OperationKind::Restore,
        _ => OperationKind::Unknown,
    }
}

fn step_of(operation: &Operation) -> String {
    let step = match &operation.task {
        OperationSteps::Job(task, _) => match kind_of_job(task) {
            OperationKind::Restore => "writing the disks",
            OperationKind::Deletion => "freeing the space",
            OperationKind::Verification => "reading the backups",
            _ => "reading the disks",
        },
        OperationSteps::Restore(restore) => match restore.step {
            RestoreStep::Importing(..) => "importing the image",
            RestoreStep::Stopping(..) => "the guest shuts down",
            RestoreStep::Restoring => "writing the disks",
        },
        OperationSteps::Migration(_) => "moving",
        OperationSteps::Download(_) => "downloading",
        OperationSteps::Drain(_) => "emptying the node",
        OperationSteps::Rebalance(rebalance) => {
            let begun = rebalance.total.saturating_sub(rebalance.remaining.len());
            return format!("{begun} of {} moves have begun", rebalance.total);
        }
        OperationSteps::Detach(detach) if detach.is_forced => "taking it from the guest",
        OperationSteps::Detach(_) => "waiting until the guest has released it",
    };
    step.to_owned()
}

//! Describes operations from the replicated state, without the progress that only their nodes know.

use blixard_api::{OperationKind, OperationProgress, OperationView};
use blixard_core::{
    Actor, JobKind, Operation, OperationSteps, RestoreSource, RestoreStep, SnapshotName, State,
    VmId,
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
            view.end(
                end.at,
                failure.map(|failure| (failure.code, failure.reason.as_str())),
            );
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
    match state.vms.get(&recorded.id) {
        Some(present) => Some(&present.name),
        None => Some(&recorded.name),
    }
}

/// Returns the descriptions of the migrations that a drain or rebalancing has completed.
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
            && let Some(end) = &part.end
            && end.failure.is_none()
        {
            parts.push((end.at, describe(state, part).1));
        }
    }
    parts.sort();
    parts.into_iter().map(|(_, text)| text).collect()
}

/// Returns the words for the VM of an operation in a description.
fn subject_of(state: &State, operation: &Operation) -> String {
    match name_of_vm(state, operation) {
        Some(name) => format!("VM {name}"),
        None => "a VM".to_owned(),
    }
}

fn describe(state: &State, operation: &Operation) -> (OperationKind, String) {
    let vm = subject_of(state, operation);
    match &operation.task {
        OperationSteps::Job(JobKind::Restore(source), snapshot) => {
            describe_restore(state, operation, source, snapshot.as_ref())
        }
        OperationSteps::Restore(restore) => {
            describe_restore(state, operation, &restore.source, restore.snapshot.as_ref())
        }
        OperationSteps::Job(JobKind::DeleteSnapshot(_), Some(name)) => (
            OperationKind::Deletion,
            format!("deletion of snapshot {name} of {vm}"),
        ),
        OperationSteps::Job(job, _) => (kind_of_job(job), format!("{job} of {vm}")),
        OperationSteps::Migration(migration) => (
            OperationKind::Migration,
            format!(
                "migration of {vm} from node {} to node {}",
                migration.from.node, migration.to
            ),
        ),
        OperationSteps::Download(download) => (
            OperationKind::Download,
            format!(
                "download of image {} from {}",
                download.image, download.source
            ),
        ),
        OperationSteps::VmImport(import) => (
            OperationKind::VmImport,
            format!("import of VM {}", import.vm),
        ),
        OperationSteps::Drain(node) => (OperationKind::Drain, format!("drain of node {node}")),
        OperationSteps::Rebalance(rebalance) => {
            let noun = if rebalance.total == 1 {
                "move"
            } else {
                "moves"
            };
            let text = format!("rebalancing with {} {noun}", rebalance.total);
            (OperationKind::Rebalance, text)
        }
        OperationSteps::Detach(detach) => (
            OperationKind::Detach,
            format!("detachment of volume {} from {vm}", detach.name),
        ),
    }
}

/// Describes an operation that writes disks. To users, one that reads the disks of another VM is a clone.
fn describe_restore(
    state: &State,
    operation: &Operation,
    source: &RestoreSource,
    snapshot: Option<&SnapshotName>,
) -> (OperationKind, String) {
    let vm = subject_of(state, operation);
    let snapshot = snapshot.map(ToString::to_string).unwrap_or_default();
    match source {
        RestoreSource::Snapshot(owner, _) if Some(*owner) == operation.vm_id() => (
            OperationKind::Restore,
            format!("restore of snapshot {snapshot} to {vm}"),
        ),
        RestoreSource::Snapshot(owner, _) => (
            OperationKind::Clone,
            format!(
                "copy of snapshot {snapshot} of {} to {vm}",
                original(state, *owner)
            ),
        ),
        RestoreSource::Vm(owner) => (
            OperationKind::Clone,
            format!("copy of {} to {vm}", original(state, *owner)),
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
}

/// Returns the words for the VM that a clone is made from.
fn original(state: &State, id: VmId) -> String {
    match state.vms.get(&id) {
        Some(vm) => format!("VM {}", vm.name),
        None => "a deleted VM".to_owned(),
    }
}

fn kind_of_job(job: &JobKind) -> OperationKind {
    match job {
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
        OperationSteps::Job(job, _) => match kind_of_job(job) {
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
        OperationSteps::VmImport(import) if import.is_created => "filling the volumes",
        OperationSteps::VmImport(_) => "waiting for the disks from its client",
        OperationSteps::Drain(_) => "emptying the host",
        OperationSteps::Rebalance(rebalance) => {
            let begun = rebalance.total.saturating_sub(rebalance.remaining.len());
            return format!("{begun} of {} migrations have begun", rebalance.total);
        }
        OperationSteps::Detach(detach) if detach.is_forced => "taking it from the guest",
        OperationSteps::Detach(_) => "waiting until the guest has released it",
    };
    step.to_owned()
}

//! Audit entries of commands.

use crate::cluster::Actor;
use crate::event::OBJECT_CHARS_MAX;
use crate::limits::listed;
use crate::operation::{OperationChange, VmImportStep};
use crate::point::{AttachmentChange, JobKind, RestoreSource};
use crate::team::{self, TeamChange};
use crate::vm::VmDefinition;
use crate::{
    AUDIT_MAX, AuditEntry, AuditOperation, Change, Command, OperationId, Outcome, State, VmId,
    migration, trash,
};

/// Returns the audit entry of a command that is about to be applied, or `None` if the command is not audited.
pub(crate) fn audit_entry(state: &State, command: &Command) -> Option<AuditEntry> {
    let (deed, object) = audited_operation(state, command)?;
    let by = match &command.change {
        Change::RecordDeed { client, .. }
        | Change::RecordAccess { client, .. }
        | Change::Recover { client, .. } => Actor::Client(*client),
        Change::Team(TeamChange::SignIn(it)) if matches!(command.by, Actor::Node(_)) => {
            Actor::Client(it.key)
        }
        _ => command.by,
    };
    let client_name = match by {
        Actor::Client(key) => state.name_of_client(key).map(str::to_owned),
        Actor::Node(_) => None,
    };
    let object = object.chars().take(OBJECT_CHARS_MAX).collect();
    Some(AuditEntry {
        number: 0,
        at: command.at,
        by,
        client_name,
        deed,
        object,
        rejection: None,
    })
}

/// Stores an entry with the outcome of its command.
pub(crate) fn keep_entry(state: &mut State, entry: AuditEntry, outcome: &Outcome) {
    // Rejected requests to join are left out, because any key can send any number of them. So is a rejected report of a
    // node's own operation: it only claims that a client has requested something.
    let is_claim = (entry.deed == AuditOperation::AdmitNode || entry.deed.is_of_one_node())
        && outcome.is_err();
    if is_claim || state.cluster.is_none() {
        return;
    }
    while state.audit.entries.len() >= AUDIT_MAX {
        state.audit.entries.pop_front();
    }
    state.audit.count = state.audit.count.saturating_add(1);
    let number = state.audit.count;
    let rejection = outcome.as_ref().err().cloned();
    state.audit.entries.push_back(AuditEntry {
        number,
        rejection,
        ..entry
    });
}

/// Returns the operation of a command and its object, or `None` if the command is not audited.
fn audited_operation(state: &State, command: &Command) -> Option<(AuditOperation, String)> {
    let vm = |id: &VmId| {
        state
            .vms
            .get(id)
            .map_or_else(|| id.to_string(), |vm| vm.name.to_string())
    };
    Some(match &command.change {
        Change::InitCluster { cluster, .. } => (AuditOperation::FoundCluster, cluster.to_string()),
        Change::ChangeSettings(settings) => (
            AuditOperation::ChangeSettings,
            format!("voters={} copies={}", settings.voters, settings.copies),
        ),
        Change::CreateToken(token) => {
            let uses = token
                .uses_left
                .map_or_else(|| "any".to_owned(), |uses| uses.to_string());
            let end = token.expires_at.map_or_else(
                || "unlimited".to_owned(),
                |end| format!("{}s", end.since_ms(command.at) / 1000),
            );
            (
                AuditOperation::CreateToken,
                format!("{} uses={uses} ttl={end}", token.id),
            )
        }
        Change::RevokeToken(id) => (AuditOperation::RevokeToken, id.to_string()),
        // A member that updates its own record does so without a request.
        Change::AdmitNode { node, .. } if state.nodes.contains_key(&node.id) => return None,
        Change::AdmitNode { node, token } => {
            let token = token
                .as_ref()
                .map(|(token, _)| format!(" token={token}"))
                .unwrap_or_default();
            (
                AuditOperation::AdmitNode,
                format!("{} key={}{token}", node.id, node.endpoint),
            )
        }
        Change::RemoveNode { node, force } => (
            AuditOperation::RemoveNode,
            format!("{node}{}", if *force { " force" } else { "" }),
        ),
        Change::Recover { node, lost, .. } => (
            AuditOperation::RecoverCluster,
            format!("node={node} lost={}", listed(lost.iter())),
        ),
        Change::GrantClient(client) => (
            AuditOperation::GrantClient,
            format!("{} role={} name={}", client.key, client.role, client.name),
        ),
        Change::RevokeClient(key) => {
            let name = state
                .name_of_client(*key)
                .map(|name| format!(" name={name}"))
                .unwrap_or_default();
            (AuditOperation::RevokeClient, format!("{key}{name}"))
        }
        Change::AddImage(image)
        | Change::AddImageWithMode { image, .. }
        | Change::AddImageFor { image, .. } => (
            AuditOperation::AddImage,
            format!("{} id={}", image.name, image.id),
        ),
        Change::DeleteImage(id) => {
            let name = state
                .images
                .get(id)
                .map(|image| format!("{} ", image.name))
                .unwrap_or_default();
            (AuditOperation::DeleteImage, format!("{name}id={id}"))
        }
        #[allow(deprecated, reason = "logs have this command")]
        Change::CreateVm { name, spec, .. } => {
            let image = state
                .images
                .get(&spec.image)
                .map_or("unknown", |image| image.name.as_str());
            (AuditOperation::CreateVm, format!("{name} image={image}"))
        }
        Change::StartVm(id) => (AuditOperation::StartVm, vm(id)),
        Change::StopVm { id, timeout_ms } => (
            AuditOperation::StopVm,
            format!("{} timeout={timeout_ms}ms", vm(id)),
        ),
        Change::RestartVm { id, timeout_ms } => (
            AuditOperation::RestartVm,
            format!("{} timeout={timeout_ms}ms", vm(id)),
        ),
        Change::DeleteVm(id) | Change::DeleteVmAt { id, .. } => (AuditOperation::DeleteVm, vm(id)),
        // Clients of release 0.1.0 cannot decode an entry with a new operation. `AuditEntry::action` tells these apart.
        Change::ChangeVm { id, change } => (
            AuditOperation::ChangeSettings,
            format!("vm={}{}", vm(id), change.summary()),
        ),
        Change::DefineVm(command) if command.is_new => {
            let VmDefinition { name, image, .. } = &command.definition;
            (AuditOperation::CreateVm, format!("{name} image={image}"))
        }
        Change::DefineVm(command) => {
            let differences = state.requested_differences(command);
            let words: String = differences
                .iter()
                .map(|difference| format!(" {}={}", difference.property, difference.to))
                .collect();
            (
                AuditOperation::ChangeSettings,
                format!("vm={}{words}", vm(&command.id)),
            )
        }
        Change::AddRecipient { name, recipient } => (
            AuditOperation::ChangeSettings,
            format!("recipient={name} added kind={}", recipient.kind.word()),
        ),
        Change::RemoveRecipient(name) => (
            AuditOperation::ChangeSettings,
            format!("recipient={name} removed"),
        ),
        Change::RotateLogins(_) if matches!(command.by, Actor::Client(_)) => {
            (AuditOperation::ChangeSettings, "logins rotated".to_owned())
        }
        Change::ReportLogin {
            id,
            generation,
            is_exclusive,
        } => {
            let others = if *is_exclusive { "removed" } else { "kept" };
            (
                AuditOperation::ChangeSettings,
                format!("logins vm={} secret={generation} earlier={others}", vm(id)),
            )
        }
        Change::AddTarget { name, .. } => (
            AuditOperation::ChangeSettings,
            format!("target={name} added"),
        ),
        Change::LimitTarget { name, limit } => {
            let mut object = format!("target={name} limit=");
            match limit {
                Some(limit) => object += &format!("{}B/s", limit.bytes_per_s),
                None => object += "none",
            }
            if let Some(hours) = limit.and_then(|limit| limit.hours) {
                object += &format!(" hours={hours}");
            }
            (AuditOperation::ChangeSettings, object)
        }
        Change::RemoveTarget(name) => (
            AuditOperation::ChangeSettings,
            format!("target={name} removed"),
        ),
        Change::AddJob { id, job } if matches!(command.by, Actor::Client(_)) => (
            AuditOperation::ChangeSettings,
            format!("{} vm={}", job_object(state, *id, &job.task), vm(id)),
        ),
        Change::DefineVmFrom {
            vm: new, source, ..
        } => {
            let from = match source {
                RestoreSource::Vm(id) => vm(id),
                RestoreSource::Snapshot(id, point) => format!("{} snapshot={point}", vm(id)),
                RestoreSource::Backup(target, point) => format!("{target} backup={point}"),
                RestoreSource::Empty => "empty".to_owned(),
                RestoreSource::Update => "update".to_owned(),
                RestoreSource::CopyOn(node) => format!("node {node}"),
            };
            (
                AuditOperation::CreateVm,
                format!("{} from={from}", new.definition.name),
            )
        }
        Change::DefineVolume { definition, .. } => {
            let name = &definition.name;
            let size = definition.size;
            let replicas = definition.replicas;
            (
                AuditOperation::ChangeSettings,
                format!("volume {name} size={size} replicas={replicas}"),
            )
        }
        Change::DeleteVolume(id) => {
            let name = state
                .storage
                .volumes
                .get(id)
                .map_or(id.to_string(), |volume| volume.definition.name.to_string());
            (
                AuditOperation::ChangeSettings,
                format!("delete volume {name}"),
            )
        }
        Change::FailOver(failover) => {
            let name = state
                .disk_group(failover.group)
                .map_or(failover.group.to_string(), |group| group.name.to_string());
            (
                AuditOperation::ChangeSettings,
                format!("failover {name} to={}", failover.to.node),
            )
        }
        Change::DefineLan(lan) => (
            AuditOperation::ChangeSettings,
            format!("network {} {lan}", lan.name),
        ),
        Change::DeleteLan(name) => (
            AuditOperation::ChangeSettings,
            format!("delete network {name}"),
        ),
        Change::Domain(name, change) => {
            (AuditOperation::ChangeSettings, change.audit_object(name)?)
        }
        Change::Authority(suffix, change) => {
            (AuditOperation::ChangeSettings, change.audit_object(suffix)?)
        }
        Change::SetSubnet(subnet) => (AuditOperation::ChangeSettings, format!("subnet {subnet}")),
        Change::LabelNode(node, change) => {
            let set = change
                .set
                .iter()
                .map(|(key, value)| format!("{key}={value}"));
            let unset = change.unset.iter().map(|key| format!("-{key}"));
            let labels = Vec::from_iter(set.chain(unset)).join(" ");
            (
                AuditOperation::ChangeSettings,
                format!("label node={node} {labels}"),
            )
        }
        Change::Attachment(id, change) => {
            let object = match change {
                AttachmentChange::Attach(point) => {
                    format!("attach {point} vm={}", vm(id))
                }
                AttachmentChange::Detach(point) => {
                    format!("detach {point} vm={}", vm(id))
                }
            };
            (AuditOperation::ChangeSettings, object)
        }
        Change::CancelJobs(id) => (
            AuditOperation::ChangeSettings,
            format!("cancel jobs vm={}", vm(id)),
        ),
        Change::ConnectClient { node, .. } => (
            AuditOperation::ChangeSettings,
            format!("connect node={node}"),
        ),
        Change::Move(change) if matches!(command.by, Actor::Client(_)) => (
            AuditOperation::ChangeSettings,
            migration::move_object(state, change)?,
        ),
        Change::Operation(_, OperationChange::ImportVm(step)) => {
            return audited_import_step(state, command, step);
        }
        Change::Operation(id, change) if matches!(command.by, Actor::Client(_)) => (
            AuditOperation::ChangeSettings,
            operation_object(state, *id, change)?,
        ),
        Change::Policy(change) => change.audit_operation(),
        Change::Pool(change) => (AuditOperation::ChangeSettings, change.audit_object()?),
        Change::Device(change) => (AuditOperation::ChangeSettings, change.audit_object()?),
        Change::Team(change) => team::team_operation(state, change, command.at)?,
        Change::Trash(change) => trash::trash_operation(state, change),
        // An operation that needs other nodes is audited with its own command, not by a report of one node.
        Change::RecordDeed { deed, .. } if !deed.is_of_one_node() => return None,
        Change::RecordDeed { deed, object, .. } => (*deed, object.clone()),
        // Only the member that has served the access may report it. A report of any other sender gets no entry.
        Change::RecordAccess { node, access, .. }
            if command.by == Actor::Node(*node) && state.nodes.contains_key(node) =>
        {
            (AuditOperation::ChangeSettings, access.to_string())
        }
        Change::UpdateNode(_)
        | Change::RecordAccess { .. }
        | Change::RotateLogins(_)
        | Change::WantCopy { .. }
        | Change::ReportCopy { .. }
        | Change::PlaceVm { .. }
        | Change::ReportVm { .. }
        | Change::ForgetVm { .. }
        | Change::Note(_)
        | Change::SetDocumentsSecret(_)
        | Change::ReleaseCopy { .. }
        | Change::RecordBoot { .. }
        | Change::Prefetch { .. }
        | Change::EndPrefetch { .. }
        | Change::ReportGuest { .. }
        | Change::ReportDelivery { .. }
        | Change::ReportDisk { .. }
        | Change::ReportVmDisk { .. }
        | Change::AddJob { .. }
        | Change::EndJob { .. }
        | Change::SetReplicas { .. }
        | Change::ReportStorage { .. }
        | Change::Availability(_)
        | Change::Move(_)
        | Change::Operation(..)
        | Change::ReportNetworks { .. }
        | Change::ReportHostName { .. }
        | Change::ReportRun { .. }
        | Change::ReportHalt { .. }
        | Change::ReportStamp(..)
        | Change::RaiseLevel { .. } => return None,
    })
}

/// Gives a step of the import of a VM the entry of the command that has the same effect.
fn audited_import_step(
    state: &State,
    command: &Command,
    step: &VmImportStep,
) -> Option<(AuditOperation, String)> {
    let change = match step {
        VmImportStep::Begin { vm, .. } => {
            return Some((AuditOperation::ChangeSettings, format!("import vm {vm}")));
        }
        VmImportStep::AddDisk { image, .. } => Change::AddImage(*image.clone()),
        VmImportStep::CreateVm { vm, .. } => Change::DefineVm(vm.clone()),
    };
    audited_operation(state, &Command { change, ..*command })
}

/// Returns the object of the audit entry for a request of a client.
fn operation_object(state: &State, id: OperationId, change: &OperationChange) -> Option<String> {
    Some(match change {
        OperationChange::Restore(vm, source, restart) => {
            let job = job_object(state, *vm, &JobKind::Restore(source.clone()));
            let name = state.vms.get(vm).map(|record| record.name.to_string());
            let restart = if *restart { " restart" } else { "" };
            format!("{job} vm={}{restart}", name.unwrap_or(vm.to_string()))
        }
        OperationChange::Recover(recovery) => {
            let vm = recovery.vm;
            let job = job_object(state, vm, &JobKind::Restore(recovery.restore_source()));
            let name = state.vms.get(&vm).map(|vm| vm.name.to_string());
            format!("{job} vm={} recover", name.unwrap_or(vm.to_string()))
        }
        OperationChange::Import(_, request) => {
            format!(
                "restore backup {} target={}",
                request.backup, request.target
            )
        }
        OperationChange::TakeOver(takeover) => {
            let job = job_object(
                state,
                takeover.original,
                &JobKind::Restore(takeover.source.clone()),
            );
            let original = state
                .vms
                .get(&takeover.original)
                .map(|record| record.name.to_string());
            let original = original.unwrap_or(takeover.original.to_string());
            format!(
                "{job} vm={} takes_over={original}",
                takeover.vm.definition.name
            )
        }
        OperationChange::Rebalance(rebalance) => format!("rebalance moves={}", rebalance.total),
        OperationChange::Detach(disk, is_forced) => {
            let volume = state.storage.volumes.get(disk);
            let name = volume.map(|volume| volume.definition.name.to_string());
            let force = if *is_forced { " force" } else { "" };
            format!("detach volume {}{force}", name.unwrap_or(disk.to_string()))
        }
        OperationChange::Download(download) => {
            format!("download image {} from={}", download.image, download.source)
        }
        OperationChange::Cancel => format!("cancel operation {id}"),
        OperationChange::ImportVm(_)
        | OperationChange::Assign(_)
        | OperationChange::Move(..)
        | OperationChange::Expire
        | OperationChange::End(_) => return None,
    })
}

/// Returns the first words of the object of a job, by which [`AuditEntry::action`] tells its kind.
fn job_object(state: &State, vm: VmId, task: &JobKind) -> String {
    let snapshot = |id| {
        let found = state
            .points_of(vm)
            .snapshots
            .iter()
            .find(|snapshot| snapshot.point.id == id);
        found.map_or_else(|| id.to_string(), |snapshot| snapshot.name.to_string())
    };
    match task {
        JobKind::Snapshot(name) => format!("snapshot {name}"),
        JobKind::DeleteSnapshot(id) => format!("delete snapshot {}", snapshot(*id)),
        JobKind::Backup(target) | JobKind::ScheduledBackup(target) => {
            format!("backup target={target}")
        }
        JobKind::DeleteBackup(target, id) => format!("delete backup {id} target={target}"),
        JobKind::VerifyBackups(target) => format!("verify target={target}"),
        JobKind::Restore(RestoreSource::Empty) => "restore empty".to_owned(),
        JobKind::Restore(RestoreSource::Update) => "update".to_owned(),
        JobKind::Restore(RestoreSource::CopyOn(node)) => format!("restore copy node={node}"),
        JobKind::Restore(RestoreSource::Vm(id)) => format!("restore from={id}"),
        JobKind::Restore(RestoreSource::Snapshot(_, id)) => {
            format!("restore snapshot {}", snapshot(*id))
        }
        JobKind::Restore(RestoreSource::Backup(target, id)) => {
            format!("restore backup {id} target={target}")
        }
    }
}

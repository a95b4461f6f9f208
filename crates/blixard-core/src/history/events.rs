//! Events that follow from a command, and the effects of notes.

use crate::cluster::{Actor, FeatureLevel};
use crate::image::PrefetchReason;
use crate::limits::{self, ADOPTED_MAX, EVENT_REASON_BYTES_MAX, EVENTS_MAX, NODES_MAX, at_most};
use crate::point::{JobKind, JobResult};
use crate::vm::{GuestHalt, Observed, Phase};
use crate::{
    Answer, Change, Command, DataAccess, Event, EventKind, ImageId, NodeId, Note, Outcome, PointId,
    Rejection, State, VmId, VmRequest, container, failover, operation, pool, team, trash,
};

/// Cuts a reason to the length that an event may keep.
fn short(reason: &str) -> String {
    reason[..reason.floor_char_boundary(EVENT_REASON_BYTES_MAX)].to_owned()
}

/// Returns the events that a command causes if it is applied to this state. The caller discards them if the command
/// is rejected.
pub(crate) fn events_of(state: &State, command: &Command) -> Vec<EventKind> {
    match &command.change {
        Change::InitCluster { node, .. } => vec![EventKind::Founded { node: node.id }],
        Change::ChangeSettings(settings) if *settings != state.settings => {
            vec![EventKind::SettingsChanged {
                settings: *settings,
            }]
        }
        Change::CreateToken(token) => vec![EventKind::TokenMade { token: token.id }],
        Change::RevokeToken(id) if state.tokens.get(id).is_some_and(|token| !token.revoked) => {
            vec![EventKind::TokenRevoked { token: *id }]
        }
        Change::AdmitNode { node, .. } if !state.nodes.contains_key(&node.id) => {
            vec![EventKind::NodeJoined { node: node.id }]
        }
        Change::RemoveNode { node, force } => removal_events(state, *node, *force),
        Change::Recover { node, lost, .. } => {
            let what = EventKind::Recovered {
                node: *node,
                lost: lost.clone(),
            };
            let removals = lost
                .iter()
                .flat_map(|node| removal_events(state, *node, true));
            std::iter::once(what)
                .chain(removals)
                .take(EVENTS_MAX / 2)
                .collect()
        }
        Change::GrantClient(client)
            if state
                .clients
                .get(&client.key)
                .is_none_or(|known| known.role != client.role) =>
        {
            vec![EventKind::ClientGranted {
                name: client.name.clone(),
                role: client.role,
            }]
        }
        Change::RevokeClient(key) => state.revocation_events(*key),
        Change::AddImage(image)
        | Change::AddImageWithMode { image, .. }
        | Change::AddImageFor { image, .. } => state.import_events(image),
        Change::DeleteImage(id) => state.image_removal_events(*id),
        Change::Team(change) => team::team_events(state, change),
        Change::Pool(change) => pool::pool_events(state, change),
        Change::Policy(_) | Change::Attachment(..) | Change::Device(_) => Vec::new(),
        Change::ReportStamp(_, report) => {
            let vm = report.stamp().disk.owning_vm();
            let image = state.image_in_report(report);
            Vec::from_iter(image.and_then(|image| state.image_event(vm, image)))
        }
        Change::WantCopy { image, node } => copy_events(state, *image, *node, CopyChange::Wanted),
        Change::Prefetch {
            image,
            node,
            reason,
        } => prefetch_events(state, *image, *node, reason),
        Change::ReportCopy {
            image,
            node,
            present: true,
        } => copy_events(state, *image, *node, CopyChange::Fetched),
        Change::ReportCopy {
            image,
            node,
            present: false,
        } => copy_events(state, *image, *node, CopyChange::Dropped),
        Change::ReleaseCopy { image, node } => {
            copy_events(state, *image, *node, CopyChange::Dropped)
        }
        Change::CreateVm { name, .. } => vec![EventKind::VmCreated { vm: name.clone() }],
        Change::StartVm(id) => state.order_events(*id, VmRequest::Start),
        Change::StopVm { id, .. } => state.order_events(*id, VmRequest::Stop),
        Change::RestartVm { id, .. } => state.order_events(*id, VmRequest::Restart),
        Change::DeleteVm(id) | Change::DeleteVmAt { id, .. } => {
            state.order_events(*id, VmRequest::Delete)
        }
        Change::PlaceVm { id, node, .. } => state
            .vm_name(*id)
            .map(|vm| EventKind::VmPlaced { vm, node: *node })
            .into_iter()
            .collect(),
        Change::ReportVm { id, node, observed } => report_event(state, *id, *node, observed)
            .into_iter()
            .collect(),
        Change::ReportHalt {
            id,
            node,
            observed,
            halt,
        } => {
            let mut event = report_event(state, *id, *node, observed);
            if let Some(EventKind::VmFailed { retrying, .. }) = &mut event {
                *retrying = *halt == GuestHalt::Paused;
            }
            event.into_iter().collect()
        }
        Change::Trash(change) => trash::trash_events(state, change),
        Change::ForgetVm { id, .. } => match state.vm_name(*id) {
            // A container with a successor is being updated, and not deleted.
            Some(vm) if state.successor_of(*id).is_none() => vec![EventKind::VmDeleted { vm }],
            _ => Vec::new(),
        },
        Change::RaiseLevel { level } if *level > state.level => {
            vec![EventKind::LevelRaised { level: *level }]
        }
        Change::Note(note) => note_events(state, command, note),
        Change::DefineVm(command) if command.is_new => vec![EventKind::VmCreated {
            vm: command.definition.name.clone(),
        }],
        Change::DefineVm(command) => state.change_events(
            command.id,
            &command.definition.name,
            &state.requested_differences(command),
        ),
        // Release 0.2.0 has no events for the next three commands.
        Change::ChangeVm { id, change } if state.level >= FeatureLevel::THIRD => {
            let (Some(vm), Ok(after)) = (state.vms.get(id), state.record_after(*id, change)) else {
                return Vec::new();
            };
            state.change_events(
                *id,
                &after.vm.name,
                &state.definition(vm).differences(&after.definition),
            )
        }
        Change::AddRecipient { name, .. } if state.level >= FeatureLevel::THIRD => {
            vec![EventKind::RecipientAdded { name: name.clone() }]
        }
        Change::RemoveRecipient(name) if state.level >= FeatureLevel::THIRD => {
            vec![EventKind::RecipientRemoved { name: name.clone() }]
        }
        // The founder of a cluster sets the first secret.
        Change::RotateLogins(_) if matches!(command.by, Actor::Client(_)) => {
            vec![EventKind::LoginsRotated]
        }
        Change::AddTarget { name, .. } => vec![EventKind::TargetAdded { name: name.clone() }],
        Change::RemoveTarget(name) => vec![EventKind::TargetRemoved { name: name.clone() }],
        Change::DefineVmFrom { vm, .. } => vec![EventKind::VmCreated {
            vm: vm.definition.name.clone(),
        }],
        Change::EndJob {
            id,
            node,
            job,
            result,
        } => {
            let ended = job_event(state, *id, *node, *job, result);
            let pruned = pruning_event(state, *id, *node, *job, result);
            let changed = container::image_event_of_job(state, *id, *job, result);
            ended.into_iter().chain(pruned).chain(changed).collect()
        }
        Change::RecordAccess {
            node,
            access: DataAccess::DeleteBackup(target, id, Some(vm)),
            ..
        } => vec![EventKind::JobEnded {
            vm: vm.clone(),
            node: *node,
            task: JobKind::DeleteBackup(target.clone(), *id),
            failure: None,
        }],
        Change::DefineVolume { .. }
        | Change::DeleteVolume(_)
        | Change::FailOver(_)
        | Change::ReportStorage { .. } => {
            state.storage_event(&command.change).into_iter().collect()
        }
        Change::Operation(id, change) => operation::operation_events(state, *id, change),
        Change::Move(change) => state.move_event(change).into_iter().collect(),
        Change::Availability(change) => failover::availability_event(state, change)
            .into_iter()
            .collect(),
        Change::ChangeSettings(_)
        | Change::SetReplicas { .. }
        | Change::AddJob { .. }
        | Change::RotateLogins(_)
        | Change::ReportLogin { .. }
        | Change::RevokeToken(_)
        | Change::AdmitNode { .. }
        | Change::UpdateNode(_)
        | Change::GrantClient(_)
        | Change::SetDocumentsSecret(_)
        | Change::RecordDeed { .. }
        | Change::RecordBoot { .. }
        | Change::EndPrefetch { .. }
        | Change::ChangeVm { .. }
        | Change::ReportGuest { .. }
        | Change::AddRecipient { .. }
        | Change::RemoveRecipient(_)
        | Change::ReportDelivery { .. }
        | Change::ReportDisk { .. }
        | Change::ReportVmDisk { .. }
        | Change::DefineLan(_)
        | Change::DeleteLan(_)
        | Change::Domain(..)
        | Change::Authority(..)
        | Change::SetSubnet(_)
        | Change::LabelNode(..)
        | Change::LimitTarget { .. }
        | Change::ReportNetworks { .. }
        | Change::ConnectClient { .. }
        | Change::ReportHostName { .. }
        | Change::ReportRun { .. }
        | Change::CancelJobs(_)
        | Change::RecordAccess { .. }
        | Change::RaiseLevel { .. } => Vec::new(),
    }
}

/// Records the events of an applied command.
pub(crate) fn record_events(state: &mut State, command: &Command, happened: &[EventKind]) {
    for what in happened.iter().cloned() {
        state.history.count += 1;
        while state.history.events.len() >= EVENTS_MAX {
            state.history.events.pop_front();
        }
        let event = Event {
            number: state.history.count,
            at: command.at,
            by: command.by,
            what,
        };
        state.history.events.push_back(event);
    }
    match &command.change {
        Change::RemoveNode { node, .. } => {
            state.history.lost.remove(node);
        }
        Change::Recover { lost, .. } => state.history.lost.retain(|node| !lost.contains(node)),
        _ => {}
    }
}

/// Applies a note, for facts that no other command shows. A repeated note changes nothing.
pub(crate) fn note(state: &mut State, by: Actor, note: &Note) -> Outcome {
    let Actor::Node(me) = by else {
        return Ok(Answer::Done);
    };
    match note {
        Note::Leads { term } => {
            // A leader that was replaced may send this late.
            if state.history.leader.is_none_or(|(_, known)| known < *term) {
                state.history.leader = Some((me, *term));
            }
        }
        Note::Voters(voters) => {
            at_most("voters", voters.len(), NODES_MAX)?;
            state.history.voters.clone_from(voters);
        }
        Note::Lost(node) => {
            check_member(state, *node)?;
            state.history.lost.insert(*node);
        }
        Note::Back(node) => {
            if state.history.lost.remove(node) {
                pool::reread_stamps_in_pools(state, *node);
            }
        }
        Note::Started { adopted } => {
            at_most("adopted vms", adopted.len(), ADOPTED_MAX)?;
            pool::reread_stamps_in_pools(state, me);
        }
        Note::ImageFailing { image, reason, .. } => {
            limits::reason(reason)?;
            state.images.get(image).ok_or(Rejection::UnknownImage)?;
        }
        Note::Path { to, .. } => check_member(state, *to)?,
    }
    Ok(Answer::Done)
}

fn check_member(state: &State, node: NodeId) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::UnknownNode(node));
    }
    Ok(())
}

fn job_event(
    state: &State,
    id: VmId,
    node: NodeId,
    job: PointId,
    result: &JobResult,
) -> Option<EventKind> {
    let job = state.job(id, job)?;
    let failure = if let JobResult::Failed(reason) = result {
        Some(short(reason))
    } else {
        None
    };
    // Scheduled jobs would evict all other events, so they have one only when their outcome changes.
    let is_as_before = failure.is_some() == state.points_of(id).has_failed_at(job);
    let is_scheduled = job.schedule.is_some()
        || matches!(
            job.task,
            JobKind::ScheduledBackup(_) | JobKind::VerifyBackups(_)
        );
    if is_scheduled && is_as_before {
        return None;
    }
    Some(EventKind::JobEnded {
        vm: state.vm_name(id)?,
        node,
        task: job.task.clone(),
        failure,
    })
}

fn pruning_event(
    state: &State,
    id: VmId,
    node: NodeId,
    job: PointId,
    result: &JobResult,
) -> Option<EventKind> {
    let JobResult::MadeAndPruned(_, pruning) = result else {
        return None;
    };
    let has_failed_before = state.points_of(id).retention_failure.is_some();
    // Without a deletion, only a new failure is worth an event.
    if pruning.deleted == 0 && (pruning.failure.is_none() || has_failed_before) {
        return None;
    }
    Some(EventKind::BackupsPruned {
        vm: state.vm_name(id)?,
        node,
        target: state.job(id, job)?.task.target()?.clone(),
        deleted: pruning.deleted,
        failure: pruning.failure.as_deref().map(short),
    })
}

fn removal_events(state: &State, node: NodeId, force: bool) -> Vec<EventKind> {
    let lost = state
        .vms_on(node)
        .filter(|vm| !state.has_copy_for_failover(vm.id))
        .map(|vm| EventKind::VmLost {
            vm: vm.name.clone(),
            node,
        });
    // The history keeps only `EVENTS_MAX` events, so one removal may fill at most half of it.
    [EventKind::NodeRemoved { node, force }]
        .into_iter()
        .chain(lost.take(EVENTS_MAX / 2))
        .collect()
}

fn copy_events(state: &State, image: ImageId, node: NodeId, change: CopyChange) -> Vec<EventKind> {
    let Some(known) = state.images.get(&image) else {
        return Vec::new();
    };
    let image = known.name.clone();
    let is_held = known.holders.contains(&node);
    let is_wanted = known.wanted.contains(&node);
    let happened = match change {
        CopyChange::Wanted if !is_held && !is_wanted => EventKind::ImageWanted { image, node },
        CopyChange::Fetched if !is_held => EventKind::ImageFetched { image, node },
        CopyChange::Dropped if is_held => EventKind::ImageDropped { image, node },
        CopyChange::Wanted | CopyChange::Fetched | CopyChange::Dropped => return Vec::new(),
    };
    vec![happened]
}

fn prefetch_events(
    state: &State,
    image: ImageId,
    node: NodeId,
    reason: &PrefetchReason,
) -> Vec<EventKind> {
    let is_known = state.prefetches_of(image).any(|(known, _)| known == node);
    match state.image_name(image) {
        Some(image) if !is_known => vec![EventKind::ImageAhead {
            image,
            node,
            reason: short(&reason.to_string()),
        }],
        _ => Vec::new(),
    }
}

/// Returns the event of a report, if there is one: when the guest's phase has changed, or when the guest was
/// started again and is in the same phase.
fn report_event(state: &State, id: VmId, node: NodeId, observed: &Observed) -> Option<EventKind> {
    let known = state.vms.get(&id)?;
    let is_same = known
        .observed
        .as_ref()
        .is_some_and(|before| before.is_same_phase_as(observed));
    let vm = known.name.clone();
    match &observed.phase {
        _ if is_same => None,
        Phase::Running => Some(EventKind::VmStarted {
            vm,
            node,
            restarts: observed.restarts,
        }),
        Phase::Stopped { reason } => Some(EventKind::VmStopped {
            vm,
            node,
            reason: short(reason.as_deref().unwrap_or_default()),
        }),
        Phase::Failed { reason, retrying } => Some(EventKind::VmFailed {
            vm,
            node,
            reason: short(reason),
            retrying: *retrying,
        }),
        Phase::Preparing | Phase::Stopping => None,
    }
}

fn note_events(state: &State, command: &Command, note: &Note) -> Vec<EventKind> {
    let Actor::Node(me) = command.by else {
        return Vec::new();
    };
    let history = &state.history;
    match note {
        Note::Leads { term } => match history.leader {
            Some((_, known)) if known >= *term => Vec::new(),
            // The same node leads in a later term. It was elected again, which is no event.
            Some((leader, _)) if leader == me => Vec::new(),
            _ => vec![EventKind::LeaderChanged {
                node: me,
                term: *term,
            }],
        },
        Note::Voters(voters) if history.voters != *voters => {
            vec![EventKind::VotersChanged {
                voters: voters.clone(),
            }]
        }
        Note::Lost(node) if !history.lost.contains(node) => {
            vec![EventKind::NodeLost { node: *node }]
        }
        Note::Back(node) if history.lost.contains(node) => {
            vec![EventKind::NodeBack { node: *node }]
        }
        Note::Started { adopted } => {
            // A node repeats this note if it gets no answer. The repetition has the same `at`, and must not add the
            // events again.
            let started = EventKind::NodeStarted { node: me };
            if history
                .events
                .iter()
                .any(|event| event.at == command.at && event.what == started)
            {
                return Vec::new();
            }
            let names = adopted.iter().filter_map(|id| state.vm_name(*id));
            let adopted = names
                .map(|vm| EventKind::VmAdopted { vm, node: me })
                .take(EVENTS_MAX / 2);
            [EventKind::NodeStarted { node: me }]
                .into_iter()
                .chain(adopted)
                .collect()
        }
        Note::ImageFailing {
            image,
            reason,
            retrying,
        } => {
            let Some(image) = state.image_name(*image) else {
                return Vec::new();
            };
            vec![EventKind::ImageFailing {
                image,
                node: me,
                reason: short(reason),
                retrying: *retrying,
            }]
        }
        // The guard holds if the path has changed: it was indirect and is now direct, or the reverse.
        Note::Path { to, is_direct } if history.indirect_peers(me).contains(to) == *is_direct => {
            vec![EventKind::PathChanged {
                node: me,
                to: *to,
                is_direct: *is_direct,
            }]
        }
        Note::Voters(_) | Note::Lost(_) | Note::Back(_) | Note::Path { .. } => Vec::new(),
    }
}

/// Change of a node's copy of an image.
#[derive(Debug, Clone, Copy)]
enum CopyChange {
    Wanted,
    Fetched,
    Dropped,
}

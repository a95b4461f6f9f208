//! Events that follow from a command, and the effects of notes.

use crate::cluster::{Actor, FeatureLevel};
use crate::image::PrefetchReason;
use crate::limits::{self, ADOPTED_MAX, EVENT_REASON_BYTES_MAX, EVENTS_MAX, NODES_MAX, at_most};
use crate::point::{JobResult, JobTask};
use crate::vm::{GuestHalt, Observed, Phase, Vm};
use crate::{
    Answer, Change, Command, DataAccess, Event, EventKind, ImageId, NodeId, Note, Outcome, PointId,
    Rejection, State, VmId, VmOrder,
};

/// Cuts a reason to the length that an event may keep.
fn short(reason: &str) -> String {
    let end = (0..=EVENT_REASON_BYTES_MAX.min(reason.len()))
        .rev()
        .find(|end| reason.is_char_boundary(*end));
    reason[..end.unwrap_or(0)].to_owned()
}

impl State {
    /// Returns the events that a command causes if it is applied to this state. The caller discards them if the command
    /// is rejected.
    pub(crate) fn events_of(&self, command: &Command) -> Vec<EventKind> {
        let one = |what: EventKind| vec![what];
        match &command.change {
            Change::InitCluster { node, .. } => one(EventKind::Founded { node: node.id }),
            Change::ChangeSettings(settings) if *settings != self.settings => {
                one(EventKind::SettingsChanged {
                    settings: *settings,
                })
            }
            Change::CreateToken(token) => one(EventKind::TokenMade { token: token.id }),
            Change::RevokeToken(id) if self.tokens.get(id).is_some_and(|token| !token.revoked) => {
                one(EventKind::TokenRevoked { token: *id })
            }
            Change::AdmitNode { node, .. } if !self.nodes.contains_key(&node.id) => {
                one(EventKind::NodeJoined { node: node.id })
            }
            Change::RemoveNode { node, force } => self.removal_events(*node, *force),
            Change::Recover { node, lost, .. } => {
                let what = EventKind::Recovered {
                    node: *node,
                    lost: lost.clone(),
                };
                let removals = lost
                    .iter()
                    .flat_map(|node| self.removal_events(*node, true));
                one(what)
                    .into_iter()
                    .chain(removals)
                    .take(EVENTS_MAX / 2)
                    .collect()
            }
            Change::GrantClient(client)
                if self
                    .clients
                    .get(&client.key)
                    .is_none_or(|known| known.role != client.role) =>
            {
                one(EventKind::ClientGranted {
                    name: client.name.clone(),
                    role: client.role,
                })
            }
            Change::RevokeClient(key) => self.revocation_events(*key),
            Change::AddImage(image)
            | Change::AddImageWithMode { image, .. }
            | Change::AddImageFor { image, .. } => self.import_events(image),
            Change::DeleteImage(id) => self.image_removal_events(*id),
            Change::Team(change) => self.team_events(change),
            Change::Pool(change) => self.pool_events(change),
            Change::Policy(_) | Change::Attachment(..) | Change::Device(_) => Vec::new(),
            Change::ReportStamp(_, report) => {
                let vm = report.stamp().disk.owning_vm();
                let image = self.image_in_report(report);
                Vec::from_iter(image.and_then(|image| self.image_event(vm, image)))
            }
            Change::WantCopy { image, node } => self.copy_events(*image, *node, CopyChange::Wanted),
            Change::Prefetch {
                image,
                node,
                reason,
            } => self.prefetch_events(*image, *node, reason),
            Change::ReportCopy {
                image,
                node,
                present: true,
            } => self.copy_events(*image, *node, CopyChange::Fetched),
            Change::ReportCopy {
                image,
                node,
                present: false,
            } => self.copy_events(*image, *node, CopyChange::Dropped),
            Change::ReleaseCopy { image, node } => {
                self.copy_events(*image, *node, CopyChange::Dropped)
            }
            Change::CreateVm { name, .. } => one(EventKind::VmCreated { vm: name.clone() }),
            Change::StartVm(id) => self.order_events(*id, VmOrder::Start),
            Change::StopVm { id, .. } => self.order_events(*id, VmOrder::Stop),
            Change::RestartVm { id, .. } => self.order_events(*id, VmOrder::Restart),
            Change::DeleteVm(id) | Change::DeleteVmAt { id, .. } => {
                self.order_events(*id, VmOrder::Delete)
            }
            Change::PlaceVm { id, node, .. } => self
                .vm_name(*id)
                .map(|vm| EventKind::VmPlaced { vm, node: *node })
                .into_iter()
                .collect(),
            Change::ReportVm { id, node, observed } => self
                .report_event(*id, *node, observed)
                .into_iter()
                .collect(),
            Change::ReportHalt {
                id,
                node,
                observed,
                halt,
            } => {
                let mut event = self.report_event(*id, *node, observed);
                if let Some(EventKind::VmFailed { retrying, .. }) = &mut event {
                    *retrying = *halt == GuestHalt::Paused;
                }
                event.into_iter().collect()
            }
            Change::Trash(change) => self.trash_events(change),
            Change::ForgetVm { id, .. } => self
                .vm_name(*id)
                .filter(|_| self.successor_of(*id).is_none())
                .map(|vm| EventKind::VmDeleted { vm })
                .into_iter()
                .collect(),
            Change::RaiseLevel { level } if *level > self.level => {
                one(EventKind::LevelRaised { level: *level })
            }
            Change::Note(note) => self.note_events(command, note),
            Change::DefineVm(command) if command.is_new => one(EventKind::VmCreated {
                vm: command.definition.name.clone(),
            }),
            Change::DefineVm(command) => self.change_events(
                command.id,
                &command.definition.name,
                &self.requested_differences(command),
            ),
            // Release 0.2.0 has no events for the next three commands.
            Change::ChangeVm { id, change } if self.level >= FeatureLevel::THIRD => {
                let Some((vm, after)) = self.vms.get(id).zip(self.record_after(*id, change).ok())
                else {
                    return Vec::new();
                };
                self.change_events(
                    *id,
                    &after.vm.name,
                    &self.definition(vm).differences(&after.definition),
                )
            }
            Change::AddRecipient { name, .. } if self.level >= FeatureLevel::THIRD => {
                one(EventKind::RecipientAdded { name: name.clone() })
            }
            Change::RemoveRecipient(name) if self.level >= FeatureLevel::THIRD => {
                one(EventKind::RecipientRemoved { name: name.clone() })
            }
            // The founder of a cluster sets the first secret.
            Change::RotateLogins(_) if matches!(command.by, Actor::Client(_)) => {
                one(EventKind::LoginsRotated)
            }
            Change::AddTarget { name, .. } => one(EventKind::TargetAdded { name: name.clone() }),
            Change::RemoveTarget(name) => one(EventKind::TargetRemoved { name: name.clone() }),
            Change::DefineVmFrom { vm, .. } => one(EventKind::VmCreated {
                vm: vm.definition.name.clone(),
            }),
            Change::EndJob {
                id,
                node,
                job,
                result,
            } => {
                let ended = self.job_event(*id, *node, *job, result);
                let pruned = self.pruning_event(*id, *node, *job, result);
                let changed = self.image_event_of_job(*id, *job, result);
                ended.into_iter().chain(pruned).chain(changed).collect()
            }
            Change::RecordAccess {
                node,
                access: DataAccess::DeleteBackup(target, id, Some(vm)),
                ..
            } => one(EventKind::JobEnded {
                vm: vm.clone(),
                node: *node,
                task: JobTask::DeleteBackup(target.clone(), *id),
                failure: None,
            }),
            Change::DefineVolume { .. }
            | Change::DeleteVolume(_)
            | Change::FailOver(_)
            | Change::ReportStorage { .. } => {
                self.storage_event(&command.change).into_iter().collect()
            }
            Change::Operation(id, change) => self.operation_events(*id, change),
            Change::Move(change) => self.move_event(change).into_iter().collect(),
            Change::Availability(change) => self.availability_event(change).into_iter().collect(),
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
            | Change::SetSubnet(_)
            | Change::LabelNode(..)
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
    pub(crate) fn record_events(&mut self, command: &Command, happened: &[EventKind]) {
        for what in happened.iter().cloned() {
            self.history.count += 1;
            while self.history.events.len() >= EVENTS_MAX {
                self.history.events.pop_front();
            }
            let event = Event {
                number: self.history.count,
                at: command.at,
                by: command.by,
                what,
            };
            self.history.events.push_back(event);
        }
        match &command.change {
            Change::RemoveNode { node, .. } => drop(self.history.lost.remove(node)),
            Change::Recover { lost, .. } => self.history.lost.retain(|node| !lost.contains(node)),
            _ => {}
        }
    }

    /// Applies a note, for facts that no other command shows. A repeated note changes nothing.
    pub(crate) fn note(&mut self, by: Actor, note: &Note) -> Outcome {
        let Actor::Node(me) = by else {
            return Ok(Answer::Done);
        };
        let member = |node: &NodeId| {
            self.nodes
                .contains_key(node)
                .then_some(*node)
                .ok_or(Rejection::UnknownNode(*node))
        };
        match note {
            Note::Leads { term } => {
                // A leader that was replaced may send this late.
                if self.history.leader.is_none_or(|(_, known)| known < *term) {
                    self.history.leader = Some((me, *term));
                }
            }
            Note::Voters(voters) => {
                at_most("voters", voters.len(), NODES_MAX)?;
                self.history.voters.clone_from(voters);
            }
            Note::Lost(node) => {
                let node = member(node)?;
                self.history.lost.insert(node);
            }
            Note::Back(node) => {
                if self.history.lost.remove(node) {
                    self.reread_stamps_in_pools(*node);
                }
            }
            Note::Started { adopted } => {
                at_most("adopted vms", adopted.len(), ADOPTED_MAX)?;
                self.reread_stamps_in_pools(me);
            }
            Note::ImageFailing { image, reason, .. } => {
                limits::reason(reason)?;
                self.images.get(image).ok_or(Rejection::UnknownImage)?;
            }
            Note::Path { to, .. } => drop(member(to)?),
        }
        Ok(Answer::Done)
    }

    fn job_event(
        &self,
        id: VmId,
        node: NodeId,
        job: PointId,
        result: &JobResult,
    ) -> Option<EventKind> {
        let job = self.job(id, job)?;
        let task = job.task.clone();
        let failure = if let JobResult::Failed(reason) = result {
            Some(short(reason))
        } else {
            None
        };
        // Scheduled jobs would evict all other events, so they have one only when their outcome changes.
        let is_as_before = failure.is_some() == self.points_of(id).has_failed_at(job);
        let is_scheduled = job.schedule.is_some()
            || matches!(
                task,
                JobTask::ScheduledBackup(_) | JobTask::VerifyBackups(_)
            );
        if is_scheduled && is_as_before {
            return None;
        }
        Some(EventKind::JobEnded {
            vm: self.vm_name(id)?,
            node,
            task,
            failure,
        })
    }

    fn pruning_event(
        &self,
        id: VmId,
        node: NodeId,
        job: PointId,
        result: &JobResult,
    ) -> Option<EventKind> {
        let JobResult::MadeAndPruned(_, pruning) = result else {
            return None;
        };
        let has_failed_before = self.points_of(id).retention_failure.is_some();
        if pruning.deleted == 0 && (pruning.failure.is_none() || has_failed_before) {
            return None;
        }
        Some(EventKind::BackupsPruned {
            vm: self.vm_name(id)?,
            node,
            target: self.job(id, job)?.task.target()?.clone(),
            deleted: pruning.deleted,
            failure: pruning.failure.as_deref().map(short),
        })
    }

    fn removal_events(&self, node: NodeId, force: bool) -> Vec<EventKind> {
        let is_lost = |vm: &&Vm| !self.has_copy_for_failover(vm.id);
        let lost = self
            .vms_on(node)
            .filter(is_lost)
            .map(|vm| EventKind::VmLost {
                vm: vm.name.clone(),
                node,
            });
        // More would only evict each other from the events.
        [EventKind::NodeRemoved { node, force }]
            .into_iter()
            .chain(lost.take(EVENTS_MAX / 2))
            .collect()
    }

    fn copy_events(&self, image: ImageId, node: NodeId, change: CopyChange) -> Vec<EventKind> {
        let Some(known) = self.images.get(&image) else {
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
        &self,
        image: ImageId,
        node: NodeId,
        reason: &PrefetchReason,
    ) -> Vec<EventKind> {
        let event = |image| EventKind::ImageAhead {
            image,
            node,
            reason: short(&reason.to_string()),
        };
        let is_known = self.prefetches_of(image).any(|(known, _)| known == node);
        self.image_name(image)
            .filter(|_| !is_known)
            .map(event)
            .into_iter()
            .collect()
    }

    /// Returns the event of a report, if there is one: when the guest's phase has changed, or when the guest was
    /// started again and is in the same phase.
    fn report_event(&self, id: VmId, node: NodeId, observed: &Observed) -> Option<EventKind> {
        let known = self.vms.get(&id)?;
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

    fn note_events(&self, command: &Command, note: &Note) -> Vec<EventKind> {
        let Actor::Node(me) = command.by else {
            return Vec::new();
        };
        let history = &self.history;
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
                // A node repeats this note when the answer was lost, with the same time.
                let started = EventKind::NodeStarted { node: me };
                if history
                    .events
                    .iter()
                    .any(|event| event.at == command.at && event.what == started)
                {
                    return Vec::new();
                }
                let names = adopted.iter().filter_map(|id| self.vm_name(*id));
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
                let failing = |image| EventKind::ImageFailing {
                    image,
                    node: me,
                    reason: short(reason),
                    retrying: *retrying,
                };
                self.image_name(*image).map(failing).into_iter().collect()
            }
            Note::Path { to, is_direct }
                if history.indirect_peers(me).contains(to) == *is_direct =>
            {
                vec![EventKind::PathChanged {
                    node: me,
                    to: *to,
                    is_direct: *is_direct,
                }]
            }
            Note::Voters(_) | Note::Lost(_) | Note::Back(_) | Note::Path { .. } => Vec::new(),
        }
    }
}

/// Change of a node's copy of an image.
#[derive(Debug, Clone, Copy)]
enum CopyChange {
    Wanted,
    Fetched,
    Dropped,
}

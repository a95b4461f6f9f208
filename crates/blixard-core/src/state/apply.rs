//! Apply: the effect of each command on the state.
//!
//! Apply is total and deterministic. It reads only the state and the command, has no side effects, and answers every
//! command that can be decoded. Either it makes the whole change, or it rejects the command and changes nothing but the
//! audit trail and the kept answers.
//!
//! These two store rejections with their texts. So the texts here and in `limits.rs` must stay as they were released,
//! or replicas of different releases would differ.

use super::State;
use crate::cluster::Actor;
use crate::lease::AvailabilityChange;
use crate::limits::{self, ANSWERED_MAX};
use crate::{Answer, Change, Command, NodeId, Outcome, Rejection, RequestKey, UnixMs};

impl State {
    /// Applies a command.
    ///
    /// A command whose request was answered before gets the same answer again and changes nothing, as long as the
    /// answer is among the last [`ANSWERED_MAX`]. A command that reuses the id of another request is rejected and
    /// changes nothing.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        if let Some(answer) = command.request.and_then(|request| self.answer_to(request)) {
            return answer;
        }
        // This comes before the change, because the name of a removed item is known only until then.
        let entry = self.audit_entry(command);
        let mut events = self.events_of(command);
        let begun = self.operations_begun_by(command);
        let outcome = self.execute(command);
        if let Some(entry) = entry {
            self.keep_entry(entry, &outcome);
        }
        if outcome.is_ok() {
            events.extend(self.update_operations(command, begun));
            self.record_events(command, &events);
            self.notify(&events, command.at);
        }
        if let Some(request) = command.request {
            while self.answered.len() >= ANSWERED_MAX {
                self.answered.pop_front();
            }
            self.answered.push_back((request, outcome.clone()));
        }
        outcome
    }

    /// Returns the answer to a request that must not be applied: its first answer or, when its id belongs to another
    /// request, [`Rejection::RequestIdTaken`]. Returns `None` for a new request.
    pub fn answer_to(&self, request: RequestKey) -> Option<Outcome> {
        // A retry follows its first try closely, so the search starts with the newest.
        let (first, outcome) = self
            .answered
            .iter()
            .rev()
            .find(|(answered, _)| answered.id == request.id)?;
        Some(if first.content == request.content {
            outcome.clone()
        } else {
            Err(Rejection::RequestIdTaken)
        })
    }

    fn execute(&mut self, command: &Command) -> Outcome {
        let at = command.at;
        let by = command.by;
        if let Change::InitCluster {
            cluster,
            node,
            client,
            settings,
        } = &command.change
        {
            return self.init_cluster(*cluster, node, client, settings, at);
        }
        if self.cluster.is_none() {
            return Err(Rejection::NoCluster);
        }
        self.check_role(by, &command.change, at)?;
        self.check_level(&command.change)?;
        match &command.change {
            Change::InitCluster { cluster, .. } => Err(Rejection::ClusterExists(*cluster)),
            Change::ChangeSettings(settings) => self.change_settings(settings),
            Change::CreateToken(token) => self.create_token(token, at),
            Change::RevokeToken(id) => self.revoke_token(*id),
            Change::AdmitNode { node, token } => self.admit_node(node, token.as_ref(), at),
            Change::UpdateNode(node) => {
                check_reporter(by, node.id)?;
                self.update_node(node)
            }
            Change::RemoveNode { node, force } => {
                if *force {
                    self.check_lease_ended(*node)?;
                }
                self.remove_node(*node, *force)
            }
            Change::GrantClient(client) => self.grant_client(client, at),
            Change::RevokeClient(key) => self.revoke_client(*key),
            Change::AddImage(image) => self.add_image(image, at),
            Change::DeleteImage(id) => self.delete_image(*id),
            Change::WantCopy { image, node } => self.want_copy(*image, *node),
            Change::ReportCopy {
                image,
                node,
                present,
            } => {
                check_reporter(by, *node)?;
                self.report_copy(*image, *node, *present)
            }
            Change::CreateVm {
                id,
                name,
                spec,
                start,
            } => self.create_vm(*id, name, spec, *start, at),
            Change::StartVm(id) => self.start_vm(*id),
            Change::StopVm { id, timeout_ms } => self.stop_vm(*id, *timeout_ms),
            Change::RestartVm { id, timeout_ms } => self.restart_vm(*id, *timeout_ms),
            Change::DeleteVm(id) => self.delete_vm(*id, None),
            Change::PlaceVm { id, node, epoch } => self.place_vm(*id, *node, *epoch),
            Change::ReportVm { id, node, observed } => {
                check_reporter(by, *node)?;
                self.report_vm(*id, *node, observed, at)
            }
            Change::ForgetVm { id, node, epoch } => {
                check_reporter(by, *node)?;
                self.forget_vm(*id, *node, *epoch)
            }
            Change::Note(note) => self.note(by, note),
            Change::SetDocumentsSecret(secret) => self.set_documents_secret(*secret),
            Change::ReleaseCopy { image, node } => {
                check_reporter(by, *node)?;
                self.release_copy(*image, *node)
            }
            Change::Prefetch {
                image,
                node,
                reason,
            } => self.prefetch(*image, *node, reason, at),
            Change::EndPrefetch {
                image,
                node,
                is_refused,
            } => {
                if *is_refused {
                    check_reporter(by, *node)?;
                }
                self.end_prefetch(*image, *node, is_refused.then_some(at))
            }
            Change::RecordDeed {
                node, deed, object, ..
            } => {
                check_reporter(by, *node)?;
                limits::recorded_operation(*deed, object)?;
                Ok(Answer::Done)
            }
            Change::Recover {
                node, lost, after, ..
            } => {
                check_reporter(by, *node)?;
                self.recover(*node, lost, *after)
            }
            Change::RecordBoot {
                image,
                node,
                record,
            } => {
                check_reporter(by, *node)?;
                self.record_boot(*image, record)
            }
            Change::RaiseLevel { level } => self.raise_level(*level),
            Change::AddImageWithMode { image, mode } => {
                let answer = self.add_image(image, at)?;
                // The mode decides how the disks of vms are made, so it stays as it is once a vm uses the image.
                if self.vms_using(image.id).next().is_none() {
                    self.boot_modes.insert(image.id, *mode);
                }
                Ok(answer)
            }
            Change::AddImageFor {
                image,
                mode,
                architecture,
            } => self.add_image_for(image, *mode, *architecture, at),
            Change::ChangeVm { id, change } => self.change_vm(*id, change),
            Change::ReportGuest {
                id,
                node,
                run,
                report,
            } => {
                check_reporter(by, *node)?;
                self.report_guest(*id, *node, *run, report)
            }
            Change::AddRecipient { name, recipient } => self.add_recipient(name, recipient),
            Change::RemoveRecipient(name) => self.remove_recipient(name),
            Change::ReportDelivery { name, number } => self.report_delivery(name, *number),
            Change::ReportDisk {
                node,
                is_full,
                free_mib,
            } => {
                check_reporter(by, *node)?;
                self.report_disk(*node, *is_full, *free_mib, at)
            }
            Change::DefineVm(command) => self.define_vm_by(by, command, at),
            Change::DeleteVmAt { id, revision } => self.delete_vm(*id, Some(*revision)),
            Change::ReportVmDisk {
                disk,
                node,
                epoch,
                present,
            } => {
                check_reporter(by, *node)?;
                self.report_vm_disk(*disk, *node, *epoch, *present)
            }
            Change::RotateLogins(secret) => self.rotate_logins(*secret),
            Change::ReportLogin {
                id,
                generation,
                is_exclusive,
            } => self.report_login(*id, *generation, *is_exclusive),
            Change::AddTarget { name, target } => self.add_target(name, target),
            Change::RemoveTarget(name) => self.remove_target(name),
            Change::AddJob { id, job } => self.add_job(*id, job, at),
            Change::DefineVmFrom {
                vm,
                job,
                source,
                volumes,
            } => self.define_vm_from(vm, *job, source, volumes, at),
            Change::EndJob {
                id,
                node,
                job,
                result,
            } => {
                check_reporter(by, *node)?;
                self.end_job(*id, *node, *job, result, at)
            }
            Change::DefineVolume { id, definition } => self.define_volume(*id, definition, at),
            Change::DeleteVolume(id) => self.delete_volume(*id),
            Change::SetReplicas { group, nodes } => self.set_replicas(*group, nodes),
            Change::FailOver(failover) => self.fail_over(failover),
            Change::ReportStorage { node, report } => {
                check_reporter(by, *node)?;
                self.report_storage(*node, report)
            }
            Change::Availability(change) => {
                match change {
                    AvailabilityChange::Enforced { at, .. } => check_reporter(by, at.node)?,
                    AvailabilityChange::ReportWatchdog { node, .. } => check_reporter(by, *node)?,
                    _ => {}
                }
                self.change_availability(change, at)
            }
            Change::DefineLan(lan) => self.define_lan(lan),
            Change::DeleteLan(name) => self.delete_lan(name),
            Change::LabelNode(node, change) => self.label_node(*node, change),
            Change::SetSubnet(subnet) => self.set_subnet(*subnet),
            Change::ReportNetworks { node, networks } => {
                check_reporter(by, *node)?;
                self.report_networks(*node, networks)
            }
            Change::ConnectClient { node, session } => self.connect_client(by, *node, *session),
            Change::Move(change) => self.change_moves(change, by),
            Change::ReportHostName { node, name } => {
                check_reporter(by, *node)?;
                self.name_host(*node, name)
            }
            Change::ReportRun { id, node, report } => {
                check_reporter(by, *node)?;
                self.report_run(*id, *node, report)
            }
            Change::CancelJobs(id) => self.cancel_points(*id, None, at),
            Change::ReportHalt {
                id,
                node,
                observed,
                halt,
            } => {
                check_reporter(by, *node)?;
                let answer = self.report_vm(*id, *node, observed, at)?;
                self.halts.insert(*id, *halt);
                Ok(answer)
            }
            Change::Operation(id, change) => self.change_operation(*id, change, command),
            Change::Policy(change) => self.change_policy(by, change, at),
            Change::Attachment(id, change) => self.change_attachments(*id, change),
            Change::Pool(change) => self.change_pools(by, change),
            Change::Device(change) => self.change_devices(by, change),
            Change::ReportStamp(node, report) => {
                check_reporter(by, *node)?;
                self.report_stamp(*node, report)
            }
            Change::Team(change) => self.change_teams(change, at),
            Change::Trash(change) => self.change_trash(change, at),
            Change::RecordAccess { node, .. } => check_reporter(by, *node).map(|()| Answer::Done),
        }
    }

    /// Checks that the actor may make this change. The node that accepted the command may not have known yet that the
    /// actor was removed or lost its role.
    fn check_role(&self, by: Actor, change: &Change, at: UnixMs) -> Result<(), Rejection> {
        let key = match by {
            Actor::Node(id) if self.nodes.contains_key(&id) => return Ok(()),
            Actor::Node(id) => {
                return Err(Rejection::NotAllowed(format!(
                    "node {id} is not a member of the cluster"
                )));
            }
            Actor::Client(key) => key,
        };
        let Some(required) = change.least_role() else {
            return Err(Rejection::NotAllowed(
                "only the nodes of the cluster decide and report this".into(),
            ));
        };
        self.check_role_for(key, required, change, at)
    }
}

/// Rejects reports about `node` from any other actor.
pub(crate) fn check_reporter(by: Actor, node: NodeId) -> Result<(), Rejection> {
    if by == Actor::Node(node) {
        return Ok(());
    }
    Err(Rejection::NotAllowed(format!(
        "only node {node} itself may report this"
    )))
}

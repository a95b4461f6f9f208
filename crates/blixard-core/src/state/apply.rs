//! Apply: the effect of each command on the state.
//!
//! Apply is total and deterministic. It reads only the state and the command, has no side effects, and answers every
//! command that can be decoded. Either it makes the whole change, or it rejects the command and changes nothing but the
//! audit trail and the kept answers.
//!
//! The audit trail and the kept answers store rejections. So each text that a rejection holds in a field must stay as
//! it was released, or members with different releases would have different states. From feature level 5 on, the state
//! stores the variant of a topic's `refusal.rs`, not its message. Below that level it stores the sentence that
//! `Rejection::into_released` gives.

use super::State;
use crate::access::AccessRefusal;
use crate::cluster::{self, Actor, FeatureLevel};
use crate::lease::AvailabilityChange;
use crate::limits::{self, ANSWERED_MAX};
use crate::{
    Answer, Change, Command, NodeId, Outcome, Rejection, RequestKey, UnixMs, access, attachment,
    backup, copies, definition, device, disk, domain, failover, history, host, image, job,
    lifecycle, login, member, migration, network, notification, operation, policy, pool, replica,
    team, trash, vm, volume,
};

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
        // Build the audit entry and the events before the change, which may remove the item whose name they need.
        let entry = history::audit_entry(self, command);
        let mut events = history::events_of(self, command);
        let begun = operation::operations_begun_by(self, command);
        let mut outcome = self.execute(command);
        // Members with an earlier release store a refusal as a sentence, and all members must store the same outcome.
        if self.level < FeatureLevel::FIFTH {
            outcome = outcome.map_err(Rejection::into_released);
        }
        if let Some(entry) = entry {
            history::keep_entry(self, entry, &outcome);
        }
        operation::keep_added_image(self, &command.change, &outcome);
        if outcome.is_ok() {
            events.extend(operation::update_operations(self, command, begun));
            history::record_events(self, command, &events);
            notification::notify(self, &events, command.at);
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
            return cluster::init_cluster(self, *cluster, node, client, settings, at);
        }
        if self.cluster.is_none() {
            return Err(Rejection::NoCluster);
        }
        self.check_role(by, &command.change, at)?;
        self.check_level(&command.change)?;
        match &command.change {
            Change::InitCluster { cluster, .. } => Err(Rejection::ClusterExists(*cluster)),
            Change::ChangeSettings(settings) => cluster::change_settings(self, settings),
            Change::CreateToken(token) => cluster::create_token(self, token, at),
            Change::RevokeToken(id) => cluster::revoke_token(self, *id),
            Change::AdmitNode { node, token } => member::admit_node(self, node, token.as_ref(), at),
            Change::UpdateNode(node) => {
                check_reporter(by, node.id)?;
                member::update_node(self, node)
            }
            Change::RemoveNode { node, force } => {
                if *force {
                    failover::check_lease_ended(self, *node)?;
                }
                member::remove_node(self, *node, *force)
            }
            Change::GrantClient(client) => access::grant_client(self, client, at),
            Change::RevokeClient(key) => access::revoke_client(self, *key),
            Change::AddImage(image) => image::add_image(self, image, at),
            Change::DeleteImage(id) => image::delete_image(self, *id),
            Change::WantCopy { image, node } => image::want_copy(self, *image, *node),
            Change::ReportCopy {
                image,
                node,
                present,
            } => {
                check_reporter(by, *node)?;
                image::report_copy(self, *image, *node, *present)
            }
            Change::CreateVm {
                id,
                name,
                spec,
                start,
            } => definition::create_vm(self, *id, name, spec, *start, at),
            Change::StartVm(id) => lifecycle::start_vm(self, *id),
            Change::StopVm { id, timeout_ms } => lifecycle::stop_vm(self, *id, *timeout_ms),
            Change::RestartVm { id, timeout_ms } => lifecycle::restart_vm(self, *id, *timeout_ms),
            Change::DeleteVm(id) => lifecycle::delete_vm(self, *id, None),
            Change::PlaceVm { id, node, epoch } => self.place_vm(*id, *node, *epoch),
            Change::ReportVm { id, node, observed } => {
                check_reporter(by, *node)?;
                lifecycle::report_vm(self, *id, *node, observed, at)
            }
            Change::ForgetVm { id, node, epoch } => {
                check_reporter(by, *node)?;
                lifecycle::forget_vm(self, *id, *node, *epoch)
            }
            Change::Note(note) => history::note(self, by, note),
            Change::SetDocumentsSecret(secret) => cluster::set_documents_secret(self, *secret),
            Change::ReleaseCopy { image, node } => {
                check_reporter(by, *node)?;
                image::release_copy(self, *image, *node)
            }
            Change::Prefetch {
                image,
                node,
                reason,
            } => image::prefetch(self, *image, *node, reason, at),
            Change::EndPrefetch {
                image,
                node,
                is_refused,
            } => {
                if *is_refused {
                    check_reporter(by, *node)?;
                }
                image::end_prefetch(self, *image, *node, is_refused.then_some(at))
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
                member::recover(self, *node, lost, *after)
            }
            Change::RecordBoot {
                image,
                node,
                record,
            } => {
                check_reporter(by, *node)?;
                image::record_boot(self, *image, record)
            }
            Change::RaiseLevel { level } => member::raise_level(self, *level),
            Change::AddImageWithMode { image, mode } => {
                let answer = image::add_image(self, image, at)?;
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
            } => image::add_image_for(self, image, *mode, *architecture, at),
            Change::ChangeVm { id, change } => definition::change_vm(self, *id, change),
            Change::ReportGuest {
                id,
                node,
                run,
                report,
            } => {
                check_reporter(by, *node)?;
                vm::report_guest(self, *id, *node, *run, report)
            }
            Change::AddRecipient { name, recipient } => {
                notification::add_recipient(self, name, recipient)
            }
            Change::RemoveRecipient(name) => notification::remove_recipient(self, name),
            Change::ReportDelivery { name, number } => {
                notification::report_delivery(self, name, *number)
            }
            Change::ReportDisk {
                node,
                is_full,
                free_mib,
            } => {
                check_reporter(by, *node)?;
                notification::report_disk(self, *node, *is_full, *free_mib, at)
            }
            Change::DefineVm(command) => definition::define_vm_by(self, by, command, at),
            Change::DeleteVmAt { id, revision } => lifecycle::delete_vm(self, *id, Some(*revision)),
            Change::ReportVmDisk {
                disk,
                node,
                epoch,
                present,
            } => {
                check_reporter(by, *node)?;
                disk::report_vm_disk(self, *disk, *node, *epoch, *present)
            }
            Change::RotateLogins(secret) => login::rotate_logins(self, *secret),
            Change::ReportLogin {
                id,
                generation,
                is_exclusive,
            } => login::report_login(self, *id, *generation, *is_exclusive),
            Change::AddTarget { name, target } => backup::add_target(self, name, target),
            Change::RemoveTarget(name) => backup::remove_target(self, name),
            Change::LimitTarget { name, limit } => backup::limit_target(self, name, *limit),
            Change::AddJob { id, job } => job::add_job(self, *id, job, at),
            Change::DefineVmFrom {
                vm,
                job,
                source,
                volumes,
            } => operation::define_vm_from(self, vm, *job, source, volumes, at),
            Change::EndJob {
                id,
                node,
                job,
                result,
            } => {
                check_reporter(by, *node)?;
                operation::end_job(self, *id, *node, *job, result, at)
            }
            Change::DefineVolume { id, definition } => {
                volume::define_volume(self, *id, definition, at)
            }
            Change::DeleteVolume(id) => volume::delete_volume(self, *id),
            Change::SetReplicas { group, nodes } => replica::set_replicas(self, *group, nodes),
            Change::FailOver(failover) => failover::fail_over(self, failover),
            Change::ReportStorage { node, report } => {
                check_reporter(by, *node)?;
                replica::report_storage(self, *node, report)
            }
            Change::Availability(change) => {
                match change {
                    AvailabilityChange::Enforced { at, .. }
                    | AvailabilityChange::LeaveSync { at, .. } => check_reporter(by, at.node)?,
                    AvailabilityChange::EnterSync { attempt, .. } => {
                        check_reporter(by, attempt.at.node)?
                    }
                    AvailabilityChange::ReportWatchdog { node, .. } => check_reporter(by, *node)?,
                    _ => {}
                }
                failover::change_availability(self, change, at)
            }
            Change::Domain(name, change) => domain::change_domain(self, name, change, at),
            Change::Authority(suffix, change) => domain::change_authority(self, suffix, change),
            Change::DefineLan(lan) => network::define_lan(self, lan),
            Change::DeleteLan(name) => network::delete_lan(self, name),
            Change::LabelNode(node, change) => member::label_node(self, *node, change),
            Change::SetSubnet(subnet) => network::set_subnet(self, *subnet),
            Change::ReportNetworks { node, networks } => {
                check_reporter(by, *node)?;
                network::report_networks(self, *node, networks)
            }
            Change::ConnectClient { node, session } => {
                network::connect_client(self, by, *node, *session)
            }
            Change::Move(change) => migration::change_moves(self, change, by),
            Change::ReportHostName { node, name } => {
                check_reporter(by, *node)?;
                member::name_host(self, *node, name)
            }
            Change::ReportRun { id, node, report } => {
                check_reporter(by, *node)?;
                host::report_run(self, *id, *node, report)
            }
            Change::CancelJobs(id) => job::cancel_points(self, *id, None, at),
            Change::ReportHalt {
                id,
                node,
                observed,
                halt,
            } => {
                check_reporter(by, *node)?;
                let answer = lifecycle::report_vm(self, *id, *node, observed, at)?;
                self.halts.insert(*id, *halt);
                Ok(answer)
            }
            Change::Operation(id, change) => {
                operation::change_operation(self, *id, change, command)
            }
            Change::Policy(change) => policy::change_policy(self, by, change, at),
            Change::Attachment(id, change) => attachment::change_attachments(self, *id, change),
            Change::Pool(change) => pool::change_pools(self, by, change),
            Change::Device(change) => device::change_devices(self, by, change),
            Change::ReportStamp(node, report) => {
                check_reporter(by, *node)?;
                copies::report_stamp(self, *node, report)
            }
            Change::Team(change) => team::change_teams(self, change, at),
            Change::Trash(change) => trash::change_trash(self, change, at),
            Change::RecordAccess { node, .. } => check_reporter(by, *node).map(|()| Answer::Done),
        }
    }

    /// Checks that the actor may make this change. The node that accepted the command may not have known yet that the
    /// actor was removed or lost its role.
    fn check_role(&self, by: Actor, change: &Change, at: UnixMs) -> Result<(), Rejection> {
        let key = match by {
            Actor::Node(id) if self.nodes.contains_key(&id) => return Ok(()),
            Actor::Node(id) => {
                return Err(AccessRefusal::NotAMember { node: id }.into());
            }
            Actor::Client(key) => key,
        };
        let Some(required) = change.least_role() else {
            return Err(AccessRefusal::OnlyForNodes.into());
        };
        team::check_role_for(self, key, required, change, at)
    }
}

/// Rejects reports about `node` from any other actor.
pub(crate) fn check_reporter(by: Actor, node: NodeId) -> Result<(), Rejection> {
    if by == Actor::Node(node) {
        return Ok(());
    }
    Err(AccessRefusal::OnlyForThatNode { node }.into())
}

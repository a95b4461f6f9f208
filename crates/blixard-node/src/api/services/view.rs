//! State of the Raft group and of vms, combined from the replicated state, the leader's view and the reports of the
//! vms' nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_core::{
    ConfigFile, ConfigSource, DiskId, ErrorCode, GuestHalt, HEALTHY_WITHIN_MS, NodeId, NodeVerdict,
    Phase, PolicySetting, ProtectionGap, RunReport, State, UnixMs, Verdict, Vm, VmId, VmPhase,
    Volume,
};

use super::peer_client::{self, STATUS_TIMEOUT};
use crate::api::state::Server;
use crate::api::state::liveness::NodeContacts;
use crate::api::state::server::endpoint_of;
use blixard_api::{
    ConfigFileView, ConfinementView, InheritedView, LiveView, PrivilegesView, ProtectionView,
    TransferView, VmOptionsView, VmView, VolumeState, VolumeView,
};
use blixard_consensus::GroupView;
use blixard_runtime::clock;

/// Most nodes that are named one by one when none of them can run a vm. For more nodes, the refusals are counted by
/// category.
const NODES_NAMED_MAX: usize = 4;
/// Most pairs of an unplaced VM and a node that one list request examines to explain why VMs wait. Writes to the state
/// are blocked during that work.
const VERDICTS_MAX: usize = 100_000;

/// Raft group as the leader sees it or, when the leader cannot be queried, as this node does.
pub(crate) struct GroupStatus {
    pub(crate) group: GroupView,
    /// True if this is the leader's view.
    pub(crate) by_leader: bool,
    /// Nodes that respond to the leader. Without the leader's view, only this node.
    pub(crate) reachable: BTreeSet<NodeId>,
    /// Contact of the leader with the nodes. Without the leader's view, that of this node.
    pub(crate) contacts: NodeContacts,
}

impl GroupStatus {
    /// Returns the number of voters that answer the leader, or `None` without the leader's view.
    pub(crate) fn reachable_voters(&self) -> Option<usize> {
        if !self.by_leader {
            return None;
        }
        Some(self.group.voters.intersection(&self.reachable).count())
    }
}

impl Server {
    pub(crate) async fn group_status(&self) -> GroupStatus {
        let group = self.leader_view().await;
        if !group.is_leader() {
            // The last leader that this node knew of may be dead. A learner never starts an election, so it would name
            // a dead leader forever.
            let group = GroupView {
                leader: None,
                ..self.inner.raft.view()
            };
            let contacts = self.own_contacts().await;
            return GroupStatus {
                group,
                by_leader: false,
                reachable: BTreeSet::from([self.inner.me]),
                contacts,
            };
        }

        // A leader that has lost its majority does not know it at once, but it sees that the other nodes do not
        // respond.
        self.inner.raft.read(|state| {
            let members: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
            let reachable = group.heard_from(&members, u64::MAX, HEALTHY_WITHIN_MS);

            let mut silent = BTreeMap::new();
            for node in members.difference(&reachable) {
                let last_report = match group.silent_ms.get(node) {
                    // Whole seconds, so that a watched VM does not change with each poll.
                    Some(Some(silent_ms)) => {
                        UnixMs(clock::now().0.saturating_sub(*silent_ms) / 1000 * 1000)
                    }
                    // The node was lost before this leader was elected.
                    _ => self.inner.liveness.tracker().last_report(state, *node),
                };
                silent.insert(*node, last_report);
            }

            GroupStatus {
                group,
                by_leader: true,
                reachable,
                contacts: NodeContacts {
                    silent,
                    ..Default::default()
                },
            }
        })
    }

    /// Returns a vm from the replicated state alone, as the response to a change. Other nodes are not queried, because
    /// they may be unreachable.
    pub(crate) fn written_vm(&self, id: VmId) -> Option<VmView> {
        self.inner.raft.read(|state| {
            state
                .vms
                .get(&id)
                .map(|vm| single_view(state, vm, None, None))
        })
    }

    /// Returns a vm with the live state that its node reports.
    pub(crate) async fn vm_view(&self, id: VmId) -> Option<VmView> {
        let mut seen = self.group_status().await;
        let (mut view, files) = self.recorded_view(id, &seen, None)?;

        // Does not wait for a dead node.
        if view.unknown_since.is_none()
            && let Some(node) = view.node
            && let Some(live) = self.live_on(node, id, view.image_id).await
        {
            if let Some(running) = seen.contacts.answering.get_mut(&node) {
                // The live state is newer than the last probe. Only a running guest has an accelerator.
                let mut guests = BTreeSet::new();
                if live.accelerator.is_some() {
                    guests.insert(id);
                }
                *running = Some(Arc::new(guests));
            }
            (view, _) = self.recorded_view(id, &seen, live.run.as_ref())?;
            view.live = Some(live);
        }

        view.config_files = self.config_file_views(&files).await;
        if view.reason.is_none()
            && let Some(live) = &view.live
        {
            view.reason = match VmPhase::from_word(&view.phase) {
                Some(VmPhase::Preparing) if live.transfer.is_some() => {
                    Some("fetching the image".to_owned())
                }
                Some(VmPhase::Running) if live.lazy => {
                    Some("running while the image is fetched".to_owned())
                }
                _ => None,
            };
        }
        Some(view)
    }

    /// Returns a VM as the state records it, with its files. `run` is a newer report than that of the state.
    fn recorded_view(
        &self,
        id: VmId,
        seen: &GroupStatus,
        run: Option<&RunReport>,
    ) -> Option<(VmView, Vec<ConfigFile>)> {
        self.inner.raft.read(|state| {
            let vm = state.vms.get(&id)?;
            let waits = match vm.placement {
                Some(_) => None,
                None => Some(why_unplaced(&state.explain(vm, &seen.reachable), seen)),
            };
            let mut view = single_view(state, vm, Some(seen), waits);
            if run.is_some() {
                show_run(&mut view.options, state, vm, run);
            }
            Some((view, vm.config_files().to_vec()))
        })
    }

    /// Returns the files of a vm, and whether their values have changed since it was created.
    async fn config_file_views(&self, files: &[ConfigFile]) -> Vec<ConfigFileView> {
        let mut views = Vec::new();
        for ConfigFile { source, hash, .. } in files {
            let now = self
                .inner
                .documents
                .hash(&source.document, &source.key)
                .await
                .ok();
            views.push(ConfigFileView {
                source: source.clone(),
                changed: now.map(|now| now != Some(*hash)),
            });
        }
        views
    }

    /// Returns the live state of a VM, unless its node does not answer in time.
    async fn live_on(
        &self,
        node: NodeId,
        id: VmId,
        image: blixard_core::ImageId,
    ) -> Option<LiveView> {
        if node == self.inner.me {
            return Some(self.live(id, image).await);
        }
        let endpoint = endpoint_of(self, node).ok()?;
        tokio::time::timeout(STATUS_TIMEOUT, peer_client::live(self, endpoint, id, image))
            .await
            .ok()?
            .ok()
    }

    /// Returns the live state of a vm on this node.
    pub(crate) async fn live(&self, id: VmId, image: blixard_core::ImageId) -> LiveView {
        let live = self.inner.agent.live(id, image).await;
        let transfer = live.transfer.map(|status| TransferView {
            bytes_done: status.progress.bytes_done,
            bytes_total: status.progress.bytes_total,
            sources: status.progress.sources,
            failure: status.failure.map(|failure| failure.reason),
        });
        let mut view = LiveView {
            transfer,
            ..LiveView::default()
        };
        let Some(found) = live.found else { return view };
        view.last_exit = found.last_exit.map(|reason| reason.to_string());
        if let blixard_hypervisor::VmState::Running(running) = found.state {
            view.lazy = running.lazy;
            view.run = self.inner.agent.run_report(id).await;
            if running.pid != 0 {
                view.pid = Some(running.pid);
            }
            if !live.is_halted {
                view.accelerator = Some(running.accelerator.to_string());
            }
            view.confinement = Some(confinement_view(running.confinement));
        }
        view
    }
}

fn confinement_view(seen: blixard_hypervisor::Confinement) -> ConfinementView {
    let privileges = seen.privileges.map(|seen| PrivilegesView {
        user: seen.user,
        group: seen.group,
        groups: seen.groups,
        capabilities: seen.capabilities,
        no_new_privileges: seen.no_new_privileges,
        system_call_filter: seen.system_call_filter,
    });
    ConfinementView {
        privileges,
        shared_user: seen.shared_user,
        memory_mib: seen.limits.map(|limits| limits.memory_mib),
        processors: seen.limits.map(|limits| limits.processors),
        unlimited: seen.unlimited,
    }
}

/// Returns these vms, without the live state from their nodes.
pub(crate) fn vm_views(state: &State, seen: &GroupStatus, vms: &[&Vm]) -> Vec<VmView> {
    let is_any_waiting = vms.iter().any(|vm| vm.placement.is_none());
    let explained = if is_any_waiting {
        VERDICTS_MAX / state.nodes.len().max(1)
    } else {
        0
    };
    let explanations = state.explanations(&seen.reachable).take(explained);
    let mut reasons: BTreeMap<_, _> = explanations
        .map(|(vm, verdicts)| (vm.id, why_unplaced(&verdicts, seen)))
        .collect();
    let is_cut = reasons.len() == explained;

    let ids: BTreeSet<VmId> = vms.iter().map(|vm| vm.id).collect();
    let mut gaps = state.protection_gaps(|vm| ids.contains(&vm.id));
    let mut views = Vec::with_capacity(vms.len());
    for vm in vms {
        let mut waits = reasons.remove(&vm.id);
        // `VERDICTS_MAX` was reached before this VM was examined.
        if waits.is_none() && is_cut && vm.placement.is_none() {
            let advice = format!("see `blixard vm explain {}`", vm.name);
            waits = Some(WaitReason::passing(&advice));
        }
        let mut view = vm_view(state, vm, Some(seen), waits);
        if let Some(gap) = gaps.remove(&vm.id) {
            view.options.protection = Some(protection_view(gap, Some(seen)));
        }
        views.push(view);
    }
    views
}

fn single_view(
    state: &State,
    vm: &Vm,
    seen: Option<&GroupStatus>,
    waits: Option<WaitReason>,
) -> VmView {
    let mut view = vm_view(state, vm, seen, waits);
    if state.has_ha(vm) {
        let gap = state
            .protection_gaps(|other| other.id == vm.id)
            .remove(&vm.id);
        view.options.protection = gap.map(|gap| protection_view(gap, seen));
    }
    view
}

fn protection_view(gap: Option<ProtectionGap>, seen: Option<&GroupStatus>) -> ProtectionView {
    let lacks_leader = seen.is_some_and(|seen| !seen.by_leader);
    if gap.is_none() && lacks_leader {
        let gap = ProtectionGap::new("there is no leader", "bring back the lost voters");
        return Some(gap).into();
    }
    gap.into()
}

/// Explains the phase that a view shows for a VM. `phase` differs from the recorded phase during an outage.
fn reason_of_phase(
    state: &State,
    vm: &Vm,
    phase: VmPhase,
    waits: Option<WaitReason>,
) -> Option<String> {
    if let Some(protection) = state.availability.protections.get(&vm.id)
        && let Some(obstacle) = &protection.obstacle
    {
        return Some(format!("no failover: {obstacle}"));
    }
    if state.awaits_failover(vm) {
        return Some("its host was removed, and it waits for a failover".to_owned());
    }
    if phase == VmPhase::Pending {
        return waits.map(|waits| waits.text);
    }
    if phase != vm.phase() {
        let cause = if state.runs_under_lease(vm) {
            "a guest with HA pauses while its host reaches no majority"
        } else {
            "there is no leader to record the change"
        };
        return Some(format!("last recorded as {}; {cause}", vm.phase().word()));
    }
    match &vm.observed.as_ref()?.phase {
        Phase::Stopped { reason } => reason.clone(),
        Phase::Failed { reason, .. } => Some(reason.clone()),
        Phase::Preparing | Phase::Running | Phase::Stopping => None,
    }
}

/// Converts a vm of the replicated state. `waits` has the reason if the vm waits for a placement. With `seen`, the
/// result shows that the vm's node does not respond.
fn vm_view(
    state: &State,
    vm: &Vm,
    seen: Option<&GroupStatus>,
    waits: Option<WaitReason>,
) -> VmView {
    let phase = match seen {
        Some(seen) => seen.contacts.phase(vm),
        None => vm.phase(),
    };
    let is_recorded = phase == vm.phase();
    let observed = vm.observed.as_ref();

    let reason_code = match &waits {
        Some(waits) => waits.code,
        None => observed.and_then(|observed| observed.phase.error_code()),
    };
    let mut reason = reason_of_phase(state, vm, phase, waits);
    let unknown_since = seen.and_then(|seen| seen.contacts.unknown_since(vm));
    if unknown_since.is_some()
        && let Some(placement) = vm.placement
    {
        let silent = format!(
            "node {} does not answer; this is its last report",
            placement.node
        );
        reason = Some(match reason {
            Some(reason) => format!("{reason} ({silent})"),
            None => silent,
        });
    }

    // The observed details and the halt describe the recorded phase. They are left out when the view shows another
    // phase, which they would contradict.
    let (recorded, halt) = if is_recorded {
        (observed, state.halts.get(&vm.id))
    } else {
        (None, None)
    };
    let mut options = options_view(state, vm);
    if is_recorded && !state.awaits_failover(vm) {
        options.reason_code = reason_code;
    }
    // Without a majority, no node can report the pause that its lease has caused.
    options.is_paused = halt == Some(&GuestHalt::Paused)
        || vm.phase() == VmPhase::Running && !is_recorded && state.runs_under_lease(vm);
    // Suggests a manual recovery, except for a VM under a lease, which fails over by itself within seconds.
    if let Some(seen) = seen
        && seen.by_leader
        && !state.runs_under_lease(vm)
        && (unknown_since.is_some() || vm.phase() != VmPhase::Running)
    {
        options.recovery = state.way_to_recover(DiskId::of_vm(vm.id), &seen.reachable);
    }

    let definition = state.definition(vm);
    VmView {
        id: vm.id,
        name: vm.name.clone(),
        image: definition.image.clone(),
        image_id: vm.image(),
        vcpus: definition.vcpus,
        memory_mib: definition.memory.0,
        disk_mib: definition.disk_mib(),
        publish: definition.ports().copied().collect(),
        restart: definition.restart,
        node: vm.placement.map(|placement| placement.node),
        epoch: vm.epoch,
        desired: vm.desired,
        phase: phase.word().to_owned(),
        unknown_since,
        observed_run: observed.map_or(0, |observed| observed.run),
        reason,
        retrying: halt != Some(&GuestHalt::Failed)
            && recorded.is_some_and(|observed| {
                matches!(observed.phase, Phase::Failed { retrying: true, .. })
            }),
        restarts: observed.map_or(0, |observed| observed.restarts),
        since: recorded.map(|observed| observed.since),
        created_at: vm.created_at,
        config_files: definition
            .first_boot
            .files
            .iter()
            .map(unchecked_file)
            .collect(),
        live: None,
        options,
        guest: state.guests.get(&vm.id).cloned(),
    }
}

fn options_view(state: &State, vm: &Vm) -> VmOptionsView {
    let definition = state.definition(vm);
    let mut view = VmOptionsView::default();
    view.boot_mode = state.boot_mode(vm);
    let manifest = state.images.get(&vm.image()).map(|image| &image.manifest);
    view.screen = definition.screen || matches!(manifest, Some(blixard_core::Manifest::Disk(_)));
    if let Some(resize) = state.pending_resize(vm) {
        let reported = state.guests.get(&vm.id).and_then(|guest| guest.size);
        let present = reported.unwrap_or(resize.from);
        if present != resize.to {
            view.size_until_restart = Some(present);
        }
    }
    view.labels = definition.labels.clone();
    view.description = definition.description.clone();

    let run = match vm.phase() {
        VmPhase::Running => state.runs.reports.get(&vm.id),
        _ => None,
    };
    show_run(&mut view, state, vm, run);
    view.health = run.and_then(|run| run.health);
    view.lans = definition
        .lan_cards()
        .map(|(name, card)| blixard_api::LanCardView::new(vm.id, name, card))
        .collect();

    view.moving_to = state.moves.active.get(&vm.id).map(|migration| migration.to);
    view.is_suspended = state.moves.suspended.contains_key(&vm.id);

    let points = state.points_of(vm.id);
    view.snapshots = points.snapshots.len();
    view.jobs = points.jobs.iter().map(|job| job.task.to_string()).collect();
    view.last_backup = points.last_backup.clone();
    view.backup_failure = points.backup_failure.clone();
    view.retention_failure = points.retention_failure.clone();
    view.last_verification = points.last_verification.clone();
    view.backup_obstacle = state.backup_obstacle(vm);
    if view.backup_obstacle.is_none() {
        view.next_backup_at = state.next_backup_at(vm);
    }

    view.snapshot_obstacle = state.snapshot_obstacle(vm);
    if let Some(attachments) = state.attachments_of(vm.id) {
        view.attachments = attachments.points.iter().map(|point| point.id).collect();
    }
    view.inherited = inherited_settings(state, vm);
    view.pool = blixard_api::DiskPoolView::of(state, DiskId::of_vm(vm.id));
    for name in &definition.hardware.devices {
        let device = vm.placement.and_then(|at| state.devices.get(at.node, name));
        let problem = device.and_then(|device| device.problem.clone());
        view.devices
            .push(blixard_api::VmDeviceView::new(name.clone(), problem));
    }

    view.mac = Some(blixard_agent::agent::main_mac(vm.id, &definition).to_string());
    view.volumes = state
        .volumes_of(vm.id)
        .map(|volume| volume_view(state, volume))
        .collect();
    match state.disk_group(DiskId::of_vm(vm.id)) {
        Some(group) => {
            view.replicas_wanted = group.replicas;
            view.replicas = state
                .replicas_of(&group)
                .into_iter()
                .map(Into::into)
                .collect();
        }
        None if state.is_stateless(vm) => view.replicas_wanted = state.replicas_chosen(vm),
        None => view.replicas_wanted = state.replicas_wanted(vm),
    }
    view
}

fn inherited_settings(state: &State, vm: &Vm) -> Vec<InheritedView> {
    let definition = state.definition(vm);
    let kept = state.policies.kept_replicas(vm.id);
    let mut views = Vec::new();
    for setting in PolicySetting::ALL {
        if setting == PolicySetting::Replicas && kept > 0 {
            views.push(InheritedView::new(setting, kept.to_string(), None));
        } else if let Some(policy) = state.policies.source(&definition, setting)
            && let Some(value) = policy.value_of(setting)
        {
            views.push(InheritedView::new(
                setting,
                value,
                Some(policy.name.clone()),
            ));
        }
    }
    views
}

/// Sets the parts of a view that depend on what the running guest has got from its host.
fn show_run(view: &mut VmOptionsView, state: &State, vm: &Vm, run: Option<&RunReport>) {
    let definition = state.definition(vm);
    let card = definition.card();
    view.is_emulated = run.is_some_and(|run| run.is_emulated);
    view.lacks_private_network = card.is_private() && run.is_some_and(|run| run.has_user_network);
    view.network = match state.network.address(vm.id) {
        Some(address) if card.is_private() && !view.lacks_private_network => {
            Some(blixard_api::PrivateCardView::new(address, card))
        }
        _ => None,
    };
}

pub(crate) fn volume_view(state: &State, (id, volume): (DiskId, &Volume)) -> VolumeView {
    let mut view = VolumeView::new(id, &volume.definition, volume.created_at);
    let vm = volume.vm.and_then(|vm| state.vms.get(&vm));
    view.serial = volume.serial.clone();
    view.node = volume.node;
    view.pool = blixard_api::DiskPoolView::of(state, id);
    view.vm = vm.map(|vm| vm.name.clone());
    let replicas = state
        .storage
        .replicas
        .get(&id)
        .into_iter()
        .flatten()
        .map(|(node, replica)| (*node, *replica));
    view.copies = replicas
        .filter(|(node, replica)| replica.is_wanted() && Some(*node) != volume.node)
        .map(Into::into)
        .collect();

    view.state = match vm {
        _ if volume.is_made && volume.node.is_none() => VolumeState::Lost,
        None => VolumeState::Detached,
        Some(_) if state.is_detaching(volume) => VolumeState::Detaching,
        Some(vm) if state.ready_volumes(vm.id).any(|(ready, _)| ready == id) => {
            VolumeState::Attached
        }
        Some(_)
            if state
                .disk_group(id)
                .is_some_and(|group| group.destination.is_some()) =>
        {
            VolumeState::Moving
        }
        Some(_) => VolumeState::Attaching,
    };
    view
}

/// File whose current value was not checked.
fn unchecked_file(source: &ConfigSource) -> ConfigFileView {
    ConfigFileView {
        source: source.clone(),
        changed: None,
    }
}

/// Reason why a VM has no node.
struct WaitReason {
    text: String,
    code: Option<ErrorCode>,
}

impl WaitReason {
    /// Creates a reason that is expected to be temporary, and so has no error code.
    fn passing(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            code: None,
        }
    }
}

fn why_unplaced(verdicts: &[NodeVerdict], seen: &GroupStatus) -> WaitReason {
    if !seen.by_leader {
        return WaitReason::passing("there is no leader to place it");
    }

    if verdicts.iter().any(may_fit) {
        return WaitReason::passing("about to be placed");
    }
    WaitReason {
        text: refusals_text(verdicts),
        code: Some(ErrorCode::DoesNotFit),
    }
}

/// Returns true if a node fits a VM now, or will fit without any action of a user.
fn may_fit(node: &NodeVerdict) -> bool {
    match &node.verdict {
        Verdict::Refused(reason) => reason.is_passing(),
        _ => true,
    }
}

fn refusals_text(verdicts: &[NodeVerdict]) -> String {
    if verdicts.len() <= NODES_NAMED_MAX {
        let words = verdicts
            .iter()
            .map(|verdict| format!("node {}: {}", verdict.node, verdict.verdict));
        return format!(
            "no node can run it: {}",
            words.collect::<Vec<_>>().join("; ")
        );
    }
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for verdict in verdicts {
        if let Verdict::Refused(reason) = &verdict.verdict {
            *kinds.entry(reason.kind()).or_default() += 1;
        }
    }
    let mut kinds: Vec<_> = kinds.into_iter().collect();
    kinds.sort_by_key(|(kind, count)| (std::cmp::Reverse(*count), kind.clone()));
    let words = kinds
        .iter()
        .map(|(kind, count)| format!("{kind} ({count})"));
    format!(
        "none of {} hosts can run it: {}",
        verdicts.len(),
        words.collect::<Vec<_>>().join("; ")
    )
}

/// Describes how many more voters may fail before writes stop.
pub(crate) fn margin(voters: usize, reachable: Option<usize>, changing: bool) -> String {
    let majority = voters / 2 + 1;
    let Some(reachable) = reachable else {
        return format!(
            "no leader: nothing can be written until {majority} of the {voters} voters reach each other"
        );
    };
    let seen = format!("{reachable} of {voters} voters reachable");
    if changing {
        // A majority of the previous voters may be needed as well, so the margin is unknown.
        return format!("{seen}: the set of voters is changing");
    }
    match reachable.checked_sub(majority) {
        None => format!("{seen}: nothing can be written until {majority} are"),
        Some(0) if voters == 1 => format!("{seen}: its loss stops writes"),
        Some(0) => format!("{seen}: one more loss stops writes"),
        Some(1) => format!("{seen}: one loss is tolerated"),
        Some(spare) => format!("{seen}: {spare} losses are tolerated"),
    }
}

#[cfg(test)]
mod tests {
    use super::margin;

    #[test]
    fn the_margin_counts_the_voters_that_may_still_fail() {
        assert_eq!(
            margin(3, Some(2), false),
            "2 of 3 voters reachable: one more loss stops writes"
        );
        assert_eq!(
            margin(3, Some(3), false),
            "3 of 3 voters reachable: one loss is tolerated"
        );
        assert_eq!(
            margin(5, Some(5), false),
            "5 of 5 voters reachable: 2 losses are tolerated"
        );
        assert_eq!(
            margin(1, Some(1), false),
            "1 of 1 voters reachable: its loss stops writes"
        );
        assert_eq!(
            margin(3, Some(1), false),
            "1 of 3 voters reachable: nothing can be written until 2 are"
        );
        assert_eq!(
            margin(3, None, false),
            "no leader: nothing can be written until 2 of the 3 voters reach each other"
        );
        assert_eq!(
            margin(3, Some(3), true),
            "3 of 3 voters reachable: the set of voters is changing"
        );
    }
}

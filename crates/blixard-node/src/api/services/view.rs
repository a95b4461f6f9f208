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
/// Most pairs of a waiting VM and a node that a list examines. Writes wait meanwhile.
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

            let last_report = |node: NodeId| match group.silent_ms.get(&node) {
                // Whole seconds, so that a watched VM does not change with each look.
                Some(Some(silent_ms)) => {
                    UnixMs(clock::now().0.saturating_sub(*silent_ms) / 1000 * 1000)
                }
                // The node was lost before this leader was elected.
                _ => self.inner.liveness.tracker().last_report(state, node),
            };
            let silent = members
                .difference(&reachable)
                .map(|node| (*node, last_report(*node)))
                .collect();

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
        let read = |seen: &GroupStatus, run: Option<&RunReport>| {
            self.inner.raft.read(|state| {
                let vm = state.vms.get(&id)?;
                let waits = vm
                    .placement
                    .is_none()
                    .then(|| why_unplaced(&state.explain(vm, &seen.reachable), seen));
                let mut view = single_view(state, vm, Some(seen), waits);
                if run.is_some() {
                    show_run(&mut view.options, state, vm, run);
                }
                Some((view, vm.config_files().to_vec()))
            })
        };
        let mut seen = self.group_status().await;
        let (mut view, files) = read(&seen, None)?;

        // Does not wait for a dead node.
        if let Some(node) = view.node.filter(|_| view.unknown_since.is_none())
            && let Some(live) = self.live_on(node, id, view.image_id).await
        {
            if let Some(running) = seen.contacts.answering.get_mut(&node) {
                // The live state is newer than the last probe. Only a running guest has an accelerator.
                *running = Some(Arc::new(live.accelerator.iter().map(|_| id).collect()));
            }
            (view, _) = read(&seen, live.run.as_ref())?;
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
            view.pid = Some(running.pid).filter(|pid| *pid != 0);
            view.accelerator = (!live.is_halted).then(|| running.accelerator.to_string());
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
    let view = |vm: &&Vm| {
        let later = || {
            (is_cut && vm.placement.is_none())
                .then(|| WaitReason::passing(&format!("see `blixard vm explain {}`", vm.name)))
        };
        let mut view = vm_view(state, vm, Some(seen), reasons.remove(&vm.id).or_else(later));
        view.options.protection = gaps
            .remove(&vm.id)
            .map(|gap| protection_view(gap, Some(seen)));
        view
    };
    vms.iter().map(view).collect()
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
    let no_leader = || ProtectionGap::new("there is no leader", "bring back the lost voters");
    gap.or_else(|| seen.filter(|seen| !seen.by_leader).map(|_| no_leader()))
        .into()
}

/// Converts a vm of the replicated state. `waits` has the reason if the vm waits for a placement. With `seen`, the
/// result shows that the vm's node does not respond.
fn vm_view(
    state: &State,
    vm: &Vm,
    seen: Option<&GroupStatus>,
    waits: Option<WaitReason>,
) -> VmView {
    let phase = seen.map_or(vm.phase(), |seen| seen.contacts.phase(vm));
    let is_recorded = phase == vm.phase();
    let observed = vm.observed.as_ref();

    let reason_code = match &waits {
        Some(waits) => waits.code,
        None => observed.and_then(|observed| observed.phase.error_code()),
    };
    let mut reason = match observed.map(|observed| &observed.phase) {
        _ if state.awaits_failover(vm) => {
            Some("its node was removed, and it waits for a failover".to_owned())
        }
        _ if phase == VmPhase::Pending => waits.map(|waits| waits.text),
        _ if !is_recorded && state.runs_under_lease(vm) => Some(format!(
            "last recorded as {}; a guest with HA pauses while its node reaches no majority",
            vm.phase().word()
        )),
        _ if !is_recorded => Some(format!(
            "last recorded as {}; there is no leader to record the change",
            vm.phase().word()
        )),
        Some(Phase::Stopped { reason }) => reason.clone(),
        Some(Phase::Failed { reason, .. }) => Some(reason.clone()),
        Some(Phase::Preparing | Phase::Running | Phase::Stopping) | None => None,
    };
    if let Some(obstacle) = state
        .availability
        .protections
        .get(&vm.id)
        .and_then(|it| it.obstacle.as_ref())
    {
        reason = Some(format!("no failover: {obstacle}"));
    }
    let unknown_since = seen.and_then(|seen| seen.contacts.unknown_since(vm));
    if let Some(placement) = vm.placement.filter(|_| unknown_since.is_some()) {
        let silent = format!(
            "node {} does not answer; this is its last report",
            placement.node
        );
        reason = Some(reason.map_or(silent.clone(), |reason| format!("{reason} ({silent})")));
    }

    let recorded = observed.filter(|_| is_recorded);
    let halt = state.halts.get(&vm.id).filter(|_| is_recorded);
    let mut options = options_view(state, vm);
    options.reason_code = reason_code.filter(|_| is_recorded && !state.awaits_failover(vm));
    // Without a majority, no node can report the pause that its lease has caused.
    options.is_paused = halt == Some(&GuestHalt::Paused)
        || vm.phase() == VmPhase::Running && !is_recorded && state.runs_under_lease(vm);
    // A protected VM fails over by itself within seconds.
    if let Some(seen) = seen.filter(|seen| seen.by_leader && !state.runs_under_lease(vm))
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
            && recorded.is_some_and(|it| matches!(it.phase, Phase::Failed { retrying: true, .. })),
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
    let reported = state.guests.get(&vm.id).and_then(|guest| guest.size);
    view.size_until_restart = state
        .pending_resize(vm)
        .and_then(|resize| Some(reported.unwrap_or(resize.from)).filter(|size| *size != resize.to));
    view.labels = definition.labels.clone();
    view.description = definition.description.clone();

    let run = state
        .runs
        .reports
        .get(&vm.id)
        .filter(|_| vm.phase() == VmPhase::Running);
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
        view.attachments = attachments.points.iter().map(|it| it.id).collect();
    }
    view.inherited = inherited_settings(state, vm);
    view.pool = blixard_api::DiskPoolView::of(state, DiskId::of_vm(vm.id));
    for name in &definition.hardware.devices {
        let device = vm.placement.and_then(|at| state.devices.get(at.node, name));
        let problem = device.and_then(|it| it.problem.clone());
        view.devices
            .push(blixard_api::VmDeviceView::new(name.clone(), problem));
    }

    view.mac = Some(blixard_agent::agent::main_mac(vm.id, &definition).to_string());
    view.volumes = state
        .volumes_of(vm.id)
        .map(|volume| volume_view(state, volume))
        .collect();
    let group = state.disk_group(DiskId::of_vm(vm.id));
    view.replicas_wanted = group.as_ref().map_or(
        if state.is_stateless(vm) {
            state.replicas_chosen(vm)
        } else {
            state.replicas_wanted(vm)
        },
        |group| group.replicas,
    );
    view.replicas = group
        .iter()
        .flat_map(|group| state.replicas_of(group))
        .map(Into::into)
        .collect();
    view
}

fn inherited_settings(state: &State, vm: &Vm) -> Vec<InheritedView> {
    let definition = state.definition(vm);
    let kept = state.policies.kept_replicas(vm.id);
    let inherited = |setting| {
        if setting == PolicySetting::Replicas && kept > 0 {
            return Some(InheritedView::new(setting, kept.to_string(), None));
        }
        let policy = state.policies.source(&definition, setting)?;
        let value = policy.value_of(setting)?;
        Some(InheritedView::new(
            setting,
            value,
            Some(policy.name.clone()),
        ))
    };
    Vec::from_iter(PolicySetting::ALL.into_iter().filter_map(inherited))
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
        .filter(|(node, it)| it.is_wanted() && Some(*node) != volume.node)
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
    let may_fit = |node: &NodeVerdict| match &node.verdict {
        Verdict::Refused(reason) => reason.is_passing(),
        _ => true,
    };
    if verdicts.iter().any(may_fit) {
        return WaitReason::passing("about to be placed");
    }
    WaitReason {
        text: refusals_text(verdicts),
        code: Some(ErrorCode::DoesNotFit),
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
        "none of {} nodes can run it: {}",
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

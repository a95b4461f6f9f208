//! Hosts with their files and guests, and the work that their nodes and the leader do as the product decides.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::steps::NodeStep;
use blixard_core::{
    AgentStep, AvailabilityChange, Change, CopyAge, DiskGroup, DiskId, GuardRequest, Halted,
    HolderId, LocalImage, LocalView, LocalVm, LocalVmState, MigrationChange, MigrationStep, NodeId,
    Note, PointId, ReplicaAnswer, UnixMs, VmId, reconcile,
};

use super::World;
use super::clocks::Clock;
use super::files::{File, Trashed};
use super::pools::PoolImage;
use super::stamps::OldDisk;
use super::streams::Stream;

pub(super) const HOLDER: HolderId = HolderId([1; 16]);
/// Rounds after which the cluster has finished any work.
const ROUNDS_MAX: usize = 40;

#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Host {
    pub(super) is_dead: bool,
    pub(super) is_full: bool,
    pub(super) has_failed_pool: bool,
    /// True while its reports of stamps are on their way.
    pub(super) has_late_reports: bool,
    pub(super) clock: Clock,
    pub(super) pool_image: PoolImage,
    /// VMs whose last guest has not ended in order.
    pub(super) crashed: BTreeSet<VmId>,
    pub(super) begun_salvages: BTreeSet<PointId>,
    pub(super) vms: BTreeMap<VmId, LocalVm>,
    halted: BTreeMap<VmId, Halted>,
    /// Volumes that each running guest has open.
    pub(super) plugged: BTreeMap<VmId, BTreeSet<DiskId>>,
    pub(super) streams: BTreeMap<VmId, Stream>,
    pub(super) memories: BTreeSet<VmId>,
    /// Own disks of VMs, and volumes.
    pub(super) disks: BTreeMap<DiskId, File>,
    pub(super) replicas: BTreeMap<DiskId, File>,
    pub(super) trash: BTreeMap<PointId, Trashed>,
}

pub(super) fn is_running(vm: &LocalVm) -> bool {
    matches!(vm.state, LocalVmState::Running { .. })
}

fn exited(is_requested: bool, at: UnixMs) -> LocalVmState {
    LocalVmState::Exited {
        clean: true,
        requested: is_requested,
        reason: "it has ended".to_owned(),
        at,
        ran_ms: 0,
    }
}

pub(super) fn ids_of(group: &DiskGroup) -> Vec<DiskId> {
    group.disks.iter().map(|disk| disk.id).collect()
}

impl Host {
    /// Returns the answer of its node to the question for its copies.
    pub(super) fn intact_copies(&self) -> BTreeSet<DiskId> {
        let replicas = self.replicas.iter().filter(|(_, file)| {
            self.is_in_failed_pool(file)
                || file.replica().is_some()
                || file.stamps.has_lost_its_stamp()
        });
        let in_use = self.disks.keys().chain(replicas.map(|(disk, _)| disk));
        let trashed = self.trash.values().map(|entry| entry.disk);
        in_use.copied().chain(trashed).collect()
    }

    pub(super) fn end_guest(&mut self, vm: VmId, is_requested: bool, at: UnixMs) {
        if let Some(found) = self.vms.get_mut(&vm).filter(|found| is_running(found)) {
            found.state = exited(is_requested, at);
        }
        self.halted.remove(&vm);
        self.plugged.remove(&vm);
        self.streams.remove(&vm);
    }

    /// Ends a guest that cannot shut down. The hypervisor loses its records of changes.
    pub(super) fn crash_guest(&mut self, vm: VmId, is_requested: bool, at: UnixMs) {
        if self.vms.get(&vm).is_some_and(is_running) {
            self.crashed.insert(vm);
            let volumes = self.plugged.remove(&vm).into_iter().flatten();
            for disk in volumes.chain([DiskId::of_vm(vm)]) {
                self.disks.entry(disk).and_modify(|file| file.marks.clear());
            }
        }
        self.end_guest(vm, is_requested, at);
    }
}

impl World {
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.hosts.get(&node).is_some_and(|host| !host.is_dead)
    }

    pub(super) fn up_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.hosts.keys().copied();
        nodes.filter(|node| self.is_up(*node)).collect()
    }

    pub(super) fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).unwrap()
    }

    pub(super) fn own_file(&mut self, node: NodeId, disk: DiskId) -> &mut File {
        self.host(node).disks.get_mut(&disk).unwrap()
    }

    pub(super) fn leader(&self) -> NodeId {
        let mut nodes = self.hosts.keys().copied();
        nodes.find(|node| self.is_up(*node)).unwrap()
    }

    pub(super) fn change_host(&mut self, node: NodeId, change: impl FnOnce(&mut Host)) {
        self.hosts.get_mut(&node).map(change);
    }

    /// Cuts the power of a host. The majority stays, as with witnesses.
    pub(super) fn kill(&mut self, node: NodeId) {
        if self.up_nodes().iter().all(|other| *other == node) {
            return;
        }
        self.has_long_silence = false;
        if !self.is_up(node) {
            return;
        }
        let died_ms = self.tick();
        let now = self.time_on(node);
        let host = self.host(node);
        host.is_dead = true;
        host.clock.died_ms = died_ms;
        for vm in Vec::from_iter(host.vms.keys().copied()) {
            host.crash_guest(vm, true, now);
        }
    }

    pub(super) fn end_guest(&mut self, vm: VmId) {
        self.tick();
        for node in self.up_nodes() {
            let now = self.time_on(node);
            self.host(node).end_guest(vm, false, now);
        }
    }

    pub(super) fn print_panic(&mut self, vm: VmId) {
        for host in self.hosts.values_mut() {
            if host.vms.get(&vm).is_some_and(is_running) {
                let halted = Halted::new("the guest's kernel panicked".to_owned(), false);
                host.halted.insert(vm, halted);
            }
        }
    }

    /// Lets all work run until only the writes of guests change something.
    pub(super) fn settle(&mut self) {
        let mut quiet_rounds = 0;
        for _ in 0..ROUNDS_MAX {
            let changes = self.changes;
            self.lead();
            for node in self.up_nodes() {
                self.work(node);
            }
            if self.changes != changes {
                self.check_claims();
            }
            quiet_rounds = if self.changes == changes {
                quiet_rounds + 1
            } else {
                0
            };
            if quiet_rounds == 2 {
                return;
            }
        }
        self.oracle
            .report("work without an end", format!("{:?}", self.state.storage));
    }

    /// Takes one round of the leader's decisions.
    pub(super) fn lead(&mut self) {
        let up = self.up_nodes();
        let leader = *up.first().unwrap();
        let members: BTreeSet<NodeId> = self.hosts.keys().copied().collect();
        let now = self.time_on(leader);

        let mut changes = Vec::new();
        if self.state.history.voters.is_empty() {
            changes.push(Change::Note(Note::Voters(members.clone())));
        }
        for node in &members {
            match (up.contains(node), self.state.history.lost.contains(node)) {
                (true, true) => changes.push(Change::Note(Note::Back(*node))),
                (false, false) => changes.push(Change::Note(Note::Lost(*node))),
                _ => {}
            }
        }
        for (node, lease) in &self.state.availability.leases {
            let is_due = if up.contains(node) {
                lease.holder.is_none()
            } else {
                lease.fenced_at.is_none()
            };
            if is_due {
                changes.push(Change::Availability(AvailabilityChange::SetHolder {
                    node: *node,
                    epoch: lease.epoch,
                    holder: up.contains(node).then_some(HOLDER),
                    length_ms: lease.length_ms,
                }));
            }
        }
        for (id, node, epoch) in self.state.schedule(&up) {
            changes.push(Change::PlaceVm { id, node, epoch });
        }
        let protections = self.state.plan_protections(3);
        changes.extend(protections.into_iter().map(Change::Availability));
        let present = if self.has_long_silence { &up } else { &members };
        for (group, nodes) in self.state.plan_replicas(present, &up) {
            changes.push(Change::SetReplicas { group, nodes });
        }
        changes.extend(self.state.plan_drains(&up, now));
        for change in changes {
            self.propose(leader, change);
        }

        self.move_protected_vms(leader, &up);
        if self.has_long_silence {
            self.evict_from_failed_pools(leader, &up);
        }
    }

    /// Describes the replica of a VM, as the leader learns from its node.
    fn copy_age(&self, vm: VmId, node: NodeId) -> Option<CopyAge> {
        let group = self.state.group_for_failover(DiskId::of_vm(vm))?;
        let info = self.point_on(node, &group)?;
        if self.is_release_4 {
            let age_ms = self
                .time_on(node)
                .since_ms(info.asked_at.unwrap_or(info.at));
            return Some(CopyAge::new(info.at, age_ms));
        }

        let ReplicaAnswer::Complete(point) = self.replica_answer(node, &group) else {
            return None;
        };
        let age_ms = info.age_ms(self.uptime_of(node));
        let mut age = self.state.copy_age(vm, &point, age_ms);
        let fenced_at_ms = self.fences.get(&group.node?);
        age.fenced_ms = Some(fenced_at_ms.map_or(0, |at_ms| self.now_ms - at_ms));
        Some(age)
    }

    fn move_protected_vms(&mut self, leader: NodeId, up: &BTreeSet<NodeId>) {
        let fenced = self.state.fenced_nodes();
        self.fences.retain(|node, _| fenced.contains(node));
        for node in &fenced {
            self.fences.entry(*node).or_insert(self.now_ms);
        }

        let now = self.time_on(leader);
        let copy = |vm, node| self.copy_age(vm, node);
        for planned in self.state.plan_moves(&fenced, up, now, copy) {
            if planned.to.is_ok() {
                self.propose_step_of_failover(leader, AvailabilityChange::of_move(planned, now));
            }
        }
    }

    fn evict_from_failed_pools(&mut self, leader: NodeId, up: &BTreeSet<NodeId>) {
        let due = self.state.vms.keys().copied().collect();
        let now = self.time_on(leader);
        let copy = |vm, node| self.copy_age(vm, node);
        for change in self.state.plan_evictions(&due, up, now, copy) {
            // The reason names the age of a replica, and so would change without an end.
            if !matches!(change, AvailabilityChange::Strand { .. }) {
                self.propose_step_of_failover(leader, change);
            }
        }
    }

    fn propose_step_of_failover(&mut self, leader: NodeId, change: AvailabilityChange) {
        let moved = match change {
            AvailabilityChange::MoveVm { vm, to, .. }
            | AvailabilityChange::MoveInSync { vm, to, .. } => {
                let group = self.state.group_for_failover(DiskId::of_vm(vm));
                Some((group.unwrap(), to.node))
            }
            _ => None,
        };
        if self.propose(leader, Change::Availability(change))
            && let Some((group, to)) = moved
        {
            self.check_max_loss(&group, to);
            self.expect_failover(&group, to);
        }
    }

    /// Takes one round of a node's work.
    pub(super) fn work(&mut self, node: NodeId) {
        if !self.is_up(node) {
            return;
        }
        self.relocate(node);
        self.run_agent(node);
        self.run_guests(node);
        self.run_jobs(node);
        self.discard_strays(node);
        for (vm, migration) in self.state.moves.active.clone() {
            if migration.to == node {
                self.take_move_step(vm, migration);
            } else if migration.from.node == node && !self.is_up(migration.to) {
                let cancel = MigrationStep::Cancel("its new node does not answer".to_owned());
                self.propose(
                    node,
                    Change::Move(MigrationChange::Step(vm, migration.id, cancel)),
                );
            }
        }
        for task in self.state.steps_of(node) {
            match task {
                // An earlier task may have ended this one.
                NodeStep::Disk(disk_step) if self.state.disk_steps(node).contains(&disk_step) => {
                    self.carry_out(node, disk_step);
                }
                NodeStep::Stamp(disk) if self.state.is_stamp_due(disk, node) => {
                    self.update_stamp(node, disk);
                }
                _ => {}
            }
        }
        self.report_pools(node);
    }

    pub(super) fn run_agent(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let mut vms = host.vms.clone();
        for (vm, found) in &mut vms {
            // A restart policy would repeat the launch on an old disk without an end.
            let mut disks = self.state.disks_of_guest(*vm).into_iter();
            if matches!(found.state, LocalVmState::LaunchFailed { .. })
                && disks.any(|disk| self.state.is_outdated(disk))
            {
                found.for_ms = 0;
            }
        }
        let images = self.state.images.keys();
        let view = LocalView {
            vms,
            images: images.map(|id| (*id, LocalImage::Complete)).collect(),
            halted: host.halted.clone(),
            disks: host.disks.keys().copied().collect(),
            holder: Some(HOLDER),
            ..LocalView::default()
        };
        self.tick();
        let now = self.time_on(node);
        for action in reconcile(node, &self.state, &view, now).actions {
            // The agent refuses such a launch, and repeats it without an end.
            if matches!(action, AgentStep::Launch { vm, .. } if self.needs_failed_pool(node, vm)) {
                continue;
            }
            self.changes += 1;
            match action {
                AgentStep::Launch {
                    vm,
                    epoch,
                    run,
                    restarts,
                } => self.launch(node, vm, (epoch, run, restarts)),
                AgentStep::Stop { vm, .. } => {
                    let run = self.hosts[&node].vms[&vm].run;
                    let suspended_run = self.state.moves.suspended.get(&vm);
                    if suspended_run.is_some_and(|suspended| *suspended >= run) {
                        self.host(node).memories.insert(vm);
                        self.oracle.memories.insert(vm, node);
                    }
                    self.host(node).end_guest(vm, true, now);
                }
                AgentStep::Kill { vm } => self.host(node).end_guest(vm, true, now),
                AgentStep::Remove { vm } => {
                    self.host(node).vms.remove(&vm);
                    let file = self.host(node).disks.remove(&DiskId::of_vm(vm));
                    self.discard(node, DiskId::of_vm(vm), file, false);
                }
                AgentStep::Propose(change) => {
                    if let Change::ReportVmDisk { disk, .. } = change {
                        self.oracle.shown_disks.insert(disk);
                    }
                    self.propose(node, change);
                }
                other => panic!("{other:?} is not modelled"),
            }
        }

        for (vm, order) in self.state.guard_orders(node) {
            if let GuardRequest::Enforce(at, number) = order
                && self.hosts[&node].vms.get(&vm).is_some_and(is_running)
            {
                let change = AvailabilityChange::Enforced { vm, at, number };
                self.propose(node, Change::Availability(change));
            }
        }
    }

    fn launch(&mut self, node: NodeId, vm: VmId, (epoch, run, restarts): (u64, u64, u32)) {
        if self.state.has_to_leave_sync(vm) && !self.leave_sync(node, vm) {
            // The agent repeats the launch until its node has a lease again, which is no progress.
            self.changes -= 1;
            return;
        }
        let disk = DiskId::of_vm(vm);
        let now = self.time_on(node);
        let has_disk = self.hosts[&node].disks.contains_key(&disk);
        let host = &self.hosts[&node];
        let can_create = !self.state.is_disk_made(vm) && self.place_for(node, disk).is_some();
        let mut volumes = self.state.ready_volumes(vm);
        let has_volumes = volumes.all(|(id, _)| host.can_read_disk(id));
        drop(volumes);
        let state = if has_volumes && (host.can_read_disk(disk) || !has_disk && can_create) {
            match self.open_stamps(node, vm, &self.state.disks_of_guest(vm)) {
                Ok(true) => LocalVmState::Running {
                    stopping: false,
                    since: now,
                },
                Ok(false) => {
                    // The agent repeats the launch until the report has arrived, which is no progress.
                    self.changes -= 1;
                    return;
                }
                Err(OldDisk) => LocalVmState::LaunchFailed {
                    reason: "its disk is an old copy".to_owned(),
                    at: now,
                },
            }
        } else {
            // A driver reports a failed launch, which a restart policy would repeat without an end.
            LocalVmState::Damaged {
                reason: "its disk is missing".to_owned(),
            }
        };
        let found = LocalVm {
            epoch,
            run,
            restarts,
            state,
            // Each wait is over.
            for_ms: u64::MAX,
        };

        if is_running(&found) {
            self.host(node).crashed.remove(&vm);
            if !has_disk {
                self.create_disk(node, disk);
            }
            if self.state.moves.suspended.contains_key(&vm) && self.host(node).memories.remove(&vm)
            {
                self.oracle.memories.remove(&vm);
            }
        }
        self.host(node).vms.insert(vm, found);
    }

    pub(super) fn create_disk(&mut self, node: NodeId, disk: DiskId) {
        self.expect_empty_disk(disk);
        let file = self.new_file(node, disk);
        self.host(node).disks.insert(disk, file);
        self.write(node, disk);
    }

    fn write(&mut self, node: NodeId, disk: DiskId) {
        let content = self.tick();
        let Some(file) = self.host(node).disks.get_mut(&disk) else {
            let detail = format!("disk {disk} on node {node}");
            return self.oracle.report("a guest without its disk", detail);
        };
        let image = file.image;
        let before = std::mem::replace(&mut file.content, content);
        self.oracle.record_write(disk, before, content);
        self.check_image(disk, image, "a guest on another image");
    }

    pub(super) fn run_guests(&mut self, node: NodeId) {
        for (vm, found) in self.hosts[&node].vms.clone() {
            let is_placed = self.state.vms.get(&vm).is_some_and(|record| {
                record
                    .placement
                    .is_some_and(|at| (at.node, at.epoch) == (node, found.epoch))
            });
            // A guard pauses a protected guest until its node has a lease again.
            let protection = self.state.availability.protections.get(&vm);
            let is_paused = protection.is_some_and(|protection| protection.is_enforced)
                && self.state.is_fenced(node);
            if !is_running(&found) || !is_placed || is_paused || !self.may_flush(node, vm) {
                continue;
            }
            self.take_due_checkpoint(node, vm);
            let attached = self.state.ready_volumes(vm);
            let attached = attached.filter(|(_, volume)| !self.state.is_detaching(volume));
            let mut attached: Vec<DiskId> = attached.map(|(id, _)| id).collect();
            let mut plugged = self.hosts[&node]
                .plugged
                .get(&vm)
                .cloned()
                .unwrap_or_default();
            attached.retain(|id| !plugged.contains(id) && self.hosts[&node].can_read_disk(*id));
            for disk in attached {
                if let Ok(true) = self.open_stamps(node, vm, &[disk]) {
                    plugged.insert(disk);
                }
            }
            self.host(node).plugged.insert(vm, plugged.clone());

            for disk in plugged.into_iter().chain([DiskId::of_vm(vm)]) {
                self.write(node, disk);
            }
            self.pass_writes_on(node, vm);
        }
    }

    pub(super) fn record_as_stopped(&mut self, node: NodeId, id: VmId) {
        let vm = &self.state.vms[&id];
        let found = LocalVm {
            epoch: vm.epoch,
            run: vm.desired.run,
            restarts: 0,
            state: exited(true, self.time_on(node)),
            for_ms: u64::MAX,
        };
        self.host(node).vms.insert(id, found);
    }
}

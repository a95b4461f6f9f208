//! Hosts with their files and guests, and the work that their nodes and the leader do as the product decides.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Action, AvailabilityChange, BlobHash, Change, Consistency, CopyAge, DiskGroup, DiskId,
    DiskOwner, GuardOrder, Halted, HolderId, JobResult, JobTask, LocalImage, LocalView, LocalVm,
    LocalVmState, MoveChange, MoveStep, NodeId, Note, Point, PointId, ReplicaAnswer, ReplicaPoint,
    RestoreSource, UnixMs, VmId, reconcile,
};

use super::World;
use super::pools::Place;

const HOLDER: HolderId = HolderId([1; 16]);
/// Rounds after which the cluster has finished any work.
const ROUNDS_MAX: usize = 40;

/// Content of a disk: the time of its last write.
pub(super) type Content = u64;

/// The folder of a disk or replica.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct File {
    pub(super) content: Content,
    /// Snapshots, each with the content of all its disks.
    pub(super) snapshots: BTreeMap<PointId, BTreeMap<DiskId, Content>>,
    /// Instant and version of the point of a replica.
    pub(super) point: Option<(UnixMs, Option<BlobHash>)>,
    pub(super) place: Place,
}

#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Host {
    pub(super) is_dead: bool,
    pub(super) is_full: bool,
    pub(super) has_failed_pool: bool,
    pub(super) vms: BTreeMap<VmId, LocalVm>,
    halted: BTreeMap<VmId, Halted>,
    /// Volumes that each running guest has open.
    pub(super) plugged: BTreeMap<VmId, BTreeSet<DiskId>>,
    pub(super) memories: BTreeSet<VmId>,
    /// Own disks of VMs, and volumes.
    pub(super) disks: BTreeMap<DiskId, File>,
    pub(super) replicas: BTreeMap<DiskId, File>,
    pub(super) trash: BTreeMap<PointId, Trashed>,
}

/// An entry of the trash.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Trashed {
    pub(super) disk: DiskId,
    pub(super) file: File,
    pub(super) owner: Option<DiskOwner>,
    pub(super) is_forgotten: bool,
}

pub(super) fn is_running(vm: &LocalVm) -> bool {
    matches!(vm.state, LocalVmState::Running { .. })
}

fn exited(is_requested: bool, at_ms: u64) -> LocalVmState {
    LocalVmState::Exited {
        clean: true,
        requested: is_requested,
        reason: "it has ended".to_owned(),
        at: UnixMs(at_ms),
        ran_ms: 0,
    }
}

pub(super) fn ids_of(group: &DiskGroup) -> Vec<DiskId> {
    group.disks.iter().map(|disk| disk.id).collect()
}

impl Host {
    fn contents_of(&self, disks: &[DiskId]) -> BTreeMap<DiskId, Content> {
        let content_of = |disk: &DiskId| Some((*disk, self.disks.get(disk)?.content));
        disks.iter().filter_map(content_of).collect()
    }

    /// Returns the answer of its node to the question for its copies.
    pub(super) fn intact_copies(&self) -> BTreeSet<DiskId> {
        let replicas = self.replicas.iter().filter(|(_, it)| it.point.is_some());
        let in_use = self.disks.keys().chain(replicas.map(|(disk, _)| disk));
        let trashed = self.trash.values().map(|entry| entry.disk);
        in_use.copied().chain(trashed).collect()
    }

    pub(super) fn end_guest(&mut self, vm: VmId, is_requested: bool, at_ms: u64) {
        if let Some(found) = self.vms.get_mut(&vm).filter(|found| is_running(found)) {
            found.state = exited(is_requested, at_ms);
        }
        self.halted.remove(&vm);
        self.plugged.remove(&vm);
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

    pub(super) fn change_host(&mut self, node: NodeId, change: impl FnOnce(&mut Host)) {
        self.hosts.get_mut(&node).map(change);
    }

    /// Cuts the power of a host. The majority stays, as with witnesses.
    pub(super) fn kill(&mut self, node: NodeId) {
        if self.up_nodes().iter().all(|other| *other == node) {
            return;
        }
        let now_ms = self.tick();
        self.has_long_silence = false;
        self.change_host(node, |host| {
            host.is_dead = true;
            for vm in Vec::from_iter(host.vms.keys().copied()) {
                host.end_guest(vm, true, now_ms);
            }
        });
    }

    pub(super) fn end_guest(&mut self, vm: VmId) {
        let now_ms = self.tick();
        for host in self.hosts.values_mut() {
            host.end_guest(vm, false, now_ms);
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
        let now = UnixMs(self.tick());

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
    }

    fn move_protected_vms(&mut self, leader: NodeId, up: &BTreeSet<NodeId>) {
        let now = UnixMs(self.tick());
        let copy = |vm, node| {
            let group = self.state.group_for_failover(DiskId::of_vm(vm))?;
            let (at, _) = self.point_on(node, &group)?;
            Some(CopyAge::new(at, now.since_ms(at)))
        };
        let fenced = self.state.fenced_nodes();
        for planned in self.state.plan_moves(&fenced, up, now, copy) {
            let Ok(to) = planned.to else { continue };
            let group = self.state.group_for_failover(DiskId::of_vm(planned.vm));
            let change = AvailabilityChange::of_move(planned, now);
            if self.propose(leader, Change::Availability(change)) {
                self.expect_failover(&group.unwrap(), to);
            }
        }
    }

    /// Returns the point that a host has of all disks of a group.
    pub(super) fn point_on(
        &self,
        node: NodeId,
        group: &DiskGroup,
    ) -> Option<(UnixMs, Option<BlobHash>)> {
        let host = &self.hosts[&node];
        let point_of = |disk| {
            host.replicas
                .get(&disk)
                .filter(|it| host.can_read(it))?
                .point
        };
        let first = point_of(group.disks[0].id)?;
        let is_common = group.disks.iter().all(|it| point_of(it.id) == Some(first));
        is_common.then_some(first)
    }

    pub(super) fn replica_answer(&self, node: NodeId, group: &DiskGroup) -> ReplicaAnswer {
        if !self.is_up(node) {
            return ReplicaAnswer::Silent;
        }
        let Some((at, version)) = self.point_on(node, group) else {
            return ReplicaAnswer::Incomplete;
        };
        let own = self.hosts[&node].replicas.get(&group.id);
        let snapshots = own.iter().flat_map(|file| file.snapshots.keys().copied());
        ReplicaAnswer::Complete(ReplicaPoint::new(at, version, Some(snapshots.collect())))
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
                let cancel = MoveStep::Cancel("its new node does not answer".to_owned());
                self.propose(
                    node,
                    Change::Move(MoveChange::Step(vm, migration.id, cancel)),
                );
            }
        }
        for duty in self.state.disk_duties(node) {
            if self.state.disk_duties(node).contains(&duty) {
                self.carry_out(node, duty);
            }
        }
        self.report_pools(node);
    }

    fn run_agent(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let images = self.state.images.keys();
        let view = LocalView {
            vms: host.vms.clone(),
            images: images.map(|id| (*id, LocalImage::Complete)).collect(),
            halted: host.halted.clone(),
            disks: host.disks.keys().copied().collect(),
            holder: Some(HOLDER),
            ..LocalView::default()
        };
        let now_ms = self.tick();
        for action in reconcile(node, &self.state, &view, UnixMs(now_ms)).actions {
            // The agent refuses such a launch, and repeats it without an end.
            if matches!(action, Action::Launch { vm, .. } if self.needs_failed_pool(node, vm)) {
                continue;
            }
            self.changes += 1;
            match action {
                Action::Launch {
                    vm,
                    epoch,
                    run,
                    restarts,
                } => self.launch(node, vm, (epoch, run, restarts)),
                Action::Stop { vm, .. } => {
                    let run = self.hosts[&node].vms[&vm].run;
                    let suspended_run = self.state.moves.suspended.get(&vm);
                    if suspended_run.is_some_and(|it| *it >= run) {
                        self.host(node).memories.insert(vm);
                        self.oracle.memories.insert(vm, node);
                    }
                    self.host(node).end_guest(vm, true, now_ms);
                }
                Action::Kill { vm } => self.host(node).end_guest(vm, true, now_ms),
                Action::Remove { vm } => {
                    self.host(node).vms.remove(&vm);
                    let file = self.host(node).disks.remove(&DiskId::of_vm(vm));
                    self.discard(node, DiskId::of_vm(vm), file, false);
                }
                Action::Propose(change) => drop(self.propose(node, change)),
                other => panic!("{other:?} is not modelled"),
            }
        }

        for (vm, order) in self.state.guard_orders(node) {
            if let GuardOrder::Enforce(at, number) = order
                && self.hosts[&node].vms.get(&vm).is_some_and(is_running)
            {
                let change = AvailabilityChange::Enforced { vm, at, number };
                self.propose(node, Change::Availability(change));
            }
        }
    }

    fn launch(&mut self, node: NodeId, vm: VmId, (epoch, run, restarts): (u64, u64, u32)) {
        let disk = DiskId::of_vm(vm);
        let now_ms = self.tick();
        let has_disk = self.hosts[&node].disks.contains_key(&disk);
        let host = &self.hosts[&node];
        let can_create = !self.state.is_disk_made(vm) && self.place_for(node, disk).is_some();
        let mut volumes = self.state.ready_volumes(vm);
        let has_volumes =
            volumes.all(|(id, _)| host.disks.get(&id).is_none_or(|it| host.can_read(it)));
        drop(volumes);
        let state = if has_volumes && (host.can_read_disk(disk) || !has_disk && can_create) {
            LocalVmState::Running {
                stopping: false,
                since: UnixMs(now_ms),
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
        let file = File {
            place: self.place_for(node, disk).unwrap(),
            ..File::default()
        };
        self.host(node).disks.insert(disk, file);
        self.write(node, disk);
    }

    fn write(&mut self, node: NodeId, disk: DiskId) {
        let content = self.tick();
        let Some(file) = self.host(node).disks.get_mut(&disk) else {
            let detail = format!("disk {disk} on node {node}");
            return self.oracle.report("a guest without its disk", detail);
        };
        let before = std::mem::replace(&mut file.content, content);
        self.oracle.record_write(disk, before, content);
    }

    fn run_guests(&mut self, node: NodeId) {
        for (vm, found) in self.hosts[&node].vms.clone() {
            let is_placed = self.state.vms.get(&vm).is_some_and(|it| {
                it.placement
                    .is_some_and(|at| (at.node, at.epoch) == (node, found.epoch))
            });
            if !is_running(&found) || !is_placed {
                continue;
            }
            let attached = self.state.ready_volumes(vm);
            let attached = attached.filter(|(_, volume)| !self.state.is_detaching(volume));
            let mut attached: Vec<DiskId> = attached.map(|(id, _)| id).collect();
            let host = &self.hosts[&node];
            attached.retain(|id| host.disks.get(id).is_none_or(|it| host.can_read(it)));
            let plugged = self.host(node).plugged.entry(vm).or_default();
            plugged.extend(attached);

            for disk in plugged.clone().into_iter().chain([DiskId::of_vm(vm)]) {
                self.write(node, disk);
            }
        }
    }

    fn run_jobs(&mut self, node: NodeId) {
        let vms = self.state.vms_on(node).filter(|vm| !vm.desired.deleting);
        let jobs = vms.filter_map(|vm| Some((vm.id, self.state.points_of(vm.id).next_job()?)));
        for (id, job) in Vec::from_iter(jobs.map(|(id, job)| (id, job.clone()))) {
            let result = self.run_job(node, id, job.id, &job.task);
            let job = job.id;
            self.propose(
                node,
                Change::EndJob {
                    id,
                    node,
                    job,
                    result,
                },
            );
        }
    }

    fn run_job(&mut self, node: NodeId, vm: VmId, id: PointId, task: &JobTask) -> JobResult {
        let own = DiskId::of_vm(vm);
        let host = &self.hosts[&node];
        let failed = || JobResult::Failed("no space, or no disk".to_owned());
        let volumes = self.state.ready_volumes(vm).map(|(disk, _)| disk);
        let disks = Vec::from_iter(volumes.chain([own]));
        let is_out_of_reach = |disk: &DiskId| match host.disks.get(disk) {
            Some(file) if file.place != Place::Gone => !host.can_read(file),
            _ => {
                !matches!(task, JobTask::Restore(_) | JobTask::DeleteSnapshot(_))
                    || self.place_for(node, *disk).is_none()
            }
        };
        match task {
            _ if disks.iter().any(is_out_of_reach) => failed(),
            JobTask::DeleteSnapshot(point) => {
                if let Some(file) = self.host(node).disks.get_mut(&own) {
                    file.snapshots.remove(point);
                }
                JobResult::Deleted
            }
            _ if host.is_full => failed(),
            JobTask::Snapshot(_) => {
                self.oracle.expect_snapshot(id, vm);
                JobResult::Made(self.save_snapshot(node, vm, id, &disks))
            }
            JobTask::Backup(_) => {
                let contents = host.contents_of(&disks);
                self.backups.insert(id, contents);
                JobResult::Made(Point::new(id, UnixMs(self.now_ms), Consistency::Crash))
            }
            JobTask::Restore(source) => {
                let contents = match source {
                    RestoreSource::Snapshot(_, point) => host
                        .disks
                        .get(&own)
                        .and_then(|file| file.snapshots.get(point).cloned()),
                    RestoreSource::Backup(_, point) => self.contents_of_backup(*point, own),
                    RestoreSource::Vm(original) => host
                        .disks
                        .get(&DiskId::of_vm(*original))
                        .filter(|file| host.can_read(file))
                        .map(|file| [(own, file.content)].into()),
                    other => panic!("{other:?} is not modelled"),
                };
                match contents {
                    Some(contents) => self.restore(node, vm, &contents),
                    None => failed(),
                }
            }
            _ => failed(),
        }
    }

    /// Returns the contents that the restore of a backup writes. The backup of another VM gives only that VM's own disk.
    fn contents_of_backup(&self, id: PointId, own: DiskId) -> Option<BTreeMap<DiskId, Content>> {
        let contents = self.backups.get(&id)?;
        if contents.contains_key(&own) {
            return Some(contents.clone());
        }
        let original = DiskId::of_vm(crate::generator::vm_id(1));
        Some([(own, *contents.get(&original)?)].into())
    }

    pub(super) fn save_snapshot(
        &mut self,
        node: NodeId,
        vm: VmId,
        id: PointId,
        disks: &[DiskId],
    ) -> Point {
        let host = self.host(node);
        let contents = host.contents_of(disks);
        let own = host.disks.get_mut(&DiskId::of_vm(vm)).unwrap();
        own.snapshots.insert(id, contents);
        Point::new(id, UnixMs(self.now_ms), Consistency::Crash)
    }

    fn restore(
        &mut self,
        node: NodeId,
        vm: VmId,
        contents: &BTreeMap<DiskId, Content>,
    ) -> JobResult {
        let own = DiskId::of_vm(vm);
        let attached = Vec::from_iter(self.state.ready_volumes(vm).map(|(disk, _)| disk));
        for disk in contents.keys() {
            if *disk == own || attached.contains(disk) {
                let replaced = self.hosts[&node].disks.get(disk).map(|it| File {
                    content: it.content,
                    place: it.place,
                    ..File::default()
                });
                self.discard(node, *disk, replaced, false);
                // The user has asked for this content, so it counts as the newest write.
                let content = self.oracle.newest(*disk).unwrap_or(0);
                let place = self.place_for(node, *disk);
                let file = self.host(node).disks.entry(*disk).or_default();
                file.content = content;
                file.place = place.unwrap_or(file.place);
                self.write(node, *disk);
            }
        }
        let found = self.hosts[&node].vms.get(&vm);
        if found.is_none_or(|found| matches!(found.state, LocalVmState::Damaged { .. })) {
            self.record_as_stopped(node, vm);
        }
        JobResult::Restored(None)
    }

    pub(super) fn record_as_stopped(&mut self, node: NodeId, id: VmId) {
        let vm = &self.state.vms[&id];
        let found = LocalVm {
            epoch: vm.epoch,
            run: vm.desired.run,
            restarts: 0,
            state: exited(true, self.now_ms),
            for_ms: u64::MAX,
        };
        self.host(node).vms.insert(id, found);
    }
}

//! The steps of a sequence: commands of users, faults of hosts and guests, and work of the cluster.

use std::collections::BTreeMap;

use blixard_core::{
    BackupPolicy, Change, DefineVm, DiskGroup, DiskId, DiskOwner, Failover, FeatureLevel, Image,
    Job, JobKind, Migration, MigrationChange, MigrationStep, NodeId, OperationChange, Original,
    PointId, Promotion, ReplicaAnswer, RestartPolicy, Restoration, RestoreSource, Rpo, SecretHash,
    Takeover, TokenId, TrashChange, VmDefinition, VmId, VmSpec,
};
use serde_json::json;

use super::World;
use super::clocks::{HOUR_MS, Skew, WEEK_MS};
use super::hosts::Host;
use super::pools::pool_name;
use super::recovery::Choice;
use crate::containers::{container, update};
use crate::generator::{image, spec, vm_id};
use crate::points::nas;
use crate::storage::{define, disk, name};

/// The first VM gets most commands, so that they meet.
pub(super) const VMS: u8 = 2;
const VOLUME: u8 = 1;

/// A step. Numbers name a VM or a host.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Create(u8),
    CreateContainer(u8),
    /// Gives a container the other one of two images.
    Update(u8),
    /// Updates the second VM as feature level 4 does, by which it becomes the first.
    UpdateWithNewId,
    /// Deletes the images of containers that nothing uses.
    DeleteImages,
    /// The next restore is cancelled between the replacement of its disks and its report.
    CancelTooLate,
    SetHa(u8, bool),
    SetReplicas(u8, u8),
    /// Gives a VM an RPO of zero, or the default.
    SetLossless(u8, bool),
    SetRestart(u8, RestartPolicy),
    /// Defines the policy for the VMs with the label, by its HA and its replicas.
    SetPolicy(bool, u8),
    DeletePolicy,
    SetLabel(u8, bool),
    Start(u8),
    Stop(u8),
    Restart(u8),
    Suspend(u8),
    Delete(u8),
    Snapshot(u8),
    DeleteSnapshot(u8),
    /// The VM gets a schedule that keeps one snapshot. Its node follows that schedule an hour later.
    HourPasses(u8),
    /// Gives the guest the last snapshot of the first VM.
    AttachSnapshot(u8),
    RestoreSnapshot(u8),
    BackUp(u8),
    /// The VM gets a schedule that keeps this number of backups. Its node follows that schedule an hour later.
    BackupIsDue(u8, u8),
    RestoreBackup(u8),
    /// Restores the last snapshot, and restarts a guest that runs.
    RestoreWithRestart(u8),
    /// Restores the last backup of the first VM as the second, which runs in its place.
    TakeOver,
    /// Cancels the oldest operation.
    CancelOperation,
    CancelJobs(u8),
    Grow(u8),
    /// Makes the second VM a copy of the first.
    Clone,
    Migrate(u8, u8),
    CancelMove(u8),
    FailOver(u8),
    Recover(u8, Choice),
    DefineVolume(u8),
    Attach(u8),
    Detach(u8),
    ForceDetach(u8),
    DeleteVolume,
    FailOverVolume,
    Purge(u8),
    RestoreFromTrash(u8),
    RestoreVolume,
    EmptyTrash,
    AddPool(u8),
    /// Removes the pool of a host, by force if it has failed.
    RemovePool(u8),
    /// Moves the disk of a VM into the pool, or out of it.
    SetPool(u8, bool),
    SetPoolOfVolume(bool),
    /// A new host takes the place of a removed one.
    Join,
    Drain(u8),
    Uncordon(u8),
    Remove(u8),
    ForceRemove(u8),
    /// Raises the feature level from 4 to 5. A sequence with this step begins at level 4.
    Upgrade,

    GuestEnds(u8),
    /// The guest prints the last line of a panic, and writes on.
    GuestPrintsPanic(u8),
    Dies(u8),
    /// All hosts but this one die at once.
    OthersDie(u8),
    /// The host of this VM dies.
    HostOfDies(u8),
    Returns(u8),
    /// The host boots with the time of day of its power cut.
    ReturnsWithoutRtc(u8),
    SetClock(u8, Skew),
    /// The host's reports of stamps stay on their way, until they arrive or time passes.
    DelaysReports(u8),
    ReportsArrive,
    PoolFails(u8),
    PoolReturns(u8),
    /// An admin makes a copy of each pool.
    PoolsAreSaved,
    /// The pool fails, and the admin brings its copy back.
    PoolReturnsOld(u8),
    PoolReturnsEmpty(u8),
    /// The host gets the pools of the removed hosts.
    AdoptsPools(u8),
    Fills(u8),
    Frees(u8),
    /// The dead hosts and the failed pools stay away for more than ten minutes.
    TimePasses,
    /// The guests write for a week, in which no replica gets a point.
    WeekPasses,
    TrashExpires,

    Lead,
    Work(u8),
    /// The host of this VM takes a round of its work.
    HostOfWorks(u8),
    /// The cluster finishes all its work.
    Settle,
}

impl World {
    /// Takes a step after which no VM that has a replica may want fewer.
    fn keeping_replicas(&mut self, step: impl FnOnce(&mut Self)) {
        let wanted = |world: &Self| {
            let disks = (1..=VMS).map(|vm| DiskId::of_vm(vm_id(vm)));
            let copied = disks.filter(|disk| world.state.storage.replicas.contains_key(disk));
            Vec::from_iter(
                copied.map(|disk| world.state.disk_group(disk).map(|group| group.replicas)),
            )
        };
        let before = wanted(self);
        step(self);
        assert_eq!(wanted(self), before, "the end of a policy drops a replica");
    }

    pub(super) fn take(&mut self, step: Step) {
        let slots = self.slots;
        let node = |host: u8| slots[usize::from(host) - 1];
        match step {
            Step::Create(vm) => self.create(vm, &image(0, 0, [].into())),
            Step::CreateContainer(vm) => self.create(vm, &container(1)),
            Step::Update(vm) => self.update(vm),
            Step::UpdateWithNewId => self.update_with_new_id(),
            Step::DeleteImages => {
                for version in [1, 2] {
                    self.ask(Change::DeleteImage(container(version).id));
                }
            }
            Step::CancelTooLate => self.cancels_too_late = true,
            Step::SetHa(vm, is_on) => self.edit(vm, |definition| definition.ha = is_on),
            Step::SetReplicas(vm, count) => self.edit(vm, |definition| definition.replicas = count),
            Step::SetLossless(vm, is_on) => self.edit(vm, |definition| {
                definition.rpo = if is_on { Rpo::ZERO } else { Rpo::default() };
            }),
            Step::SetRestart(vm, policy) => self.edit(vm, |definition| definition.restart = policy),
            Step::SetPolicy(ha, replicas) => {
                let labels = json!({ "env": "prod" });
                let policy =
                    json!({ "name": "prod", "labels": labels, "ha": ha, "replicas": replicas });
                self.ask(crate::policies::define(policy));
            }
            Step::DeletePolicy => {
                self.keeping_replicas(|world| _ = world.ask(crate::policies::delete("prod")));
            }
            Step::SetLabel(vm, true) => {
                self.edit(vm, |definition| {
                    definition.labels = [("env".to_owned(), "prod".to_owned())].into()
                });
            }
            Step::SetLabel(vm, false) => {
                self.keeping_replicas(|world| {
                    world.edit(vm, |definition| definition.labels.clear())
                });
            }
            Step::Start(vm) => drop(self.ask(Change::StartVm(vm_id(vm)))),
            Step::Stop(vm) => self.stop(vm_id(vm)),
            Step::Restart(vm) => {
                let id = vm_id(vm);
                self.discard_memory(id, Change::RestartVm { id, timeout_ms: 0 });
            }
            Step::Suspend(vm) => drop(self.ask(Change::Move(MigrationChange::Suspend(vm_id(vm))))),
            Step::Delete(vm) => {
                if self.ask(Change::DeleteVm(vm_id(vm))) {
                    self.oracle.give_up(DiskId::of_vm(vm_id(vm)));
                }
            }
            Step::Snapshot(vm) => {
                let name = format!("s{}", self.now_ms).parse().unwrap();
                self.add_job(vm_id(vm), JobKind::Snapshot(name));
            }
            Step::DeleteSnapshot(vm) => {
                if let Some(id) = self.last_snapshot(vm_id(vm))
                    && self.add_job(vm_id(vm), JobKind::DeleteSnapshot(id))
                {
                    self.expect_snapshot_deletion(id);
                }
            }
            Step::AttachSnapshot(vm) => self.attach_snapshot(vm_id(vm)),
            Step::HourPasses(vm) => {
                self.edit(vm, |definition| {
                    definition.snapshots = "hourly:1".parse().ok()
                });
                self.pass_time(HOUR_MS);
                // A new snapshot, the deletion that the last hour has left, and that of this hour.
                for _ in 0..3 {
                    self.follow_schedule(vm_id(vm));
                }
            }
            Step::RestoreSnapshot(vm) => {
                if let Some(id) = self.last_snapshot(vm_id(vm)) {
                    self.ask_for_restore(vm_id(vm), RestoreSource::Snapshot(vm_id(vm), id));
                }
            }
            Step::BackUp(vm) => drop(self.add_job(vm_id(vm), JobKind::Backup(nas()))),
            Step::BackupIsDue(vm, kept) => {
                let mut policy = BackupPolicy::new(nas());
                policy.every = "hourly".parse().unwrap();
                policy.keep = kept.to_string().parse().unwrap();
                self.edit(vm, |definition| definition.backup = Some(policy));
                self.pass_time(HOUR_MS);
                self.follow_backup_schedule(vm_id(vm));
            }
            Step::RestoreBackup(vm) => {
                if let Some(last) = &self.state.points_of(vm_id(vm)).last_backup {
                    self.ask_for_restore(vm_id(vm), RestoreSource::Backup(nas(), last.point.id));
                }
            }
            Step::RestoreWithRestart(vm) => self.restore_with_restart(vm_id(vm)),
            Step::TakeOver => self.take_over(),
            Step::CancelOperation => {
                let oldest = self
                    .state
                    .operations
                    .running()
                    .min_by_key(|operation| operation.number);
                if let Some(id) = oldest.map(|operation| operation.id) {
                    self.ask(Change::Operation(id, OperationChange::Cancel));
                }
            }
            Step::CancelJobs(vm) => drop(self.ask(Change::CancelJobs(vm_id(vm)))),
            Step::Grow(vm) => self.edit(vm, |definition| definition.disks[0].size.0 += 1),
            Step::CancelMove(vm) => self.cancel_move(vm_id(vm)),
            Step::Clone => self.clone_vm(),
            Step::Migrate(vm, host) => self.migrate(vm_id(vm), node(host)),
            Step::FailOver(vm) => drop(self.fail_over(DiskId::of_vm(vm_id(vm)))),
            Step::Recover(vm, choice) => drop(self.recover_vm(vm_id(vm), choice)),
            Step::DefineVolume(replicas) => {
                let mut change = define(VOLUME, 100, replicas);
                if let Change::DefineVolume { id, definition } = &mut change {
                    definition.pool = self.state.pool_of_disk(*id).unwrap_or_default();
                }
                if !self.oracle.is_given_up(disk(VOLUME)) {
                    self.ask(change);
                }
            }
            Step::Attach(vm) => self.edit(vm, |definition| definition.volumes = vec![name(VOLUME)]),
            Step::Detach(vm) => self.edit(vm, |definition| definition.volumes.clear()),
            Step::ForceDetach(vm) => self.force_detach(vm_id(vm)),
            Step::DeleteVolume => {
                if self.ask(Change::DeleteVolume(disk(VOLUME))) {
                    self.oracle.give_up(disk(VOLUME));
                }
            }
            Step::FailOverVolume => drop(self.fail_over(disk(VOLUME))),
            Step::Purge(vm) => {
                let disk = DiskId::of_vm(vm_id(vm));
                if self.ask(Change::Trash(TrashChange::PurgeVm(vm_id(vm), None))) {
                    self.oracle.give_up(disk);
                    for host in self.hosts.values_mut() {
                        host.trash.retain(|_, entry| entry.disk != disk);
                    }
                }
            }
            Step::RestoreFromTrash(vm) => drop(self.restore_from_trash(DiskId::of_vm(vm_id(vm)))),
            Step::RestoreVolume => drop(self.restore_from_trash(disk(VOLUME))),
            Step::EmptyTrash => self.empty_trash(),
            Step::AddPool(host) => self.add_pool(node(host)),
            Step::RemovePool(host) => self.remove_pool(node(host)),
            Step::SetPool(vm, is_fast) => {
                self.edit(vm, |definition| definition.pool = pool_name(is_fast))
            }
            Step::SetPoolOfVolume(is_fast) => self.set_pool_of_volume(VOLUME, is_fast),
            Step::Join => self.join(),
            Step::Drain(host) => {
                self.ask(Change::Move(MigrationChange::Drain(node(host), true)));
            }
            Step::Uncordon(host) => {
                self.ask(Change::Move(MigrationChange::Uncordon(node(host))));
            }
            Step::Remove(host) => self.remove(node(host), false),
            Step::ForceRemove(host) => self.remove(node(host), true),
            Step::Upgrade => {
                crate::disks::raise_to(&mut self.state, FeatureLevel::FIFTH);
                // Nothing can tell that a pool has gone back before its disks have their first stamps.
                self.settle();
            }

            Step::GuestEnds(vm) => self.end_guest(vm_id(vm)),
            Step::GuestPrintsPanic(vm) => self.print_panic(vm_id(vm)),
            Step::Dies(host) => self.kill(node(host)),
            Step::OthersDie(host) => {
                for other in slots.into_iter().filter(|other| *other != node(host)) {
                    self.kill(other);
                }
            }
            Step::HostOfDies(vm) => {
                if let Some(node) = self.node_of(vm_id(vm)) {
                    self.kill(node);
                }
            }
            Step::Returns(host) => self.boot(node(host), true),
            Step::ReturnsWithoutRtc(host) => self.boot(node(host), false),
            Step::SetClock(host, skew) => self.set_clock(node(host), skew),
            Step::DelaysReports(host) => {
                self.change_host(node(host), |host| host.has_late_reports = true);
            }
            Step::ReportsArrive => self.deliver_late_reports(),
            Step::PoolsAreSaved => {
                for node in slots {
                    self.save_pool(node);
                }
            }
            Step::PoolReturnsOld(host) => self.replace_pool(node(host), false),
            Step::PoolReturnsEmpty(host) => self.replace_pool(node(host), true),
            Step::AdoptsPools(host) => self.adopt_pools(node(host)),
            Step::WeekPasses => self.pass_time(WEEK_MS),
            Step::PoolFails(host) => self.set_failure_of_pool(node(host), true),
            Step::PoolReturns(host) => self.set_failure_of_pool(node(host), false),
            Step::Fills(host) => self.change_host(node(host), |host| host.is_full = true),
            Step::Frees(host) => self.change_host(node(host), |host| host.is_full = false),
            Step::TrashExpires => self.expire_trash(),
            Step::TimePasses => self.has_long_silence = true,

            Step::Lead => self.lead(),
            Step::Work(host) => self.work(node(host)),
            Step::HostOfWorks(vm) => {
                if let Some(node) = self.node_of(vm_id(vm)) {
                    self.work(node);
                }
            }
            Step::Settle => self.settle(),
        }
    }

    pub(super) fn node_of(&self, vm: VmId) -> Option<NodeId> {
        Some(self.state.vms.get(&vm)?.placement?.node)
    }

    pub(super) fn new_id(&mut self) -> PointId {
        // A restore derives an id by changing the first bits of another. Real ids are random, so none is that close.
        PointId((self.tick() << 8).to_le_bytes())
    }

    /// Returns true unless a VM has had this id, or is about to get it. Real ids are random.
    fn is_fresh(&self, id: VmId) -> bool {
        !self.oracle.is_given_up(DiskId::of_vm(id))
            && self.state.successor_of(vm_id(VMS)) != Some(id)
    }

    /// The API refuses an update on a node that does not answer.
    fn update(&mut self, number: u8) {
        self.import_containers();
        let node = self.node_of(vm_id(number));
        if node.is_some_and(|node| !self.is_up(node)) {
            return;
        }
        self.edit(number, |definition| {
            let is_first = definition.image == container(1).name;
            definition.image = container(if is_first { 2 } else { 1 }).name;
        });
    }

    /// Imports the images of containers again, as each refusal for a missing one advises.
    pub(super) fn import_containers(&mut self) {
        let node = self.leader();
        for mut image in [1, 2].map(container) {
            image.holders = [node].into();
            self.propose(node, Change::AddImage(image));
        }
    }

    fn update_with_new_id(&mut self) {
        let command = update(&self.state, vm_id(VMS), vm_id(1)).filter(|_| self.is_fresh(vm_id(1)));
        if command.is_some_and(|command| self.ask(Change::DefineVm(Box::new(command)))) {
            self.oracle.give_up(DiskId::of_vm(vm_id(VMS)));
        }
    }

    fn create(&mut self, number: u8, image: &Image) {
        let id = vm_id(number);
        if !self.is_fresh(id) {
            return;
        }
        self.ask(Change::CreateVm {
            id,
            name: format!("vm{number}").parse().unwrap(),
            spec: VmSpec {
                image: image.id,
                image_name: image.name.clone(),
                ..spec(0)
            },
            start: true,
        });
    }

    /// Returns the command that defines the second VM like the first.
    fn define_copy(&self) -> Option<DefineVm> {
        let original = self.state.vms.get(&vm_id(1))?;
        if self.oracle.is_given_up(DiskId::of_vm(vm_id(VMS))) {
            return None;
        }
        let mut definition = self.state.definition(original).into_owned();
        definition.name = format!("vm{VMS}").parse().unwrap();
        definition.volumes.clear();
        Some(DefineVm::create(vm_id(VMS), definition))
    }

    fn clone_vm(&mut self) {
        let Some(copy) = self.define_copy() else {
            return;
        };
        let job = self.new_id();
        self.ask(Change::DefineVmFrom {
            vm: Box::new(copy),
            job,
            source: RestoreSource::Vm(vm_id(1)),
            volumes: Vec::new(),
        });
    }

    fn take_over(&mut self) {
        let Some(copy) = self.define_copy() else {
            return;
        };
        let Some(last) = &self.state.points_of(vm_id(1)).last_backup else {
            return;
        };
        let source = RestoreSource::Backup(nas(), last.point.id);
        let takeover = Takeover::new(vm_id(1), copy, source, Vec::new());
        let id = self.new_id().into();
        self.ask(Change::Operation(
            id,
            OperationChange::TakeOver(Box::new(takeover)),
        ));
    }

    fn edit(&mut self, number: u8, change: impl FnOnce(&mut VmDefinition)) {
        let Some(vm) = self.state.vms.get(&vm_id(number)) else {
            return;
        };
        let mut definition = self.state.definition(vm).into_owned();
        change(&mut definition);
        let command = DefineVm::change(vm.id, definition);
        self.ask(Change::DefineVm(Box::new(command)));
    }

    /// Asks for a change whose purpose includes the end of a suspended guest.
    fn discard_memory(&mut self, vm: VmId, change: Change) {
        if self.ask(change) {
            self.oracle.memories.remove(&vm);
        }
    }

    pub(super) fn stop(&mut self, id: VmId) {
        self.discard_memory(id, Change::StopVm { id, timeout_ms: 0 });
    }

    /// The API refuses a restore on a node that does not answer.
    fn ask_for_restore(&mut self, vm: VmId, source: RestoreSource) {
        if self.node_of(vm).is_none_or(|node| self.is_up(node)) {
            self.add_job(vm, JobKind::Restore(source));
        }
    }

    fn restore_with_restart(&mut self, vm: VmId) {
        if let Some(point) = self.last_snapshot(vm)
            && self.node_of(vm).is_none_or(|node| self.is_up(node))
        {
            let restore = OperationChange::Restore(vm, RestoreSource::Snapshot(vm, point), true);
            let id = self.new_id().into();
            self.ask(Change::Operation(id, restore));
        }
    }

    pub(super) fn cancel_move(&mut self, vm: VmId) {
        if let Some(migration) = self.state.moves.active.get(&vm) {
            let cancel = MigrationStep::Cancel("a user has cancelled it".to_owned());
            self.ask(Change::Move(MigrationChange::Step(
                vm,
                migration.id,
                cancel,
            )));
        }
    }

    fn force_detach(&mut self, vm: VmId) {
        self.detach_from(vm);
        let is_detaching = self
            .state
            .volumes_of(vm)
            .any(|(_, it)| self.state.is_detaching(it));
        if let Some(node) = self.node_of(vm)
            && is_detaching
        {
            self.host(node).plugged.remove(&vm);
        }
    }

    fn empty_trash(&mut self) {
        let mut deleted = Vec::new();
        for node in self.up_nodes() {
            let restored = self.promotion_ids();
            let entries = self
                .host(node)
                .trash
                .extract_if(.., |id, _| !restored.contains(id));
            deleted.extend(entries.map(|(_, entry)| entry));
        }
        self.expect_empty_trash(&deleted);
    }

    fn join(&mut self) {
        let Some(slot) = self
            .slots
            .iter()
            .position(|slot| !self.hosts.contains_key(slot))
        else {
            return;
        };
        let number = self.slots.iter().max().unwrap().0 + 1;
        let mut node = crate::generator::node(number, number as u8);
        node.version = self.state.level.first_release().to_string();
        let token = Some((TokenId([1; 8]), SecretHash([1; 32])));
        let leader = *self.up_nodes().first().unwrap();
        assert!(self.propose(leader, Change::AdmitNode { node, token }));
        self.slots[slot] = NodeId(number);
        self.hosts.insert(NodeId(number), Host::default());
    }

    fn last_snapshot(&self, vm: VmId) -> Option<PointId> {
        Some(self.state.points_of(vm).snapshots.last()?.point.id)
    }

    fn add_job(&mut self, id: VmId, task: JobKind) -> bool {
        let job = Job::new(self.new_id(), task);
        self.ask(Change::AddJob { id, job })
    }

    fn migrate(&mut self, id: VmId, to: NodeId) {
        let Some(vm) = self.state.vms.get(&id) else {
            return;
        };
        let is_live = vm.should_run();
        if let Some(from) = vm.placement {
            let migration = Migration::new(self.new_id(), from, to, is_live);
            self.ask(Change::Move(MigrationChange::Begin(id, migration)));
        }
    }

    /// Fails over as a user does who accepts each loss that the command names.
    pub(super) fn fail_over(&mut self, id: DiskId) -> Result<(), String> {
        let group = self.state.group_for_failover(id).ok_or("it has no disk")?;
        let answers = self.replica_answers(&group);
        let from_answers = group.node.is_some_and(|node| self.is_up(node));
        let plan = self.state.plan_failover(&group, from_answers, &answers)?;

        let to = Promotion::new(self.new_id(), plan.to);
        let failover = Failover::new(id, group.node, to, plan.point_at);
        let command = crate::generator::by_user(0, Change::FailOver(failover));
        let snapshots = group
            .vm()
            .map(|vm| self.state.points_of(vm).snapshots.clone());
        self.apply(command)
            .map_err(|rejection| rejection.to_string())?;

        self.expect_failover(&group, plan.to);
        if let Some(vm) = group.vm().filter(|_| plan.loses_memory) {
            self.oracle.memories.remove(&vm);
        }
        // With an old node, the snapshots are to come back.
        for snapshot in snapshots.into_iter().flatten() {
            if group.node.is_none() && plan.lacking_snapshots.contains(&snapshot.name) {
                self.oracle.snapshots.remove(&snapshot.point.id);
            }
        }
        Ok(())
    }

    fn replica_answers(&self, group: &DiskGroup) -> BTreeMap<NodeId, ReplicaAnswer> {
        let nodes = self.state.replicas_of(group).into_keys();
        nodes
            .map(|node| (node, self.replica_answer(node, group)))
            .collect()
    }

    pub(super) fn detach_from(&mut self, vm: VmId) {
        self.edit(vm.0[0], |definition| definition.volumes.clear());
    }

    pub(super) fn detach_everywhere(&mut self, volume: DiskId) {
        if let Some(vm) = self
            .state
            .storage
            .volumes
            .get(&volume)
            .and_then(|volume| volume.vm)
        {
            // The refusal to change a suspended VM names this command.
            if self.state.moves.suspended.contains_key(&vm) {
                self.stop(vm);
            }
            // A restore on a dead host ends only in this way.
            let running = self.state.operations.running();
            let of_vm = running.filter(|operation| operation.vm_id() == Some(vm));
            for id in Vec::from_iter(of_vm.map(|operation| operation.id)) {
                self.ask(Change::Operation(id, OperationChange::Cancel));
            }
            self.detach_from(vm);
            self.settle();
        }
    }

    /// Restores the newest content of a disk that the trash of a host that is up has.
    pub(super) fn restore_from_trash(&mut self, disk: DiskId) -> Result<(), String> {
        self.restore_entry(disk, false)
    }

    /// Restores that content. A user who names the id of its entry passes over newer replicas.
    pub(super) fn restore_entry(&mut self, disk: DiskId, is_by_id: bool) -> Result<(), String> {
        let hosts = self.hosts.iter().filter(|(_, host)| !host.is_dead);
        let entries =
            hosts.flat_map(|(node, host)| host.trash.iter().map(move |entry| (*node, entry)));
        let (node, (id, entry)) = entries
            .filter(|(node, (_, entry))| {
                entry.disk == disk && self.hosts[node].can_read(&entry.file)
            })
            .max_by_key(|(_, (_, entry))| entry.file.content)
            .ok_or("the trash has nothing")?;

        let content = entry.file.content;
        let stamps = Vec::from_iter(entry.file.stamps.stamp().cloned());
        let promotion = Promotion::new(*id, node);
        let mut restoration = Restoration::new(disk, promotion, entry.file.content_at());
        restoration.from = self.state.node_of_disk(disk);
        if self.state.original_of(disk) == Original::Deleted {
            let mut owner = entry.owner.clone().ok_or("the entry has no owner")?;
            if let DiskOwner::Vm(vm) = &mut owner {
                vm.definition.volumes.clear();
            }
            restoration.owner = Some(owner);
        } else if let Some(group) = self.state.disk_group(disk)
            && restoration.from.is_some_and(|node| self.is_up(node))
        {
            self.state.check_at_rest(&group)?;
        } else if let Some(group) = self.state.group_for_failover(disk)
            && !is_by_id
            && !restoration.from.is_some_and(|node| self.is_up(node))
        {
            let answers = self.replica_answers(&group);
            self.state
                .check_stamped_entry_is_newest(&group, &restoration, &stamps, &answers)?;
            self.check_entry(&group, content);
        }

        let has_no_node = restoration.from.is_none();
        let change = Change::Trash(TrashChange::Restore(Box::new(restoration)));
        self.apply(crate::generator::by_user(0, change))
            .map_err(|rejection| rejection.to_string())?;
        self.expect_restore(disk, content);
        // The question names the loss of all that came after the entry.
        self.oracle.memories.remove(&disk.owning_vm());
        if has_no_node {
            self.expect_loss_of_snapshots(disk.owning_vm());
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, node: NodeId, force: bool) {
        // The last node that is up has to accept the commands.
        if self.up_nodes().iter().all(|other| *other == node) {
            return;
        }
        let answering = self.hosts.get(&node).filter(|host| !host.is_dead);
        let on_host = answering.map(Host::intact_copies).unwrap_or_default();
        let check = self
            .state
            .check_last_copies(node, &self.up_nodes(), &on_host);
        let risk = self.state.risk_of_unlisted_trash(node, &self.up_nodes());
        let is_risky = answering.is_none() && risk.is_some();
        if !force && (check.is_err() || is_risky) {
            return;
        }
        let losses = self
            .state
            .losses_of_removal(node, &self.up_nodes(), &on_host);
        let orphans = self.describe_pool(node);
        if self.ask(Change::RemoveNode { node, force }) {
            self.orphans.extend(orphans);
            // The user has accepted these losses, even if a dropped replica turns up later.
            let is_named = |vm: &VmId| {
                let name = format!("VM vm{}", vm.0[0]);
                losses.contains(&format!("{name} loses all its data."))
                    || losses.contains(&format!("{name} loses what its backups on nas lack."))
            };
            self.oracle
                .snapshots
                .retain(|_, vm| !(force && is_named(vm)));
            let host = self.hosts.remove(&node).unwrap();
            self.expect_removal(node, host, force);
        }
    }
}

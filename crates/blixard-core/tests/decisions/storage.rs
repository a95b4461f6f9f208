//! Volumes, replicas and failovers, with nodes that carry out their steps on a model of their files.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    Change, Command, Consistency, DefineVm, DiskId, DiskStep, Failover, FeatureLevel, Mebibytes,
    Migration, MigrationChange, MigrationStage, MigrationStep, NodeId, Observed, Outcome, Phase,
    Point, PointId, Promotion, Replica, State, StorageReport, Topic, UnixMs, VmDefinition, VmId,
    VolumeDefinition, VolumeName,
};
use proptest::prelude::*;

use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, spec, vm_id};
use crate::notifications::add_recipient;

pub(crate) fn disk(number: u8) -> DiskId {
    DiskId([100 + number; 16])
}

pub(crate) fn name(number: u8) -> VolumeName {
    format!("v{number}").parse().unwrap()
}

pub(crate) fn define(number: u8, mib: u64, replicas: u8) -> Change {
    let mut definition = VolumeDefinition::new(name(number), Mebibytes(mib));
    definition.replicas = replicas;
    Change::DefineVolume {
        id: disk(number),
        definition,
    }
}

/// Files by node and disk. Each has a number that stands for its content.
type Files = BTreeMap<(NodeId, DiskId), u32>;

pub(crate) struct World {
    pub(crate) state: State,
    disks: Files,
    replicas: Files,
    pub(crate) away: BTreeSet<NodeId>,
    /// Content that each disk must have on its node.
    expected: BTreeMap<DiskId, u32>,
    counter: u32,
    rounds: u64,
}

impl World {
    pub(crate) fn new(nodes: u8) -> Self {
        let mut state = cluster(nodes);
        raise_to(&mut state, FeatureLevel::THIRD);
        let (disks, replicas, away, expected) = Default::default();
        Self {
            state,
            disks,
            replicas,
            away,
            expected,
            counter: 0,
            rounds: 0,
        }
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        let mut before = self.state.clone();
        self.state.build_index();
        let outcome = self.state.apply(command);
        assert_eq!(self.state.check(), Ok(()), "after {command:?}");
        // The old files of a VM that has lost its disk stay for a person.
        if matches!(command.change, Change::RemoveNode { .. }) {
            let left = before
                .storage
                .salvages
                .values()
                .map(|salvage| (salvage.at.node, DiskId::of_vm(salvage.vm)));
            for file in left.filter(|(node, disk)| self.state.replica(*disk, *node).is_none()) {
                self.replicas.remove(&file);
            }
        }
        before.audit = self.state.audit.clone();
        assert!(
            outcome.is_ok() || before == self.state,
            "{command:?} was rejected, and has changed the state"
        );
        outcome
    }

    pub(crate) fn ask(&mut self, change: Change) -> Outcome {
        self.apply(&by_user(5_000, change))
    }

    pub(crate) fn report(&mut self, node: NodeId, report: StorageReport) -> bool {
        self.apply(&by_node(node.0, Change::ReportStorage { node, report }))
            .is_ok()
    }

    fn unique(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn promotion(&mut self, node: NodeId) -> Promotion {
        Promotion::new(PointId(u64::from(self.unique()).to_be_bytes()), node)
    }

    pub(crate) fn present(&self) -> BTreeSet<NodeId> {
        self.state
            .nodes
            .keys()
            .copied()
            .filter(|node| !self.away.contains(node))
            .collect()
    }

    fn create_vm(&mut self, number: u8, node: Option<u64>) {
        let id = vm_id(number);
        let name = format!("vm{number}").parse().unwrap();
        let spec = blixard_core::VmSpec {
            node: node.map(NodeId),
            ..spec(1)
        };
        let _ = self.ask(Change::CreateVm {
            id,
            name,
            spec,
            start: true,
        });
    }

    pub(crate) fn edit(&mut self, vm: u8, change: impl FnOnce(&mut VmDefinition)) -> Outcome {
        let Some(found) = self.state.vms.get(&vm_id(vm)) else {
            return self.ask(Change::StartVm(vm_id(vm)));
        };
        let mut definition = self.state.definition(found).into_owned();
        change(&mut definition);
        self.ask(Change::DefineVm(Box::new(DefineVm::change(
            vm_id(vm),
            definition,
        ))))
    }

    pub(crate) fn fail_over(&mut self, id: DiskId, to: u64) -> Outcome {
        let group = self.state.group_for_failover(id);
        let to = self.promotion(NodeId(to));
        let from = group.as_ref().and_then(|group| group.node);
        let answer = self.ask(Change::FailOver(Failover::new(id, from, to, UnixMs(1))))?;
        for disk in group.unwrap().disks {
            // The old node of a move turns its disks into the replica first.
            let is_left = self.state.moves.departures.values().any(|departure| {
                departure.at.node == to.node && departure.disks.contains(&disk.id)
            });
            self.expected.insert(
                disk.id,
                if is_left {
                    self.disks.get(&(to.node, disk.id))
                } else {
                    None
                }
                .unwrap_or_else(|| &self.replicas[&(to.node, disk.id)])
                .to_owned(),
            );
        }
        Ok(answer)
    }

    pub(crate) fn lead(&mut self) {
        let present = self.present();
        let leader = self.state.nodes.keys().next().unwrap().0;
        let placements = self
            .state
            .schedule(&present)
            .into_iter()
            .map(|(id, node, epoch)| Change::PlaceVm { id, node, epoch });
        let replicas = self.state.plan_replicas(&present, &present).into_iter();
        for change in placements
            .chain(replicas.map(|(group, nodes)| Change::SetReplicas { group, nodes }))
            .collect::<Vec<_>>()
        {
            let _ = self.apply(&by_node(leader, change));
        }
        // The ids of moves depend on the time.
        self.rounds += 1;
        let now = UnixMs(self.rounds);
        for change in self.state.plan_drains(&present, now) {
            let _ = self.apply(&by_node(leader, change));
        }
    }

    /// Lets the guests of a node write, and deletes VMs. A guest must find what was written last.
    fn run_guests(&mut self, node: NodeId) {
        for vm in self.state.vms_on(node).cloned().collect::<Vec<_>>() {
            let id = vm.id;
            let own = DiskId::of_vm(vm.id);
            let epoch = vm.epoch;
            if vm.desired.deleting {
                self.disks.remove(&(node, own));
                self.apply(&by_node(node.0, Change::ForgetVm { id, node, epoch }))
                    .unwrap();
                continue;
            }
            if self
                .state
                .moves
                .active
                .get(&id)
                .is_some_and(|migration| migration.stage == MigrationStage::Stopped)
            {
                continue;
            }
            // Files of an earlier placement keep a guest from getting a new disk, as in `reconcile`.
            let mut departures = self.state.moves.departures.values();
            if !self.state.is_disk_made(id)
                && departures
                    .any(|departure| departure.at.node == node && departure.disks.contains(&own))
            {
                continue;
            }
            // The third VM is never started.
            if !self.state.is_disk_made(id) && id != vm_id(3) {
                self.write(node, own);
                self.apply(&by_node(
                    node.0,
                    Change::ReportVmDisk {
                        disk: own,
                        node,
                        epoch,
                        present: true,
                    },
                ))
                .unwrap();
            }
            let volumes = self.state.ready_volumes(id).map(|(disk, _)| disk);
            for disk in volumes
                .chain(Some(own).filter(|disk| {
                    id != vm_id(3) && !self.state.storage.promotions.contains_key(disk)
                }))
                .collect::<Vec<_>>()
            {
                assert_eq!(
                    self.disks.get(&(node, disk)),
                    self.expected.get(&disk),
                    "disk {disk} on node {node}"
                );
                self.write(node, disk);
            }
        }
    }

    fn write(&mut self, node: NodeId, disk: DiskId) {
        let content = self.unique();
        self.disks.insert((node, disk), content);
        self.expected.insert(disk, content);
    }

    fn carry_out(&mut self, node: NodeId, disk_step: DiskStep) {
        let report = match disk_step {
            DiskStep::Create(volume) => {
                self.write(node, volume);
                StorageReport::VolumeMade(volume)
            }
            DiskStep::Release(volume, vm) => StorageReport::VolumeReleased(volume, vm),
            DiskStep::Delete(disk) => {
                let order = self.state.replica(disk, node).unwrap();
                self.replicas.remove(&(node, disk));
                self.disks
                    .retain(|file, _| order != Replica::Retired || *file != (node, disk));
                StorageReport::Deleted(disk, order)
            }
            DiskStep::Promote(id) => {
                let Some(promotion) = self
                    .state
                    .disk_group(id)
                    .and_then(|group| self.state.promotion_of(&group))
                else {
                    return;
                };
                for (disk, _) in self
                    .state
                    .storage
                    .promotions
                    .iter()
                    .filter(|(_, known)| **known == promotion)
                {
                    self.disks
                        .insert((node, *disk), self.replicas.remove(&(node, *disk)).unwrap());
                }
                StorageReport::Promoted {
                    id: promotion.id,
                    snapshots: Vec::new(),
                    login: None,
                }
            }
            DiskStep::Salvage(id) => {
                let Some(salvage) = self
                    .state
                    .storage
                    .salvages
                    .get(&id)
                    .filter(|salvage| salvage.saved.is_none())
                else {
                    return;
                };
                let is_back = |disk: &DiskId| {
                    self.state
                        .storage
                        .volumes
                        .get(disk)
                        .is_some_and(|volume| volume.node == Some(node))
                };
                for file in salvage
                    .disks()
                    .filter(|disk| !is_back(disk))
                    .map(|disk| (node, disk))
                {
                    self.replicas.extend(self.disks.remove_entry(&file));
                }
                StorageReport::Salvaged(id, Some(Point::new(id, UnixMs(2), Consistency::Crash)))
            }
            DiskStep::Vacate(id) => {
                for disk in self.state.moves.departures[&id].disks.clone() {
                    self.replicas.extend(self.disks.remove_entry(&(node, disk)));
                }
                return self
                    .apply(&by_node(node.0, Change::Move(MigrationChange::Vacated(id))))
                    .map(drop)
                    .unwrap();
            }
            DiskStep::Collect(id) => StorageReport::Collected(id),
            DiskStep::Replicate(id) => return self.replicate(node, id),
            _ => return,
        };
        assert!(self.report(node, report), "{disk_step:?} of node {node}");
    }

    fn replicate(&mut self, node: NodeId, id: DiskId) {
        let Some(group) = self
            .state
            .disk_group(id)
            .filter(|group| self.state.promotion_of(group).is_none())
        else {
            return;
        };
        let disks: Vec<DiskId> = group.disks.iter().map(|disk| disk.id).collect();
        let has_all = disks.iter().all(|disk| {
            self.state
                .replica(*disk, node)
                .is_some_and(Replica::is_wanted)
        });
        let Some(source) = group
            .node
            .filter(|source| has_all && !self.away.contains(source))
        else {
            return;
        };
        for disk in &disks {
            self.replicas
                .insert((node, *disk), self.disks[&(source, *disk)]);
        }
        assert!(self.report(
            node,
            StorageReport::Copied {
                disks,
                is_whole: true
            }
        ));
        if group.destination == Some(node) && group.vm().is_none() {
            let releases = self.state.storage.volumes[&id].releases;
            let promotion = self.promotion(node).id;
            assert!(self.report(
                node,
                StorageReport::VolumeArrived {
                    volume: id,
                    releases,
                    promotion
                }
            ));
        }
    }

    /// Takes the next step of a move, if that is this node's.
    fn take_step(&mut self, node: NodeId, vm: VmId, migration: Migration) {
        let own = DiskId::of_vm(vm);
        let is_new = migration.to == node;
        let step = match migration.stage {
            MigrationStage::Stopping if migration.from.node == node => MigrationStep::Stopped,
            MigrationStage::Committed if is_new => {
                self.carry_out(node, DiskStep::Promote(own));
                MigrationStep::Arrived(None)
            }
            _ if !is_new
                || self.away.contains(&migration.from.node)
                || migration.stage == MigrationStage::Stopping =>
            {
                return;
            }
            MigrationStage::Copying if !migration.is_live => MigrationStep::ShutDown,
            _ => {
                self.replicate(node, own);
                let disks = Vec::from_iter(
                    self.state
                        .disk_group(own)
                        .into_iter()
                        .flat_map(|group| group.disks)
                        .map(|disk| disk.id),
                );
                MigrationStep::Commit {
                    point: disks.first().map(|_| (migration.id, UnixMs(3))),
                    disks,
                }
            }
        };
        let _ = self.apply(&by_node(
            node.0,
            Change::Move(MigrationChange::Step(vm, migration.id, step)),
        ));
    }

    pub(crate) fn begin_move(&mut self, vm: u8, to: u64, is_live: bool) -> Outcome {
        let Some(at) = self.state.vms.get(&vm_id(vm)).and_then(|vm| vm.placement) else {
            return self.ask(Change::StartVm(vm_id(vm)));
        };
        let migration = Migration::new(self.promotion(NodeId(to)).id, at, NodeId(to), is_live);
        self.ask(Change::Move(MigrationChange::Begin(vm_id(vm), migration)))
    }

    pub(crate) fn work(&mut self, node: NodeId, steps_max: usize) {
        if self.present().contains(&node) {
            self.run_guests(node);
            self.state
                .moves
                .active
                .clone()
                .into_iter()
                .for_each(|(vm, migration)| self.take_step(node, vm, migration));
            for disk_step in self.state.disk_steps(node).into_iter().take(steps_max) {
                if self.state.disk_steps(node).contains(&disk_step) {
                    self.carry_out(node, disk_step);
                }
            }
        }
    }

    pub(crate) fn settle(&mut self) {
        for _ in 0..8 {
            self.lead();
            self.present()
                .into_iter()
                .for_each(|node| self.work(node, usize::MAX));
        }
    }

    pub(crate) fn replicas_of(&self, id: DiskId) -> Vec<(u64, Replica)> {
        self.state
            .replicas_of(&self.state.disk_group(id).unwrap())
            .into_iter()
            .map(|(node, replica)| (node.0, replica))
            .collect()
    }

    /// Returns four nodes, of which the first has VM 1 with volume 1. Both have a whole replica.
    pub(crate) fn with_replica() -> Self {
        let mut world = Self::new(4);
        world.create_vm(1, Some(1));
        world.ask(define(1, 100, 0)).unwrap();
        world
            .edit(1, |vm| {
                vm.replicas = 1;
                vm.volumes = vec![name(1)];
            })
            .unwrap();
        world.settle();
        world
    }
}

pub(crate) const DB: DiskId = DiskId([1; 16]);

pub(crate) fn state_in_a_failover() -> State {
    let mut world = World::with_replica();
    world.fail_over(DB, 2).unwrap();
    world.state.storage.salvages.clear();
    world.state
}

#[test]
fn a_replica_reserves_space_and_goes_to_another_zone_first() {
    let mut world = World::new(4);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b")] {
        world
            .state
            .nodes
            .get_mut(&NodeId(node))
            .unwrap()
            .labels
            .insert("zone".into(), zone.into());
    }
    world.create_vm(1, Some(1));
    world.ask(define(1, 100, 1)).unwrap();
    world.edit(1, |vm| vm.volumes = vec![name(1)]).unwrap();
    world.settle();
    assert_eq!(
        world.replicas_of(DB),
        [(4, Replica::Whole)],
        "the volume asks for a replica"
    );
    assert_eq!(
        [1, 2, 4].map(|node| world.state.used_on(NodeId(node)).disk_mib),
        [1124, 0, 1124]
    );
    assert!(
        world
            .state
            .may_release(spec(1).image, NodeId(4))
            .unwrap_err()
            .to_string()
            .contains("vm1")
    );
    assert!(
        world
            .ask(define(1, 20_000, 1))
            .unwrap_err()
            .to_string()
            .contains("MiB disk")
    );
}

#[test]
fn the_replica_of_a_lost_node_is_dropped_only_when_another_is_whole() {
    let mut world = World::with_replica();
    world.away.insert(NodeId(2));
    world.lead();
    world.lead();
    assert_eq!(
        world.replicas_of(DB),
        [(2, Replica::Whole), (3, Replica::Copying)]
    );
    assert!(
        world
            .apply(&by_node(
                1,
                Change::SetReplicas {
                    group: DB,
                    nodes: [NodeId(3)].into()
                }
            ))
            .is_err()
    );
    assert!(
        world
            .fail_over(DB, 3)
            .unwrap_err()
            .to_string()
            .contains("no whole replica")
    );
    world.settle();
    assert_eq!(world.replicas_of(DB), [(3, Replica::Whole)]);
}

#[test]
fn a_vm_of_a_removed_node_waits_for_a_failover() {
    let mut world = World::with_replica();
    world
        .ask(Change::RemoveNode {
            node: NodeId(1),
            force: true,
        })
        .unwrap();
    world.settle();
    assert_eq!(world.state.vms[&vm_id(1)].placement, None);
    world.fail_over(DB, 2).unwrap();
    world.settle();
    assert_eq!(world.state.storage.volumes[&disk(1)].node, Some(NodeId(2)));
    assert!(
        world.state.storage.promotions.is_empty() && world.state.awaited_volume(vm_id(1)).is_none()
    );
}

#[test]
fn a_failover_starts_no_guest_that_had_shut_down_and_none_before_the_promotion() {
    for (phase, starts) in [
        (Phase::Running, true),
        (Phase::Stopped { reason: None }, false),
    ] {
        let mut world = World::with_replica();
        let observed = Observed {
            epoch: 1,
            run: 1,
            phase,
            since: UnixMs(1),
            restarts: 0,
        };
        world
            .apply(&by_node(
                1,
                Change::ReportVm {
                    id: vm_id(1),
                    node: NodeId(1),
                    observed,
                },
            ))
            .unwrap();
        world.fail_over(DB, 2).unwrap();

        let mut local = blixard_core::LocalView::default();
        local
            .images
            .insert(spec(1).image, blixard_core::LocalImage::Complete);
        let launches = |state: &State| {
            let plan = blixard_core::reconcile(NodeId(2), state, &local, UnixMs(1));
            plan.actions
                .iter()
                .any(|action| matches!(action, blixard_core::AgentStep::Launch { epoch: 2, .. }))
        };
        assert!(!launches(&world.state));
        world.settle();
        assert_eq!(launches(&world.state), starts);
    }
}

#[test]
fn a_replica_that_falls_behind_is_announced_once() {
    let mut world = World::with_replica();
    world.ask(add_recipient("ops", &[Topic::VmFailed])).unwrap();
    for is_behind in [true, true, false] {
        assert!(world.report(
            NodeId(1),
            StorageReport::Lag {
                group: DB,
                replica: NodeId(2),
                is_behind
            }
        ));
    }
    assert!(!world.report(
        NodeId(2),
        StorageReport::Lag {
            group: DB,
            replica: NodeId(2),
            is_behind: true
        }
    ));
    let texts: Vec<_> = world
        .state
        .notifications
        .queue
        .iter()
        .map(|notification| notification.text.as_str())
        .collect();
    assert_eq!(
        texts,
        [
            "the replica of VM vm1 on node 2 has fallen behind",
            "the replica of VM vm1 on node 2 has caught up"
        ]
    );
}

#[test]
fn the_rpo_is_read_as_people_write_it() {
    let read = |text: &str| {
        text.parse::<blixard_core::Rpo>()
            .ok()
            .map(|rpo| (rpo.ms(), rpo.to_string()))
    };
    assert_eq!(
        [read(" 90S"), read("120s")],
        [Some((90_000, "90s".into())), Some((120_000, "2m".into()))]
    );
    assert_eq!(
        [read("0"), read("0m")],
        [Some((0, "0s".into())), Some((0, "0s".into()))]
    );
    assert_eq!(
        ["25h", "30", "1.5m", "-1s", "4294967295h"].map(read),
        [const { None }; 5]
    );
}

/// Takes steps of a kind with two arguments each, and then deletes everything. `run_guests` compares each disk with
/// what was written last, and a step fails if its file is missing.
fn play(steps: &[(u8, u8, u8)]) {
    let mut world = World::with_replica();
    for (kind, a, b) in steps.iter().copied() {
        let node = NodeId(b.into());
        match kind {
            0 => world.create_vm(a, None),
            1 => drop(world.ask(define(a, 100 * u64::from(b), b % 3))),
            2 | 3 => drop(world.edit(a, |vm| vm.volumes.push(name(b % 3 + 1)))),
            4 => drop(world.edit(a, |vm| drop(vm.volumes.pop()))),
            5 => drop(world.edit(a, |vm| vm.replicas = b % 3)),
            6 if b == 1 => drop(world.ask(Change::DeleteVm(vm_id(a)))),
            6 if b == 2 => drop(world.ask(Change::DeleteVolume(disk(a)))),
            7 | 8 => drop(world.fail_over(DiskId::of_vm(vm_id(a)), node.0)),
            9 => drop(world.fail_over(disk(a), node.0)),
            10 if a == 1 && b > 1 => drop(world.ask(Change::RemoveNode { node, force: true })),
            11 => world.away = (a == 1).then_some(node).into_iter().collect(),
            12..16 => world.lead(),
            16 => drop(world.edit(a, |vm| vm.placement.node = None)),
            17 | 18 => drop(world.begin_move(a, node.0, false)),
            19 if a == 1 => drop(world.ask(Change::Move(MigrationChange::Drain(node, true)))),
            19 => drop(world.ask(Change::Move(MigrationChange::Uncordon(node)))),
            _ => world.work(node, a.into()),
        }
    }

    world.away.clear();
    (1..5).for_each(|node| drop(world.ask(Change::Move(MigrationChange::Uncordon(NodeId(node))))));
    world.settle();
    assert!(
        world.state.moves.active.is_empty() && world.state.moves.departures.is_empty(),
        "{:?}",
        (&world.state.moves, &world.state.storage)
    );
    assert_eq!(&world.state.storage.promotions, &Default::default());
    let vms: Vec<VmId> = world.state.vms.keys().copied().collect();
    vms.into_iter()
        .try_for_each(|vm| world.ask(Change::DeleteVm(vm)).map(drop))
        .unwrap();
    world.settle();
    let volumes: Vec<DiskId> = world.state.storage.volumes.keys().copied().collect();
    volumes
        .into_iter()
        .try_for_each(|volume| world.ask(Change::DeleteVolume(volume)).map(drop))
        .unwrap();
    world.settle();
    assert_eq!(&world.state.storage, &Default::default());
    assert!(
        world
            .replicas
            .keys()
            .all(|(node, _)| !world.state.nodes.contains_key(node))
    );
}

#[test]
fn a_vm_may_return_to_its_old_node_when_the_new_one_is_removed_after_a_move() {
    play(&[
        (0, 2, 1),
        (13, 1, 1),
        (17, 2, 3),
        (25, 3, 3),
        (23, 3, 1),
        (15, 2, 3),
        (20, 1, 3),
        (14, 2, 1),
        (10, 1, 3),
    ]);
}

#[test]
fn a_vm_that_fails_over_twice_after_a_move_waits_for_the_old_files_of_its_node() {
    play(&[
        (0, 2, 1),
        (12, 1, 1),
        (17, 2, 2),
        (20, 1, 1),
        (14, 2, 2),
        (10, 2, 2),
        (32, 2, 1),
        (25, 3, 2),
        (8, 2, 1),
        (8, 2, 2),
    ]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_order_of_requests_and_steps_loses_or_leaves_a_disk(steps in prop::collection::vec((0..34_u8, 1..4_u8, 1..5_u8), 200)) {
        play(&steps);
    }
}

#[test]
fn old_disks_keep_the_login_authority_that_they_had_at_the_failover() {
    let mut world = World::with_replica();
    raise_to(&mut world.state, FeatureLevel::FOURTH);
    let rotate = |world: &mut World, byte| {
        let secret = blixard_core::LoginSecret([byte; 32]);
        world.ask(Change::RotateLogins(secret)).unwrap();
        let generation = world.state.current_login().unwrap().number;
        let report = Change::ReportLogin {
            id: vm_id(1),
            generation,
            is_exclusive: true,
        };
        world.ask(report).unwrap();
    };
    rotate(&mut world, 1);
    world.fail_over(DB, 2).unwrap();
    rotate(&mut world, 2);

    let salvage = world.state.storage.salvages.values().next().unwrap();
    assert_eq!(salvage.login.unwrap().trusted.secret.0, [1; 32]);
}

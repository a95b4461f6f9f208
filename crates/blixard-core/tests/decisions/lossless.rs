//! A VM with an RPO of zero: the log orders the race between going on alone and failing over.

use blixard_core::{
    AvailabilityChange, Change, CopyAge, DiskBus, FeatureLevel, HolderId, HostFeature, Hypervisor,
    Mebibytes, MigrationChange, NodeId, PlannedFailover, Rpo, StreamId, UnixMs,
};

use crate::availability::HOLDER;
use crate::disks::raise_to;
use crate::generator::{by_node, vm_id};
use crate::storage::{DB, World};

const HOST: NodeId = NodeId(1);
const SPARE: NodeId = NodeId(2);
const STREAM: StreamId = StreamId([7; 8]);

impl World {
    fn degraded() -> Self {
        let mut world = Self::protected();
        raise_to(&mut world.state, FeatureLevel::FIFTH);
        world.edit(1, |vm| vm.rpo = Rpo::ZERO).unwrap();
        world.decide(world.leaving()).unwrap();
        world
    }

    fn in_sync() -> Self {
        let mut world = Self::degraded();
        world.decide(world.entering(HOLDER)).unwrap();
        assert!(world.is_in_sync());
        world
    }

    fn is_in_sync(&self) -> bool {
        self.state.is_in_sync(vm_id(1), SPARE, Some(STREAM))
    }

    fn entering(&self, holder: HolderId) -> AvailabilityChange {
        AvailabilityChange::EnterSync {
            vm: vm_id(1),
            attempt: self.state.sync_attempt(vm_id(1), HOST, SPARE).unwrap(),
            holder,
            stream: STREAM,
        }
    }

    fn leaving(&self) -> AvailabilityChange {
        AvailabilityChange::LeaveSync {
            vm: vm_id(1),
            at: self.state.vms[&vm_id(1)].placement.unwrap(),
            reason: "a test".to_owned(),
        }
    }

    /// Plans the failover to a replica of this age, which has this stream.
    fn failover_to(&self, age_ms: u64, stream: Option<StreamId>) -> PlannedFailover {
        let open = self.state.nodes.keys().copied().collect();
        let mut copy = CopyAge::new(UnixMs(1), age_ms);
        copy.stream = stream;
        let lost = [HOST].into();
        let mut planned = self
            .state
            .plan_moves(&lost, &open, UnixMs(2), |_, _| Some(copy));
        planned.remove(0)
    }

    fn moving(&self) -> AvailabilityChange {
        AvailabilityChange::of_move(self.failover_to(u64::MAX, Some(STREAM)), UnixMs(2))
    }

    fn last_event(&self) -> String {
        self.state.history.events.back().unwrap().what.to_string()
    }
}

#[test]
fn a_replica_in_sync_takes_over_at_any_age_and_its_old_host_cannot_go_on() {
    let mut world = World::in_sync();
    let leaving = world.leaving();
    world.set_holder(None);
    assert!(world.decide(leaving.clone()).is_err(), "a fenced host");

    world.decide(world.moving()).unwrap();
    assert_eq!(world.state.node_of_disk(DB), Some(SPARE));
    assert_eq!(
        world.last_event(),
        "VM vm1 restarts on node 2 with every flushed write, after the loss of node 1"
    );
    assert_eq!(world.state.sync_of(vm_id(1)), None);

    world.set_holder(Some(HOLDER));
    assert!(world.decide(leaving).is_err(), "an old epoch");
}

#[test]
fn a_failover_that_was_planned_in_sync_is_refused_once_the_host_has_gone_on() {
    let mut world = World::in_sync();
    let moving = world.moving();
    world.decide(world.leaving()).unwrap();
    assert_eq!(
        world.last_event(),
        "VM vm1 is degraded, and goes on without node 2: a test"
    );

    world.set_holder(None);
    assert!(world.decide(moving).is_err());
    assert_eq!(world.state.node_of_disk(DB), Some(HOST));
}

#[test]
fn only_the_holder_enters_and_only_before_its_next_leave() {
    let mut world = World::degraded();
    let of_copy = world.entering(HolderId([9; 16]));
    assert!(world.decide(of_copy).is_err());

    let entering = world.entering(HOLDER);
    let by_other = by_node(SPARE.0, Change::Availability(entering.clone()));
    assert!(world.apply(&by_other).is_err());

    world.decide(world.leaving()).unwrap();
    assert!(world.decide(entering).is_err());
    assert!(!world.is_in_sync());
}

#[test]
fn a_replica_without_the_recorded_stream_takes_over_only_if_a_loss_is_allowed() {
    let other = Some(StreamId([8; 8]));
    for stream in [None, other] {
        assert!(World::in_sync().failover_to(0, stream).to.is_err());
    }

    let mut world = World::degraded();
    assert!(world.failover_to(0, Some(STREAM)).to.is_err());
    let gaps = world.state.protection_gaps(|_| true);
    assert_eq!(
        gaps[&vm_id(1)].as_ref().unwrap().reason,
        "no replica is in sync, so vm1 would wait for its host"
    );

    world.edit(1, |vm| vm.max_loss = "1m".parse().ok()).unwrap();
    let planned = world.failover_to(59_000, Some(STREAM));
    assert_eq!((planned.to, planned.is_in_sync), (Ok(SPARE), false));
    assert!(world.failover_to(61_000, Some(STREAM)).to.is_err());
}

#[test]
fn the_record_chooses_the_replica_and_not_its_age() {
    let mut world = World::in_sync();
    let other = NodeId(3);
    world
        .edit(1, |vm| {
            vm.replicas = 2;
            vm.max_loss = "1m".parse().ok();
        })
        .unwrap();
    let image = world.state.vms[&vm_id(1)].image();
    let copy = Change::ReportCopy {
        image,
        node: other,
        present: true,
    };
    world.apply(&by_node(other.0, copy)).unwrap();
    world.settle();
    let open = world.state.nodes.keys().copied().collect();
    let choice = |world: &World| {
        let copy_on = |_, node| {
            let mut copy = CopyAge::new(UnixMs(9_000), 0);
            if node == SPARE {
                copy = CopyAge::new(UnixMs(1), 50_000);
                copy.stream = Some(STREAM);
            }
            Some(copy)
        };
        let lost = [HOST].into();
        world
            .state
            .plan_moves(&lost, &open, UnixMs(2), copy_on)
            .remove(0)
            .to
    };

    assert_eq!(choice(&world), Ok(SPARE));
    world.decide(world.leaving()).unwrap();
    assert_eq!(choice(&world), Ok(other));
}

#[test]
fn a_host_whose_qemu_fails_the_probe_is_refused_and_avoided() {
    let fail_probe = |world: &mut World, node: NodeId| {
        let mut hypervisor = Hypervisor::default();
        let host = hypervisor.abilities.get_or_insert_default();
        host.add_lack(
            HostFeature::WriteLog,
            "its QEMU is 5.2",
            "install another QEMU",
        );
        let report = Change::Move(MigrationChange::ReportHypervisor(node, hypervisor));
        assert_eq!(report.level(), FeatureLevel::FIFTH);
        world.apply(&by_node(node.0, report)).unwrap();
    };

    let mut world = World::degraded();
    for node in [3, 4] {
        world.has_hypervisor(node, Hypervisor::default());
    }
    fail_probe(&mut world, NodeId(3));
    let left = [1, 3, 4].map(NodeId).into();
    assert!(
        world.state.plan_replicas(&left, &left)[0]
            .1
            .contains(&NodeId(4))
    );

    // The VM runs on, degraded, and takes other changes.
    fail_probe(&mut world, HOST);
    let reason = world.state.sync_attempt(vm_id(1), HOST, SPARE).unwrap_err();
    assert!(reason.contains("QEMU"), "{reason}");
    world.edit(1, |vm| vm.priority = 1).unwrap();

    world.edit(1, |vm| vm.rpo = Rpo::default()).unwrap();
    let refusal = world.edit(1, |vm| vm.rpo = Rpo::ZERO).unwrap_err();
    assert!(refusal.to_string().contains("its QEMU is 5.2"), "{refusal}");
}

#[test]
fn a_disk_that_grows_ends_the_record_and_the_attempt() {
    let mut world = World::in_sync();
    let entering = world.entering(HOLDER);
    world
        .edit(1, |vm| vm.set_disk_size(Mebibytes(vm.disk_mib() + 1)))
        .unwrap();
    assert!(!world.is_in_sync());
    assert!(world.decide(entering).is_err());
}

#[test]
fn an_rpo_of_zero_is_refused_where_it_cannot_hold() {
    let mut old = World::protected();
    raise_to(&mut old.state, FeatureLevel::FOURTH);
    assert!(old.edit(1, |vm| vm.rpo = Rpo::ZERO).is_err());

    let mut world = World::degraded();
    let without_ha = world.edit(1, |vm| vm.ha = false).unwrap_err();
    assert!(without_ha.to_string().contains("needs HA"), "{without_ha}");
    let with_nvme = world.edit(1, |vm| vm.hardware.disk_bus = DiskBus::Nvme);
    let with_nvme = with_nvme.unwrap_err();
    assert!(with_nvme.to_string().contains("NVMe"), "{with_nvme}");
    let with_tpm = world.edit(1, |vm| vm.hardware.tpm = true).unwrap_err();
    assert!(with_tpm.to_string().contains("TPM"), "{with_tpm}");
}

#[test]
fn a_new_replica_goes_to_the_site_of_the_vm_only_with_an_rpo_of_zero() {
    let replacement_of_spare = |mut world: World| {
        for node in [HOST, NodeId(4)] {
            let labels = &mut world.state.nodes.get_mut(&node).unwrap().labels;
            labels.insert("site".into(), "home".into());
        }
        let left = [1, 3, 4].map(NodeId).into();
        let (_, mut nodes) = world.state.plan_replicas(&left, &left).remove(0);
        nodes.remove(&SPARE);
        Vec::from_iter(nodes)
    };
    assert_eq!(replacement_of_spare(World::protected()), [NodeId(3)]);
    assert_eq!(replacement_of_spare(World::degraded()), [NodeId(4)]);
}

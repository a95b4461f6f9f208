//! A protected VM whose pool fails: it moves only after its guest has ended, and stays if the pool returns.

use blixard_core::{
    AvailabilityChange, Change, CopyAge, FeatureLevel, NodeId, Observed, Phase, Promotion, UnixMs,
};

use crate::disks::raise_to;
use crate::generator::{by_node, vm_id};
use crate::pools::{add, fast, locate, report, status};
use crate::storage::{DB, World};

const HOST: NodeId = NodeId(1);
const SPARE: NodeId = NodeId(2);
const POOL_MIB: u64 = 100_000;

impl World {
    /// Returns a cluster whose protected VM has lost its pool.
    fn with_failed_pool() -> Self {
        let mut world = Self::protected();
        raise_to(&mut world.state, FeatureLevel::FIFTH);
        for node in [HOST, SPARE] {
            world.ask(add(node, POOL_MIB)).unwrap();
        }
        world.edit(1, |vm| vm.pool = fast()).unwrap();
        for node in [HOST, SPARE] {
            world
                .apply(&by_node(node.0, locate(node, DB, fast())))
                .unwrap();
        }
        assert_eq!(world.next_step(0), None);
        world.set_pool(true);
        world
    }

    fn set_pool(&mut self, has_failed: bool) {
        let change = report(HOST, status(POOL_MIB, has_failed));
        self.apply(&by_node(HOST.0, change)).unwrap();
    }

    /// Returns what the leader does if the replica has this age.
    fn next_step(&self, age_ms: u64) -> Option<AvailabilityChange> {
        let open = self.state.nodes.keys().copied().collect();
        let copy = |_, _| Some(CopyAge::new(UnixMs(1), age_ms));
        let due = [vm_id(1)].into();
        self.state
            .plan_evictions(&due, &open, UnixMs(2), copy)
            .pop()
    }

    /// Reports that the present run cannot be launched.
    fn report_no_guest(&mut self) {
        let observed = Observed {
            epoch: 1,
            run: self.state.vms[&vm_id(1)].desired.run,
            phase: Phase::Failed {
                reason: "a disk cannot be used".to_owned(),
                retrying: true,
            },
            since: UnixMs(1),
            restarts: 0,
        };
        let change = Change::ReportVm {
            id: vm_id(1),
            node: HOST,
            observed,
        };
        self.apply(&by_node(HOST.0, change)).unwrap();
    }
}

fn move_to_spare() -> AvailabilityChange {
    AvailabilityChange::MoveVm {
        vm: vm_id(1),
        epoch: 1,
        to: Promotion::new(crate::points::id(30), SPARE),
        point_at: Some(UnixMs(1)),
    }
}

#[test]
fn a_vm_leaves_its_pool_only_after_its_guest_has_ended() {
    let mut world = World::with_failed_pool();
    // A guest that is halted on its failed disk causes the same report, and may continue.
    world.report_no_guest();
    assert!(world.decide(move_to_spare()).is_err());

    world.decide(world.next_step(0).unwrap()).unwrap();
    assert_eq!(world.next_step(0), None);
    assert!(world.decide(move_to_spare()).is_err());

    world.report_no_guest();
    world.decide(world.next_step(0).unwrap()).unwrap();
    assert_eq!(world.state.node_of_disk(DB), Some(SPARE));
}

#[test]
fn a_guest_is_not_ended_for_a_replica_that_is_too_old() {
    let world = World::with_failed_pool();
    let step = world.next_step(3_600_000);
    assert!(
        matches!(step, Some(AvailabilityChange::Strand { .. })),
        "{step:?}"
    );
}

#[test]
fn a_late_move_is_rejected_once_the_pool_was_back() {
    let mut world = World::with_failed_pool();
    world.decide(world.next_step(0).unwrap()).unwrap();
    world.report_no_guest();

    // The node may have launched a guest in between.
    world.set_pool(false);
    world.set_pool(true);

    assert!(world.decide(move_to_spare()).is_err());
}

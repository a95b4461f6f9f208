//! Leases, the decisions of guards, and the failover of protected VMs. The simulator runs them together.

use blixard_core::{
    AvailabilityChange, Change, CopyAge, Enforcer, Grantor, GuardStep, HolderId, LeaderContacts,
    LeaseRequest, NodeId, Note, Outcome, PlannedFailover, Promotion, State, Topic, UnixMs, VmId,
};
use proptest::prelude::*;

use crate::generator::{by_node, spec, vm_id};
use crate::notifications::add_recipient;
use crate::storage::{DB, World};

pub(crate) const HOLDER: HolderId = HolderId([1; 16]);
const HOST: NodeId = NodeId(1);

pub(crate) fn any_change(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (0..8_u8, vm, node).prop_map(|(kind, vm, node)| {
        Change::Availability(match kind {
            0 | 1 => AvailabilityChange::SetHolder {
                node,
                epoch: 1,
                holder: (kind == 0).then_some(HOLDER),
                length_ms: 3_500,
            },
            2 => AvailabilityChange::Unprotect(vm),
            3 => AvailabilityChange::MoveVm {
                vm,
                epoch: 1,
                to: Promotion::new(crate::points::id(30), node),
                point_at: None,
            },
            _ => AvailabilityChange::Protect(vm),
        })
    })
}

/// Adapts a change to the leases and protections of the state.
pub(crate) fn adapt(change: &mut AvailabilityChange, state: &State) {
    match (&mut *change, state.protected_vms().next()) {
        (AvailabilityChange::SetHolder { node, epoch, .. }, Some((_, at, _))) => {
            *node = at.node;
            *epoch = state.availability.leases[&at.node].epoch;
        }
        (AvailabilityChange::Protect(_), Some((vm, at, protection))) => {
            *change = AvailabilityChange::Enforced {
                vm: vm.id,
                at,
                number: protection.number,
            };
        }
        (AvailabilityChange::Protect(id), None) => {
            *id = state
                .vms
                .values()
                .find(|vm| state.definition(vm).ha)
                .map_or(*id, |vm| vm.id);
        }
        _ => {}
    }
}

impl World {
    pub(crate) fn decide(&mut self, change: AvailabilityChange) -> Outcome {
        self.apply(&by_node(1, Change::Availability(change)))
    }

    pub(crate) fn set_holder(&mut self, holder: Option<HolderId>) {
        let epoch = self.state.availability.leases[&HOST].epoch;
        self.decide(AvailabilityChange::SetHolder {
            node: HOST,
            epoch,
            holder,
            length_ms: 3_500,
        })
        .unwrap();
    }

    /// Returns a cluster whose VM is protected on node 1, with a replica on node 2.
    pub(crate) fn protected() -> Self {
        Self::with_replica().protect()
    }

    pub(crate) fn protect(self) -> Self {
        let mut world = self;
        world
            .apply(&by_node(
                1,
                Change::Note(Note::Voters([1, 2, 3].map(NodeId).into())),
            ))
            .unwrap();
        world
            .apply(&by_node(
                2,
                Change::ReportCopy {
                    image: spec(1).image,
                    node: NodeId(2),
                    present: true,
                },
            ))
            .unwrap();
        world
            .edit(1, |vm| {
                vm.ha = true;
                vm.placement.node = None;
            })
            .unwrap();
        assert_eq!(world.state.plan_protections(1), []);
        world
            .state
            .plan_protections(3)
            .into_iter()
            .for_each(|change| drop(world.decide(change).unwrap()));
        world.set_holder(Some(HOLDER));
        let (_, at, protection) = world.state.protected_vms().next().unwrap();
        world
            .decide(AvailabilityChange::Enforced {
                vm: vm_id(1),
                at,
                number: protection.number,
            })
            .unwrap();
        world
    }

    fn planned(&self, age_ms: u64) -> PlannedFailover {
        let now = UnixMs(0);
        let open = self.state.nodes.keys().copied().collect();
        self.state
            .plan_moves(&[HOST].into(), &open, now, |_, _| {
                Some(CopyAge::new(UnixMs(3_723_000), age_ms))
            })
            .remove(0)
    }

    fn request(&self, holder: HolderId, length_ms: u64) -> LeaseRequest {
        LeaseRequest::new(
            holder,
            self.state.availability.leases[&HOST].epoch,
            length_ms,
        )
    }
}

pub(crate) fn state_after_a_move() -> State {
    let mut world = World::protected();
    world.set_holder(None);
    world
        .decide(AvailabilityChange::of_move(world.planned(0), UnixMs(0)))
        .unwrap();
    world.state
}

fn heard(last_ms: u64, gap_ms: Option<(u64, u64)>) -> LeaderContacts {
    let mut contacts = LeaderContacts::default();
    contacts.last_ms = Some(last_ms);
    contacts.gap_ms = gap_ms;
    contacts
}

/// Returns a leader whose term has begun at 0, and which has granted the lease at 1,000.
fn leader(world: &World) -> Grantor {
    let mut grantor = Grantor::default();
    assert!(grantor.confirm(&world.state, 5, 0, heard(0, None), 3_500));
    assert_eq!(grantor.decide(&world.state, 0), (Vec::new(), Some(4_575)));
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(HOLDER, 3_500),
            (1_000, 1_020)
        ),
        Some(3_500)
    );
    grantor
}

#[test]
fn a_fence_follows_the_last_grant_by_a_margin_for_clocks_and_ends_all_grants() {
    let world = World::protected();
    let mut grantor = leader(&world);
    assert_eq!(
        grantor.decide(&world.state, 5_574),
        (Vec::new(), Some(5_575))
    );
    assert!(matches!(
        grantor.decide(&world.state, 5_575).0[..],
        [AvailabilityChange::SetHolder { holder: None, .. }]
    ));
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(HOLDER, 3_500),
            (5_576, 5_577)
        ),
        None
    );
}

#[test]
fn another_holder_waits_like_a_fence_and_another_epoch_gets_nothing() {
    let world = World::protected();
    let copy = HolderId([2; 16]);
    let mut grantor = leader(&world);
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            LeaseRequest::new(HOLDER, 0, 3_500),
            (2_000, 2_000)
        ),
        None
    );
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(copy, 3_500),
            (5_000, 5_000)
        ),
        None
    );
    assert_eq!(grantor.decide(&world.state, 5_574).0, []);
    let changes = grantor.decide(&world.state, 5_575).0;
    assert!(
        matches!(changes[..], [AvailabilityChange::SetHolder { holder, .. }] if holder == Some(copy))
    );
}

#[test]
fn a_longer_lease_is_written_before_it_is_granted_and_shortened_after_it_has_ended() {
    let mut world = World::protected();
    let mut grantor = leader(&world);
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(HOLDER, 60_000),
            (2_000, 2_000)
        ),
        Some(3_500)
    );
    world
        .decide(grantor.decide(&world.state, 2_000).0.remove(0))
        .unwrap();
    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(HOLDER, 60_000),
            (3_000, 3_000)
        ),
        Some(60_000)
    );

    assert_eq!(
        grantor.grant(
            &world.state,
            HOST,
            world.request(HOLDER, 3_500),
            (70_000, 70_000)
        ),
        Some(3_500)
    );
    assert_eq!(
        grantor.decide(&world.state, 73_624),
        (Vec::new(), Some(78_200))
    );
    assert!(matches!(
        grantor.decide(&world.state, 73_625).0[..],
        [AvailabilityChange::SetLength {
            length_ms: 3_500,
            ..
        }]
    ));
}

#[test]
fn no_node_is_fenced_for_a_minute_after_the_majority_is_back() {
    let world = World::protected();
    let next_fence = |heard| {
        let mut grantor = Grantor::default();
        grantor.confirm(&world.state, 6, 100_000, heard, 3_500);
        assert!(!grantor.confirm(&world.state, 5, 100_001, heard, 3_500));
        grantor.decide(&world.state, 100_001).1.unwrap()
    };
    assert_eq!(next_fence(heard(90_000, None)), 160_000);
    assert_eq!(
        next_fence(heard(99_000, Some((85_000, 98_000)))),
        160_000,
        "the old leader was heard for a moment"
    );
    assert_eq!(
        next_fence(heard(99_000, Some((85_000, 95_000)))),
        104_576,
        "the contact has lasted for a lease"
    );
    assert_eq!(
        next_fence(heard(99_000, Some((96_000, 98_000)))),
        104_576,
        "an election explains the gap"
    );
}

#[test]
fn an_outage_is_measured_by_the_lease_of_each_node() {
    // A full link has stretched the timeouts of the leader, and with them the lease that it would ask for.
    let world = World::protected();
    let mut grantor = leader(&world);
    grantor.confirm(&world.state, 5, 15_000, heard(0, None), 30_000);
    assert_eq!(
        grantor.decide(&world.state, 15_000),
        (Vec::new(), Some(75_000))
    );
}

#[test]
fn only_a_request_from_after_an_outage_shows_that_its_node_is_back() {
    let world = World::protected();
    let mut grantor = leader(&world);
    grantor.confirm(&world.state, 5, 15_000, heard(0, None), 3_500);
    grantor.grant(
        &world.state,
        HOST,
        world.request(HOLDER, 3_500),
        (1_500, 15_000),
    );
    assert_eq!(
        grantor.decide(&world.state, 15_000),
        (Vec::new(), Some(75_000))
    );
    grantor.grant(
        &world.state,
        HOST,
        world.request(HOLDER, 3_500),
        (16_000, 16_010),
    );
    assert_eq!(
        grantor.decide(&world.state, 16_010),
        (Vec::new(), Some(20_575))
    );
}

#[test]
fn a_guest_executes_only_under_a_timer_which_a_confirmed_pause_clears() {
    use GuardStep::{Pause, Resume, SetTimer};

    let mut enforcer = Enforcer::new(Some(7));
    assert_eq!(enforcer.steps(0), []);
    enforcer.renew(3_500);
    assert_eq!(enforcer.steps(0), [SetTimer(Some(3_500)), Resume]);
    assert_eq!(
        (
            enforcer.steps(2_999),
            enforcer.steps(3_000),
            enforcer.steps(3_001)
        ),
        (vec![], vec![Pause], vec![])
    );
    enforcer.confirm_pause();
    enforcer.retry_write();
    enforcer.release(6);
    assert_eq!(enforcer.steps(3_100), [SetTimer(None)]);
    enforcer.release(7);
    assert_eq!(enforcer.steps(3_200), [Resume]);
    assert!(
        !enforcer.enforce(8, 3_200),
        "without a permit, the order would pause the guest"
    );
    enforcer.renew(9_000);
    assert!(!enforcer.enforce(7, 3_300) && enforcer.enforce(8, 3_300));
}

#[test]
fn nothing_moves_a_protected_vm_before_the_fence() {
    let mut world = World::protected();
    let change = AvailabilityChange::of_move(world.planned(0), UnixMs(0));
    assert!(world.decide(change.clone()).is_err());
    assert!(
        world
            .fail_over(DB, 2)
            .unwrap_err()
            .to_string()
            .contains("still has a lease")
    );
    assert!(
        world
            .ask(Change::RemoveNode {
                node: HOST,
                force: true
            })
            .unwrap_err()
            .to_string()
            .contains("vm1")
    );

    world.ask(add_recipient("ops", &[Topic::VmFailed])).unwrap();
    world.set_holder(None);
    world.decide(change.clone()).unwrap();
    assert!(world.decide(change).is_err());
    assert_eq!(
        world.state.notifications.queue.back().unwrap().text,
        "VM vm1 restarts on node 2 from its point of 01:02:03 UTC, after the loss of node 1"
    );
}

#[test]
fn an_old_replica_needs_a_user_whose_failover_keeps_the_last_writes() {
    let mut world = World::protected();
    assert_eq!(
        world.state.protection_gaps(|_| true),
        [(vm_id(1), None)].into()
    );
    assert_eq!(world.planned(300_000).to, Ok(NodeId(2)));
    assert!(
        world
            .planned(300_001)
            .to
            .unwrap_err()
            .contains("lacks more than 5m")
    );

    world.set_holder(None);
    world.fail_over(DB, 2).unwrap();
    world.settle();
    assert_eq!(
        world.state.points_of(vm_id(1)).snapshots[0].name.as_str(),
        "before-failover-1"
    );
    assert!(world.state.storage.salvages.is_empty());
}

#[test]
fn a_node_that_was_lost_three_times_is_set_aside_for_ten_minutes() {
    let mut world = World::protected();
    for count in 1..=3 {
        for note in [Note::Lost(NodeId(4)), Note::Back(NodeId(4))] {
            let command = by_node(1, Change::Note(note));
            world
                .apply(&blixard_core::Command {
                    at: UnixMs(1_000_000 + count),
                    ..command
                })
                .unwrap();
        }
        assert_eq!(
            world
                .state
                .nodes_set_aside(UnixMs(1_600_000))
                .contains(&NodeId(4)),
            count == 3
        );
    }
    assert!(world.state.nodes_set_aside(UnixMs(1_600_001)).is_empty());
}

#[test]
fn time_without_a_majority_does_not_count_against_a_node() {
    let world = World::protected();
    let fence_after_stall = |stall_ms: u64| {
        let mut grantor = leader(&world);
        for now_ms in [500, 1_000, 1_000 + stall_ms] {
            grantor.confirm(&world.state, 5, now_ms, heard(0, None), 3_500);
        }
        grantor.decide(&world.state, 1_000 + stall_ms).1.unwrap()
    };
    assert_eq!(fence_after_stall(500), 5_575);
    assert_eq!(fence_after_stall(1_800), 5_575 + 1_800);
    assert_eq!(fence_after_stall(3_000), 4_000 + 60_000);
}

#[test]
fn a_slow_election_gives_a_minute_to_all_nodes_but_the_lost_leader() {
    let world = World::protected();
    let fence_after_leader = |leader: NodeId| {
        let mut contacts = heard(1_000, None);
        contacts.leader = Some(leader);
        let mut grantor = Grantor::default();
        grantor.confirm(&world.state, 6, 4_000, contacts, 3_500);
        grantor.decide(&world.state, 4_000).1.unwrap()
    };
    assert_eq!(fence_after_leader(HOST), 4_000 + 4_575);
    assert_eq!(fence_after_leader(NodeId(3)), 4_000 + 60_000);
}

#[test]
fn seven_seconds_without_a_majority_are_an_outage_also_between_distant_voters() {
    let mut world = World::protected();
    let length_ms = blixard_core::lease_ms(2_000);
    let epoch = world.state.availability.leases[&HOST].epoch;
    let node = HOST;
    world
        .decide(AvailabilityChange::SetLength {
            node,
            epoch,
            length_ms,
        })
        .unwrap();
    let fence_after_gap = |gap_ms: u64| {
        let mut grantor = Grantor::default();
        grantor.confirm(
            &world.state,
            6,
            100_000,
            heard(100_000 - gap_ms, None),
            length_ms,
        );
        grantor.decide(&world.state, 100_000).1.unwrap() - 100_000
    };
    assert_eq!(fence_after_gap(7_000), 60_000);
    assert_eq!(fence_after_gap(4_000), 13_325, "an election explains it");
}

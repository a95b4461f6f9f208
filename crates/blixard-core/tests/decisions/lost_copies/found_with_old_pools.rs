//! Sequences in which long runs have found faults after a pool had failed, or had returned with old content.

use blixard_core::{DiskId, ErrorCode, NodeId, Rejection, Replica};

use super::World;
use super::found::check;
use super::recovery::Choice;
use super::steps::Step::{self, *};
use crate::generator::{by_user, vm_id};
use crate::pools;

#[test]
fn the_backup_of_a_volume_does_not_stand_in_for_that_of_a_lost_disk() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        Attach(1),
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        BackupIsDue(1, 1),
        PoolReturnsOld(2),
        Recover(1, Choice::Empty),
        Settle,
        BackupIsDue(1, 1),
    ]);
}

#[test]
fn a_removal_waits_until_a_returned_pool_is_read() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Dies(1),
        Settle,
        Returns(1),
        Settle,
        PoolReturnsOld(2),
        Remove(1),
    ]);
}

#[test]
fn the_advice_for_an_old_volume_knows_that_a_vm_has_it() {
    check(&[
        AddPool(1),
        AddPool(2),
        AddPool(3),
        Attach(1),
        SetPoolOfVolume(true),
        SetReplicas(1, 1),
        Settle,
        PoolsAreSaved,
        Settle,
        HostOfDies(1),
        Recover(1, Choice::Empty),
        PoolReturnsOld(2),
    ]);
}

#[test]
fn the_last_writes_stay_when_a_pool_returns_without_their_snapshot() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        Fills(2),
        Settle,
        Stop(1),
        Settle,
        PoolsAreSaved,
        FailOver(1),
        Settle,
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_dropped_replica_stays_while_its_vm_seeks_a_snapshot() {
    check(&[
        AddPool(1),
        AddPool(3),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        BackupIsDue(1, 1),
        Stop(1),
        Settle,
        FailOver(1),
        Settle,
        PoolReturnsOld(3),
        SetHa(1, false),
        PoolFails(1),
    ]);
}

#[test]
fn no_guest_starts_on_an_entry_of_the_trash_that_has_gone_back_since_its_choice() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        SetHa(1, false),
        Settle,
        HostOfDies(1),
        Recover(1, Choice::Best),
        PoolReturnsOld(2),
    ]);
}

#[test]
fn a_pool_is_in_use_while_a_dropped_replica_in_it_may_have_a_lost_snapshot() {
    let mut world = World::new();
    let finding = world.take_all(&[
        Create(1),
        AddPool(1),
        AddPool(3),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        BackupIsDue(1, 1),
        Stop(1),
        Settle,
        FailOver(1),
        Settle,
        PoolReturnsOld(3),
        SetHa(1, false),
        PoolFails(1),
        Settle,
        Recover(1, Choice::Best),
        Settle,
    ]);
    assert!(finding.is_none(), "{finding:?}");
    let node = NodeId(1);
    assert_eq!(
        world.state.replica(DiskId::of_vm(vm_id(1)), node),
        Some(Replica::Dropped)
    );

    let outcome = world.apply(by_user(0, pools::remove(node, false)));

    assert!(
        matches!(&outcome, Err(Rejection::Refused(refusal)) if refusal.code() == ErrorCode::InUse),
        "{outcome:?}"
    );
}

/// Returns a VM on node 1 that has written since the pools were saved. Its replica on node 2 is in sync.
fn in_sync_after_saved_pools() -> World {
    let mut world = World::new();
    take_without_finding(
        &mut world,
        &[
            Create(1),
            AddPool(1),
            AddPool(2),
            SetPool(1, true),
            SetHa(1, true),
            SetLossless(1, true),
            Settle,
            PoolsAreSaved,
            Settle,
        ],
    );
    assert_eq!(world.state.sync_of(vm_id(1)).unwrap().replica, NodeId(2));
    world
}

#[track_caller]
fn take_without_finding(world: &mut World, steps: &[Step]) {
    let finding = world.take_all(steps);
    assert!(finding.is_none(), "{finding:?}");
}

#[test]
fn a_replica_that_returns_with_an_earlier_segment_does_not_take_over() {
    let mut world = in_sync_after_saved_pools();

    take_without_finding(&mut world, &[PoolReturnsOld(2), Dies(1), Settle]);

    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(1)));
}

#[test]
fn a_vm_in_sync_leaves_a_failed_pool_before_that_returns_old() {
    let mut world = in_sync_after_saved_pools();
    let disk = DiskId::of_vm(vm_id(1));
    let last_write = world.oracle.newest(disk).unwrap();

    take_without_finding(
        &mut world,
        &[PoolFails(1), TimePasses, Settle, PoolReturnsOld(1), Settle],
    );

    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(2)));
    assert!(world.oracle.is_on_present_branch(disk, last_write));
}

/// A pool that goes back to after the last checkpoint is not noticed. That limit must not reach further.
#[test]
fn the_disk_of_a_vm_in_sync_is_old_if_it_lacks_a_checkpoint() {
    let mut world = in_sync_after_saved_pools();
    let disk = DiskId::of_vm(vm_id(1));

    take_without_finding(&mut world, &[BackUp(1), Settle]);
    let last_write = world.oracle.newest(disk).unwrap();
    take_without_finding(&mut world, &[PoolReturnsOld(1), Settle]);

    assert!(world.state.is_outdated(disk));
    assert_eq!(world.hosts[&NodeId(2)].replicas[&disk].content, last_write);
}

#[test]
fn no_guest_starts_on_a_replica_that_has_lost_segments_since_its_choice() {
    let mut world = in_sync_after_saved_pools();

    take_without_finding(&mut world, &[Dies(1), Lead, PoolReturnsOld(2), Settle]);

    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(2)));
    assert!(world.state.is_outdated(DiskId::of_vm(vm_id(1))));
    assert!(!world.runs(vm_id(1)));
}

#[test]
fn a_vm_that_continues_from_its_old_disk_is_not_in_sync() {
    let mut world = in_sync_after_saved_pools();
    take_without_finding(&mut world, &[BackUp(1), Settle, PoolReturnsOld(1), Settle]);
    assert!(world.state.sync_of(vm_id(1)).is_some());

    // The replica and the backup come first.
    take_without_finding(&mut world, &[Recover(1, Choice::Other(1))]);

    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(1)));
    assert_eq!(world.state.sync_of(vm_id(1)), None);
}

#[test]
fn an_evicted_vm_stays_once_its_volume_comes_from_a_replica() {
    let mut world = World::new();
    take_without_finding(
        &mut world,
        &[
            Create(1),
            DefineVolume(0),
            Attach(1),
            AddPool(1),
            AddPool(2),
            SetPoolOfVolume(true),
            SetHa(1, true),
            Settle,
            PoolFails(1),
            TimePasses,
            Lead,
        ],
    );
    assert!(is_evicted(&world));

    // The best choice is the VM's own disk, with the volume of the replica. The eviction must not wait for the node's
    // next report of its pools.
    take_without_finding(&mut world, &[Recover(1, Choice::Best)]);
    assert!(!is_evicted(&world));

    // The volume can return to the VM's node only outside of the failed pool.
    take_without_finding(&mut world, &[SetPoolOfVolume(false), Settle]);
    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(1)));
    assert!(world.runs(vm_id(1)));
}

/// Reads the flag from the stored form, because the field is private.
fn is_evicted(world: &World) -> bool {
    let protection = &world.state.availability.protections[&vm_id(1)];
    serde_json::to_value(protection).unwrap()["is_evicted"] == true
}

#[test]
fn a_snapshot_outlives_a_pool_that_goes_back_at_the_end_of_a_move() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        HostOfDies(1),
        Settle,
        Returns(1),
        Settle,
        Migrate(1, 1),
        Work(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_snapshot_outlives_a_pool_that_goes_back_during_a_restore_from_the_trash() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        Snapshot(1),
        Settle,
        Stop(1),
        Settle,
        RestoreSnapshot(1),
        Settle,
        PoolsAreSaved,
        Snapshot(1),
        Settle,
        RestoreFromTrash(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_removal_spares_a_replica_whose_disks_have_no_common_point() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        Attach(1),
        PoolsAreSaved,
        Settle,
        PoolReturnsOld(2),
        PoolFails(1),
        Settle,
        OthersDie(1),
        Remove(2),
    ]);
}

#[test]
fn an_old_replica_does_not_get_in_sync_by_leaving_its_pool() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        SetLossless(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        PoolFails(1),
        PoolReturnsOld(2),
        SetPool(1, false),
    ]);
}

#[test]
fn a_volume_that_is_detached_from_a_stuck_failover_has_a_way_back() {
    for loss in [&[Stop(1), Settle][..], &[Settle, HostOfDies(1)]] {
        let before = [
            Attach(1),
            AddPool(1),
            AddPool(2),
            SetPool(1, true),
            SetHa(1, true),
            Settle,
            PoolsAreSaved,
        ];
        let after = [FailOver(1), PoolReturnsOld(2), Detach(1)];
        check(&[&before, loss, &after].concat());
    }
}

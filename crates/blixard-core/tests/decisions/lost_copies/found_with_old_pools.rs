//! Sequences in which long runs have found faults after a pool had returned with old content.

use blixard_core::{DiskId, ErrorCode, NodeId, Rejection, Replica};

use super::World;
use super::found::check;
use super::recovery::Choice;
use super::steps::Step::*;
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

//! Sequences with pools in which long runs have found faults.

use super::found::check;
use super::recovery::Choice;
use super::steps::Step::{self, *};

/// Checks a sequence in which all hosts have the pool, and the first VM is in it.
#[track_caller]
fn check_in_pool(steps: &[Step]) {
    check(
        &[
            &[AddPool(1), AddPool(2), AddPool(3), SetPool(1, true)],
            steps,
        ]
        .concat(),
    );
}

#[test]
fn a_removal_spares_a_lost_replica_while_the_other_one_is_in_a_failed_pool() {
    check_in_pool(&[
        SetReplicas(1, 2),
        Settle,
        HostOfDies(1),
        Dies(3),
        PoolFails(2),
        Remove(3),
    ]);
}

#[test]
fn a_vm_goes_back_when_the_pool_fails_before_its_promotion() {
    check_in_pool(&[
        SetReplicas(1, 2),
        Settle,
        Stop(1),
        HostOfWorks(1),
        HostOfWorks(1),
        FailOver(1),
        PoolFails(3),
    ]);
}

#[test]
fn a_vm_names_the_failed_pool_of_the_volume_that_it_waits_for() {
    check_in_pool(&[
        Attach(1),
        SetPoolOfVolume(true),
        SetReplicas(1, 1),
        Settle,
        SetReplicas(1, 0),
        Settle,
        PoolFails(1),
    ]);
}

/// Checks a sequence in which all hosts have the pool, and only the volume of the first VM is in it.
#[track_caller]
fn check_with_volume_in_pool(steps: &[Step]) {
    let pools = [AddPool(1), AddPool(2), AddPool(3)];
    check(&[&pools[..], &[Attach(1), SetPoolOfVolume(true)], steps].concat());
}

#[test]
fn a_vm_whose_volume_is_in_a_failed_pool_continues_from_its_replica() {
    check_with_volume_in_pool(&[SetHa(1, true), Settle, PoolFails(1)]);
}

#[test]
fn a_vm_goes_on_without_the_volume_of_a_pool_that_is_gone() {
    check_with_volume_in_pool(&[Settle, PoolFails(1), RemovePool(1), Restart(1)]);
}

#[test]
fn a_replica_stays_while_the_volume_of_its_vm_is_in_a_failed_pool() {
    check_with_volume_in_pool(&[SetHa(1, true), Settle, PoolFails(1), SetHa(1, false)]);
}

#[test]
fn a_vm_goes_back_when_the_pool_of_its_volume_fails_before_its_promotion() {
    check_with_volume_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolFails(1),
        Work(1),
        FailOver(1),
        Settle,
        FailOver(1),
        PoolFails(3),
    ]);
}

#[test]
fn a_promotion_does_not_wait_for_a_volume_that_is_gone() {
    check_with_volume_in_pool(&[
        SetReplicas(1, 1),
        Settle,
        PoolFails(1),
        Settle,
        FailOver(1),
        PoolFails(2),
        RemovePool(2),
    ]);
}

#[test]
fn old_files_stay_in_their_failed_pool_when_their_disk_gets_another() {
    check_with_volume_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolFails(2),
        Settle,
        PoolFails(1),
        Settle,
        RemovePool(2),
        FailOver(1),
        HostOfDies(1),
    ]);
}

#[test]
fn an_old_volume_is_not_offered_while_the_old_disk_of_its_vm_is_in_a_failed_pool() {
    check_in_pool(&[
        Attach(1),
        SetHa(1, true),
        Settle,
        PoolFails(1),
        HostOfDies(1),
        Settle,
        ForceDetach(1),
        Settle,
        HostOfDies(1),
        Returns(1),
    ]);
}

#[test]
fn a_removal_spares_old_files_while_their_successor_is_in_a_failed_pool() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        Stop(1),
        Settle,
        FailOver(1),
        Settle,
        Dies(2),
        FailOver(1),
        TrashExpires,
        PoolFails(1),
        Remove(2),
    ]);
}

#[test]
fn a_detached_volume_goes_back_while_its_promotion_waits_for_a_failed_pool() {
    check_in_pool(&[
        Attach(1),
        SetHa(1, true),
        Settle,
        Stop(1),
        Settle,
        FailOver(1),
        PoolFails(2),
        ForceDetach(1),
    ]);
}

#[test]
fn a_failover_does_not_need_the_pool_of_a_volume_that_it_leaves_behind() {
    check_with_volume_in_pool(&[
        SetReplicas(1, 2),
        Settle,
        PoolFails(3),
        Settle,
        PoolFails(2),
        HostOfDies(1),
        PoolReturns(3),
        ForceDetach(1),
    ]);
}

#[test]
fn no_move_begins_to_a_replica_in_a_failed_pool() {
    let mut world = super::World::new();
    for step in [
        Create(1),
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetReplicas(1, 1),
        Settle,
        PoolFails(2),
        SetPool(1, false),
        Migrate(1, 2),
    ] {
        world.take(step);
    }
    assert!(world.state.moves.active.is_empty());

    world.take(PoolReturns(2));
    world.take(Migrate(1, 2));
    assert_eq!(world.state.moves.active.len(), 1);
}

#[test]
fn a_vm_names_its_own_failed_pool_to_which_a_volume_has_to_move() {
    check_with_volume_in_pool(&[
        SetReplicas(1, 2),
        Settle,
        GuestEnds(1),
        SetReplicas(1, 1),
        Settle,
        RestoreFromTrash(1),
        PoolFails(3),
    ]);
}

#[test]
fn no_trash_expires_for_a_disk_whose_pool_went_back_while_its_host_was_off() {
    check_in_pool(&[
        SetReplicas(1, 1),
        Settle,
        PoolsAreSaved,
        Settle,
        Stop(1),
        Settle,
        SetReplicas(1, 0),
        Settle,
        Dies(1),
        PoolReturnsOld(1),
        Returns(1),
        Settle,
        TrashExpires,
    ]);
}

#[test]
fn a_running_guest_does_not_get_an_old_volume() {
    check_with_volume_in_pool(&[
        Settle,
        PoolsAreSaved,
        Snapshot(1),
        Settle,
        Snapshot(1),
        Settle,
        ForceDetach(1),
        Settle,
        PoolReturnsOld(1),
        Attach(1),
        Settle,
    ]);
}

#[test]
fn a_replica_that_goes_back_before_its_promotion_is_not_started() {
    check_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        Dies(1),
        Lead,
        PoolReturnsOld(2),
        Settle,
    ]);
}

#[test]
fn no_snapshot_is_collected_into_an_old_pool() {
    check_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        PoolFails(1),
        Settle,
        FailOver(1),
        PoolReturnsOld(2),
        Dies(2),
    ]);
}

#[test]
fn no_snapshot_of_an_old_pool_is_offered() {
    check_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        HostOfDies(1),
        Settle,
        HourPasses(1),
        PoolReturnsOld(2),
    ]);
}

#[test]
fn old_disks_in_an_old_pool_do_not_claim_the_instant_of_the_failover() {
    check_in_pool(&[
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        Dies(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_vm_continues_from_replicas_that_are_not_from_one_instant() {
    check_in_pool(&[
        Attach(1),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Settle,
        PoolFails(1),
        PoolReturnsOld(2),
    ]);
}

#[test]
fn a_disk_from_before_the_upgrade_ranks_behind_a_later_backup() {
    check(&[
        AddPool(1),
        SetPool(1, true),
        Attach(1),
        Settle,
        PoolsAreSaved,
        BackupIsDue(1, 1),
        Upgrade,
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_vm_continues_from_a_replica_that_lacks_its_new_volume() {
    check_in_pool(&[SetHa(1, true), Settle, PoolReturnsEmpty(1), Attach(1)]);
}

#[test]
fn an_old_disk_in_a_failed_pool_is_not_offered() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Upgrade,
        PoolReturnsOld(1),
        Settle,
        PoolFails(1),
        PoolReturnsOld(2),
    ]);
}

#[test]
fn a_backup_goes_to_another_node_while_the_disk_is_in_a_failed_pool() {
    check(&[
        AddPool(1),
        SetPool(1, true),
        Settle,
        BackupIsDue(1, 1),
        PoolFails(1),
    ]);
}

#[test]
fn a_backup_takes_the_place_of_a_promotion_that_waits_for_its_pool() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetReplicas(1, 1),
        Settle,
        BackupIsDue(1, 2),
        HostOfDies(1),
        FailOver(1),
        PoolFails(2),
    ]);
}

#[test]
fn a_vm_continues_from_its_own_disk_while_its_volume_is_in_a_failed_pool() {
    check_with_volume_in_pool(&[Settle, BackupIsDue(1, 1), PoolFails(1)]);
}

#[test]
fn a_suspended_vm_continues_from_its_backup_on_a_host_without_its_pool() {
    check(&[
        AddPool(1),
        SetPool(1, true),
        Settle,
        BackupIsDue(1, 2),
        Suspend(1),
        OthersDie(2),
    ]);
}

#[test]
fn a_complete_replica_of_a_volume_is_of_use_although_its_vm_has_lost_its_own() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(3),
        SetPool(1, true),
        SetLabel(1, true),
        SetPolicy(true, 2),
        Settle,
        Fills(3),
        PoolReturnsOld(3),
        Settle,
        ForceRemove(1),
    ]);
}

#[test]
fn an_old_volume_without_a_vm_or_a_replica_can_be_used_again() {
    check(&[
        AddPool(1),
        Attach(1),
        SetPoolOfVolume(true),
        Settle,
        PoolsAreSaved,
        BackupIsDue(1, 1),
        Detach(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn an_old_volume_can_be_used_again_while_the_host_of_its_replica_is_dead() {
    check(&[
        AddPool(1),
        AddPool(2),
        Attach(1),
        SetPoolOfVolume(true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        BackupIsDue(1, 1),
        PoolReturnsOld(1),
        Dies(2),
        Detach(1),
    ]);
}

#[test]
fn an_old_volume_can_be_used_by_a_vm_on_another_host() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        Attach(1),
        SetPoolOfVolume(true),
        Settle,
        PoolsAreSaved,
        BackupIsDue(1, 1),
        PoolReturnsOld(1),
        Settle,
        Recover(1, Choice::Empty),
        Settle,
        BackupIsDue(1, 1),
        PoolFails(1),
    ]);
}

#[test]
fn an_entry_of_the_trash_does_not_displace_the_last_copy_of_a_snapshot() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetReplicas(1, 1),
        Settle,
        HourPasses(1),
        Delete(1),
        Settle,
        RestoreFromTrash(1),
        Settle,
        Snapshot(1),
        Settle,
        PoolReturnsEmpty(1),
        RestoreFromTrash(1),
    ]);
}

#[test]
fn a_vm_is_recovered_again_if_the_chosen_replica_returns_from_before_the_upgrade() {
    check(&[
        AddPool(1),
        AddPool(3),
        SetPool(1, true),
        SetReplicas(1, 2),
        Settle,
        PoolsAreSaved,
        Upgrade,
        HostOfDies(1),
        Recover(1, Choice::Best),
        PoolReturnsOld(3),
    ]);
}

#[test]
fn a_backup_does_not_displace_the_last_copy_of_a_snapshot() {
    check(&[
        AddPool(1),
        AddPool(3),
        SetPool(1, true),
        SetReplicas(1, 1),
        Settle,
        Snapshot(1),
        BackUp(1),
        Settle,
        PoolReturnsEmpty(1),
        HostOfDies(1),
        Recover(1, Choice::Other(1)),
    ]);
}

#[test]
fn a_recovery_names_the_failed_pool_that_keeps_old_files_from_moving() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        SetPoolOfVolume(true),
        SetHa(1, true),
        Settle,
        PoolFails(1),
        Settle,
        FailOver(1),
        Settle,
        BackupIsDue(1, 2),
        HostOfDies(1),
    ]);
}

#[test]
fn an_empty_disk_does_not_overwrite_a_replica_from_before_the_upgrade() {
    let lost = [ForceRemove(1), Recover(1, Choice::Empty)];
    let away = [SetReplicas(1, 1), Settle, Dies(2), Upgrade];
    check(&[&away[..], &lost, &[Settle, Returns(2), Settle]].concat());

    let pools = [AddPool(1), AddPool(2), AddPool(3), SetPool(1, true)];
    let old = [
        SetReplicas(1, 1),
        Settle,
        PoolsAreSaved,
        Upgrade,
        PoolReturnsOld(2),
    ];
    check(&[&pools[..], &old, &lost].concat());
}

#[test]
fn no_snapshot_is_offered_from_a_replica_that_waits_for_its_promotion() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetReplicas(1, 2),
        Settle,
        PoolsAreSaved,
        PoolReturnsOld(1),
        Settle,
        FailOver(1),
        Settle,
        FailOver(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_doubtful_replica_of_a_volume_is_named_while_a_dead_host_has_old_files() {
    check(&[
        AddPool(1),
        AddPool(2),
        AddPool(3),
        SetPool(1, true),
        Attach(1),
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        Detach(1),
        HostOfDies(1),
        PoolReturnsOld(3),
        Settle,
        Recover(1, Choice::Empty),
    ]);
}

#[test]
fn a_removal_does_not_rely_on_old_files_that_their_host_has_yet_to_read() {
    check(&[
        AddPool(1),
        AddPool(2),
        AddPool(3),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        HostOfDies(1),
        Settle,
        PoolReturnsOld(3),
        PoolReturnsOld(2),
        Returns(2),
        Lead,
        Remove(1),
    ]);
}

#[test]
fn a_replica_that_returns_as_the_disk_that_it_once_was_can_be_used() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        HostOfDies(1),
        Settle,
        HostOfDies(1),
        Returns(1),
        Settle,
        PoolReturnsOld(1),
    ]);
}

#[test]
fn a_removal_spares_a_replica_that_has_returned_from_before_the_upgrade() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        Upgrade,
        PoolReturnsEmpty(1),
        PoolReturnsOld(2),
        Settle,
        Remove(2),
    ]);
}

#[test]
fn a_removal_spares_a_replica_with_snapshots_that_its_vm_has_lost() {
    check(&[
        AddPool(1),
        AddPool(2),
        SetPool(1, true),
        SetHa(1, true),
        Settle,
        Snapshot(1),
        Settle,
        PoolReturnsOld(1),
        PoolFails(2),
        Recover(1, Choice::Empty),
        Work(1),
        Remove(2),
    ]);
}

#[test]
fn a_restore_fails_if_a_volume_cannot_get_into_its_pool() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        SetPoolOfVolume(true),
        SetHa(1, true),
        Settle,
        PoolFails(1),
        Recover(1, Choice::Best),
        Stop(1),
        HourPasses(1),
        RestoreSnapshot(1),
    ]);
}

#[test]
fn a_failover_that_waits_for_a_detached_volume_can_be_replaced() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        SetPoolOfVolume(true),
        SetHa(1, true),
        Settle,
        PoolReturnsOld(1),
        Settle,
        FailOver(1),
        PoolFails(2),
        Detach(1),
    ]);
}

#[test]
fn an_accepted_old_disk_is_not_accepted_again_after_its_pool_was_away() {
    check(&[
        AddPool(1),
        SetPool(1, true),
        Settle,
        PoolsAreSaved,
        BackupIsDue(1, 1),
        PoolReturnsOld(1),
        Settle,
        DelaysReports(1),
        Recover(1, Choice::Other(1)),
        Settle,
        PoolFails(1),
        PoolReturnsOld(1),
    ]);
}

#[test]
fn no_advice_names_an_old_volume_on_a_dead_host() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        SetPoolOfVolume(true),
        SetHa(1, true),
        Settle,
        PoolsAreSaved,
        ForceDetach(1),
        Settle,
        PoolReturnsOld(1),
        Settle,
        HostOfDies(1),
    ]);
}

#[test]
fn a_replica_that_a_failed_restore_has_dropped_can_be_used() {
    check(&[
        AddPool(1),
        AddPool(2),
        AddPool(3),
        SetPool(1, true),
        Attach(1),
        SetPoolOfVolume(true),
        SetReplicas(1, 1),
        Settle,
        Dies(1),
        FailOver(1),
        Settle,
        HostOfDies(1),
        Returns(1),
        Settle,
        Recover(1, Choice::Empty),
        PoolReturnsOld(3),
    ]);
}

#[test]
fn the_failed_pool_of_a_detached_volume_does_not_exclude_the_best_replica() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        AddPool(3),
        SetPoolOfVolume(true),
        SetHa(1, true),
        SetReplicas(1, 2),
        Settle,
        Fills(3),
        Settle,
        Detach(1),
        HostOfDies(1),
        PoolFails(2),
    ]);
}

#[test]
fn an_evicted_vm_starts_once_it_has_given_up_its_volume_in_the_failed_pool() {
    check(&[
        Attach(1),
        AddPool(1),
        AddPool(2),
        AddPool(3),
        SetPoolOfVolume(true),
        SetHa(1, true),
        SetReplicas(1, 2),
        Settle,
        PoolFails(2),
        PoolFails(1),
        TimePasses,
        PoolReturnsEmpty(3),
    ]);
}

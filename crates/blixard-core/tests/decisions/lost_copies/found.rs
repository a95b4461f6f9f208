//! Sequences in which long runs have found faults. They are too rare for the seeds of the gate.

use super::recovery::Choice;
use super::steps::Step::{self, *};

#[track_caller]
pub(super) fn check(steps: &[Step]) {
    let finding = super::run(&[&[Create(1), DefineVolume(0)], steps].concat());
    assert!(finding.is_none(), "{finding:?}");
}

#[test]
fn a_removal_spares_a_dropped_replica_that_is_the_last_copy() {
    check(&[
        SetHa(1, true),
        Settle,
        Dies(2),
        SetHa(1, false),
        Settle,
        HostOfDies(1),
        Remove(2),
    ]);
}

#[test]
fn a_removal_spares_the_last_copy_in_a_trash() {
    check(&[
        SetHa(1, true),
        Settle,
        SetHa(1, false),
        Settle,
        HostOfDies(1),
        Remove(2),
    ]);
}

#[test]
fn a_removal_spares_the_newer_of_two_replicas() {
    check(&[
        SetReplicas(1, 2),
        Settle,
        Fills(3),
        Settle,
        HostOfDies(1),
        Remove(2),
    ]);
}

#[test]
fn no_replica_is_made_from_the_folder_of_an_earlier_placement() {
    check(&[
        SetHa(1, true),
        Settle,
        Fills(3),
        HostOfDies(1),
        Settle,
        Fills(1),
        ForceRemove(2),
        Returns(1),
        Settle,
    ]);
}

#[test]
fn a_suspended_vm_fails_over_without_its_new_volume() {
    check(&[
        SetReplicas(1, 2),
        Settle,
        Attach(1),
        Work(1),
        Suspend(1),
        HostOfDies(1),
    ]);
}

#[test]
fn a_restore_from_the_trash_spares_snapshots_that_only_a_replica_has() {
    check(&[
        SetHa(1, true),
        Settle,
        Fills(2),
        Snapshot(1),
        GuestEnds(1),
        Settle,
        RestoreSnapshot(1),
        Settle,
        FailOver(1),
        Settle,
        RestoreFromTrash(1),
    ]);
}

#[test]
fn a_restored_vm_does_not_start_empty_while_a_trash_has_its_replica() {
    check(&[
        SetHa(1, true),
        Settle,
        Delete(1),
        Settle,
        RestoreFromTrash(1),
        ForceRemove(2),
        Start(1),
    ]);
}

#[test]
fn a_drain_does_not_repeat_an_order_for_a_volume_whose_vm_is_lost() {
    check(&[
        Attach(1),
        SetReplicas(1, 2),
        Settle,
        SetReplicas(1, 1),
        Settle,
        Drain(1),
        HostOfDies(1),
        RestoreFromTrash(1),
        Returns(1),
        HostOfDies(1),
    ]);
}

#[test]
fn a_snapshot_comes_back_from_a_node_that_was_lost_before_its_promotion() {
    check(&[
        SetReplicas(1, 2),
        Settle,
        Dies(3),
        Snapshot(1),
        Settle,
        Returns(3),
        ForceRemove(1),
        FailOver(1),
        HostOfDies(1),
        SetReplicas(1, 0),
    ]);
}

#[test]
fn a_snapshot_comes_back_with_the_folder_that_a_full_node_has_put_into_its_trash() {
    check(&[
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        Snapshot(1),
        Work(2),
        OthersDie(3),
        Settle,
        Fills(1),
        Returns(1),
        Dies(3),
        Fills(2),
        Returns(2),
        Settle,
    ]);
}

#[test]
fn a_removal_spares_a_lost_node_with_the_old_volume_of_a_deleted_vm() {
    check(&[
        Attach(1),
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        Delete(1),
        Settle,
        OthersDie(1),
        EmptyTrash,
        Remove(1),
    ]);
}

#[test]
fn a_volume_comes_back_while_its_vm_is_being_deleted_on_a_lost_node() {
    check(&[
        Attach(1),
        SetReplicas(1, 2),
        Settle,
        SetReplicas(1, 0),
        Settle,
        Dies(1),
        RestoreFromTrash(1),
        HostOfDies(1),
        Delete(1),
    ]);
}

#[test]
fn a_snapshot_that_the_old_node_has_lost_comes_from_a_replica_that_returns() {
    check(&[
        SetReplicas(1, 2),
        Settle,
        Snapshot(1),
        Fills(3),
        Stop(1),
        Settle,
        FailOver(1),
        Fills(2),
        Settle,
        FailOver(1),
        HostOfDies(1),
        Settle,
        EmptyTrash,
    ]);
}

#[test]
fn a_vm_comes_back_from_the_trash_when_both_hosts_of_its_move_are_lost() {
    check(&[
        SetHa(1, true),
        Settle,
        Migrate(1, 3),
        Settle,
        Migrate(1, 1),
        Work(1),
        OthersDie(2),
    ]);
}

#[test]
fn a_snapshot_that_counted_as_lost_comes_back_from_the_trash() {
    check(&[
        SetHa(1, true),
        Settle,
        Drain(2),
        Stop(1),
        Settle,
        FailOver(1),
        Settle,
        Fills(3),
        FailOver(1),
        ForceRemove(1),
        Settle,
    ]);
}

#[test]
fn a_removal_spares_a_forgotten_folder_that_is_not_in_the_trash_yet() {
    check(&[
        SetReplicas(1, 1),
        Settle,
        Fills(1),
        Stop(1),
        HostOfWorks(1),
        HostOfWorks(1),
        FailOver(1),
        OthersDie(1),
        Returns(3),
        Work(1),
        Remove(1),
    ]);
}

#[test]
fn a_restore_that_a_failover_has_overtaken_can_be_repeated() {
    check(&[
        SetHa(1, true),
        Settle,
        Stop(1),
        SetHa(1, false),
        Settle,
        RestoreFromTrash(1),
        HostOfDies(1),
        Settle,
        FailOver(1),
        HostOfDies(1),
        Returns(2),
    ]);
}

#[test]
fn a_takeover_keeps_the_memory_of_a_guest_that_was_about_to_resume() {
    check(&[
        SetHa(1, true),
        Settle,
        HostOfDies(1),
        Settle,
        Suspend(1),
        BackUp(1),
        Settle,
        Start(1),
        Dies(2),
        TakeOver,
    ]);
}

#[test]
fn no_scheduled_snapshot_expires_before_the_replicas_have_a_newer_one() {
    check(&[
        SetReplicas(1, 1),
        Settle,
        HourPasses(1),
        Settle,
        HourPasses(1),
    ]);
}

#[test]
fn a_snapshot_stays_while_a_guest_reads_it() {
    check(&[
        Settle,
        Snapshot(1),
        Settle,
        AttachSnapshot(1),
        DeleteSnapshot(1),
    ]);
}

#[test]
fn a_takeover_ends_the_operation_of_the_move_that_it_cancels() {
    check(&[
        Settle,
        BackUp(1),
        Settle,
        TakeOver,
        Migrate(1, 3),
        Lead,
        Work(2),
    ]);
}

#[test]
fn a_vm_that_has_never_run_goes_on_without_its_lost_volume() {
    check(&[Attach(1), Stop(1), Settle, ForceRemove(1)]);
}

#[test]
fn a_volume_that_a_recovery_has_never_written_counts_as_lost() {
    for last in [Purge(1), CancelOperation] {
        let recovery = [HostOfDies(1), Recover(1, Choice::Best), last];
        check(&[&[Attach(1), Settle, BackUp(1), Settle], &recovery[..]].concat());
    }
}

#[test]
fn a_guest_that_has_begun_unheard_leaves_no_replica_with_all_data() {
    check(&[
        Attach(1),
        SetReplicas(1, 2),
        Stop(1),
        Settle,
        Start(1),
        HostOfWorks(1),
        HostOfDies(1),
        SetHa(1, true),
    ]);
}

#[test]
fn a_replica_of_a_branch_that_was_never_reported_is_the_newest() {
    check(&[
        SetReplicas(1, 1),
        Settle,
        HostOfDies(1),
        DelaysReports(3),
        Recover(1, Choice::Empty),
        Settle,
        ForceRemove(3),
    ]);
}

#[test]
fn a_replica_of_unknown_age_wins_over_a_recent_one_with_fewer_writes() {
    check(&[
        SetLabel(1, true),
        SetPolicy(true, 2),
        Settle,
        HostOfWorks(1),
        GuestEnds(1),
        HostOfWorks(1),
        Work(2),
        FailOver(1),
        HostOfDies(1),
        Settle,
        Restart(1),
    ]);
}

#[test]
fn a_replica_that_a_failed_empty_start_has_dropped_is_usable_while_a_snapshot_is_sought() {
    check(&[
        SetReplicas(1, 2),
        Settle,
        HourPasses(1),
        Fills(3),
        OthersDie(3),
        Recover(1, Choice::Empty),
        Settle,
    ]);
}

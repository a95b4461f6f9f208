//! Attached snapshots and backups: who may get one, what it keeps from being deleted, and when it ends.

use blixard_core::{
    Attachment, AttachmentChange, AttachmentSource, Change, Consistency, DiskBus, FeatureLevel,
    Job, JobKind, Mebibytes, MigrationChange, NodeId, Observed, OnHostShutdown, Phase, Point,
    PointId, PointVolume, Rejection, UnixMs,
};
use proptest::prelude::*;
use serde_json::json;

use crate::disks::raise_to;
use crate::generator::vm_id;
use crate::points::nas;
use crate::policies::Bench;

fn backup_of(vm: &str, number: u8) -> Attachment {
    let point = Point::new(PointId([number; 8]), UnixMs(1_000), Consistency::Crash);
    point.attachment(AttachmentSource::Backup(nas()), vm.parse().unwrap())
}

fn attach(attachment: Attachment) -> Change {
    Change::Attachment(vm_id(1), AttachmentChange::Attach(Box::new(attachment)))
}

fn detach(point: PointId) -> Change {
    Change::Attachment(vm_id(1), AttachmentChange::Detach(point))
}

pub(crate) fn example() -> Change {
    let mut attachment = backup_of("db", 7);
    attachment.volumes.push("data".parse().unwrap());
    attach(attachment)
}

pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        3 => (0_u8..2).prop_map(|number| attach(backup_of("db", number))),
        1 => (0_u8..2).prop_map(|number| detach(PointId([number; 8]))),
    ]
}

fn report(bench: &mut Bench, phase: Phase, since_ms: u64) {
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase,
        since: UnixMs(since_ms),
        restarts: 0,
    };
    bench.report(Change::ReportVm {
        id: vm_id(1),
        node: NodeId(1),
        observed,
    });
}

fn running() -> Bench {
    let mut bench = Bench::new();
    report(&mut bench, Phase::Running, 0);
    bench
}

fn count(bench: &Bench) -> usize {
    let attachments = bench.state.attachments_of(vm_id(1));
    attachments.map_or(0, |attached| attached.points.len())
}

#[track_caller]
fn check_refused(bench: &mut Bench, change: Change, expected: &str) {
    let text = bench.ask(change).unwrap_err().to_string();
    assert!(text.contains(expected), "{text}");
}

#[test]
fn only_a_running_guest_of_the_same_project_gets_a_point() {
    check_refused(&mut Bench::new(), example(), "start it first");

    let mut bench = running();
    check_refused(&mut bench, attach(backup_of("db.shop", 1)), "project");
    let mut unknown = backup_of("db", 1);
    unknown.source = AttachmentSource::Snapshot(vm_id(1));
    check_refused(&mut bench, attach(unknown), "no snapshot");

    for number in [1, 2, 1, 3, 4] {
        bench.ask(attach(backup_of("deleted", number))).unwrap();
    }
    assert_eq!(count(&bench), 4);
    let fifth = bench.ask(attach(backup_of("db", 5)));
    assert!(matches!(fifth, Err(Rejection::LimitReached { .. })));

    let mut bench = running();
    bench
        .edit(|vm| vm.hardware.disk_bus = DiskBus::Sata)
        .unwrap();
    check_refused(&mut bench, example(), "SATA");
    let mut bench = running();
    bench
        .edit(|vm| vm.on_host_shutdown = OnHostShutdown::Suspend)
        .unwrap();
    check_refused(&mut bench, example(), "host shuts down");
}

#[test]
fn an_attachment_ends_with_its_start_of_the_guest() {
    let delete = || Change::AddJob {
        id: vm_id(1),
        job: Job::new(
            PointId([9; 8]),
            JobKind::DeleteBackup(nas(), PointId([7; 8])),
        ),
    };
    let suspend = || Change::Move(MigrationChange::Suspend(vm_id(1)));
    let mut bench = running();
    bench.ask(example()).unwrap();
    check_refused(
        &mut bench,
        delete(),
        "backup detach 0707070707070707 --from db",
    );
    check_refused(&mut bench, suspend(), "backup detach --from db");

    let paused = Phase::Failed {
        reason: "the disk of its host is full".to_owned(),
        retrying: true,
    };
    for (phase, since_ms) in [(paused, 5), (Phase::Running, 0), (Phase::Stopping, 6)] {
        report(&mut bench, phase, since_ms);
        assert_eq!(count(&bench), 1);
    }
    // A guest that has rebooted is in the same run.
    report(&mut bench, Phase::Running, 7);
    assert_eq!(count(&bench), 0);
    check_refused(&mut bench, detach(PointId([7; 8])), "is not attached");
    bench.ask(delete()).unwrap();
    bench.ask(suspend()).unwrap();
}

#[test]
fn an_attached_snapshot_expires_only_after_it_is_detached() {
    let mut bench = running();
    bench.add_prod(json!({ "snapshots": "hourly:1" }));
    bench.pass_hours(1);
    let point = bench.state.points_of(vm_id(1)).snapshots[0].point.clone();
    let source = AttachmentSource::Snapshot(vm_id(1));
    let attachment = point.attachment(source, "db".parse().unwrap());
    bench.ask(attach(attachment)).unwrap();

    bench.pass_hours(3);
    assert_eq!(
        bench.snapshots(),
        ["auto-20260101-000000", "auto-20260101-030000"]
    );
    bench.ask(detach(point.id)).unwrap();
    bench.pass_hours(1);
    assert_eq!(bench.snapshots(), ["auto-20260101-040000"]);
}

#[test]
fn each_disk_has_its_own_serial_number_of_at_most_36_characters() {
    let mut point = Point::new(PointId([0xab; 8]), UnixMs(0), Consistency::Crash);
    for serial in ["a-name-of-19-letter", "a-name-of-19-letters", "2"] {
        point
            .volumes
            .push(PointVolume::new(serial.parse().unwrap(), Mebibytes(1)));
    }
    let attachment = point.attachment(AttachmentSource::Backup(nas()), "db".parse().unwrap());
    let serials = Vec::from_iter(attachment.disks().into_iter().map(|(serial, _)| serial));
    let ends = ["", "-a-name-of-19-letter", "_2", "-2"];
    assert_eq!(serials, ends.map(|end| format!("abababababababab{end}")));
}

#[test]
fn a_backup_that_is_being_deleted_is_not_attached() {
    let mut bench = running();
    raise_to(&mut bench.state, FeatureLevel::FIFTH);
    let deletion = JobKind::DeleteBackup(nas(), PointId([7; 8]));
    let job = Job::new(PointId([9; 8]), deletion);
    bench.ask(Change::AddJob { id: vm_id(1), job }).unwrap();

    check_refused(&mut bench, example(), "is being deleted");
}

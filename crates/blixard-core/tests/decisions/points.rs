//! Jobs for snapshots, backups and restores, and the steps of the generator for them.

use blixard_core::{
    Actor, BackupPolicy, BackupTarget, Change, Consistency, DefineVm, DiskId, FeatureLevel, Job,
    JobKind, JobResult, LoginSecret, NodeId, Observed, Outcome, Phase, Point, PointId, PointLogin,
    RestoreSource, State, TargetName, Topic, UnixMs, VmId,
};
use proptest::prelude::*;

use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, spec, vm_id};
use crate::notifications::add_recipient;

const NODE: NodeId = NodeId(1);
const DAY_MS: u64 = 86_400_000;

pub(crate) fn id(byte: u8) -> PointId {
    PointId([byte; 8])
}

pub(crate) fn nas() -> TargetName {
    "nas".parse().unwrap()
}

pub(crate) fn add_nas() -> Change {
    let mut target = BackupTarget::new("s3://bucket/path");
    target.access_key_id = Some("id".into());
    target.secret_access_key = Some("hunter2".into());
    Change::AddTarget {
        name: nas(),
        target,
    }
}

pub(crate) fn snapshot(name: &str) -> JobKind {
    JobKind::Snapshot(name.parse().unwrap())
}

pub(crate) fn made(job: u8, at: u64) -> JobResult {
    JobResult::Made(Point::new(id(job), UnixMs(at), Consistency::Frozen))
}

/// Returns the changes of the generator, but for new VMs.
pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    let vm = || (1_u8..8).prop_map(vm_id);
    let job = || (0_u8..12).prop_map(id);
    let task = prop_oneof![
        prop_oneof![Just("a"), Just("b")].prop_map(snapshot),
        job().prop_map(JobKind::DeleteSnapshot),
        Just(JobKind::Backup(nas())),
        any_source().prop_map(JobKind::Restore),
    ];
    let result = prop_oneof![
        Just(JobResult::Deleted),
        Just(JobResult::Restored(None)),
        Just(JobResult::Failed("full".into()))
    ];
    prop_oneof![
        2 => Just(add_nas()),
        1 => Just(Change::RemoveTarget(nas())),
        4 => (vm(), job(), task).prop_map(|(id, job, task)| Change::AddJob { id, job: Job::new(job, task) }),
        4 => (vm(), job(), result).prop_map(|(id, job, result)| Change::EndJob { id, node: NODE, job, result }),
    ]
}

pub(crate) fn any_source() -> impl Strategy<Value = RestoreSource> {
    (1_u8..8, 0_u8..12, 0..3).prop_map(|(vm, point, kind)| match kind {
        0 => RestoreSource::Vm(vm_id(vm)),
        1 => RestoreSource::Snapshot(vm_id(vm), id(point)),
        _ => RestoreSource::Backup(nas(), id(point)),
    })
}

/// Adapts a generated change to the VMs and jobs of the state.
pub(crate) fn adapt(change: &mut Change, by: &mut Actor, state: &State) {
    let with_disk = || {
        state
            .vms
            .values()
            .find(|vm| state.check_has_disk(vm).is_ok())
    };
    match change {
        Change::AddJob { id, job } => {
            *id = with_disk().map_or(*id, |vm| vm.id);
            match (&mut job.task, state.points_of(*id).snapshots.first()) {
                (JobKind::DeleteSnapshot(point), Some(known)) => *point = known.point.id,
                (JobKind::Restore(source @ RestoreSource::Snapshot(..)), Some(known)) => {
                    *source = RestoreSource::Snapshot(*id, known.point.id);
                }
                _ => {}
            }
        }
        Change::DefineVmFrom {
            vm: new, source, ..
        } => {
            new.is_new = true;
            new.start = false;
            if let (RestoreSource::Vm(id), Some(original)) = (source, with_disk()) {
                *id = original.id;
                new.definition = state
                    .definition(original)
                    .cloned_as(new.definition.name.clone());
            }
        }
        Change::EndJob {
            id,
            node,
            job,
            result,
        } => {
            let next = state.vms.values().find_map(|vm| {
                Some((
                    vm.id,
                    vm.placement?.node,
                    state.points_of(vm.id).next_job()?,
                ))
            });
            if let Some((vm, placed, next)) = next {
                *id = vm;
                *node = placed;
                *job = next.id;
                if matches!(next.task, JobKind::Snapshot(_) | JobKind::Backup(_))
                    && *result == JobResult::Deleted
                {
                    *result = made(next.id.0[0], 1);
                }
            }
            *by = Actor::Node(*node);
        }
        _ => {}
    }
}

/// A cluster with the target `nas`, and with VM 1 running on node 1.
struct Cluster(State);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(cluster(2));
        raise_to(&mut cluster.0, FeatureLevel::THIRD);
        let id = vm_id(1);
        let create = Change::CreateVm {
            id,
            name: "db".parse().unwrap(),
            spec: spec(1),
            start: true,
        };
        for change in [
            add_nas(),
            add_recipient("ops", &[Topic::VmFailed]),
            Change::RotateLogins(LoginSecret([1; 32])),
            create,
        ] {
            cluster.ask(change).unwrap();
        }
        cluster
            .report(
                1,
                Change::PlaceVm {
                    id,
                    node: NODE,
                    epoch: 1,
                },
            )
            .unwrap();
        assert!(refusal(cluster.add(1, snapshot("early"))).contains("no disk yet"));
        cluster
            .report(
                1,
                Change::ReportVmDisk {
                    disk: DiskId::of_vm(id),
                    node: NODE,
                    epoch: 1,
                    present: true,
                },
            )
            .unwrap();
        cluster.observe(Phase::Running);
        cluster
    }

    fn ask(&mut self, change: Change) -> Outcome {
        let outcome = self.0.apply(&by_user(5_000, change));
        assert_eq!(self.0.check(), Ok(()));
        outcome
    }

    fn report(&mut self, at: u64, change: Change) -> Outcome {
        let outcome = self.0.apply(&blixard_core::Command {
            at: UnixMs(at),
            ..by_node(1, change)
        });
        assert_eq!(self.0.check(), Ok(()));
        outcome
    }

    fn observe(&mut self, phase: Phase) {
        let observed = Observed {
            epoch: 1,
            run: self.0.vms[&vm_id(1)].desired.run,
            phase,
            since: UnixMs(1),
            restarts: 0,
        };
        self.report(
            1,
            Change::ReportVm {
                id: vm_id(1),
                node: NODE,
                observed,
            },
        )
        .unwrap();
    }

    fn stop(&mut self) {
        self.ask(Change::StopVm {
            id: vm_id(1),
            timeout_ms: 0,
        })
        .unwrap();
        self.observe(Phase::Stopped { reason: None });
    }

    fn add(&mut self, job: u8, task: JobKind) -> Outcome {
        self.ask(Change::AddJob {
            id: vm_id(1),
            job: Job::new(id(job), task),
        })
    }

    fn end(&mut self, vm: VmId, job: u8, at: u64, result: JobResult) -> Outcome {
        self.report(
            at,
            Change::EndJob {
                id: vm,
                node: NODE,
                job: id(job),
                result,
            },
        )
    }

    fn with_snapshot() -> Self {
        let mut cluster = Self::new();
        cluster.add(1, snapshot("a")).unwrap();
        cluster.end(vm_id(1), 1, 1, made(1, 1)).unwrap();
        cluster
    }

    fn set_policy(&mut self, policy: Option<BackupPolicy>) -> Outcome {
        let mut definition = self.0.definition(&self.0.vms[&vm_id(1)]).into_owned();
        definition.backup = policy;
        self.ask(Change::DefineVm(Box::new(DefineVm::change(
            vm_id(1),
            definition,
        ))))
    }

    fn is_due(&self, at: u64) -> bool {
        self.0
            .plan_backup(&self.0.vms[&vm_id(1)], UnixMs(at))
            .is_some()
    }
}

fn refusal(outcome: Outcome) -> String {
    outcome.unwrap_err().to_string()
}

fn restore_of_a() -> JobKind {
    JobKind::Restore(RestoreSource::Snapshot(vm_id(1), id(1)))
}

#[test]
fn a_snapshot_is_listed_only_while_it_is_complete() {
    let mut cluster = Cluster::new();
    let count = |cluster: &Cluster| cluster.0.points_of(vm_id(1)).snapshots.len();
    cluster.add(1, snapshot("a")).unwrap();
    assert_eq!(
        cluster.0.audit.entries.back().unwrap().action(),
        "create snapshot"
    );
    assert!(
        count(&cluster) == 0
            && refusal(cluster.add(2, snapshot("a"))).contains("choose another name")
    );
    cluster
        .end(vm_id(1), 1, 1, JobResult::Failed("no space".into()))
        .unwrap();
    assert_eq!(
        cluster.0.history.events.back().unwrap().what.to_string(),
        "VM db: the snapshot a has failed: no space"
    );

    cluster.add(2, snapshot("a")).unwrap();
    let from_other_node = by_node(
        2,
        Change::EndJob {
            id: vm_id(1),
            node: NodeId(2),
            job: id(2),
            result: made(2, 1),
        },
    );
    assert!(
        cluster.0.apply(&from_other_node).is_err()
            && cluster.end(vm_id(1), 2, 1, JobResult::Deleted).is_err()
    );
    cluster.end(vm_id(1), 2, 1, made(2, 1)).unwrap();
    assert!(
        cluster.end(vm_id(1), 2, 1, made(2, 1)).is_err() && count(&cluster) == 1,
        "a repeated report counts once"
    );

    cluster.add(3, JobKind::DeleteSnapshot(id(2))).unwrap();
    assert_eq!(
        (
            count(&cluster),
            cluster.0.audit.entries.back().unwrap().object.as_str()
        ),
        (0, "delete snapshot a vm=db")
    );
}

#[test]
fn no_guest_runs_during_a_restore() {
    let mut cluster = Cluster::with_snapshot();
    assert!(refusal(cluster.add(2, restore_of_a())).contains("vm stop db"));
    cluster
        .ask(Change::StopVm {
            id: vm_id(1),
            timeout_ms: 0,
        })
        .unwrap();
    assert!(
        refusal(cluster.add(2, restore_of_a())).contains("vm stop db"),
        "the guest is still shutting down"
    );

    cluster.stop();
    cluster.add(2, restore_of_a()).unwrap();
    for change in [
        Change::StartVm(vm_id(1)),
        Change::RestartVm {
            id: vm_id(1),
            timeout_ms: 0,
        },
    ] {
        assert!(refusal(cluster.ask(change)).contains("being restored"));
    }
    assert!(
        refusal(cluster.add(3, JobKind::DeleteSnapshot(id(1)))).contains("reads this snapshot")
    );
    cluster
        .end(vm_id(1), 2, 1, JobResult::Restored(None))
        .unwrap();
    cluster.ask(Change::StartVm(vm_id(1))).unwrap();
}

#[test]
fn a_restored_guest_gets_logins_with_the_secret_of_its_point() {
    let mut cluster = Cluster::with_snapshot();
    let old = cluster.0.current_login().unwrap();
    cluster
        .ask(Change::RotateLogins(LoginSecret([2; 32])))
        .unwrap();
    cluster
        .ask(Change::ReportLogin {
            id: vm_id(1),
            generation: old.number + 1,
            is_exclusive: true,
        })
        .unwrap();
    let new = cluster.0.current_login().unwrap();
    cluster.stop();

    for (job, trusted, is_exclusive, unfinished) in
        [(2, old, true, 1), (3, new, false, 1), (4, new, true, 0)]
    {
        cluster.add(job, restore_of_a()).unwrap();
        cluster
            .end(
                vm_id(1),
                job,
                1,
                JobResult::Restored(Some(PointLogin::new(trusted, is_exclusive))),
            )
            .unwrap();
        assert_eq!(
            (
                cluster.0.trusted_login(vm_id(1)),
                cluster.0.vms_with_earlier_login().count()
            ),
            (Some(trusted), unfinished)
        );
    }
}

#[test]
fn a_clone_is_on_the_node_of_its_original_and_never_gets_an_empty_disk() {
    let mut cluster = Cluster::new();
    let clone = |cluster: &Cluster, memory_mib| {
        let mut definition = cluster
            .0
            .definition(&cluster.0.vms[&vm_id(1)])
            .cloned_as("copy".parse().unwrap());
        definition.memory.0 = memory_mib;
        Change::DefineVmFrom {
            vm: Box::new(DefineVm::create(vm_id(2), definition)),
            job: id(7),
            source: RestoreSource::Vm(vm_id(1)),
            volumes: Vec::new(),
        }
    };
    assert!(refusal(cluster.ask(clone(&cluster, 1 << 20))).contains("node 1 cannot carry"));
    assert_eq!(cluster.0.vms.len(), 1);

    cluster.ask(clone(&cluster, 64)).unwrap();
    assert_eq!(cluster.0.vms[&vm_id(2)].placement.unwrap().node, NODE);
    assert_eq!(cluster.0.vms_with_missing_disk(NODE).count(), 0);
    cluster
        .end(vm_id(2), 7, 1, JobResult::Failed("no space".into()))
        .unwrap();
    assert!(cluster.0.is_disk_made(vm_id(2)) && cluster.0.vms_with_missing_disk(NODE).count() == 1);
}

#[test]
fn a_backup_is_due_once_in_each_period_and_its_failure_is_notified_once() {
    let mut cluster = Cluster::new();
    assert!(!cluster.is_due(DAY_MS));
    assert!(
        refusal(cluster.set_policy(Some(BackupPolicy::new("other".parse().unwrap()))))
            .contains("no target named other")
    );
    cluster.set_policy(Some(BackupPolicy::new(nas()))).unwrap();
    assert!(refusal(cluster.ask(Change::RemoveTarget(nas()))).contains("backups of db"));

    let run = |cluster: &mut Cluster, job, at, result| {
        assert!(cluster.is_due(at), "at {at}");
        cluster
            .report(
                at,
                Change::AddJob {
                    id: vm_id(1),
                    job: Job::new(id(job), JobKind::ScheduledBackup(nas())),
                },
            )
            .unwrap();
        assert!(!cluster.is_due(at));
        cluster.end(vm_id(1), job, at, result).unwrap();
    };
    run(&mut cluster, 1, DAY_MS + 5, made(1, DAY_MS + 5));
    assert!(
        !cluster.is_due(2 * DAY_MS - 1) && cluster.is_due(DAY_MS - 1),
        "a clock that is set back must not end backups"
    );

    let failed = || JobResult::Failed("the target is full".into());
    run(&mut cluster, 2, 2 * DAY_MS, failed());
    assert!(!cluster.is_due(2 * DAY_MS + 899_999));
    run(&mut cluster, 3, 2 * DAY_MS + 900_000, failed());
    run(
        &mut cluster,
        4,
        2 * DAY_MS + 1_800_000,
        made(4, 2 * DAY_MS + 1_800_000),
    );
    let sent: Vec<_> = cluster
        .0
        .notifications
        .queue
        .iter()
        .map(|sent| (sent.resolved, sent.text.as_str()))
        .collect();
    let texts = [
        "vm db: the backup to nas has failed: the target is full",
        "vm db: the backup to nas has succeeded again",
    ];
    assert_eq!(sent, [(false, texts[0]), (true, texts[1])]);
    let events = cluster
        .0
        .history
        .events
        .iter()
        .map(|event| event.what.name())
        .filter(|name| name.starts_with("backup"));
    assert_eq!(events.collect::<Vec<_>>(), ["backup failed", "backup made"]);
    assert!(!format!("{:?}", cluster.0).contains("hunter2"));
}

#[test]
fn a_snapshot_comes_before_a_backup_and_both_end_with_their_node() {
    let mut cluster = Cluster::with_snapshot();
    cluster.add(2, JobKind::Backup(nas())).unwrap();
    cluster.add(3, snapshot("b")).unwrap();
    assert_eq!(cluster.0.points_of(vm_id(1)).next_job().unwrap().id, id(3));

    cluster
        .ask(Change::RemoveNode {
            node: NODE,
            force: true,
        })
        .unwrap();
    let points = cluster.0.points_of(vm_id(1));
    assert!(points.snapshots.is_empty() && points.jobs.is_empty());
    assert_eq!(
        points.ended.back().unwrap().failure.as_deref(),
        Some("the VM's node was removed")
    );
    // The VM has lost its disk, and a backup can bring it back.
    cluster
        .add(4, JobKind::Restore(RestoreSource::Backup(nas(), id(9))))
        .unwrap();
    assert!(refusal(cluster.ask(Change::RemoveTarget(nas()))).contains("a restore reads"));
}

#[test]
fn only_an_admin_deletes_backups() {
    let change = |task| Change::AddJob {
        id: vm_id(1),
        job: Job::new(id(1), task),
    };
    assert_eq!(
        change(JobKind::DeleteBackup(nas(), id(2))).least_role(),
        Some(blixard_core::ClientRole::Admin)
    );
}

#[test]
fn a_cancelled_snapshot_is_deleted_and_a_late_report_is_refused() {
    let mut cluster = Cluster::new();
    assert!(
        refusal(cluster.ask(Change::CancelJobs(vm_id(1))))
            .contains("no snapshot or backup in progress")
    );
    cluster.add(1, snapshot("slow")).unwrap();
    cluster.add(2, JobKind::Backup(nas())).unwrap();
    cluster.ask(Change::CancelJobs(vm_id(1))).unwrap();
    cluster
        .report(
            1,
            Change::EndJob {
                id: vm_id(1),
                node: NODE,
                job: id(1),
                result: made(1, 1),
            },
        )
        .unwrap_err();

    let points = cluster.0.points_of(vm_id(1));
    assert_eq!(
        Vec::from_iter(points.jobs.iter().map(|job| &job.task)),
        [&JobKind::DeleteSnapshot(id(1))]
    );
    assert_eq!(
        Vec::from_iter(points.ended.iter().map(|job| job.failure.as_deref())),
        [Some("it was cancelled"); 2]
    );
    assert!(points.snapshots.is_empty());
}

//! Policies: which settings a VM has from them, what stays when it leaves one, and scheduled snapshots.

use blixard_core::{
    Actor, Change, Command, Consistency, DefineVm, DiskId, FeatureLevel, Job, JobKind, JobResult,
    NodeId, Outcome, Point, PointId, PolicyChange, PolicySetting, Rejection, SnapshotPolicy, State,
    StorageReport, UnixMs, Vm, VmChange, VmDefinition,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, vm_id};
use crate::points::{add_nas, nas};
use crate::teams::create_project;

const NODE: NodeId = NodeId(1);
const HOUR_MS: u64 = 3_600_000;
/// Beginning of 1 January 2026, in UTC.
const NEW_YEAR_MS: u64 = 1_767_225_600_000;

pub(crate) fn define(policy: Value) -> Change {
    Change::Policy(PolicyChange::Define(
        serde_json::from_value(policy).unwrap(),
    ))
}

pub(crate) fn delete(name: &str) -> Change {
    Change::Policy(PolicyChange::Delete(name.parse().unwrap()))
}

/// Returns commands about two policies that select all VMs.
pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    let name = || prop::sample::select(&["base", "base.shop"][..]);
    let backup = prop::option::of(Just(json!({ "target": nas() })));
    prop_oneof![
        3 => (name(), any::<bool>(), 0_u8..3, backup).prop_map(|(name, ha, replicas, backup)| {
            define(json!({ "name": name, "labels": {}, "ha": ha, "replicas": replicas, "backup": backup }))
        }),
        1 => name().prop_map(delete),
    ]
}

/// Three nodes, and the VM `db` with the label `env=prod` and a disk on the first.
pub(crate) struct Bench {
    pub(crate) state: State,
    now_ms: u64,
    jobs: u64,
    /// Number of the last job whose snapshot the replicas have.
    copied_jobs: u64,
}

impl Bench {
    pub(crate) fn new() -> Self {
        let mut state = cluster(3);
        raise_to(&mut state, FeatureLevel::FOURTH);
        state.build_index();
        let mut bench = Self {
            state,
            now_ms: NEW_YEAR_MS,
            jobs: 0,
            copied_jobs: u64::MAX,
        };
        bench.ask(add_nas()).unwrap();
        bench.create(1, "db").unwrap();
        bench.ask(Change::StartVm(vm_id(1))).unwrap();
        bench.report(Change::PlaceVm {
            id: vm_id(1),
            node: NODE,
            epoch: 1,
        });
        bench.report(Change::ReportVmDisk {
            disk: DiskId::of_vm(vm_id(1)),
            node: NODE,
            epoch: 1,
            present: true,
        });
        bench
    }

    fn apply(&mut self, mut command: Command) -> Outcome {
        command.at = UnixMs(self.now_ms);
        let outcome = self.state.apply(&command);
        self.state.check().unwrap();
        outcome
    }

    pub(crate) fn ask(&mut self, change: Change) -> Outcome {
        self.apply(by_user(0, change))
    }

    pub(crate) fn report(&mut self, change: Change) {
        self.apply(by_node(NODE.0, change)).unwrap();
    }

    fn create(&mut self, number: u8, name: &str) -> Outcome {
        let definition = json!({
            "name": name, "image": "image-0", "labels": { "env": "prod" }, "disks": [{ "size": "1G" }],
        });
        let definition = serde_json::from_value(definition).unwrap();
        let command = DefineVm::create(vm_id(number), definition);
        self.ask(Change::DefineVm(Box::new(command)))
    }

    fn vm(&self) -> &Vm {
        &self.state.vms[&vm_id(1)]
    }

    pub(crate) fn edit(&mut self, edit: impl FnOnce(&mut VmDefinition)) -> Outcome {
        let mut definition = self.state.definition(self.vm()).into_owned();
        edit(&mut definition);
        let command = DefineVm::change(vm_id(1), definition);
        self.ask(Change::DefineVm(Box::new(command)))
    }

    pub(crate) fn add_prod(&mut self, mut settings: Value) {
        settings["name"] = json!("prod");
        settings["labels"] = json!({ "env": "prod" });
        self.ask(define(settings)).unwrap();
    }

    /// Removes the label by the command of release 0.2.0, as the command line does.
    fn remove_label(&mut self) {
        let mut change = VmChange::default();
        change.labels.insert("env".to_owned(), None);
        let id = vm_id(1);
        self.ask(Change::ChangeVm { id, change }).unwrap();
    }

    /// Lets the leader place the replicas. Returns their number.
    fn settle_replicas(&mut self) -> usize {
        let nodes = self.state.nodes.keys().copied().collect();
        for (group, nodes) in self.state.plan_replicas(&nodes, &nodes) {
            self.report(Change::SetReplicas { group, nodes });
        }
        let replicas = self.state.storage.replicas.get(&DiskId::of_vm(vm_id(1)));
        replicas.map_or(0, |all| {
            all.values().filter(|replica| replica.is_wanted()).count()
        })
    }

    fn due_job(&mut self) -> Option<Job> {
        self.jobs += 1;
        let id = PointId(self.jobs.to_be_bytes());
        let has_copy = |_, id: PointId| u64::from_be_bytes(id.0) <= self.copied_jobs;
        let now = UnixMs(self.now_ms);
        self.state.plan_snapshot(self.vm(), id, now, &has_copy)
    }

    fn run_job(&mut self, job: Job, failure: Option<&str>) {
        let point = Point::new(job.id, UnixMs(self.now_ms), Consistency::Crash);
        let result = match (&job.task, failure) {
            (_, Some(reason)) => JobResult::Failed(reason.to_owned()),
            (JobKind::Snapshot(_), None) => JobResult::Made(point),
            (_, None) => JobResult::Deleted,
        };
        let ended = Change::EndJob {
            id: vm_id(1),
            node: NODE,
            job: job.id,
            result,
        };
        self.report(Change::AddJob { id: vm_id(1), job });
        self.report(ended);
    }

    /// Does all scheduled work, twice in each hour.
    pub(crate) fn pass_hours(&mut self, hours: u64) {
        for _ in 0..2 * hours {
            while let Some(job) = self.due_job() {
                self.run_job(job, None);
            }
            self.now_ms += HOUR_MS / 2;
        }
    }

    pub(crate) fn snapshots(&self) -> Vec<&str> {
        let snapshots = self.state.points_of(vm_id(1)).snapshots.iter();
        snapshots.map(|snapshot| snapshot.name.as_str()).collect()
    }
}

#[test]
fn a_policy_reaches_present_and_future_vms_of_its_project_only() {
    let mut bench = Bench::new();
    let revision = bench.state.definition(bench.vm()).revision();
    bench.add_prod(json!({ "ha": true, "rpo": "5s", "backup": { "target": nas() } }));
    bench
        .ask(create_project(json!({ "name": "shop" })))
        .unwrap();
    bench.create(2, "later").unwrap();
    bench.create(3, "web.shop").unwrap();

    let state = &bench.state;
    let has_ha = [1, 2, 3].map(|number| state.has_ha(&state.vms[&vm_id(number)]));
    assert_eq!(has_ha, [true, true, false]);
    assert_eq!(state.definition(bench.vm()).revision(), revision);
    assert_eq!(
        state.plan_backup(bench.vm(), UnixMs(NEW_YEAR_MS)),
        Some(JobKind::ScheduledBackup(nas()))
    );
    let group = state.disk_group(DiskId::of_vm(vm_id(1))).unwrap();
    assert_eq!((group.replicas, group.rpo.ms()), (1, 5_000));
    assert_eq!(bench.settle_replicas(), 1);

    let refused = bench.ask(Change::RemoveTarget(nas())).unwrap_err();
    assert!(refused.to_string().contains("policy prod"), "{refused}");
}

#[test]
fn a_vms_own_setting_wins_and_then_the_policy_with_more_labels() {
    let mut bench = Bench::new();
    let all =
        json!({ "name": "all", "labels": {}, "ha": true, "replicas": 1, "snapshots": "daily:7" });
    bench.ask(define(all)).unwrap();
    bench.add_prod(json!({ "replicas": 2 }));
    let source = |bench: &Bench, setting| {
        let definition = bench.state.definition(bench.vm());
        let policy = bench.state.policies.source(&definition, setting);
        policy.map(|policy| policy.name.to_string())
    };
    assert_eq!(source(&bench, PolicySetting::Replicas).unwrap(), "prod");
    assert_eq!(source(&bench, PolicySetting::Ha).unwrap(), "all");
    assert_eq!(bench.state.replicas_wanted(bench.vm()), 2);

    let own = "hourly:3".parse().ok();
    let edited = bench.edit(|vm| {
        vm.replicas = 1;
        vm.snapshots = own;
        vm.ignore_policies.insert(PolicySetting::Ha);
    });
    edited.unwrap();
    assert_eq!(bench.state.replicas_wanted(bench.vm()), 1);
    assert_eq!(bench.state.snapshot_policy(bench.vm()), own);
    assert!(!bench.state.has_ha(bench.vm()));
}

#[test]
fn only_an_explicit_number_lowers_the_replicas_of_a_policy() {
    let ways_to_leave: [fn(&mut Bench); 3] = [
        Bench::remove_label,
        |bench| drop(bench.ask(delete("prod")).unwrap()),
        |bench| {
            let other = json!({ "name": "prod", "labels": { "env": "live" }, "replicas": 2 });
            bench.ask(define(other)).unwrap();
        },
    ];
    for leave in ways_to_leave {
        let mut bench = Bench::new();
        bench.add_prod(json!({ "ha": true, "replicas": 2 }));
        assert_eq!(bench.settle_replicas(), 2);
        leave(&mut bench);
        assert!(!bench.state.has_ha(bench.vm()));
        assert_eq!(bench.settle_replicas(), 2);

        let restored = State::decode(&bench.state.encode()).unwrap();
        assert_eq!(restored.replicas_wanted(bench.vm()), 2);
        let none = |vm: &mut VmDefinition| vm.ignore_policies = [PolicySetting::Replicas].into();
        bench.edit(none).unwrap();
        assert_eq!(bench.state.replicas_wanted(bench.vm()), 0);
    }

    let mut bench = Bench::new();
    bench.add_prod(json!({ "replicas": 2 }));
    bench.settle_replicas();
    bench.add_prod(json!({ "replicas": 1 }));
    assert_eq!(bench.state.replicas_wanted(bench.vm()), 1);
}

#[test]
fn a_policy_stays_within_the_quota_and_the_targets_of_its_project() {
    let mut bench = Bench::new();
    let shop = json!({ "name": "shop", "disk": "2.5G" });
    bench.ask(create_project(shop)).unwrap();
    bench.create(2, "web.shop").unwrap();
    let policy =
        |replicas: u8| define(json!({ "name": "all.shop", "labels": {}, "replicas": replicas }));

    assert!(matches!(bench.ask(policy(2)), Err(Rejection::OverQuota(_))));
    bench.ask(policy(1)).unwrap();
    assert_eq!(bench.state.project_use("shop").disk_mib, 2048);
    assert!(matches!(
        bench.create(3, "db.shop"),
        Err(Rejection::OverQuota(_))
    ));

    let backup = json!({ "name": "all.shop", "labels": {}, "backup": { "target": nas() } });
    assert!(matches!(
        bench.ask(define(backup)),
        Err(Rejection::NotAllowed(_))
    ));
}

#[test]
fn a_schedule_keeps_its_last_snapshots_and_all_of_users() {
    let mut bench = Bench::new();
    let own = Job::new(
        PointId([9; 8]),
        JobKind::Snapshot("auto-mine".parse().unwrap()),
    );
    bench.run_job(own, None);
    bench.add_prod(json!({ "snapshots": "hourly:2" }));
    let events = bench.state.history.count;
    bench.pass_hours(25);
    let expected = ["auto-mine", "auto-20260101-230000", "auto-20260102-000000"];
    assert_eq!(bench.snapshots(), expected);
    assert_eq!(bench.state.history.count, events, "no event is evicted");

    bench.remove_label();
    bench.pass_hours(48);
    assert_eq!(bench.snapshots(), expected);
}

#[test]
fn a_snapshot_expires_by_the_schedule_that_has_made_it() {
    let mut bench = Bench::new();
    let all = json!({ "name": "all", "labels": {}, "snapshots": "hourly:1" });
    bench.ask(define(all)).unwrap();
    bench.add_prod(json!({ "snapshots": "hourly:4" }));
    bench.pass_hours(4);

    bench.remove_label();
    bench.pass_hours(2);
    let of_prod = ["auto-20260101-020000", "auto-20260101-030000"];
    assert_eq!(
        bench.snapshots(),
        [&of_prod[..], &["auto-20260101-050000"]].concat()
    );
    bench.pass_hours(2);
    assert_eq!(bench.snapshots(), ["auto-20260101-070000"]);
}

#[test]
fn snapshots_expire_as_far_as_the_replicas_have_newer_ones() {
    let mut bench = Bench::new();
    bench.add_prod(json!({ "snapshots": "hourly:1", "replicas": 1 }));
    bench.settle_replicas();
    let disk = DiskId::of_vm(vm_id(1));
    let node = *bench.state.storage.replicas[&disk].keys().next().unwrap();
    let report = StorageReport::Copied {
        disks: vec![disk],
        is_whole: true,
    };
    let copied = by_node(node.0, Change::ReportStorage { node, report });
    bench.apply(copied).unwrap();

    bench.copied_jobs = 0;
    bench.pass_hours(2);
    let second_hour = bench.jobs;
    bench.pass_hours(1);
    assert_eq!(bench.snapshots().len(), 3);

    bench.copied_jobs = second_hour;
    bench.pass_hours(1);
    let hours = ["01", "02", "03"].map(|hour| format!("auto-20260101-{hour}0000"));
    assert_eq!(bench.snapshots(), hours);

    // The schedule goes on while a replica is away for days.
    bench.pass_hours(72);
    assert_eq!(bench.snapshots().len(), 64);
    assert_eq!(bench.snapshots()[63], "auto-20260104-030000");

    bench.copied_jobs = u64::MAX;
    bench.pass_hours(1);
    assert_eq!(bench.snapshots(), ["auto-20260104-040000"]);
}

#[test]
fn a_cluster_without_room_fails_a_scheduled_snapshot() {
    let mut bench = Bench::new();
    bench.add_prod(json!({ "snapshots": "hourly:1" }));
    bench.pass_hours(1);
    let job = bench.due_job().unwrap();
    let mut other = bench.state.points_of(vm_id(1)).clone();
    other.snapshots = vec![other.snapshots[0].clone(); 99_998];

    for has_room in [true, false] {
        let mut state = bench.state.clone();
        state.points.vms.insert(vm_id(2), other.clone());
        let add = Change::AddJob {
            id: vm_id(1),
            job: job.clone(),
        };
        state.apply(&by_node(NODE.0, add)).unwrap();
        assert_eq!(state.check_accepted_snapshot(&job).is_ok(), has_room);
        other.snapshots.push(other.snapshots[0].clone());
    }
}

#[test]
fn a_policy_is_replaced_only_at_the_revision_that_was_read() {
    let mut bench = Bench::new();
    bench.add_prod(json!({ "replicas": 1 }));
    let read = bench.state.policies.all().next().unwrap().clone();
    let replace = |replicas| {
        let mut policy = read.clone();
        policy.replicas = replicas;
        Change::Policy(PolicyChange::Replace(Box::new(policy), read.revision()))
    };

    bench.ask(replace(2)).unwrap();
    let stale = Rejection::StalePolicy(read.name.clone());
    assert_eq!(bench.ask(replace(3)), Err(stale));
    assert_eq!(bench.state.replicas_wanted(bench.vm()), 2);

    bench.ask(delete("prod")).unwrap();
    let unknown = Rejection::UnknownPolicy(read.name.clone());
    assert_eq!(bench.ask(replace(3)), Err(unknown));
}

#[test]
fn a_failed_snapshot_is_shown_deletes_nothing_and_is_repeated_later() {
    let mut bench = Bench::new();
    bench.add_prod(json!({ "snapshots": "hourly:1" }));
    bench.pass_hours(1);
    let job = bench.due_job().unwrap();
    let by_client = by_user(
        0,
        Change::AddJob {
            id: vm_id(1),
            job: job.clone(),
        },
    );
    assert!(matches!(by_client.by, Actor::Client(_)) && bench.apply(by_client).is_err());

    bench.run_job(job, Some("the disk is full"));
    assert_eq!(
        bench.state.snapshot_obstacle(bench.vm()).unwrap(),
        "the disk is full"
    );
    assert_eq!(bench.due_job(), None);
    assert_eq!(bench.snapshots(), ["auto-20260101-000000"]);

    bench.pass_hours(1);
    assert_eq!(bench.snapshots(), ["auto-20260101-013000"]);
    assert_eq!(bench.state.snapshot_obstacle(bench.vm()), None);
}

#[test]
fn a_vm_without_a_disk_says_that_it_gets_no_snapshots() {
    let mut bench = Bench::new();
    let kernel = json!({ "name": "bare", "image": "image-1", "snapshots": "hourly:1" });
    let create = DefineVm::create(vm_id(2), serde_json::from_value(kernel).unwrap());
    bench.ask(Change::DefineVm(Box::new(create))).unwrap();

    let obstacle = bench.state.snapshot_obstacle(&bench.state.vms[&vm_id(2)]);
    assert!(obstacle.unwrap().contains("VM bare has no disk"));
}

#[test]
fn a_scheduled_snapshot_interrupts_no_backup() {
    let mut bench = Bench::new();
    bench.add_prod(json!({ "snapshots": "hourly:1" }));
    let job = Job::new(PointId([9; 8]), JobKind::Backup(nas()));
    bench.ask(Change::AddJob { id: vm_id(1), job }).unwrap();
    assert_eq!(bench.due_job(), None);

    bench.ask(Change::CancelJobs(vm_id(1))).unwrap();
    assert!(bench.due_job().is_some());
}

#[test]
fn a_schedule_of_snapshots_needs_a_retention_that_fits() {
    for (text, read) in [
        ("Hourly:24", Some("hourly:24")),
        (
            "daily@02:30 europe/berlin: 7d, 4w",
            Some("daily@02:30 Europe/Berlin:7d,4w"),
        ),
        ("daily@02:30", None),
        ("hourly", None),
        ("hourly:0", None),
    ] {
        let policy = text.parse::<SnapshotPolicy>().ok();
        assert_eq!(
            policy.map(|policy| policy.to_string()).as_deref(),
            read,
            "{text}"
        );
    }
    for (text, fits) in [
        ("hourly:48", true),
        ("hourly:24h,25d", false),
        ("hourly:all", false),
    ] {
        let edited = Bench::new().edit(|vm| vm.snapshots = text.parse().ok());
        assert_eq!(edited.is_ok(), fits, "{text}");
    }
}

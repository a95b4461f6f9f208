//! Policies of backups: when they are due, which ones expire, and what users learn of both.

use blixard_core::{
    Actor, BackupPolicy, Change, Client, ClientRole, Command, Consistency, DataAccess, DefineVm,
    EndpointId, FeatureLevel, Job, JobKind, JobResult, NodeId, Outcome, Point, Pruning, State,
    UnixMs, Vm,
};

use crate::disks::raise_to;
use crate::generator::{by_node, by_user, cluster, spec, vm_id};
use crate::points::{add_nas, id, nas};

const NODE: NodeId = NodeId(1);
const OPERATOR: EndpointId = EndpointId([77; 32]);
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Beginning of Thursday, 1 January 2026, in UTC.
const NEW_YEAR_MS: u64 = 1_767_225_600_000;

pub(crate) fn record_access(node: NodeId) -> Change {
    Change::RecordAccess {
        node,
        client: OPERATOR,
        access: DataAccess::DeleteBackup(nas(), id(1), "db".parse().ok()),
    }
}

fn policy(every: &str, keep: &str) -> BackupPolicy {
    let mut policy = BackupPolicy::new(nas());
    policy.every = every.parse().unwrap();
    policy.keep = keep.parse().unwrap();
    policy
}

/// A cluster with one VM that has never run, and the scheduled backups that its node has kept, the newest first.
struct Bench {
    state: State,
    backups: Vec<(UnixMs, BackupPolicy)>,
    now_ms: u64,
    jobs: u8,
}

impl Bench {
    fn new(level: FeatureLevel) -> Self {
        Self::of_nodes(1, level)
    }

    fn of_nodes(count: u8, level: FeatureLevel) -> Self {
        let mut state = cluster(count);
        raise_to(&mut state, level);
        let create = Change::CreateVm {
            id: vm_id(1),
            name: "db".parse().unwrap(),
            spec: spec(1),
            start: false,
        };
        let operator = Client {
            key: OPERATOR,
            role: ClientRole::Operator,
            name: "operator".to_owned(),
            ..state.clients.values().next().unwrap().clone()
        };
        for change in [add_nas(), create, Change::GrantClient(operator)] {
            state.apply(&by_user(0, change)).unwrap();
        }
        let mut bench = Self {
            state,
            backups: Vec::new(),
            now_ms: NEW_YEAR_MS,
            jobs: 0,
        };
        bench.report(Change::PlaceVm {
            id: vm_id(1),
            node: NODE,
            epoch: 1,
        });
        bench
    }

    fn vm(&self) -> &Vm {
        &self.state.vms[&vm_id(1)]
    }

    fn apply(&mut self, mut command: Command) -> Outcome {
        command.at = UnixMs(self.now_ms);
        self.state.apply(&command)
    }

    fn report(&mut self, change: Change) {
        self.apply(by_node(NODE.0, change)).unwrap();
    }

    fn set(&mut self, role: ClientRole, policy: BackupPolicy) -> Outcome {
        let mut definition = self.state.definition(self.vm()).into_owned();
        definition.backup = Some(policy);
        let change = Change::DefineVm(Box::new(DefineVm::change(vm_id(1), definition)));
        let mut command = by_user(0, change);
        if role == ClientRole::Operator {
            command.by = Actor::Client(OPERATOR);
        }
        self.apply(command)
    }

    fn due(&self) -> Option<JobKind> {
        self.state.plan_backup(self.vm(), UnixMs(self.now_ms))
    }

    fn run_job(&mut self, result: impl FnOnce(Point) -> JobResult) {
        self.jobs = self.jobs.wrapping_add(1);
        let job = id(self.jobs);
        self.report(Change::AddJob {
            id: vm_id(1),
            job: Job::new(job, self.due().unwrap()),
        });
        self.report(Change::EndJob {
            id: vm_id(1),
            node: NODE,
            job,
            result: result(Point::new(job, UnixMs(self.now_ms), Consistency::Stopped)),
        });
    }

    /// Makes the next backups, each as soon as it is due. Returns their times since the new year.
    fn back_up(&mut self, count: usize) -> Vec<u64> {
        let mut times = Vec::new();
        for _ in 0..count {
            let due_ms = self.state.next_backup_at(self.vm()).unwrap().0;
            // The plan must agree with the time that the status shows, also while the clocks change.
            for early_ms in [1, 15 * MINUTE_MS, 45 * MINUTE_MS, DAY_MS - 15 * MINUTE_MS] {
                let early = UnixMs(due_ms.saturating_sub(early_ms));
                let plan = self.state.plan_backup(self.vm(), early);
                assert!(early.0 < self.now_ms || plan.is_none(), "at {early:?}");
            }
            self.now_ms = self.now_ms.max(due_ms);
            times.push(self.now_ms - NEW_YEAR_MS);

            let now = UnixMs(self.now_ms);
            let policy = self.state.definition(self.vm()).backup.clone().unwrap();
            self.backups.insert(0, (now, policy));
            let expired = self.state.expired_backups(vm_id(1), &self.backups, now);
            for position in expired.iter().rev() {
                self.backups.remove(*position);
            }
            let mut pruning = Pruning::default();
            pruning.deleted = expired.len() as u32;
            self.run_job(|point| JobResult::MadeAndPruned(point, pruning));
        }
        times
    }

    fn events(&self, name: &str) -> Vec<String> {
        let events = self.state.history.events.iter().map(|event| &event.what);
        let named = events.filter(|what| what.name() == name);
        named.map(ToString::to_string).collect()
    }
}

/// Returns the times of the backups after the first, each as days since the new year and minutes of that day in UTC.
fn times_of(every: &str, first_day: u64, count: usize) -> Vec<(u64, u64)> {
    let mut bench = Bench::new(FeatureLevel::FOURTH);
    bench.now_ms += first_day * DAY_MS + 12 * HOUR_MS;
    bench.set(ClientRole::Admin, policy(every, "all")).unwrap();
    let times = bench.back_up(count + 1).into_iter().skip(1);
    times
        .map(|ms| (ms / DAY_MS, ms % DAY_MS / MINUTE_MS))
        .collect()
}

#[test]
fn schedules_follow_the_calendar_and_the_clocks_of_their_zone() {
    assert_eq!(times_of("monthly", 0, 3), [(31, 0), (59, 0), (90, 0)]);
    assert_eq!(times_of("sun@02:30", 0, 2), [(3, 150), (10, 150)]);
    assert_eq!(times_of("monthly Asia/Tokyo", 0, 1), [(30, 15 * 60)]);

    // Berlin skips 02:30 on 29 March 2026, which is day 87, and has it twice on 25 October, which is day 297.
    let berlin = "daily@02:30 Europe/Berlin";
    assert_eq!(times_of(berlin, 85, 3), [(86, 90), (87, 90), (88, 30)]);
    assert_eq!(times_of(berlin, 295, 3), [(296, 30), (297, 30), (298, 90)]);
}

#[test]
fn an_operator_cannot_shorten_the_life_of_backups() {
    for keep in ["7", "7d"] {
        let mut bench = Bench::new(FeatureLevel::FOURTH);
        bench.set(ClientRole::Admin, policy("daily", keep)).unwrap();
        bench.back_up(9);
        assert_eq!(bench.backups.len(), 7);
        let pruned = "VM db: its retention has deleted 1 backup on nas";
        assert_eq!(bench.events("backups pruned"), [pruned; 2]);

        for short in [policy("10s", "1"), policy("10s", keep)] {
            bench.set(ClientRole::Operator, short).unwrap();
            bench.back_up(10);
        }
        let daily = |bench: &Bench| {
            let backups = bench.backups.iter();
            backups
                .filter(|(_, it)| *it == policy("daily", keep))
                .count()
        };
        assert_eq!(daily(&bench), 7);

        // They expire when their own schedule would have replaced them.
        bench
            .set(ClientRole::Operator, policy("daily", "1"))
            .unwrap();
        bench.back_up(3);
        assert_eq!(daily(&bench), 4);

        bench.set(ClientRole::Admin, policy("daily", "2")).unwrap();
        bench.back_up(2);
        assert_eq!(bench.backups.len(), 2, "{:?}", bench.backups);
    }
}

#[test]
fn a_schedule_that_begins_after_a_pause_does_not_reach_back() {
    let mut bench = Bench::new(FeatureLevel::FIFTH);
    bench
        .set(ClientRole::Admin, policy("daily", "all"))
        .unwrap();
    bench.back_up(5);

    let mut paused = bench.state.definition(bench.vm()).into_owned();
    paused.backup = None;
    let pause = Change::DefineVm(Box::new(DefineVm::change(vm_id(1), paused)));
    bench.apply(by_user(0, pause)).unwrap();
    bench.set(ClientRole::Admin, policy("daily", "2")).unwrap();
    bench.back_up(3);

    assert_eq!(bench.backups.len(), 5 + 2);
}

#[test]
fn a_vm_that_has_never_run_gets_backups_or_a_reason() {
    let mut earlier = Bench::new(FeatureLevel::THIRD);
    let refusal = earlier.set(ClientRole::Admin, policy("monthly", "1"));
    assert!(refusal.unwrap_err().to_string().contains("level 4"));
    earlier
        .set(ClientRole::Admin, policy("daily", "1"))
        .unwrap();
    assert_eq!(earlier.due(), None);
    let obstacle = earlier.state.backup_obstacle(earlier.vm()).unwrap();
    assert!(obstacle.contains("no disk yet"), "{obstacle}");

    let mut bench = Bench::new(FeatureLevel::FOURTH);
    bench.set(ClientRole::Admin, policy("daily", "1")).unwrap();
    assert_eq!(bench.due(), Some(JobKind::ScheduledBackup(nas())));
    assert_eq!(bench.state.backup_obstacle(bench.vm()), None);
}

#[test]
fn failures_of_retention_and_verification_stay_until_the_next_success() {
    let mut bench = Bench::new(FeatureLevel::FOURTH);
    let mut verified = policy("daily", "1");
    verified.verify = "weekly".parse().ok();
    bench.set(ClientRole::Admin, verified).unwrap();
    let mut denied = Pruning::default();
    denied.failure = Some("AccessDenied".to_owned());

    bench.run_job(|point| JobResult::MadeAndPruned(point, denied.clone()));
    assert_eq!(bench.due(), Some(JobKind::VerifyBackups(nas())));
    bench.run_job(|_| JobResult::Failed("1 backup is damaged".to_owned()));
    bench.now_ms += DAY_MS;
    bench.run_job(|point| JobResult::MadeAndPruned(point, denied));
    assert_eq!(bench.due(), None);
    let points = bench.state.points_of(vm_id(1));
    assert!(points.retention_failure.is_some() && points.backup_failure.is_none());
    assert_eq!(bench.events("retention failed").len(), 1);
    assert_eq!(bench.events("verification failed").len(), 1);

    bench.now_ms += 7 * DAY_MS;
    bench.back_up(1);
    bench.run_job(|_| JobResult::Verified);
    let points = bench.state.points_of(vm_id(1));
    assert_eq!(points.retention_failure, None);
    assert_eq!(points.last_verification.as_ref().unwrap().failure, None);
}

#[test]
fn a_long_verification_delays_no_backup() {
    let mut bench = Bench::new(FeatureLevel::FOURTH);
    let mut verified = policy("daily@02:30", "7");
    verified.verify = "daily".parse().ok();
    bench.now_ms += 12 * HOUR_MS;
    bench.set(ClientRole::Admin, verified).unwrap();
    bench.back_up(1);
    let add = |bench: &mut Bench, number: u8, task: JobKind| {
        let job = Job::new(id(number), task);
        bench.apply(by_user(0, Change::AddJob { id: vm_id(1), job }))
    };
    add(&mut bench, 101, JobKind::VerifyBackups(nas())).unwrap();
    assert_eq!(bench.due(), None);

    bench.now_ms += 15 * HOUR_MS;
    assert_eq!(bench.due(), Some(JobKind::ScheduledBackup(nas())));
    bench.back_up(1);
    let points = bench.state.points_of(vm_id(1));
    assert_eq!(points.jobs, []);
    let failure = points.last_verification.clone().unwrap().failure.unwrap();
    assert!(failure.contains("before the next backup"), "{failure}");

    // The next one begins after the backup of its day, and so has the most time.
    bench.now_ms += 22 * HOUR_MS;
    assert_eq!(bench.due(), None);
    bench.back_up(1);
    assert_eq!(bench.due(), Some(JobKind::VerifyBackups(nas())));

    add(&mut bench, 102, JobKind::VerifyBackups(nas())).unwrap();
    add(&mut bench, 103, JobKind::Backup(nas())).unwrap();
    let next = bench.state.points_of(vm_id(1)).next_job().unwrap();
    assert_eq!(next.task, JobKind::Backup(nas()));
}

/// A backup of its bare image would be the newest, and would push out those with its data.
#[test]
fn a_vm_that_has_lost_its_disk_gets_no_backup() {
    let mut bench = Bench::of_nodes(2, FeatureLevel::FOURTH);
    bench.set(ClientRole::Admin, policy("daily", "1")).unwrap();
    let copy = Change::ReportCopy {
        image: bench.vm().image(),
        node: NodeId(2),
        present: true,
    };
    bench.apply(by_node(2, copy)).unwrap();
    let removal = Change::RemoveNode {
        node: NODE,
        force: true,
    };
    for change in [Change::StartVm(vm_id(1)), removal] {
        bench.apply(by_user(0, change)).unwrap();
    }
    let placement = Change::PlaceVm {
        id: vm_id(1),
        node: NodeId(2),
        epoch: bench.vm().epoch + 1,
    };
    bench.apply(by_node(2, placement)).unwrap();

    assert_eq!(bench.due(), None);
    assert!(bench.state.backup_obstacle(bench.vm()).is_some());
}

#[test]
fn each_access_has_an_entry_but_a_repeated_login_does_not_need_one() {
    let mut bench = Bench::new(FeatureLevel::FOURTH);
    bench.report(record_access(NODE));
    let entry = bench.state.audit.entries.back().unwrap();
    assert_eq!(entry.action(), "delete backup");
    assert_eq!(entry.client_name.as_deref(), Some("operator"));
    assert_eq!(bench.events("backup deleted").len(), 1);

    let login = DataAccess::Login("db".parse().unwrap());
    let export = DataAccess::ExportDisk("db".parse().unwrap());
    for access in [login.clone(), export.clone()] {
        bench.report(Change::RecordAccess {
            node: NODE,
            client: OPERATOR,
            access,
        });
    }
    let is_known = |client, access, minutes: u64| {
        let now = UnixMs(bench.now_ms + minutes * MINUTE_MS);
        bench.state.audit.has_session(client, access, now)
    };
    assert!(is_known(OPERATOR, &login, 9));
    assert!(!is_known(OPERATOR, &login, 10) && !is_known(OPERATOR, &export, 0));
    assert!(!is_known(EndpointId([78; 32]), &login, 0));
}

//! Records of operations, the steps of restores, rebalancings, drains and detachments, and the history of each VM.

use blixard_core::{
    Actor, BackupRestore, Change, ClientRole, Command, DefineVm, ErrorCode, FeatureLevel,
    ImageDownload, Job, JobKind, JobResult, MigrationChange, MigrationStep, NodeId, Observed,
    Operation, OperationChange, OperationFailure, OperationId, OperationSteps, Outcome, Phase,
    Power, RestoreSource, RestoreStep, State, Takeover, UnixMs, VmDefinition, VmId,
};
use proptest::prelude::*;

use crate::disks::raise_to;
use crate::generator::{by_node, vm_id};
use crate::points::{add_nas, id, nas, snapshot};
use crate::storage::{World, disk};

const OPERATION: OperationId = OperationId([9; 8]);
/// Time of the requests of [`World::ask`].
const ASKED_MS: u64 = 5_000;
/// Number of the VM that takes over.
const COPY: u8 = 99;
const HOUR_MS: u64 = 3_600_000;

pub(crate) fn restore(vm: VmId, restart: bool) -> Change {
    let source = RestoreSource::Backup(nas(), id(1));
    Change::Operation(OPERATION, OperationChange::Restore(vm, source, restart))
}

/// Returns the restore of a backup as the VM `copy`, in place of another.
fn take_over(original: VmId) -> OperationChange {
    let definition = VmDefinition::new("copy".parse().unwrap(), "image-0".parse().unwrap());
    let vm = DefineVm::create(vm_id(COPY), definition);
    let source = RestoreSource::Backup(nas(), id(1));
    OperationChange::TakeOver(Box::new(Takeover::new(original, vm, source, Vec::new())))
}

fn download(node: NodeId, has_secret: bool) -> ImageDownload {
    let mut download = ImageDownload::new("debian".parse().unwrap(), "debian".to_owned(), node);
    download.has_secret = has_secret;
    download
}

/// Returns the role that a client needs for a change, unless only nodes may propose it.
pub(crate) fn least_role(change: &OperationChange) -> Option<ClientRole> {
    match change {
        OperationChange::Assign(_)
        | OperationChange::Move(..)
        | OperationChange::Expire
        | OperationChange::End(_) => None,
        _ => Some(ClientRole::Operator),
    }
}

pub(crate) fn any_change(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (0_u8..14, vm, node, any::<u8>()).prop_map(|(kind, vm, node, byte)| {
        let failure = OperationFailure::new(ErrorCode::Failed, "full");
        let change = match kind {
            0..4 => OperationChange::Restore(vm, RestoreSource::Backup(nas(), id(1)), kind > 0),
            4 => OperationChange::Import(node, BackupRestore::new(nas(), id(1))),
            5 => OperationChange::Rebalance(State::default().rebalance_for(&[], 0)),
            6 => OperationChange::Detach(disk(1), byte % 2 == 0),
            7 => OperationChange::Assign(node),
            8 => OperationChange::Expire,
            9 => OperationChange::End(Some(failure)),
            10 => OperationChange::Download(download(node, byte % 2 == 0)),
            11 => take_over(vm),
            _ => OperationChange::Cancel,
        };
        Change::Operation(OperationId([byte; 8]), change)
    })
}

/// Turns a change into one that may be due.
pub(crate) fn adapt(
    id: &mut OperationId,
    change: &mut OperationChange,
    by: &mut Actor,
    state: &State,
) {
    if let OperationChange::Restore(vm, ..) = change {
        *vm = state.vms.keys().copied().next().unwrap_or(*vm);
    }
    if let OperationChange::Recover(recovery) = change {
        crate::copies::adapt_recovery(recovery, state);
    }
    if least_role(change).is_none() {
        *by = Actor::Node(NodeId(1));
    }
    if least_role(change).is_none() || *change == OperationChange::Cancel {
        *id = state
            .operations
            .running()
            .next()
            .map_or(*id, |operation| operation.id);
    }
}

impl World {
    /// Reads a cluster as [`World::of`] does, at the level with operations.
    fn with_operations(text: &str) -> Self {
        let mut world = Self::of(text);
        raise_to(&mut world.state, FeatureLevel::FOURTH);
        world.ask(add_nas()).unwrap();
        world
    }

    fn at(&mut self, at_ms: u64, node: u64, change: Change) -> Outcome {
        self.apply(&Command {
            at: UnixMs(at_ms),
            ..by_node(node, change)
        })
    }

    fn operation(&self) -> &Operation {
        self.state.operations.get(OPERATION).unwrap()
    }

    /// Returns the code of the operation's failure. It must have ended.
    fn failure(&self) -> Option<ErrorCode> {
        let end = self.operation().end.as_ref().expect("it runs");
        end.failure.as_ref().map(|failure| failure.code)
    }

    fn power_and_run(&self) -> (Power, u64) {
        let desired = self.state.vms[&vm_id(1)].desired;
        (desired.power, desired.run)
    }

    fn has_job(&self) -> bool {
        !self.state.points_of(vm_id(1)).jobs.is_empty()
    }

    fn guest_stops(&mut self, at_ms: u64) {
        let observed = Observed {
            epoch: 1,
            run: 1,
            phase: Phase::Stopped { reason: None },
            since: UnixMs(at_ms),
            restarts: 0,
        };
        let report = Change::ReportVm {
            id: vm_id(1),
            node: NodeId(1),
            observed,
        };
        self.at(at_ms, 1, report).unwrap();
    }

    fn job_ends(&mut self, vm: VmId, job: OperationId, result: JobResult) {
        let end = Change::EndJob {
            id: vm,
            node: NodeId(1),
            job: job.into(),
            result,
        };
        self.at(7_000, 1, end).unwrap();
    }

    /// Applies the decisions of the leader about operations, and returns their number.
    fn decide_operations(&mut self, at_ms: u64) -> usize {
        let present = self.present();
        let changes = self
            .state
            .plan_operations(&present, &present, UnixMs(at_ms));
        for change in &changes {
            self.at(at_ms, 1, change.clone()).unwrap();
        }
        changes.len()
    }

    /// Carries out the one move in progress.
    fn move_ends(&mut self, at_ms: u64) {
        let (&vm, &migration) = self.state.moves.active.first_key_value().unwrap();
        self.settle();
        if self.state.moves.active.contains_key(&vm) {
            let step = MigrationStep::Arrived(None);
            let arrival = Change::Move(MigrationChange::Step(vm, migration.id, step));
            self.at(at_ms, migration.to.0, arrival).unwrap();
        }
    }
}

fn restoring() -> World {
    let mut world = World::with_operations("1: 1024\n2:");
    world.ask(restore(vm_id(1), true)).unwrap();
    assert_eq!(world.power_and_run(), (Power::Off, 1));
    assert!(!world.has_job(), "the guest still runs");
    world
}

#[test]
fn a_restore_stops_its_guest_and_starts_it_again() {
    let mut world = World::with_operations("1: 1024\n2:");
    let refusal = world.ask(restore(vm_id(1), false)).unwrap_err();
    assert!(refusal.to_string().contains("is not stopped"));

    let mut world = restoring();
    world.guest_stops(6_000);
    assert!(world.has_job());
    let cancel = Change::Operation(OPERATION, OperationChange::Cancel);
    assert!(world.ask(cancel).is_err(), "the disk may be replaced");

    world.job_ends(vm_id(1), OPERATION, JobResult::Restored(None));
    assert_eq!(world.failure(), None);
    assert_eq!(world.power_and_run(), (Power::On, 2));
    assert_eq!(world.operation().begun_at, UnixMs(ASKED_MS));
    assert_eq!(world.operation().end.as_ref().unwrap().at, UnixMs(7_000));
}

#[test]
fn a_guest_stays_off_after_a_failed_restore_or_a_stop_of_its_user() {
    let mut world = restoring();
    world.guest_stops(6_000);
    world.job_ends(vm_id(1), OPERATION, JobResult::Failed("damaged".into()));
    assert_eq!(world.failure(), Some(ErrorCode::Failed));
    assert_eq!(world.power_and_run(), (Power::Off, 1));

    let mut world = restoring();
    let stop = Change::StopVm {
        id: vm_id(1),
        timeout_ms: 0,
    };
    world.ask(stop).unwrap();
    world.guest_stops(6_000);
    world.job_ends(vm_id(1), OPERATION, JobResult::Restored(None));
    assert_eq!(world.failure(), None);
    assert_eq!(world.power_and_run(), (Power::Off, 1));
}

#[test]
fn a_restore_that_ends_before_its_job_keeps_the_disk_and_starts_the_guest() {
    type Ending = fn(&mut World);
    let cancel: Ending = |world| {
        let cancel = Change::Operation(OPERATION, OperationChange::Cancel);
        world.ask(cancel).unwrap();
    };
    let start: Ending = |world| drop(world.ask(Change::StartVm(vm_id(1))).unwrap());
    let expire: Ending = |world| {
        assert_eq!(world.decide_operations(ASKED_MS + 60_000), 0);
        assert_eq!(world.decide_operations(HOUR_MS), 1);
    };
    // The node returns before any leader has seen the deadline pass.
    let report_late: Ending = |world| world.guest_stops(HOUR_MS);

    for (end, code) in [
        (cancel, ErrorCode::Cancelled),
        (start, ErrorCode::Conflict),
        (expire, ErrorCode::TimedOut),
        (report_late, ErrorCode::TimedOut),
    ] {
        let mut world = restoring();
        end(&mut world);
        assert_eq!(world.failure(), Some(code));
        assert_eq!(world.power_and_run(), (Power::On, 2), "{code:?}");
        world.guest_stops(HOUR_MS);
        assert!(!world.has_job(), "{code:?}");
    }
}

#[test]
fn an_import_moves_to_another_node_and_a_cancelled_one_replaces_nothing() {
    let mut world = World::with_operations("1: 1024\n2:");
    let import = OperationChange::Import(NodeId(2), BackupRestore::new(nas(), id(1)));
    world.ask(Change::Operation(OPERATION, import)).unwrap();
    assert_eq!(world.decide_operations(6_000), 0);

    world.away.insert(NodeId(2));
    assert_eq!(world.decide_operations(6_000), 1);
    let step = world.operation().restore_step();
    assert!(matches!(step, Some(RestoreStep::Importing(NodeId(1), _))));
    let failure = OperationFailure::new(ErrorCode::Failed, "cut off");
    let end = Change::Operation(OPERATION, OperationChange::End(Some(failure)));
    assert!(world.at(6_000, 2, end).is_err(), "it has another node");

    let cancel = Change::Operation(OPERATION, OperationChange::Cancel);
    world.ask(cancel).unwrap();
    assert!(world.ask(restore(vm_id(1), true)).is_err());
    assert_eq!(world.power_and_run(), (Power::On, 1));
}

/// Begins the restore of a VM that takes over from the first, and places that VM.
fn begin_takeover(world: &mut World, id: OperationId) {
    let begin = Change::Operation(id, take_over(vm_id(1)));
    world.ask(begin).unwrap();
    let place = Change::PlaceVm {
        id: vm_id(COPY),
        node: NodeId(1),
        epoch: 1,
    };
    world.at(6_000, 1, place).unwrap();
}

fn taking_over() -> World {
    let mut world = World::with_operations("1: 1024\n2:");
    begin_takeover(&mut world, OPERATION);
    assert_eq!(world.power_and_run(), (Power::On, 1));
    assert_eq!(world.state.vms[&vm_id(COPY)].desired.power, Power::Off);
    world
}

#[test]
fn the_original_stops_when_the_vm_that_takes_over_starts() {
    let mut world = taking_over();
    world.job_ends(vm_id(COPY), OPERATION, JobResult::Restored(None));
    assert_eq!(world.failure(), None);
    assert_eq!(world.state.vms[&vm_id(COPY)].desired.power, Power::On);
    assert_eq!(world.power_and_run(), (Power::Off, 1));
}

#[test]
fn the_original_runs_on_unless_the_new_vm_starts() {
    type Ending = fn(&mut World);
    let fail: Ending = |world| {
        world.job_ends(vm_id(COPY), OPERATION, JobResult::Failed("damaged".into()));
    };
    let delete: Ending = |world| {
        world.ask(Change::DeleteVm(vm_id(COPY))).unwrap();
    };
    let stop: Ending = |world| {
        let stop = Change::StopVm {
            id: vm_id(COPY),
            timeout_ms: 0,
        };
        world.ask(stop).unwrap();
        world.job_ends(vm_id(COPY), OPERATION, JobResult::Restored(None));
    };

    for end in [fail, delete, stop] {
        let mut world = taking_over();
        end(&mut world);
        assert_eq!(world.power_and_run(), (Power::On, 1));
        let copy = world.state.vms.get(&vm_id(COPY));
        assert!(copy.is_none_or(|vm| vm.desired.power == Power::Off));
    }
}

#[test]
fn a_suspended_original_keeps_its_memory() {
    let mut world = taking_over();
    let suspend = Change::Move(MigrationChange::Suspend(vm_id(1)));
    world.ask(suspend).unwrap();
    world.job_ends(vm_id(COPY), OPERATION, JobResult::Restored(None));
    assert_eq!(world.state.vms[&vm_id(COPY)].desired.power, Power::On);
    assert!(world.state.moves.suspended.contains_key(&vm_id(1)));
}

#[test]
fn a_refused_takeover_leaves_the_original_running() {
    let mut world = World::with_operations("1: 1024\n2:");
    world.ask(Change::RemoveTarget(nas())).unwrap();
    assert!(
        world
            .ask(Change::Operation(OPERATION, take_over(vm_id(1))))
            .is_err()
    );
    assert_eq!(world.power_and_run(), (Power::On, 1));
}

#[test]
fn an_earlier_restore_does_not_start_the_original_of_a_takeover() {
    let mut world = restoring();
    let other = OperationId([8; 8]);
    begin_takeover(&mut world, other);
    world.job_ends(vm_id(COPY), other, JobResult::Restored(None));
    world.guest_stops(6_000);
    world.job_ends(vm_id(1), OPERATION, JobResult::Restored(None));
    assert_eq!(world.power_and_run(), (Power::Off, 1));
}

/// Returns a cluster in which node 2 has begun a download, and is lost.
fn with_lost_download(has_secret: bool) -> World {
    let mut world = World::with_operations("1: 1024\n2:");
    let begin = OperationChange::Download(download(NodeId(2), has_secret));
    world.ask(Change::Operation(OPERATION, begin)).unwrap();
    assert_eq!(world.decide_operations(6_000), 0);

    world.away.insert(NodeId(2));
    assert_eq!(world.decide_operations(6_000), 1);
    world
}

#[test]
fn a_download_moves_to_another_node_which_alone_ends_it() {
    let mut world = with_lost_download(false);
    assert_eq!(world.operation().importing_node(), Some(NodeId(1)));

    let end = Change::Operation(OPERATION, OperationChange::End(None));
    assert!(world.at(7_000, 2, end.clone()).is_err());
    world.at(7_000, 1, end).unwrap();
    assert_eq!(world.failure(), None);
}

#[test]
fn a_download_with_a_secret_fails_with_its_node() {
    let world = with_lost_download(true);
    assert_eq!(world.failure(), Some(ErrorCode::DownloadFailed));
}

fn rebalancing() -> World {
    let mut world = World::with_operations("1: 1024 1024 1024\n2:\n3:");
    let plan = world.state.plan_rebalancing(&world.present());
    assert_eq!(plan.len(), 2);
    let rebalance = OperationChange::Rebalance(world.state.rebalance_for(&plan, 10_000));
    world.ask(Change::Operation(OPERATION, rebalance)).unwrap();
    assert_eq!(world.decide_operations(6_000), 1);
    assert_eq!(world.decide_operations(HOUR_MS), 0, "one move at a time");
    world
}

#[test]
fn a_rebalancing_makes_its_moves_at_its_pace() {
    let mut world = rebalancing();
    world.move_ends(2_000);
    assert_eq!(world.decide_operations(11_999), 0);
    assert_eq!(world.decide_operations(12_000), 1);
    world.move_ends(2_000);
    assert_eq!(world.decide_operations(2_000), 1, "its end does not wait");
    assert_eq!(world.failure(), None);

    let mut nodes = Vec::from_iter(
        world
            .state
            .vms
            .values()
            .map(|vm| vm.placement.unwrap().node.0),
    );
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 2, 3]);
    let parts = world.state.operations.ended();
    assert_eq!(
        parts.filter(|part| part.parent == Some(OPERATION)).count(),
        2
    );
}

#[test]
fn a_rebalancing_fails_with_its_move_and_cancels_it() {
    let mut world = rebalancing();
    let (vm, migration) = world.state.moves.active.first_key_value().unwrap();
    let failure =
        MigrationChange::Step(*vm, migration.id, MigrationStep::Cancel("full".to_owned()));
    world.at(7_000, 2, Change::Move(failure)).unwrap();
    assert_eq!(world.failure(), Some(ErrorCode::Failed));
    assert_eq!(world.decide_operations(HOUR_MS), 0);

    let mut world = rebalancing();
    let cancel = Change::Operation(OPERATION, OperationChange::Cancel);
    world.ask(cancel).unwrap();
    assert_eq!(world.failure(), Some(ErrorCode::Cancelled));
    assert!(world.state.moves.active.is_empty());

    let mut world = rebalancing();
    world.move_ends(2_000);
    world.away.insert(NodeId(1));
    assert_eq!(world.decide_operations(20_000), 0, "the node may return");
    assert_eq!(world.decide_operations(HOUR_MS), 1);
    assert_eq!(world.failure(), Some(ErrorCode::Conflict));
}

#[test]
fn a_drain_runs_until_its_node_is_empty() {
    let mut world = World::with_operations("1:\n2: 1024");
    let drain = Change::Move(MigrationChange::Drain(NodeId(2), false));
    world.ask(drain).unwrap();
    let id = world.state.operations.last_drain(NodeId(2)).unwrap().id;
    assert_eq!(world.decide_operations(6_000), 0);

    for change in world.state.plan_drains(&world.present(), UnixMs(6_000)) {
        world.at(6_000, 1, change).unwrap();
    }
    world.move_ends(7_000);
    world.settle();
    assert_eq!(world.decide_operations(8_000), 1);
    let ended = Vec::from_iter(world.state.operations.ended());
    assert_eq!(ended.len(), 2);
    assert_eq!(ended[0].parent, Some(id));
    assert_eq!(ended[1].end.as_ref().unwrap().failure, None);
}

#[test]
fn a_forced_detachment_expires() {
    let mut world = World::with_replica();
    raise_to(&mut world.state, FeatureLevel::FOURTH);
    let detach = Change::Operation(OPERATION, OperationChange::Detach(disk(1), true));
    world.ask(detach.clone()).unwrap();
    assert!(world.state.operations.is_detach_forced(disk(1)));
    assert_eq!(world.decide_operations(HOUR_MS), 1);
    assert_eq!(world.failure(), Some(ErrorCode::TimedOut));
    assert!(!world.state.operations.is_detach_forced(disk(1)));

    world.ask(detach).unwrap();
    world.settle();
    assert_eq!(world.failure(), None);
    assert_eq!(world.state.storage.volumes[&disk(1)].vm, None);
}

#[test]
fn work_from_before_the_rise_of_the_level_gets_a_record() {
    let mut world = World::of("1: 1024\n2:");
    world.ask(add_nas()).unwrap();
    let job = Job::new(OPERATION.into(), JobKind::DeleteBackup(nas(), id(1)));
    world.ask(Change::AddJob { id: vm_id(1), job }).unwrap();
    assert_eq!(world.state.operations.running().count(), 0);

    raise_to(&mut world.state, FeatureLevel::FOURTH);
    assert!(matches!(world.operation().task, OperationSteps::Job(..)));
    world.job_ends(vm_id(1), OPERATION, JobResult::Deleted);
    assert_eq!(world.failure(), None);
}

#[test]
fn neither_other_vms_nor_schedules_erase_the_history_of_a_vm() {
    let mut world = World::with_operations("1: 1024 1024");
    let failed = || JobResult::Failed("full".to_owned());
    let job = Job::new(OPERATION.into(), JobKind::DeleteBackup(nas(), id(1)));
    world.ask(Change::AddJob { id: vm_id(1), job }).unwrap();
    world.job_ends(vm_id(1), OPERATION, failed());

    for number in 0..600_u64 {
        let job = OperationId(number.to_be_bytes());
        let vm = vm_id(1 + (number % 2) as u8);
        let add = Change::AddJob {
            id: vm,
            job: Job::new(job.into(), JobKind::VerifyBackups(nas())),
        };
        world.at(6_000, 1, add).unwrap();
        world.job_ends(vm, job, failed());
    }
    assert_eq!(world.failure(), Some(ErrorCode::Failed));
    assert_eq!(world.state.operations.ended().count(), 32);
}

#[test]
fn a_cancellation_ends_only_its_own_job() {
    let mut world = World::with_replica();
    raise_to(&mut world.state, FeatureLevel::FOURTH);
    let made = Change::ReportVmDisk {
        disk: crate::storage::DB,
        node: NodeId(1),
        epoch: 1,
        present: true,
    };
    world.at(6_000, 1, made).unwrap();
    for (job, name) in [(OPERATION.into(), "a"), (id(2), "b")] {
        let job = Job::new(job, snapshot(name));
        world.ask(Change::AddJob { id: vm_id(1), job }).unwrap();
    }
    let cancel = Change::Operation(OPERATION, OperationChange::Cancel);
    world.ask(cancel).unwrap();
    assert_eq!(world.failure(), Some(ErrorCode::Cancelled));
    let running = Vec::from_iter(
        world
            .state
            .operations
            .running()
            .map(|operation| operation.id),
    );
    assert_eq!(running, [id(2).into()]);
}

//! Sequences on which release 0.4.0 loses data or misleads. With stamps they hold, and without them random sequences find
//! such faults by themselves.

use blixard_core::copies::CopyPlace;
use blixard_core::{DiskId, FeatureLevel, NodeId, Replica};

use super::clocks::Skew;
use super::files::Content;
use super::oracle::Finding;
use super::recovery::Choice;
use super::steps::Step::{self, *};
use super::{STEPS, World};
use crate::containers::container;
use crate::generator::vm_id;
use crate::rng::Rng;
use crate::storage::disk;

/// Seeds within which the search without stamps has to find each fault.
const SEARCHED_SEEDS: u64 = 1_500;

/// Steps after which the first VM runs on host 1, and all hosts have the pool of its disk.
const IN_POOL: [Step; 5] = [
    Create(1),
    AddPool(1),
    AddPool(2),
    AddPool(3),
    SetPool(1, true),
];

fn own() -> DiskId {
    DiskId::of_vm(vm_id(1))
}

impl World {
    fn of_release_4() -> Self {
        Self {
            is_release_4: true,
            ..Self::at_level(FeatureLevel::FOURTH)
        }
    }

    #[track_caller]
    fn after(steps: &[Step]) -> Self {
        let mut world = Self::new();
        world.then(steps);
        world
    }

    #[track_caller]
    fn then(&mut self, steps: &[Step]) {
        let finding = self.take_all(steps);
        assert!(finding.is_none(), "{finding:?}");
    }

    /// Checks that the advice of the product brings all back.
    #[track_caller]
    fn finish(mut self) {
        self.check_recovery();
        assert!(self.oracle.finding.is_none(), "{:?}", self.oracle.finding);
    }

    fn newest(&self, disk: DiskId) -> Content {
        self.oracle.newest(disk).unwrap()
    }

    /// Returns true if the first VM runs, and a disk has this write.
    fn runs_with(&self, disk: DiskId, write: Content) -> bool {
        self.runs(vm_id(1)) && self.oracle.is_on_present_branch(disk, write)
    }

    fn advice(&self) -> String {
        let advice = self.state.way_to_recover(own(), &self.up_nodes());
        advice.unwrap_or_default()
    }
}

/// Runs a sequence on nodes of release 0.4.0.
fn run_without_stamps(steps: &[Step]) -> Option<Finding> {
    World::of_release_4().take_all(steps)
}

/// A fault of release 0.4.0.
struct Fault {
    name: &'static str,
    finding: &'static str,
    /// Returns true for a step without which the finding must not occur.
    is_cause: fn(&Step) -> bool,
}

impl Fault {
    fn is_shown_by(&self, steps: &[Step], finding: &Finding) -> bool {
        if finding.kind != self.finding {
            return false;
        }
        let others = Vec::from_iter(steps.iter().copied().filter(|step| !(self.is_cause)(step)));
        run_without_stamps(&others).is_none_or(|other| other.kind != self.finding)
    }
}

#[test]
fn without_stamps_random_sequences_find_the_faults_of_release_4() {
    let mut missing = vec![
        Fault {
            name: "a replica in an old pool has all data",
            finding: "a false \"has all data\"",
            // The VM begins on the first host.
            is_cause: |step| matches!(step, PoolReturnsOld(2 | 3)),
        },
        Fault {
            name: "a VM with backups starts empty",
            finding: "an empty disk in place of a backup",
            is_cause: |step| matches!(step, ForceRemove(_)),
        },
        Fault {
            name: "a replica in a pool that is not mounted counts as absent",
            finding: "a replica in a failed pool is given up",
            is_cause: |step| matches!(step, PoolFails(_)),
        },
        Fault {
            name: "a host without an RTC takes over with an old replica",
            finding: "a failover beyond --max-loss",
            is_cause: |step| matches!(step, ReturnsWithoutRtc(_)),
        },
    ];

    for seed in 0..SEARCHED_SEEDS {
        let mut steps = Step::sequence_with_old_copies(&mut Rng::new(seed), STEPS);
        steps.retain(|step| !matches!(step, Upgrade));
        let Some(finding) = run_without_stamps(&steps) else {
            continue;
        };
        missing.retain(|fault| !fault.is_shown_by(&steps, &finding));
        if missing.is_empty() {
            return;
        }
    }
    let names = Vec::from_iter(missing.iter().map(|fault| fault.name));
    panic!("no seed has found {names:?}");
}

/// Checks that a sequence breaks an expectation without stamps, and returns the world after the same steps with stamps.
#[track_caller]
fn mended(kind: &str, steps: &[Step]) -> World {
    let steps = [&IN_POOL, steps].concat();
    let mut unmended = World::of_release_4();
    let mut findings = steps.iter().filter_map(|step| unmended.take_all(&[*step]));
    assert!(findings.any(|finding| finding.kind == kind));
    World::after(&steps)
}

#[test]
fn a_replica_in_an_old_pool_does_not_have_all_data() {
    let mut world = mended(
        "a false \"has all data\"",
        &[
            SetReplicas(1, 1),
            Settle,
            PoolsAreSaved,
            Settle,
            Stop(1),
            Settle,
            PoolReturnsOld(2),
        ],
    );
    let newest = world.newest(own());

    world.then(&[FailOver(1), Settle, TrashExpires, Settle]);
    let mut snapshots = world.hosts[&NodeId(2)].disks[&own()].snapshots.values();
    assert!(snapshots.any(|snapshot| snapshot.contents[&own()] == newest));
    world.finish();
}

#[test]
fn no_changes_go_to_a_replica_in_an_old_pool() {
    let world = mended(
        "a guest on a mixture",
        &[
            SetHa(1, true),
            Settle,
            PoolsAreSaved,
            Settle,
            PoolReturnsOld(2),
            Settle,
            Dies(1),
            Settle,
        ],
    );
    assert!(world.runs(vm_id(1)));
    world.finish();
}

#[test]
fn a_vm_does_not_start_in_an_old_pool() {
    let mut world = mended(
        "a guest with another content",
        &[
            SetReplicas(1, 1),
            Settle,
            PoolsAreSaved,
            Settle,
            Stop(1),
            Settle,
            PoolReturnsOld(1),
            Start(1),
            Settle,
        ],
    );
    let newest = world.newest(own());
    assert!(!world.runs(vm_id(1)));
    assert!(
        world
            .advice()
            .ends_with("continues from the replica on node 2")
    );

    world.then(&[Recover(1, Choice::Best), Settle]);
    assert!(world.runs_with(own(), newest));
    world.finish();
}

#[test]
fn the_advice_does_not_put_a_backup_before_a_replica_of_unknown_age() {
    let world = World::after(&[
        Create(1),
        SetReplicas(1, 1),
        Settle,
        BackupIsDue(1, 1),
        Dies(1),
    ]);
    let advice = world.advice();
    let choice = "continues from the replica on node 2, or from a backup on nas if that is newer";
    assert!(advice.ends_with(choice), "{advice}");
}

#[test]
fn a_lost_disk_stays_lost_and_its_last_backup_outlives_an_empty_start() {
    let mut world = mended(
        "an empty disk in place of a backup",
        &[
            Settle,
            BackupIsDue(1, 1),
            Dies(1),
            ForceRemove(1),
            Settle,
            Start(1),
            Settle,
        ],
    );
    let saved = world.backed_up(own()).next().unwrap();
    assert!(!world.runs(vm_id(1)));
    assert!(world.advice().ends_with("continues from a backup on nas"));

    world.then(&[Recover(1, Choice::Empty), Settle]);
    world.then(&[BackupIsDue(1, 1); 3]);
    assert!(world.runs(vm_id(1)));
    assert_eq!(world.backups.len(), 2);
    assert!(world.backed_up(own()).any(|content| content == saved));
    world.finish();
}

#[test]
fn a_replica_in_a_pool_that_is_not_mounted_is_unknown() {
    let mut world = mended(
        "a replica in a failed pool is given up",
        &[
            SetReplicas(1, 1),
            Settle,
            Dies(1),
            Dies(2),
            PoolFails(2),
            Returns(2),
            Settle,
            ForceRemove(1),
            Settle,
        ],
    );
    let newest = world.newest(own());
    assert!(
        world
            .state
            .replica(own(), NodeId(2))
            .is_some_and(Replica::is_whole)
    );

    world.then(&[
        PoolReturns(2),
        Start(1),
        Settle,
        TrashExpires,
        Recover(1, Choice::Best),
        Settle,
    ]);
    assert!(world.runs_with(own(), newest));
    world.finish();
}

#[test]
fn a_backup_brings_back_a_volume_whose_host_was_removed() {
    let mut world = World::after(&[
        Create(1),
        DefineVolume(0),
        Attach(1),
        Settle,
        BackUp(1),
        Settle,
    ]);
    let saved = world.backed_up(disk(1)).next().unwrap();

    world.then(&[
        Dies(1),
        ForceRemove(1),
        Join,
        Settle,
        Recover(1, Choice::Best),
        Settle,
    ]);
    assert!(world.runs_with(disk(1), saved));
    assert!(world.newest(disk(1)) > saved);
    world.finish();
}

/// Returns a stopped container with a volume, a replica, a snapshot and a backup.
fn stopped_container() -> World {
    World::after(&[
        CreateContainer(1),
        DefineVolume(0),
        Attach(1),
        SetReplicas(1, 1),
        Settle,
        Stop(1),
        Settle,
        Snapshot(1),
        BackUp(1),
        Settle,
    ])
}

fn has_version(world: &World, version: u8) -> bool {
    world.state.vms[&vm_id(1)].image() == container(version).id
}

#[test]
fn a_container_comes_back_with_its_volume_when_its_host_dies_after_an_update() {
    let mut world = stopped_container();
    let newest = world.newest(disk(1));
    world.then(&[Update(1), HostOfWorks(1)]);
    assert!(has_version(&world, 2));

    world.then(&[HostOfDies(1), Settle, Recover(1, Choice::Best), Settle]);
    assert!(has_version(&world, 1));
    assert!(world.runs_with(disk(1), newest));
    world.finish();
}

#[test]
fn an_update_continues_when_its_host_returns() {
    let mut world = stopped_container();
    world.then(&[Update(1), Dies(1), Settle]);
    assert!(has_version(&world, 1));

    world.then(&[Returns(1), Settle]);
    assert!(has_version(&world, 2));
    world.finish();
}

#[test]
fn a_snapshot_or_backup_from_before_an_update_brings_its_image_back() {
    for restore in [RestoreSnapshot(1), RestoreBackup(1)] {
        let mut world = stopped_container();
        let saved = [own(), disk(1)].map(|disk| world.newest(disk));
        world.then(&[Update(1), Settle, Start(1), Settle, Stop(1), Settle]);
        assert!(has_version(&world, 2));

        world.then(&[DeleteImages, restore, Settle]);
        assert!(has_version(&world, 1));
        assert_eq!([own(), disk(1)].map(|disk| world.newest(disk)), saved);
        world.finish();
    }
}

#[test]
fn the_image_follows_a_root_disk_whose_update_was_cancelled_too_late() {
    let mut world = stopped_container();
    world.then(&[CancelTooLate, Update(1), Settle]);
    assert!(has_version(&world, 2));
    world.finish();
}

#[test]
fn a_vm_comes_back_from_a_replica_whose_host_lacks_its_new_pool() {
    let mut world = World::after(&[Create(1), SetReplicas(1, 1), Settle, AddPool(1)]);
    world.then(&[SetPool(1, true), Settle, Stop(1), Settle]);
    let newest = world.newest(own());

    world.then(&[Dies(1), Settle, Recover(1, Choice::Best), Settle]);
    assert!(world.runs_with(own(), newest));
    world.finish();
}

#[test]
fn a_stopped_vm_starts_on_a_replica_that_has_all_data_however_old() {
    let mut world = World::after(&[Create(1), SetHa(1, true), Settle, Stop(1), Settle]);
    let newest = world.newest(own());

    world.then(&[WeekPasses, Dies(1), Settle, Start(1), Settle]);
    assert!(world.runs_with(own(), newest));
    world.finish();
}

#[test]
fn a_host_without_an_rtc_does_not_take_over_with_an_old_replica() {
    let world = mended(
        "a failover beyond --max-loss",
        &[
            SetHa(1, true),
            Settle,
            Dies(2),
            WeekPasses,
            Dies(1),
            ReturnsWithoutRtc(2),
            Settle,
        ],
    );
    assert_eq!(world.node_of(vm_id(1)), Some(NodeId(1)));
    world.finish();
}

#[test]
fn a_backup_from_the_future_is_not_the_newest() {
    let mut world = World::after(&[Create(1), Settle, BackupIsDue(1, 3), BackupIsDue(1, 3)]);
    world.then(&[SetClock(1, Skew::YearAhead), BackupIsDue(1, 3)]);
    assert_eq!(world.backups.len(), 3);

    world.then(&[
        SetClock(1, Skew::Right),
        BackupIsDue(1, 3),
        BackupIsDue(1, 3),
        Dies(1),
        Settle,
    ]);
    assert_eq!(world.backups.len(), 3);
    let newest = world
        .backups
        .keys()
        .max_by_key(|id| world.backups[id].saved.contents[&own()]);
    let options = world.recovery_options(&world.state.vms[&vm_id(1)]);
    let best = &options.best().unwrap().place;
    assert_eq!(
        *best,
        CopyPlace::Backup(crate::points::nas(), newest.copied())
    );
    world.finish();
}

#[test]
fn a_vm_starts_when_its_pool_is_mounted_late() {
    let mut world = World::after(&IN_POOL);
    world.then(&[
        Settle,
        Dies(1),
        PoolFails(1),
        Returns(1),
        Settle,
        WeekPasses,
        Settle,
    ]);
    let newest = world.newest(own());
    assert!(!world.runs(vm_id(1)));

    world.then(&[PoolReturns(1), Settle]);
    assert!(world.runs_with(own(), newest));
    world.finish();
}

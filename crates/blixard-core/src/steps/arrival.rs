//! The new node of a migration: copies the disks as a replica, commits the migration, and takes the VM over.
//!
//! ```text
//! live:  check -> image -> disks -> receive -> memory -> last writes -> hold --+
//!                                                                              +-> commit -> promote -> resume -> arrived
//! cold:           image -> disks -> shut down -> image -> disks ---------------+
//! ```
//!
//! A failure before the commit cancels the migration. After the commit, each step is repeated until it succeeds.

use super::PlantedBug;
use super::copy::ReplicaSource;
use super::migrations::cancellation;
use super::node_step::NodeStep;
use crate::disk::StorageReport;
use crate::migration::{Migration, MigrationStage, MigrationStep};
use crate::point::PointInfo;
use crate::{DiskId, PointMark, State, VmId};

/// Time for which the copy of the disks may fail again and again.
const FAILING_MS_MAX: u64 = 30_000;
/// If the copy of a point takes less than this, the next copy is short enough for the switchover.
const SHORT_POINT_MS: u64 = 1_500;
/// Number of slow copies in a row at which copying ends. A copy is slow if it takes over 4/5 of the time of the last.
const SLOW_POINTS_MAX: u32 = 3;
/// Shortest wait between two copies that have not brought the migration further.
const PAUSE_MS_MIN: u64 = 50;
const TOO_FAST: &str = "the guest writes faster than the link copies, or a host is overloaded: try again later, or with --cold";

/// Step of the new node of a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArrivalStep {
    /// Wait for a change of the state, because this node lacks an image of the VM.
    AwaitImage,
    /// Wait for a change of the state, because the guest shuts down.
    AwaitShutdown,
    /// Wait for a change of the state, which has yet to show a step that was proposed.
    AwaitState,
    /// Wait for this number of milliseconds.
    Sleep(u64),
    /// Check that this host can continue the guest.
    CheckGuest,
    /// Update the replica once. The result is [`ArrivalResult::Copied`].
    CopyDisks(Box<ReplicaSource>),
    /// Start a hypervisor that holds its guest paused, and have the old node send the memory to it.
    ReceiveGuest,
    /// Keep the replica up to date until the old hypervisor has paused its guest.
    AwaitPause,
    /// Get the last writes of the paused guest. The result is [`ArrivalResult::Copied`].
    CopyLastWrites(Box<ReplicaSource>),
    /// Have the old node send the rest of its guest and hold it, and wait until this hypervisor has all.
    HoldGuest,
    /// Propose this step until the cluster has answered. A rejection is a failure.
    Propose(MigrationStep),
    /// Promote the replicas. The result is [`ArrivalResult::Promoted`].
    Promote,
    /// Promote the folder of a guest that has no disk of its own, if that is still to do.
    PromoteFolder,
    /// Let the guest execute. With a mark, record its writes for the replica on the old node.
    Resume(Option<PointMark>),
    /// Propose this report. A lack of acceptance is a failure.
    Report(StorageReport),
    /// Clean up, because the migration has ended.
    CleanUp,
}

/// Result of an [`ArrivalStep`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArrivalResult {
    /// The step has succeeded.
    Done,
    /// The replica is updated.
    Copied {
        /// Its point.
        point: Option<PointInfo>,
        /// True if it has all snapshots of the VM.
        has_snapshots: bool,
    },
    /// The replicas are disks now. Has the report to propose and the mark of their point, or `None` if the state has
    /// already recorded the promotion.
    Promoted(Option<(StorageReport, PointMark)>),
    /// The guest executes, after a pause of this many milliseconds if that was measured.
    Resumed(Option<u64>),
    /// The step has failed.
    Failed {
        /// The cause, for people.
        reason: String,
        /// True if another attempt cannot succeed.
        is_lasting: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Check,
    Image,
    Disks,
    ShutDown,
    AwaitStop,
    Receive,
    Memory,
    LastWrites,
    Hold,
    Commit,
    Cancel(String),
    AwaitCommit,
    Promote,
    PromoteFolder,
    Resume,
    Report,
    Arrived,
    AwaitEnd,
}

/// Durations of the copies of the disks.
#[derive(Debug, Default)]
struct Pace {
    /// Time at which the last copy began.
    begun_ms: u64,
    /// Time at which a copy last succeeded, or at which copying began.
    worked_ms: u64,
    last_duration_ms: Option<u64>,
    slow_points: u32,
}

/// State of the new node of one migration. All times are those of one monotonic clock.
#[derive(Debug)]
pub struct Arrival {
    vm: VmId,
    migration: Migration,
    stage: Stage,
    /// Wait that comes before the next step.
    sleep_ms: Option<u64>,
    pace: Pace,
    /// True once the guest of a cold migration has ended.
    is_stopped: bool,
    point: Option<PointInfo>,
    promoted: Option<(StorageReport, PointMark)>,
    pause_ms: Option<u64>,
    /// Failed attempts to take the VM over.
    failures: u32,
    bug: Option<PlantedBug>,
}

impl Arrival {
    /// Begins or continues a migration.
    pub fn new(vm: VmId, migration: Migration) -> Self {
        let stage = match migration.stage {
            MigrationStage::Committed => Stage::Promote,
            MigrationStage::Copying if migration.is_live => Stage::Check,
            MigrationStage::Copying => Stage::Image,
            MigrationStage::Stopping | MigrationStage::Stopped => Stage::AwaitStop,
        };
        Self {
            vm,
            migration,
            stage,
            sleep_ms: None,
            pace: Pace::default(),
            is_stopped: false,
            point: None,
            promoted: None,
            pause_ms: None,
            failures: 0,
            bug: None,
        }
    }

    /// Plants a bug.
    pub fn with_bug(self, bug: Option<PlantedBug>) -> Self {
        Self { bug, ..self }
    }

    /// Returns true while the migration cannot go on without its old node.
    pub fn needs_old_node(&self) -> bool {
        matches!(
            self.stage,
            Stage::Check
                | Stage::Image
                | Stage::Disks
                | Stage::ShutDown
                | Stage::AwaitStop
                | Stage::Receive
                | Stage::Memory
                | Stage::LastWrites
                | Stage::Hold
        )
    }

    /// Cancels a migration whose old node has been silent for [`SILENCE_MS_MAX`](super::SILENCE_MS_MAX).
    pub fn give_up(&mut self) {
        let node = self.migration.from.node;
        self.sleep_ms = None;
        self.stage = Stage::Cancel(format!("node {node} does not answer"));
    }

    /// Returns the next step. Its result has to be recorded before the next call.
    pub fn next(&mut self, state: &State, now_ms: u64) -> ArrivalStep {
        let Some(present) = state.migration(self.vm, self.migration.id) else {
            return ArrivalStep::CleanUp;
        };
        let stage = present.stage;
        loop {
            if let Some(ms) = self.sleep_ms {
                return ArrivalStep::Sleep(ms);
            }
            if let Some(step) = self.step_or_skip(state, stage, now_ms) {
                return step;
            }
        }
    }

    /// Returns the step of the present stage. A stage without a step advances, or sets a wait.
    fn step_or_skip(
        &mut self,
        state: &State,
        stage: MigrationStage,
        now_ms: u64,
    ) -> Option<ArrivalStep> {
        let disk = DiskId::of_vm(self.vm);
        self.stage = match &self.stage {
            // The check comes first, so that a host that cannot continue the guest refuses before any disk is copied.
            Stage::Check => return Some(ArrivalStep::CheckGuest),
            Stage::Image if !self.has_images(state) => return Some(ArrivalStep::AwaitImage),
            Stage::Image => {
                self.pace = Pace::default();
                self.pace.worked_ms = now_ms;
                Stage::Disks
            }
            Stage::Disks if state.disk_group(disk).is_none() => self.stage_after_disks(),
            Stage::Disks => {
                self.pace.begun_ms = now_ms;
                match self.source(state) {
                    Some(source) => return Some(ArrivalStep::CopyDisks(source)),
                    None => {
                        self.failed_copy("an old replica is still being deleted", false, now_ms)
                    }
                }
            }
            Stage::ShutDown => return Some(ArrivalStep::Propose(MigrationStep::ShutDown)),
            Stage::AwaitStop if stage == MigrationStage::Committed => Stage::Promote,
            Stage::AwaitStop if stage != MigrationStage::Stopped => {
                return Some(ArrivalStep::AwaitShutdown);
            }
            Stage::AwaitStop => {
                self.is_stopped = true;
                Stage::Image
            }
            Stage::Receive => return Some(ArrivalStep::ReceiveGuest),
            Stage::Memory => return Some(ArrivalStep::AwaitPause),
            Stage::LastWrites => {
                // An earlier point lacks the last writes, so it must not be committed.
                self.point = None;
                match self.source(state) {
                    Some(source) => return Some(ArrivalStep::CopyLastWrites(source)),
                    None => Stage::Hold,
                }
            }
            Stage::Hold if self.bug == Some(PlantedBug::CommitBeforeHold) => Stage::Commit,
            Stage::Hold => return Some(ArrivalStep::HoldGuest),
            Stage::Commit => match self.source(state) {
                // The old node may have made the point before it knew that its guest had ended for good. Such a point
                // lacks the final version of the disks, so copy again.
                Some(source) if self.is_stopped && !self.has_all_data(&source) => {
                    self.sleep_ms = Some(PAUSE_MS_MIN);
                    Stage::Image
                }
                _ => return Some(ArrivalStep::Propose(self.commit(state))),
            },
            // The cluster rejects this if an earlier attempt has committed the migration.
            Stage::Cancel(reason) => return Some(ArrivalStep::Propose(cancellation(reason))),
            Stage::AwaitCommit if stage == MigrationStage::Committed => Stage::Promote,
            Stage::AwaitCommit | Stage::AwaitEnd => return Some(ArrivalStep::AwaitState),
            Stage::Promote => return Some(ArrivalStep::Promote),
            Stage::PromoteFolder if state.is_disk_made(self.vm) => Stage::Resume,
            Stage::PromoteFolder => return Some(ArrivalStep::PromoteFolder),
            Stage::Resume => {
                let keeps_replicas = state
                    .disk_group(disk)
                    .is_some_and(|group| group.replicas > 0);
                let mark = match &self.promoted {
                    Some((_, mark)) if keeps_replicas => Some(*mark),
                    _ => None,
                };
                return Some(ArrivalStep::Resume(mark));
            }
            Stage::Report => match &self.promoted {
                Some((report, _)) => return Some(ArrivalStep::Report(report.clone())),
                None => Stage::Arrived,
            },
            Stage::Arrived => {
                return Some(ArrivalStep::Propose(MigrationStep::Arrived(self.pause_ms)));
            }
        };
        None
    }

    fn source(&self, state: &State) -> Option<Box<ReplicaSource>> {
        let disk = DiskId::of_vm(self.vm);
        state.replica_source(disk, self.migration.to).map(Box::new)
    }

    fn has_images(&self, state: &State) -> bool {
        let Some(vm) = state.vms.get(&self.vm) else {
            return false;
        };
        state.images_of(vm).all(|id| {
            let image = state.images.get(&id);
            image.is_some_and(|image| image.holders.contains(&self.migration.to))
        })
    }

    fn has_all_data(&self, source: &ReplicaSource) -> bool {
        self.point
            .is_some_and(|point| point.is_current(source.version))
    }

    fn commit(&self, state: &State) -> MigrationStep {
        let disk = DiskId::of_vm(self.vm);
        // `Stage::Commit` compares the point of a stopped VM with the version of its disks only if there is a source. A
        // point that was not compared must not be committed.
        let is_checked = !self.is_stopped || self.source(state).is_some();
        let point = if is_checked { self.point } else { None };
        let disks = match state.disk_group(disk) {
            Some(group) if point.is_some() => group.disk_ids(),
            _ => Vec::new(),
        };
        let point = point.map(|point| (point.mark.into(), point.at));
        MigrationStep::Commit { disks, point }
    }

    /// Records the result of the last step.
    pub fn record(&mut self, result: ArrivalResult, now_ms: u64) {
        if self.sleep_ms.take().is_some() {
            return;
        }
        self.stage = match result {
            ArrivalResult::Failed { reason, is_lasting } => {
                self.stage_after_failure(reason, is_lasting, now_ms)
            }
            ArrivalResult::Copied {
                point,
                has_snapshots,
            } => {
                self.point = point;
                match self.stage {
                    Stage::Disks => self.stage_after_copy(has_snapshots, now_ms),
                    _ => Stage::Hold,
                }
            }
            ArrivalResult::Promoted(promoted) => {
                self.promoted = promoted;
                if self.migration.is_live {
                    Stage::PromoteFolder
                } else {
                    Stage::Report
                }
            }
            ArrivalResult::Resumed(pause_ms) => {
                self.pause_ms = self.pause_ms.or(pause_ms);
                Stage::Report
            }
            ArrivalResult::Done => self.stage_after_success(),
        };
    }

    fn stage_after_success(&self) -> Stage {
        match &self.stage {
            Stage::Check => Stage::Image,
            Stage::ShutDown => Stage::AwaitStop,
            Stage::Receive => Stage::Memory,
            Stage::Memory => Stage::LastWrites,
            Stage::Hold => Stage::Commit,
            Stage::Commit | Stage::Cancel(_) => Stage::AwaitCommit,
            Stage::PromoteFolder => Stage::Resume,
            Stage::Report => Stage::Arrived,
            Stage::Arrived => Stage::AwaitEnd,
            // These stages end with a change of the state, or with a result of their own kind.
            Stage::Image
            | Stage::Disks
            | Stage::AwaitStop
            | Stage::LastWrites
            | Stage::AwaitCommit
            | Stage::Promote
            | Stage::Resume
            | Stage::AwaitEnd => self.stage.clone(),
        }
    }

    fn stage_after_failure(&mut self, reason: String, is_lasting: bool, now_ms: u64) -> Stage {
        match &self.stage {
            Stage::Disks => self.failed_copy(&reason, is_lasting, now_ms),
            // An earlier attempt may have taken these steps, or the migration has ended.
            Stage::ShutDown | Stage::Cancel(_) | Stage::Arrived => self.stage_after_success(),
            Stage::Promote | Stage::PromoteFolder | Stage::Resume | Stage::Report => {
                self.failures += 1;
                self.sleep_ms = Some(NodeStep::Moves(self.vm).retry_wait_ms(self.failures));
                Stage::Promote
            }
            Stage::AwaitCommit | Stage::AwaitEnd => self.stage.clone(),
            Stage::Check
            | Stage::Image
            | Stage::AwaitStop
            | Stage::Receive
            | Stage::Memory
            | Stage::LastWrites
            | Stage::Hold
            | Stage::Commit => Stage::Cancel(reason),
        }
    }

    fn failed_copy(&mut self, reason: &str, is_lasting: bool, now_ms: u64) -> Stage {
        let failing_ms = now_ms.saturating_sub(self.pace.worked_ms);
        if is_lasting || failing_ms > FAILING_MS_MAX {
            return Stage::Cancel(format!("copy its disks: {reason}"));
        }
        self.sleep_ms = Some(PAUSE_MS_MIN.max(failing_ms / 8));
        Stage::Disks
    }

    /// Returns the stage after a successful copy. Copying repeats until a copy is short, or until the copies stop
    /// getting shorter. In the second case, a live migration is cancelled, and a cold one goes on.
    fn stage_after_copy(&mut self, has_snapshots: bool, now_ms: u64) -> Stage {
        let pace = &mut self.pace;
        let duration_ms = now_ms.saturating_sub(pace.begun_ms);
        pace.worked_ms = now_ms;
        if !has_snapshots {
            return Stage::Disks;
        }
        if duration_ms < SHORT_POINT_MS {
            return self.stage_after_disks();
        }

        let last_ms = pace.last_duration_ms.replace(duration_ms);
        let is_slow = last_ms.is_some_and(|last_ms| duration_ms > last_ms * 4 / 5);
        pace.slow_points = if is_slow { pace.slow_points + 1 } else { 0 };
        if pace.slow_points < SLOW_POINTS_MAX {
            Stage::Disks
        } else if self.migration.is_live {
            Stage::Cancel(TOO_FAST.to_owned())
        } else {
            self.stage_after_disks()
        }
    }

    fn stage_after_disks(&self) -> Stage {
        if self.migration.is_live {
            Stage::Receive
        } else if self.is_stopped {
            Stage::Commit
        } else {
            Stage::ShutDown
        }
    }
}

//! The old node of a migration. The new node drives the migration, so the old one only cancels it when that node is
//! silent or slow.
//!
//! ```text
//! watch -> close the stream -> propose the cancellation -> wait for the end of the migration
//! ```
//!
//! The log decides between this cancellation and the commit of the new node.

use super::PlantedBug;
use super::migrations::{SILENCE_MS_MAX, cancellation};
use crate::migration::{Migration, MigrationStep};
use crate::{State, VmId};

/// Time in which the rest of a paused guest has to be sent, and the migration to be committed.
const COMMIT_MS_MAX: u64 = 5_000;

/// Step of the old node of a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DepartureStep {
    /// Look again when the state has changed, or in a moment.
    Wait,
    /// End the stream of the guest's memory. Unless the hypervisor has sent all, it then resumes the guest by itself,
    /// also without a majority.
    CloseStream,
    /// Propose this step until the cluster has answered. It is rejected if the migration is committed.
    Propose(MigrationStep),
    /// Clean up, which resumes a guest that is still placed here.
    CleanUp,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Watch,
    Cancel(&'static str),
    AwaitEnd,
}

/// State of the old node of one migration. All times are those of one monotonic clock.
#[derive(Debug)]
pub struct DepartureWatch {
    vm: VmId,
    migration: Migration,
    heard_ms: u64,
    stage: Stage,
    bug: Option<PlantedBug>,
}

impl DepartureWatch {
    /// Begins to watch a migration.
    pub fn new(vm: VmId, migration: Migration, now_ms: u64) -> Self {
        Self {
            vm,
            migration,
            heard_ms: now_ms,
            stage: Stage::Watch,
            bug: None,
        }
    }

    /// Plants a bug.
    pub fn with_bug(self, bug: Option<PlantedBug>) -> Self {
        Self { bug, ..self }
    }

    /// Records that the new node has answered.
    pub fn heard(&mut self, at_ms: u64) {
        self.heard_ms = self.heard_ms.max(at_ms);
    }

    /// Returns the next step. `held_ms` is the time at which the new node has asked for the rest of the guest.
    pub fn next(&mut self, state: &State, held_ms: Option<u64>, now_ms: u64) -> DepartureStep {
        let Migration { id, from, .. } = self.migration;
        if !state.takes_part_in(self.vm, id.into(), from.node) {
            return DepartureStep::CleanUp;
        }
        match self.stage {
            Stage::Watch => {
                let is_late = held_ms.is_some_and(|at_ms| now_ms >= at_ms + COMMIT_MS_MAX);
                self.stage = if is_late {
                    Stage::Cancel("has not taken the paused guest in time")
                } else if now_ms >= self.heard_ms + SILENCE_MS_MAX {
                    Stage::Cancel("does not answer")
                } else {
                    return DepartureStep::Wait;
                };
                DepartureStep::CloseStream
            }
            Stage::Cancel(_) if self.bug == Some(PlantedBug::ResumeWithoutCancel) => {
                DepartureStep::CleanUp
            }
            Stage::Cancel(problem) => {
                self.stage = Stage::AwaitEnd;
                let node = self.migration.to;
                DepartureStep::Propose(cancellation(format!("node {node} {problem}")))
            }
            Stage::AwaitEnd => DepartureStep::Wait,
        }
    }
}

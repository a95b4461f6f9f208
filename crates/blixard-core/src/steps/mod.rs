//! Steps of the work that takes a node time: state and local facts in, the next step out.
//!
//! `blixard-storage` carries the steps out on real disks and guests, and the simulator on virtual ones. Neither
//! decides about their order. These items are no interface for other programs.
//!
//! ```text
//! node_step.rs   the steps that the state gives to a node, and the waits between their attempts
//! copy.rs        one update of a replica
//! deletion.rs    the deletion of a replica
//! promotion.rs   replicas become disks
//! demotion.rs    disks that a failover or migration has left behind become a replica
//! arrival.rs     the new node of a migration
//! departure.rs   the old node of a migration
//! migrations.rs  the migrations that a node follows, and what they leave behind
//! sync.rs        a VM with an RPO of zero gets in sync, or goes on without its replica
//! ```
//!
//! Uses `attachment`, `cluster`, `copies`, `disk`, `failover`, `image`, `lease`, `migration`, `point`, `pool`, `stamp`,
//! `vm`.

mod arrival;
mod copy;
mod deletion;
mod demotion;
mod departure;
mod migrations;
mod node_step;
mod promotion;
mod sync;

use crate::limits;

pub use crate::point::PointInfo;
pub use arrival::{Arrival, ArrivalResult, ArrivalStep};
pub use copy::{CopyRound, CopyStep, ReceiveMode, ReplicaSource};
pub use deletion::{DeletionFacts, DeletionStep, VolumeFate};
pub use demotion::{Demotion, OldFolder, OldGuest, SalvageFacts, SalvageStep};
pub use departure::{DepartureStep, DepartureWatch};
pub use migrations::{CleanUp, FollowedMigrations, MigrationRole, SILENCE_MS_MAX};
pub use node_step::{AwaitedFacts, NodeStep};
pub use promotion::{PendingPromotion, PromotionFacts, PromotionPlan, SnapshotFates};
pub use sync::{EnterStep, LeaveStep, SyncPlan};

// Names of release 0.4.0.
pub use {FollowedMigrations as FollowedMoves, MigrationRole as MoveRole, NodeStep as NodeTask};

/// Mistake that the simulator plants in these steps, to show that its checks would find it. A rule of `cargo xtask
/// tidy` keeps it out of the code of real nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A replica confirms a point that it has not flushed.
    ConfirmedBeforeFlush,
    /// The old node of a migration resumes its guest without a cancellation.
    ResumeWithoutCancel,
    /// The new node commits a live migration before the old one holds its guest.
    CommitBeforeHold,
    /// A guard releases its flushes before the cluster has recorded that its VM is degraded.
    ReleaseBeforeRecord,
    /// The cluster records that a VM is in sync before its guard holds flushes.
    RecordBeforeHold,
}

/// Reason why the next step cannot be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The hypervisor no longer knows which chunks have changed.
    #[error("the record of its last writes is lost")]
    ChangesUnknown,
    /// The volume has been written to since the replica got its point.
    #[error("the volume has changed meanwhile")]
    VolumeChanged,
    /// The disks that wait for a promotion are not from one instant.
    #[error("the replica has lost its point: fail over to another one")]
    PointLost,
}

/// Returns the text of an error as a command may carry it: without control characters, and cut to the length limit.
pub fn reason_of(error: impl ToString) -> String {
    let mut reason = error.to_string().replace(char::is_control, " ");
    reason.truncate(reason.floor_char_boundary(limits::EVENT_REASON_BYTES_MAX));
    reason
}

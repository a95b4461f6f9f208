//! Compares the copies of a disk, and decides which of them may go. From feature level 5 on.
//!
//! Each copy has a stamp beside its data: the disk itself, replicas, snapshots, backups and entries of the trash. Only
//! stamps order copies. The time of day is for people.
//!
//! 1. A copy is overwritten or expires only in favour of a descendant, or by a command that names the copy.
//! 2. A copy that cannot be read is unknown, and never absent. Changes go only to the copy that they were computed for.
//! 3. One planner ranks all copies of a VM.
//!
//! ```text
//! stamp.rs       stamps, and their order
//! record.rs      what the state and the log have
//! file.rs        the file beside the data of a disk
//! history.rs     the newest stamp that the cluster has heard of
//! images.rs      the image below each copy of a container's root disk
//! rules.rs       the decisions about overwrites and expiry
//! uptime.rs      ages that no change of a clock affects
//! recovery.rs    the checks of the command that brings a VM back
//! planner.rs     ranks the copies of a VM for that command
//! ```
//!
//! These items are no interface for other programs, unless the crate's root exports them.

mod file;
mod history;
mod images;
pub(crate) mod planner;
pub(crate) mod record;
mod recovery;
mod rules;
pub(crate) mod stamp;
pub(crate) mod uptime;

pub use file::{FoundStamps, ReplicaCopy, StampFile};
pub use history::Occasion;
pub use planner::{Candidate, CopyContent, CopyPlace, CopyRank, FoundCopy, Loss, RecoveryOptions};
pub use record::{
    DiskHistory, DiskUse, OwnCopy, Recovery, RecoverySource, StampReport, VolumeSource,
};
pub use rules::{BackupAge, Overwrite};
pub use stamp::{PointStamp, Stamp};
pub use uptime::{KeptTime, Uptime};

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
//! file.rs            the file with a stamp, beside the data of a disk
//! history.rs         the stamps that the node of a disk writes and reports
//! version.rs         shows without stamps that a replica has all data
//! images.rs          the image below each copy of a container's root disk
//! rules.rs           the decisions about overwrites and expiry
//! last_copies.rs     the copies that the removal of a node must not give up
//! advice.rs          tells users how to get a disk back that is out of reach
//! record.rs          the command that brings a VM back
//! recovery.rs        the checks of that command
//! trash_entries.rs   its checks for an entry of the trash
//! refusal.rs         the refusals of this topic
//! planner.rs         ranks the copies of a VM for that command
//! ```
//!
//! These items are no interface for other programs, unless the root of the crate exports them.
//!
//! Uses `attachment`, `backup`, `cluster`, `container`, `disk`, `image`, `migration`, `placement`, `point`, `pool`,
//! `project`, `replica`, `stamp`, `vm`, `volume`.

mod advice;
mod file;
mod history;
mod images;
mod last_copies;
mod planner;
mod record;
mod recovery;
mod refusal;
mod rules;
mod trash_entries;
mod version;

pub use file::{FoundStamps, ReplicaCopy, StampFile};
pub use history::Occasion;
pub use planner::{Candidate, CopyContent, CopyPlace, CopyRank, FoundCopy, Loss, RecoveryOptions};
pub use record::{Recovery, RecoverySource, VolumeSource};
pub use rules::{BackupAge, Overwrite};

pub(crate) use advice::advice_on_trash;
pub(crate) use history::{check_histories, report_stamp, reread_stamps_of_unheard_guest};
pub(crate) use images::awaits_image_of_disk;
pub(crate) use recovery::check_has_its_data;
pub(crate) use refusal::CopiesRefusal;

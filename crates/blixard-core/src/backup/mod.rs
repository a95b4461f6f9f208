//! Backups: the commands about targets, and the schedule that asks for backups and verifications.
//!
//! The records are in `point`. `job` has the command that makes a backup, and `copies` decides which backups may
//! expire.
//!
//! ```text
//! targets.rs    adds, limits and removes targets
//! policy.rs     checks the backup policy of a VM, and records an admin's retention
//! schedule.rs   when a backup or a verification is due, and which backups have expired
//! refusal.rs    the refusals of this topic
//! ```
//!
//! Uses `cluster`, `disk`, `point`, `vm`.

mod policy;
mod refusal;
mod schedule;
mod targets;

pub(crate) use refusal::BackupRefusal;
pub(crate) use schedule::credible_time;
pub(crate) use targets::{add_target, limit_target, remove_target};

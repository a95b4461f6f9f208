//! Backups: the commands about targets, and the schedule that asks for backups and verifications.
//!
//! The records are in `point`. `job` has the command that makes a backup, and `copies` decides which backups may
//! expire.
//!
//! Uses `cluster`, `disk`, `point`, `vm`.

mod policy;
mod refusal;
mod schedule;
mod targets;

pub(crate) use refusal::BackupRefusal;
pub(crate) use schedule::credible_time;
pub(crate) use targets::{add_target, remove_target};

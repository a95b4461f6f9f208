//! Attaches snapshots and backups to running guests as read-only disks.
//!
//! The records are in `point/attachment.rs`, because they are stored with the points of a VM.
//!
//! ```text
//! change.rs    attaches and detaches points, and keeps them from being deleted meanwhile
//! refusal.rs   the refusals of this topic
//! ```
//!
//! Uses `cluster`, `point`, `project`, `vm`.

mod change;
mod refusal;

pub(crate) use change::{attachment_obstacle, change_attachments, forget_ended_attachments};
pub(crate) use refusal::AttachmentRefusal;

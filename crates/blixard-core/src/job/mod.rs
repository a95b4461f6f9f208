//! The queue of jobs of each VM. A job has the node of the VM make, delete or restore a snapshot or backup.
//!
//! The records are in `point`. `operation` ends jobs, and shows each job to users as an operation.
//!
//! ```text
//! check.rs     checks that a VM can take a job
//! change.rs    adds and cancels jobs
//! refusal.rs   the refusals of this topic
//! ```
//!
//! Uses `attachment`, `backup`, `disk`, `point`, `project`, `stamp`, `vm`, `volume`.

mod change;
mod check;
mod refusal;

pub(crate) use change::{add_job, cancel_points, cancel_restore, check_points};
pub(crate) use refusal::JobRefusal;

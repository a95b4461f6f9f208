//! The records of points. A point is the content of all disks of a VM at one instant: a snapshot or a backup.
//!
//! `snapshot` and `backup` have the schedules, `job` the commands, and `attachment` gives points to guests.
//!
//! ```text
//! record.rs       snapshots, backups, and the jobs that make and restore them
//! target.rs       the folders and buckets that store backups
//! attachment.rs   the points that a running guest has as read-only disks
//! lookup.rs       finds the snapshots and jobs of a VM
//! refusal.rs      the refusals of this topic
//! ```
//!
//! Uses `cluster`, `login`, `stamp`, `vm`.

mod attachment;
mod lookup;
mod record;
mod refusal;
mod target;

pub use attachment::{
    Attachment, AttachmentChange, AttachmentSource, GuestAttachments, GuestStart,
};
#[doc(hidden)]
pub use record::PointInfo;
pub use record::{
    Backup, BackupFailure, Consistency, EndedJob, Job, JobKind, JobResult, LastBackup, Point,
    PointLogin, PointVolume, Points, Pruning, RestoreSource, Snapshot, SnapshotName, Verification,
    VmPoints,
};
pub use target::{BackupTarget, TargetLimit};

pub(crate) use record::AdminRetention;
pub(crate) use refusal::PointRefusal;

//! Operations: work of the cluster that takes time, such as a restore, a recovery, a download or a drain.
//!
//! ```text
//! progress.rs    records each operation that a command begins, and each end that follows from the state
//! plan.rs        the steps that the leader decides
//! jobs.rs        the end of a snapshot, backup or restore on a node
//! restore.rs     the steps of a restore
//! new_vm.rs      a clone, or a restore as a new VM
//! recovery.rs    brings a VM back from one of its copies
//! rebalance.rs   the steps of a rebalancing
//! detach.rs      the detachment of a volume
//! download.rs    the download of an image
//! vm_import.rs   the import of a VM from another hypervisor
//! ```
//!
//! Uses `access`, `cluster`, `container`, `copies`, `definition`, `disk`, `failover`, `image`, `job`, `lease`,
//! `lifecycle`, `migration`, `notification`, `point`, `project`, `replica`, `stamp`, `trash`, `vm`, `volume`.

mod change;
mod detach;
mod download;
mod jobs;
mod new_vm;
mod plan;
mod progress;
mod rebalance;
mod record;
mod recovery;
mod refusal;
mod restore;
mod vm_import;

pub use record::{
    BackupRestore, Detach, ImageDownload, Operation, OperationChange, OperationEnd,
    OperationFailure, OperationSteps, OperationVm, Operations, Rebalance, Restore, RestoreStep,
    Takeover,
};
pub use vm_import::{VmImport, VmImportStep};

pub(crate) use change::{change_operation, operation_events};
pub(crate) use jobs::end_job;
pub(crate) use new_vm::define_vm_from;
pub(crate) use progress::{check_operations, operations_begun_by, update_operations};
pub(crate) use refusal::OperationRefusal;
pub(crate) use vm_import::keep_added_image;

//! Operations: work of the cluster that takes time, such as a restore, a recovery, a download or a drain.
//!
//! Uses `access`, `cluster`, `container`, `copies`, `definition`, `disk`, `failover`, `job`, `lease`, `lifecycle`,
//! `migration`, `notification`, `point`, `project`, `replica`, `stamp`, `trash`, `vm`, `volume`.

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

pub use record::{
    BackupRestore, Detach, ImageDownload, Operation, OperationChange, OperationEnd,
    OperationFailure, OperationTask, OperationVm, Operations, Rebalance, Restore, RestoreStep,
    Takeover,
};

pub(crate) use change::{change_operation, operation_events};
pub(crate) use jobs::end_job;
pub(crate) use new_vm::define_vm_from;
pub(crate) use progress::{check_operations, operations_begun_by, update_operations};
pub(crate) use refusal::OperationRefusal;

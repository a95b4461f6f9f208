//! Interface of every driver, and its errors.
//!
//! A driver has one trait for each of its jobs. Only `usb_obstacle` has a default, so the compiler names every other
//! method that a new driver lacks.

mod disks;
mod guests;
pub(crate) mod migrator;
mod runs;

use std::io;
use std::path::Path;

use crate::spec::SpecError;
pub use disks::DiskControl;
pub use guests::GuestControl;
pub use runs::RunControl;

/// Runs VMs on this host. Every call blocks. Threads can share a driver.
pub trait VmDriver: RunControl + GuestControl + DiskControl + Send + Sync {}

/// Optional features of a driver. The rest of the contract holds for every driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capabilities {
    /// `Ok` when vms can be launched over a [`LazyBase`](crate::LazyBase), otherwise the reason why not.
    pub lazy_boot: Result<(), String>,
}

/// Reason why a launch failed.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The launch is invalid; no host can run it.
    #[error("invalid spec")]
    Spec(#[from] SpecError),
    /// A newer launch was seen for this vm, so this launch is out of date.
    #[error("order out of date: epoch {epoch} run {run} was launched already")]
    Stale {
        /// Epoch of the newer launch.
        epoch: u64,
        /// Run of the newer launch.
        run: u64,
    },
    /// Another run of the vm is still active and must end first.
    #[error("epoch {epoch} run {run} of this vm still runs; stop it first")]
    AnotherRun {
        /// Epoch of that run.
        epoch: u64,
        /// Run number of that run.
        run: u64,
    },
    /// The vm's folder, disk or seed could not be made ready.
    #[error("{doing}")]
    Prepare {
        /// Operation that failed, in the present tense.
        doing: String,
        /// Cause of the failure.
        #[source]
        source: io::Error,
    },
    /// This host, or a file named in the launch, does not fit the launch.
    #[error("{detail}")]
    Unsuitable {
        /// Mismatch, and what to do about it.
        detail: String,
    },
    /// The hypervisor or its guard did not start.
    #[error("{detail}")]
    Hypervisor {
        /// Message of the hypervisor or guard.
        detail: String,
    },
}

impl LaunchError {
    /// Returns the error for a disk that was made before, and whose file is gone.
    pub(crate) fn missing_disk(path: &Path) -> Self {
        let detail = format!(
            "the vm's disk {} is missing, and is never replaced by an empty one; restore the file and start the vm \
             again, look into `blixard trash list`, or delete the vm",
            path.display()
        );
        Self::Unsuitable { detail }
    }
}

/// Returns a function for `map_err` that names the step of a launch's preparation which has failed.
pub(crate) fn step_failed(doing: impl Into<String>) -> impl FnOnce(io::Error) -> LaunchError {
    move |source| LaunchError::Prepare {
        doing: doing.into(),
        source,
    }
}

/// Reason why a stop or kill request failed.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// There is no such vm on this host.
    #[error("there is no vm {vm} on this host")]
    Unknown {
        /// Requested id.
        vm: String,
    },
    /// The guard did not accept the request.
    #[error("{doing}")]
    Guard {
        /// Operation that failed, in the present tense.
        doing: String,
        /// Cause of the failure.
        #[source]
        source: io::Error,
    },
}

impl StopError {
    pub(crate) fn unknown(vm: &str) -> Self {
        Self::Unknown { vm: vm.to_owned() }
    }
}

/// Reason why a vm still reads its base from the server that it was launched over.
#[derive(Debug, thiserror::Error)]
pub enum SettleError {
    /// There is no such vm on this host.
    #[error("there is no vm {vm} on this host")]
    Unknown {
        /// Requested id.
        vm: String,
    },
    /// The guard did not accept the request.
    #[error("{doing}")]
    Guard {
        /// Operation that failed, in the present tense.
        doing: String,
        /// Cause of the failure.
        #[source]
        source: io::Error,
    },
    /// The hypervisor could not open the file or switch to it.
    #[error("the guest cannot be switched to the image file: {detail}")]
    Hypervisor {
        /// Message of the hypervisor.
        detail: String,
    },
}

/// Error while listing the vms.
#[derive(Debug, thiserror::Error)]
#[error("read the vm folders in {root}")]
pub struct ListError {
    /// The driver's root folder.
    pub root: String,
    /// Cause of the failure.
    #[source]
    pub source: io::Error,
}

/// Reason why a vm could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// The vm could not be killed; nothing was deleted.
    #[error("kill the vm before deleting its files")]
    Kill(#[from] StopError),
    /// Its files could not be deleted.
    #[error("delete the files of the vm")]
    Files(#[source] io::Error),
}

/// Reason why the console cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// There is no such vm on this host.
    #[error("there is no vm {vm} on this host")]
    Unknown {
        /// Requested id.
        vm: String,
    },
    /// The vm does not run. Its log can still be read.
    #[error("the vm does not run")]
    NotRunning,
    /// The guard does not answer.
    #[error("connect to the console")]
    Connect(#[source] io::Error),
}

/// Reason why a running vm cannot be reached or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GuestError {
    /// The vm does not run on this host.
    #[error("the vm does not run")]
    NotRunning,
    /// The driver has no real guests.
    #[error("the hypervisor of this node runs no real guests")]
    Unsupported,
    /// The vm was launched without the device that is needed.
    #[error("{0}")]
    NeedsRestart(&'static str),
    /// The guest has new processors or memory, but has not switched them on in time.
    #[error("the guest does not use its new size: {0}")]
    NotTaken(String),
    /// The hypervisor or the guest refused, or did not answer.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Reason why a log could not be read.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// There is no such vm on this host.
    #[error("there is no vm {vm} on this host")]
    Unknown {
        /// Requested id.
        vm: String,
    },
    /// The log's files could not be read.
    #[error("read the console log")]
    Read(#[source] io::Error),
}

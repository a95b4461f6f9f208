//! Interface of every driver, and its errors.

pub(crate) mod migrator;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::guest::{GuestFacts, TunnelEnd};
use crate::launch::{Launch, Volume};
use crate::log::{LogChunk, LogPosition, LogSpan};
use crate::observed::{Halt, ObservedVm};
use crate::permit::LeaseTerms;
use crate::point::{GuestActivity, Piece, StoredDisk, Tracking};
use crate::released;
use crate::spec::{PortForward, SpecError};

/// Runs vms on this host. Every call blocks. Threads can share a driver.
pub trait Driver: Send + Sync {
    /// Starts the vm and returns once its hypervisor runs, or returns the reason why it does not. A call for an
    /// `(epoch, run)` that already runs succeeds and changes nothing; a run that has ended is restarted. A failed
    /// launch leaves no process behind. It keeps the vm's disk and log.
    ///
    /// The default is for drivers that were written before this method, and calls their deprecated ones.
    #[allow(deprecated)]
    fn start(&self, launch: &Launch) -> Result<(), LaunchError> {
        launch.validate()?;
        let (spec, equipment) = released::split(launch);
        self.launch_with(&spec, &equipment)
    }

    /// Starts a vm like [`start`](Driver::start). A new driver implements it as `self.start(&spec.into())`.
    #[deprecated(since = "0.3.0", note = "use `start`")]
    #[allow(deprecated)]
    fn launch(&self, spec: &released::LaunchSpec) -> Result<(), LaunchError>;

    /// Launches like [`launch`](Driver::launch), with additions. The default is for drivers without real guests.
    #[deprecated(since = "0.3.0", note = "use `start`")]
    #[allow(deprecated)]
    fn launch_with(
        &self,
        spec: &released::LaunchSpec,
        _equipment: &released::Equipment,
    ) -> Result<(), LaunchError> {
        self.launch(spec)
    }

    /// Publishes exactly these ports of a running vm, and grows its disk to this size. Does nothing for what already
    /// holds, so the call can be repeated after a failure.
    fn adjust(
        &self,
        _vm: &str,
        _publish: &[PortForward],
        _disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Adds processors and memory to a running guest, and returns when the guest uses them. Does nothing for a guest of
    /// this size, so the call can be repeated after a failure.
    fn grow(&self, _vm: &str, _vcpus: u32, _memory_mib: u64) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Returns a connected stream socket into a running vm. A port on which the guest does not listen closes it.
    fn tunnel(&self, _vm: &str, _end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Asks the agent in a running guest for facts. Returns none while the guest runs no agent.
    fn guest_facts(&self, _vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        Ok(None)
    }

    /// Returns the reason why the guest of a running VM does not execute, such as a panic or a full disk.
    fn halt(&self, _vm: &str) -> Option<Halt> {
        None
    }

    /// Lets the running guest of a placement execute only while a permit covers it. Fails if none does now.
    fn enforce_lease(&self, _vm: &str, _epoch: u64, _terms: &LeaseTerms) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Frees a running guest from the terms of all numbers up to this one. Succeeds for a guest that has none.
    fn release_lease(&self, _vm: &str, _number: u64) -> Result<(), GuestError> {
        Ok(())
    }

    /// Returns true if the file of a VM's first disk exists. The default is for drivers that do not know
    /// [`Disk::may_create`](crate::Disk::may_create).
    fn has_disk(&self, _vm: &str) -> bool {
        false
    }

    /// Creates the empty file of a volume, unless it has one.
    fn create_volume(&self, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Creates the file of a volume as a copy of a complete image, unless it has one.
    fn copy_to_volume(&self, _image: &crate::BaseDisk, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Puts these images into the CD drives that a running guest has, and empties its other drives. Does nothing for what
    /// already holds.
    fn change_cds(&self, _vm: &str, cds: &[Option<crate::BaseDisk>]) -> Result<(), GuestError> {
        if cds.is_empty() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    /// Sets the limits for the disks that a running guest has now. Each run begins without limits.
    fn limit_disks(&self, _vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError> {
        if limits == crate::DiskLimits::default() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    /// Gives a running guest these volumes in these sizes, and leaves its others. Does nothing for what already holds.
    fn plug_volumes(&self, _vm: &str, _volumes: &[Volume]) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Returns the paths at which a guest has a volume mounted, or none if it has the volume and no agent that tells.
    fn volume_mounts(&self, _vm: &str, _volume: &str) -> Result<Option<Vec<String>>, GuestError> {
        Ok(Some(Vec::new()))
    }

    /// Takes a volume from a guest, even while it is mounted. Succeeds if no guest of the VM has it.
    fn unplug_volume(&self, _vm: &str, _volume: &str) -> Result<(), GuestError> {
        Ok(())
    }

    /// Passes the pieces of a point of the VM to `sink`, and ends at its first error. The pieces are valid only if the
    /// call succeeds. A running guest continues meanwhile; the start of a stopped one waits. The image must be complete.
    /// Only one call at a time may read a VM for one receiver.
    fn read_point(
        &self,
        _launch: &Launch,
        _tracking: Option<&Tracking>,
        _sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<GuestActivity, GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Reads a point of a volume or replica like [`read_point`](Driver::read_point).
    fn read_stored(
        &self,
        _disk: &StoredDisk,
        _tracking: Option<&Tracking>,
        _sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Writes pieces of content to a replica, and flushes them. Creates a missing file.
    fn write_stored(
        &self,
        _disk: &StoredDisk,
        _content: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Turns the folder of a replica into that of a volume, or into that of this VM, which then counts as stopped unless its
    /// guest has [arrived](Launch::arrival) there. A folder that is in the way goes to [`Place::SetAside`](crate::Place::SetAside).
    fn promote(&self, _id: &str, _vm: Option<&Launch>) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Turns the folder of a volume, or that of a VM whose guest has ended, into that of a replica. The folder of an
    /// earlier replica is set aside. It does nothing if the disk has no folder.
    fn demote(&self, _id: &str, _is_vm: bool) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Returns an upper bound of the bytes that a running guest has written since a receiver's point, if it has a record.
    fn changed_bytes(&self, _vm: &str, _receiver: &str, _mark: &str) -> Option<u64> {
        None
    }

    /// Frees what [`read_point`](Driver::read_point) of an earlier process has left in a running hypervisor.
    fn end_point(&self, _vm: &str) -> Result<(), GuestError> {
        Ok(())
    }

    /// Replaces the disks and the firmware files of a stopped VM by a point. Changes nothing before it has all pieces, and
    /// never a volume that the point lacks. A VM without files on this host then counts as stopped in the epoch and run
    /// of `launch`. The replaced files go to [`Place::SetAside`](crate::Place::SetAside).
    fn restore_point(
        &self,
        _launch: &Launch,
        _pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Asks the guest to shut down, and forces it off after `timeout`. Returns when the guard has accepted the order;
    /// the guard carries it out even if this process ends. A second call can only shorten the timeout. Succeeds for a
    /// vm that does not run.
    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError>;

    /// Ends the vm at once and returns when it has ended. Succeeds for a vm that does not run.
    fn kill(&self, vm: &str) -> Result<(), StopError>;

    /// Returns the means to move guests, if the driver has them.
    fn migrator(&self) -> Option<&dyn migrator::Migrator> {
        None
    }

    /// Returns the optional features that work on this host. The default is the contract of release 0.1.0.
    fn capabilities(&self) -> Capabilities {
        Capabilities { lazy_boot: Ok(()) }
    }

    /// Switches a vm that was launched over a [`LazyBase`](crate::LazyBase) to the file of its base, which must be
    /// complete. The guest keeps running and does not notice the switch. Succeeds for a vm that already reads the file
    /// or does not run. After a failure the vm continues to read from the server, and the call can be repeated.
    fn settle(&self, vm: &str) -> Result<(), SettleError>;

    /// Lists all vms with a folder on this host, ordered by id, including those that an earlier process launched.
    fn list(&self) -> Result<Vec<ObservedVm>, ListError>;

    /// Kills the vm if it runs and deletes all its files, including its disk. Succeeds for an unknown vm.
    fn remove(&self, vm: &str) -> Result<(), RemoveError>;

    /// Removes a VM like [`remove`](Driver::remove), but moves its folder to a new path of the same file system.
    fn remove_to(&self, _vm: &str, _to: &Path) -> Result<(), RemoveError> {
        Err(RemoveError::Files(io::ErrorKind::Unsupported.into()))
    }

    /// Blocks until a vm that a [`list`](Driver::list) returned as running has ended, or another change is
    /// possible. An end counts even if a later `list` has shown it. Returns true then, and false after the timeout.
    fn wait_change(&self, timeout: Duration) -> bool;

    /// Connects to the serial console. The stream carries raw bytes both ways, and several viewers can be connected at
    /// once. It begins with the last few KiB of output, so that a prompt is visible. A viewer that does not read loses
    /// old output.
    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError>;

    /// Returns the range of the console log that is still stored.
    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError>;

    /// Reads at most `bytes_max` bytes of the console log from a position on. Starts at the oldest stored byte when the
    /// position is older.
    fn read_log(&self, vm: &str, from: LogPosition, bytes_max: usize)
    -> Result<LogChunk, LogError>;
}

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
    /// A newer launch was seen for this vm, so this order is out of date.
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

/// Reason why a stop or kill order failed.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// There is no such vm on this host.
    #[error("there is no vm {vm} on this host")]
    Unknown {
        /// Requested id.
        vm: String,
    },
    /// The guard did not accept the order.
    #[error("{doing}")]
    Guard {
        /// Operation that failed, in the present tense.
        doing: String,
        /// Cause of the failure.
        #[source]
        source: io::Error,
    },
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
    /// The guard did not accept the order.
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

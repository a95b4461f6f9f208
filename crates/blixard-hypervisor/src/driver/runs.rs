//! The part of a driver that starts, ends and lists the runs of VMs.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use blixard_core::RunReport;

use super::{
    Capabilities, GuestError, LaunchError, ListError, RemoveError, SettleError, StopError,
};
use crate::launch::Launch;
use crate::observed::{Halt, ObservedVm};
use crate::permit::LeaseTerms;

/// Starts, ends and lists the runs of VMs.
pub trait RunControl {
    /// Starts the vm and returns once its hypervisor runs, or returns the reason why it does not. A call for an
    /// `(epoch, run)` that already runs succeeds and changes nothing; a run that has ended is restarted. A failed
    /// launch leaves no process behind. It keeps the vm's disk and log.
    fn start(&self, launch: &Launch) -> Result<(), LaunchError>;

    /// Asks the guest to shut down, and forces it off after `timeout`. Returns when the guard has accepted the request;
    /// the guard carries it out even if this process ends. A second call can only shorten the timeout. Succeeds for a
    /// vm that does not run.
    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError>;

    /// Ends the vm at once and returns when it has ended. Succeeds for a vm that does not run.
    fn kill(&self, vm: &str) -> Result<(), StopError>;

    /// Switches a vm that was launched over a [`LazyBase`](crate::LazyBase) to the file of its base, which must be
    /// complete. The guest keeps running and does not notice the switch. Succeeds for a vm that already reads the file
    /// or does not run. After a failure the vm continues to read from the server, and the call can be repeated.
    fn settle(&self, vm: &str) -> Result<(), SettleError>;

    /// Lists all vms with a folder on this host, ordered by id, including those that an earlier process launched.
    fn list(&self) -> Result<Vec<ObservedVm>, ListError>;

    /// Returns one VM as [`list`](Self::list) does, if it has a folder on this host.
    fn find(&self, vm: &str) -> Option<ObservedVm>;

    /// Kills the vm if it runs and deletes all its files, including its disk. Succeeds for an unknown vm.
    fn remove(&self, vm: &str) -> Result<(), RemoveError>;

    /// Removes a VM like [`remove`](Self::remove), but moves its folder to a new path of the same file system.
    fn remove_to(&self, vm: &str, to: &Path) -> Result<(), RemoveError>;

    /// Blocks until a VM that [`list`](Self::list) or [`find`](Self::find) returned as running has ended, or until a VM
    /// may have changed in another way. An end is reported even if a later `list` or `find` has already shown it.
    /// Returns the ids of those VMs, or an empty set after the timeout.
    fn wait_change(&self, timeout: Duration) -> BTreeSet<String>;

    /// Returns the reason why the guest of a running VM does not execute, such as a panic or a full disk.
    fn halt(&self, vm: &str) -> Option<Halt>;

    /// Returns what the last guest of a VM has got from this host. It reads only files.
    fn run_report(&self, vm: &str) -> Result<RunReport, GuestError>;

    /// Returns the optional features that work on this host.
    fn capabilities(&self) -> Capabilities;

    /// Lets the running guest of a placement execute only while a permit covers it. Fails if none does now.
    fn enforce_lease(&self, vm: &str, epoch: u64, terms: &LeaseTerms) -> Result<(), GuestError>;

    /// Lets a running guest execute without a lease again, unless its `LeaseTerms` have a higher `number`. So a delayed
    /// call cannot undo a later `enforce_lease`. Succeeds for a guest that is not under a lease.
    fn release_lease(&self, vm: &str, number: u64) -> Result<(), GuestError>;
}

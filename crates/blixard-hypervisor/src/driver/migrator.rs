//! Moves of running guests to another host or into a file: the interface of the drivers.
//!
//! ```text
//! old host:  describe -> send -> departure ... -> complete -> (killed), or at any time: stay
//! new host:           receive -> await_loaded -> DiskControl::promote -> take_over, or before the promotion: abandon
//! ```
//!
//! The hypervisor of an incoming guest runs in the folder of the VM's replica, so `RunControl::list` does not show it.
//! Its guard keeps the guest paused.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_core::{Hypervisor, RunHardware};

use super::GuestError;
use crate::{Departure, GuestDescription, Launch, LaunchError};

/// Moves the guests of a driver. Every call blocks.
pub trait Migrator {
    /// Returns what this host's hypervisor can run.
    fn hypervisor(&self) -> io::Result<Hypervisor>;

    /// Describes a running guest.
    fn describe(&self, vm: &str) -> Result<(RunHardware, GuestDescription), GuestError>;

    /// Begins to send the memory of a guest that still has this description. Returns the stream.
    fn send(&self, vm: &str, guest: &GuestDescription) -> Result<UnixStream, GuestError>;

    /// Returns the progress of the stream. Fails if it has ended early.
    fn departure(&self, vm: &str) -> Result<Departure, GuestError>;

    /// Sends the rest of a guest that is [paused](Departure::is_paused). It does not execute again until
    /// [`stay`](Self::stay). Returns the time for which it has been paused.
    fn complete(&self, vm: &str) -> Result<Duration, GuestError>;

    /// Cancels the outgoing migration of the guest with this epoch, and lets the guest execute here again. The caller
    /// must be sure that no other host will continue the guest.
    fn stay(&self, vm: &str, epoch: u64) -> Result<(), GuestError>;

    /// Starts a hypervisor for a guest of another host, on the replicas of its disks. Returns the stream that it reads.
    /// The launch must have an [`arrival`](Launch::arrival).
    fn receive(&self, launch: &Launch, guest: &GuestDescription)
    -> Result<UnixStream, LaunchError>;

    /// Waits until that hypervisor has accepted the whole stream.
    fn await_loaded(&self, vm: &str) -> Result<(), GuestError>;

    /// Lets a guest that has arrived execute, and returns true once it does. `tracking` is a receiver and a mark, as in
    /// `Tracking`: the guest's writes from now on are recorded in a dirty bitmap under these names.
    fn take_over(&self, vm: &str, tracking: Option<(&str, &str)>) -> Result<bool, GuestError>;

    /// Ends a hypervisor that waits in the folder of a replica.
    fn abandon(&self, vm: &str) -> io::Result<()>;

    /// Saves the memory of a running guest, and ends it. After a failure the guest continues.
    fn suspend(&self, vm: &str) -> Result<(), GuestError>;

    /// Deletes the saved memory of a VM, if it has any.
    fn discard_memory(&self, vm: &str) -> io::Result<()>;

    /// Returns the VMs that are being sent or received, or that have saved memory.
    fn unfinished(&self) -> io::Result<Vec<String>>;
}

//! The guard's part in migrations: it cancels a switchover that the node does not finish in time, and saves and loads
//! suspended guests.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use super::lease::LeaseThread;
use super::stream::Writer;
use crate::folder::{Folder, MEMORY_FILE, Origin};
use crate::migration::SavedGuest;
use crate::qmp::Monitor;
use crate::qmp::drives::UncachedDisks;

/// Longest pause of a guest whose node prepares the switchover.
pub(crate) const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a hypervisor that loads a guest is asked for its state.
const LOAD_POLL: Duration = Duration::from_millis(20);

/// Parts of the guard that a migration acts on.
pub(super) struct Parts<'a> {
    pub(super) folder: &'a Folder,
    pub(super) monitor: &'a mut Monitor,
    pub(super) lease: &'a LeaseThread,
}

pub(super) struct Migration {
    epoch: u64,
    /// True while the lease thread must not resume the guest.
    is_held: bool,
    /// True while the hypervisor loads a suspended guest, and until the saved memory is deleted.
    is_loading: bool,
    /// Writer of the memory file, while the guest is being suspended.
    saving: Option<Writer>,
    pub(super) is_saved: bool,
    /// Disks without a write cache of the guest that is being suspended.
    pub(super) uncached: UncachedDisks,
    /// Time at which the guard cancels a migration that still waits before its switchover.
    cancel_at: Option<Instant>,
    /// Time of the next query of the run state, while the hypervisor loads a guest.
    ask_at: Option<Instant>,
}

fn cannot_write(error: &io::Error) -> String {
    format!("write {MEMORY_FILE}: {error}")
}

impl Migration {
    pub(super) fn new(epoch: u64, origin: Origin) -> Self {
        let is_held = origin != Origin::Boot;
        let is_loading = matches!(origin, Origin::File(_));
        Self {
            epoch,
            is_held,
            is_loading,
            saving: None,
            is_saved: false,
            uncached: UncachedDisks::default(),
            cancel_at: None,
            ask_at: None,
        }
    }

    /// Carries out the node's request to hold the guest, or to let it go. Returns false if it cannot.
    pub(super) fn hold(&mut self, is_held: bool, lease: &LeaseThread) -> bool {
        // A suspension or resumption keeps its own hold. A new hold is refused, and a release has no effect.
        if self.is_loading || self.saving.is_some() || self.is_saved {
            return !is_held;
        }
        self.is_held = is_held;
        lease.hold(is_held)
    }

    /// Begins to save the guest, unless that is in progress or done.
    pub(super) fn save(&mut self, parts: Parts<'_>) -> Result<(), String> {
        if self.saving.is_some() || self.is_saved {
            return Ok(());
        }
        if self.is_held {
            return Err("the guest is being moved or resumed".to_owned());
        }

        let mut options = OpenOptions::new();
        let file = options
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(parts.folder.path().join(MEMORY_FILE));
        let (writer, socket) = file
            .and_then(Writer::start)
            .map_err(|error| format!("create {MEMORY_FILE}: {error}"))?;
        self.is_held = true;
        let begun = parts
            .lease
            .hold(true)
            .then(|| parts.monitor.save(socket.as_fd()));
        self.saving = Some(writer);
        let failure = begun
            .unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
            .err();
        failure
            .and_then(|error| self.give_up(error.to_string(), parts))
            .map_or(Ok(()), Err)
    }

    /// Ends a failed suspension, and lets the guest continue. Returns the reason of the failure, or `None` if the guest
    /// was not being saved.
    pub(super) fn give_up(&mut self, reason: String, parts: Parts<'_>) -> Option<String> {
        let written = self.saving.take()?.finish();
        self.discard(parts);
        // A write error is the better reason, because the hypervisor sees only that its socket was closed.
        Some(written.map_or_else(|error| cannot_write(&error), |_| reason))
    }

    fn discard(&mut self, parts: Parts<'_>) {
        // The next launch deletes what remains.
        let _ = SavedGuest::discard(parts.folder);
        self.hold(false, parts.lease);
    }

    /// Handles a new status of a migration. Returns the reason if the guest could not be saved.
    pub(super) fn changed(&mut self, status: &str, parts: Parts<'_>) -> Option<String> {
        match status {
            "pre-switchover" => self.cancel_at = Some(Instant::now() + SWITCHOVER_TIMEOUT),
            "completed" => {
                self.cancel_at = None;
                let saved = self
                    .saving
                    .take()?
                    .finish()
                    .and_then(|file| file.sync_all())
                    .and_then(|()| {
                        SavedGuest::write(parts.folder, self.epoch, self.uncached.clone())
                    });
                if let Err(error) = saved {
                    self.discard(parts);
                    return Some(cannot_write(&error));
                }
                self.is_saved = true;
                parts.monitor.quit();
            }
            "failed" | "cancelled" => {
                self.cancel_at = None;
                return self.give_up(
                    format!("QEMU has not sent all memory (status: {status})"),
                    parts,
                );
            }
            _ => {}
        }
        None
    }

    /// Handles the run state of a guest that does not execute. Returns true if a migration is the cause.
    pub(super) fn explains(&mut self, status: &str, parts: Parts<'_>) -> bool {
        let is_cause =
            self.is_held || ["inmigrate", "finish-migrate", "postmigrate"].contains(&status);
        if self.is_loading {
            // The saved memory must be deleted before the guest executes, because it would no longer match the disks.
            // Until then `is_loading` stays true, and `hold(false)` has no effect.
            self.is_loading = status == "inmigrate" || SavedGuest::discard(parts.folder).is_err();
            self.ask_at = self.is_loading.then(|| Instant::now() + LOAD_POLL);
            self.hold(false, parts.lease);
        }
        is_cause
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.cancel_at.into_iter().chain(self.ask_at).min()
    }

    pub(super) fn run_due_steps(&mut self, now: Instant, monitor: &mut Monitor) {
        if self.cancel_at.take_if(|at| now >= *at).is_some() {
            monitor.cancel_migration();
        }
        if self.ask_at.take_if(|at| now >= *at).is_some() {
            monitor.ask_status();
        }
    }
}

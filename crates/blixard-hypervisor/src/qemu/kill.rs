//! Ends a run at once, and waits until its processes are gone.

use std::io;
use std::time::{Duration, Instant};

use super::QemuDriver;
use crate::driver::StopError;
use crate::folder::{Folder, GuardRecord};
use crate::guard;
use crate::observe::observe;

/// Time for a guard to record the exit after a kill request. After that the guard is killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a guard that no longer accepts requests to write its last record. Such a guard waits only for the viewers
/// of its console and for the disk.
const ENDING_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between two attempts to take the lock of a guard without a readable record.
const LOCK_POLL: Duration = Duration::from_millis(10);

impl QemuDriver {
    /// Ends a run and waits until the guard and the hypervisor are gone. Kills the guard if it does not end by itself.
    fn end(&self, folder: &Folder, record: &GuardRecord) -> io::Result<()> {
        let guard = record.guard.open();
        let hypervisor = record.hypervisor.open();
        let requested = guard::request_kill(folder);
        if let Some(guard) = guard {
            // A guard that refuses the request may be about to end, and still has to write its exit record.
            let timeout = if requested.is_ok() {
                KILL_TIMEOUT
            } else {
                ENDING_TIMEOUT
            };
            if !guard.wait(timeout) {
                guard.kill()?;
            }
            if !guard.wait(KILL_TIMEOUT) {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the guard does not end",
                ));
            }
        }
        match hypervisor {
            Some(hypervisor) if !hypervisor.wait(KILL_TIMEOUT) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the hypervisor does not end",
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn kill_locked(&self, vm: &str) -> Result<(), StopError> {
        let folder = self.folder(vm).ok_or_else(|| StopError::unknown(vm))?;
        self.end_run(&folder, vm)
            .map_err(|source| StopError::Guard {
                doing: format!("kill vm {vm}"),
                source,
            })
    }

    /// Ends the run in a folder. The caller holds the VM's lock.
    pub(super) fn end_run(&self, folder: &Folder, vm: &str) -> io::Result<()> {
        match observe(folder, vm, true).and_then(|seen| seen.guard) {
            Some(record) => self.end(folder, &record),
            None => end_unrecorded(folder),
        }
    }
}

/// Ends a guard whose record cannot be read. Its file lock shows whether it is alive.
fn end_unrecorded(folder: &Folder) -> io::Result<()> {
    if folder.lock()?.is_some() {
        return Ok(());
    }
    // A guard that has recorded its exit takes no request, and releases the lock in a moment.
    let requested = guard::request_kill(folder);
    let deadline = Instant::now() + KILL_TIMEOUT;
    while folder.lock()?.is_none() {
        if Instant::now() >= deadline {
            requested?;
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the guard does not end",
            ));
        }
        std::thread::sleep(LOCK_POLL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::folder::CONTROL_SOCKET;

    #[test]
    fn a_guard_that_ends_without_taking_the_request_counts_as_killed() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path().to_owned());
        let lock = folder.lock();
        let listener = folder.listen(CONTROL_SOCKET).unwrap();
        let guard = std::thread::spawn(move || drop((listener.accept(), lock)));
        end_unrecorded(&folder).unwrap();
        guard.join().unwrap();
    }
}

//! Waits for the ends of guards and for changes of their records, and names the VMs that may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout};
use parking_lot::{Mutex, MutexGuard};

use super::known::KnownGuests;
use crate::identity::{ProcessHandle, ProcessIdentity};

pub(super) struct GuardWatch {
    watched: Mutex<Watched>,
    /// Socket pair that ends a wait: one byte is enough.
    wake: (UnixStream, UnixStream),
}

#[derive(Default)]
struct Watched {
    /// Guards that were alive when their VM was last observed.
    guards: BTreeMap<String, WatchedGuard>,
    /// VMs that the next wait returns.
    changed: BTreeSet<String>,
}

pub(super) struct WatchedGuard {
    pub(super) identity: ProcessIdentity,
    /// None if the guard had ended before it was opened.
    pub(super) handle: Option<Arc<ProcessHandle>>,
}

impl WatchedGuard {
    fn has_ended(&self) -> bool {
        match &self.handle {
            Some(handle) => handle.wait(Duration::ZERO),
            None => true,
        }
    }
}

impl GuardWatch {
    pub(super) fn new() -> io::Result<Self> {
        let wake = UnixStream::pair()?;
        wake.0.set_nonblocking(true)?;
        wake.1.set_nonblocking(true)?;
        Ok(Self {
            watched: Mutex::default(),
            wake,
        })
    }

    fn watched(&self) -> MutexGuard<'_, Watched> {
        self.watched.lock()
    }

    /// Ends the wait because of a change that this process has made or seen.
    pub(super) fn note_change(&self, vm: &str) {
        self.watched().changed.insert(vm.to_owned());
        // A full socket already wakes the waiting thread.
        let _ = (&self.wake.0).write(&[1]);
    }

    /// Sets the guard of a VM. A difference ends the wait, because the waiting thread has not seen it.
    pub(super) fn set(&self, vm: &str, guard: Option<WatchedGuard>) {
        let mut watched = self.watched();
        let known = watched.guards.get(vm).map(|guard| &guard.identity);
        if known == guard.as_ref().map(|guard| &guard.identity) {
            return;
        }
        match guard {
            Some(guard) => watched.guards.insert(vm.to_owned(), guard),
            None => watched.guards.remove(vm),
        };
        drop(watched);
        self.note_change(vm);
    }

    /// Stops watching all VMs but these, which are sorted.
    pub(super) fn keep_only(&self, vms: &[String]) {
        let mut gone = Vec::from_iter(self.watched().guards.keys().cloned());
        gone.retain(|vm| vms.binary_search(vm).is_err());
        for vm in gone {
            self.set(&vm, None);
        }
    }

    /// Returns the VMs that may have changed as soon as there are any, and an empty set after the timeout.
    pub(super) fn wait(&self, known: &KnownGuests, timeout: Duration) -> BTreeSet<String> {
        let begun = Instant::now();
        loop {
            // Another thread that observes a VM may have read the events of its folder.
            let mut changed = known.take_changed();
            let wait = if changed.is_empty() {
                timeout.saturating_sub(begun.elapsed())
            } else {
                Duration::ZERO
            };
            self.poll(known, wait);

            changed.append(&mut known.take_changed());
            changed.append(&mut self.watched().changed);
            if !changed.is_empty() || begun.elapsed() >= timeout {
                return changed;
            }
        }
    }

    /// Waits for a change, and notes the guards that have ended. Such a guard is no longer watched. Otherwise a caller
    /// that waits again before it has observed the VM would never sleep.
    fn poll(&self, known: &KnownGuests, timeout: Duration) {
        let all = Vec::from_iter(
            self.watched()
                .guards
                .values()
                .map(|guard| guard.handle.clone()),
        );
        let handles = Vec::from_iter(all.iter().flatten());
        let mut has_end = handles.len() < all.len();

        let fds = handles.iter().map(|handle| handle.as_fd());
        let fds = fds.chain([self.wake.1.as_fd()]).chain(known.changes());
        let mut fds = Vec::from_iter(fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let timeout_ms = if has_end {
            0
        } else {
            timeout.as_micros().div_ceil(1000)
        };
        let timeout = PollTimeout::try_from(timeout_ms).unwrap_or(PollTimeout::MAX);
        // After an interruption, the caller polls again.
        let _ = nix::poll::poll(&mut fds, timeout);
        // Empties the socket, so that the next poll can sleep.
        while (&self.wake.1)
            .read(&mut [0; 64])
            .is_ok_and(|count| count > 0)
        {}

        has_end |= fds[..handles.len()].iter().any(|fd| fd.any() == Some(true));
        if has_end {
            let Watched { guards, changed } = &mut *self.watched();
            let ended = guards.extract_if(.., |_, guard| guard.has_ended());
            changed.extend(ended.map(|(vm, _)| vm));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    #[test]
    fn the_end_of_a_guard_is_reported_once_and_names_only_its_vm() {
        let watch = GuardWatch::new().unwrap();
        let [mut first, mut second] = ["a", "b"].map(|vm| {
            let child = Command::new("sleep").arg("600").spawn().unwrap();
            let identity = ProcessIdentity::of(child.id()).unwrap();
            let handle = identity.open().map(Arc::new);
            watch.set(vm, Some(WatchedGuard { identity, handle }));
            child
        });
        let known = KnownGuests::new();
        let changed = || Vec::from_iter(watch.wait(&known, Duration::ZERO));
        assert_eq!(changed(), ["a", "b"]);

        second.kill().and_then(|()| second.wait()).unwrap();
        assert_eq!(changed(), ["b"]);
        assert_eq!(changed(), [""; 0], "the end is reported again");
        first.kill().and_then(|()| first.wait()).unwrap();
    }
}

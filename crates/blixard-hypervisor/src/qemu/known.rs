//! Remembers the observations of running guests, so that observing an idle guest opens no file.
//!
//! An observation holds until the kernel reports a change in the VM's folder, or the end of its guard. Without inotify,
//! or beyond its limit of watches, each observation reads the files, and no change is announced.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::folder::Folder;
use crate::identity::ProcessHandle;
use crate::observe::Observation;
use crate::observed::VmState;

/// Time after which an observation is read again. An observation includes the limits of a control group, and a change
/// of those causes no event.
const AGE_MAX: Duration = Duration::from_secs(60);
/// Changes of records and of the folder itself. A write to a file that stays open, such as a disk, is none of them.
const CHANGES: WatchFlags = WatchFlags::CLOSE_WRITE
    .union(WatchFlags::MOVE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE_SELF);

pub(super) struct KnownGuests {
    inotify: Option<OwnedFd>,
    guests: Mutex<Guests>,
}

#[derive(Default)]
struct Guests {
    by_vm: HashMap<String, Known>,
    vm_of_watch: BTreeMap<i32, String>,
    /// VMs that the next `take_changed` returns.
    changed: BTreeSet<String>,
}

struct Known {
    observation: Observation,
    guard: Arc<ProcessHandle>,
    read_at: Instant,
}

impl KnownGuests {
    pub(super) fn new() -> Self {
        Self {
            inotify: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok(),
            guests: Mutex::default(),
        }
    }

    /// Locks the guests, and forgets those whose folders have changed.
    fn current(&self, inotify: &OwnedFd) -> MutexGuard<'_, Guests> {
        let mut guests = self.guests.lock();
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                let watched = std::mem::take(&mut guests.vm_of_watch);
                guests.by_vm.clear();
                guests.changed.extend(watched.into_values());
            } else if let Some(vm) = guests.vm_of_watch.remove(&event.wd()) {
                guests.by_vm.remove(&vm);
                guests.changed.insert(vm);
            }
        }
        guests
    }

    /// Returns a descriptor that becomes readable when the folder of a running guest changes.
    pub(super) fn changes(&self) -> Option<BorrowedFd<'_>> {
        self.inotify.as_ref().map(AsFd::as_fd)
    }

    /// Returns the running guests whose folders have changed since they were observed.
    pub(super) fn take_changed(&self) -> BTreeSet<String> {
        match &self.inotify {
            Some(inotify) => std::mem::take(&mut self.current(inotify).changed),
            None => BTreeSet::new(),
        }
    }

    /// Returns the observation of a VM. `read` reads it from the folder.
    pub(super) fn observe(
        &self,
        vm: &str,
        folder: &Folder,
        read: impl Fn() -> Option<Observation>,
    ) -> Option<Observation> {
        let Some(inotify) = &self.inotify else {
            return read();
        };
        let mut guests = self.current(inotify);
        let mut still_runs = false;
        if let Some(known) = guests.by_vm.get(vm) {
            still_runs = !known.guard.wait(Duration::ZERO);
            if still_runs && known.read_at.elapsed() < AGE_MAX {
                return Some(known.observation.clone());
            }
            guests.by_vm.remove(vm);
        }
        drop(guests);

        // Only running guests get a watch. A host may have more stopped VMs than a user has watches.
        if !still_runs {
            let first = read()?;
            if !matches!(first.vm.state, VmState::Running(_)) {
                return Some(first);
            }
        }
        self.read_and_remember(inotify, vm, folder, read)
    }

    fn read_and_remember(
        &self,
        inotify: &OwnedFd,
        vm: &str,
        folder: &Folder,
        read: impl Fn() -> Option<Observation>,
    ) -> Option<Observation> {
        // The watch begins before the read, so no change is missed. The watch ends with its first event, and the next
        // watch of the folder gets another watch descriptor.
        let mut guests = self.current(inotify);
        let Ok(watch) = inotify::add_watch(inotify, folder.path(), CHANGES | WatchFlags::ONESHOT)
        else {
            drop(guests);
            return read();
        };
        guests.vm_of_watch.insert(watch, vm.to_owned());
        drop(guests);

        let observation = read()?;
        let guard = match (&observation.vm.state, &observation.guard) {
            (VmState::Running(_), Some(record)) => record.guard.open(),
            _ => None,
        };

        // If the watch has ended, the folder has changed since the read began.
        let mut guests = self.current(inotify);
        if let Some(guard) = guard
            && guests.vm_of_watch.contains_key(&watch)
        {
            let known = Known {
                observation: observation.clone(),
                guard: Arc::new(guard),
                read_at: Instant::now(),
            };
            guests.by_vm.insert(vm.to_owned(), known);
        }
        Some(observation)
    }

    /// Returns a handle of the guard in an observation; `None` if that guard has ended.
    pub(super) fn guard_of(&self, observation: &Observation) -> Option<Arc<ProcessHandle>> {
        let guests = self.guests.lock();
        if let Some(known) = guests.by_vm.get(&observation.vm.vm)
            && known.observation.guard == observation.guard
        {
            return Some(known.guard.clone());
        }
        observation.guard.as_ref()?.guard.open().map(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;
    use std::process::Command;

    use super::*;
    use crate::folder::GuardRecord;
    use crate::identity::ProcessIdentity;
    use crate::observed::{ObservedVm, Running};

    /// Returns the observation of a guest whose guard is this process.
    fn running(pid: u32) -> Observation {
        let guard = ProcessIdentity::of(pid).unwrap();
        let record = serde_json::json!({
            "epoch": 1, "run": 1, "guard": guard, "hypervisor": guard, "since_ms": 0,
            "ready": true, "stopping": false, "accelerator": "tcg",
        });
        let record: GuardRecord = serde_json::from_value(record).unwrap();
        let running = Running {
            pid,
            since_ms: 0,
            stopping: false,
            lazy: false,
            accelerator: record.accelerator,
            confinement: crate::confinement::observe(&record),
        };
        let vm = ObservedVm {
            vm: "a".to_owned(),
            name: "a".to_owned(),
            epoch: 1,
            run: 1,
            restarts: 0,
            last_exit: None,
            state: VmState::Running(running),
        };
        let guard = Some(record);
        Observation { vm, guard }
    }

    #[test]
    fn a_running_guest_is_read_again_only_after_a_change() {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder::new(root.path().join("a"));
        folder.create().unwrap();
        let mut guard = Command::new("sleep").arg("600").spawn().unwrap();
        let observation = running(guard.id());
        let known = KnownGuests::new();
        let reads_files = || {
            let has_read = Cell::new(false);
            let read = || {
                has_read.set(true);
                Some(observation.clone())
            };
            known.observe("a", &folder, read).unwrap();
            has_read.get()
        };
        let twice = || [reads_files(), reads_files()];
        assert_eq!(twice(), [true, false]);

        let record = folder.path().join("guard.json");
        std::fs::write(&record, "{}").unwrap();
        assert_eq!(twice(), [true, false], "a record is written");
        assert_eq!(known.take_changed(), ["a".to_owned()].into());
        assert_eq!(known.take_changed(), [].into());
        std::fs::rename(&record, root.path().join("other")).unwrap();
        assert_eq!(twice(), [true, false], "a record is gone");
        std::fs::rename(folder.path(), root.path().join("replica")).unwrap();
        folder.create().unwrap();
        assert_eq!(twice(), [true, false], "the folder is replaced");

        guard.kill().and_then(|()| guard.wait()).unwrap();
        assert_eq!(twice(), [true, true], "the guard has ended");
    }
}

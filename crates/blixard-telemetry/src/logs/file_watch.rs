//! Waits for the next change of some files, so that the reader of a quiet console need not poll it.

use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::net::unix::pipe::Receiver;

/// A write, or the end of a writer. The kernel also reports the deletion of a watched file.
const CHANGES: WatchFlags = WatchFlags::MODIFY.union(WatchFlags::CLOSE_WRITE);

/// Identifies the watch of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchId(i32);

/// Watches that have ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EndedWatches {
    ids: BTreeSet<WatchId>,
    /// True if the kernel has dropped events.
    may_be_all: bool,
}

impl EndedWatches {
    pub(super) fn contains(&self, id: WatchId) -> bool {
        self.may_be_all || self.ids.contains(&id)
    }
}

/// An instance of inotify, which tokio polls like a pipe.
pub(super) struct FileWatch(Receiver);

impl FileWatch {
    pub(super) fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        Receiver::from_owned_fd_unchecked(inotify).map(Self)
    }

    /// Watches a file until its next change.
    pub(super) fn add(&self, file: &Path) -> io::Result<WatchId> {
        let id = inotify::add_watch(&self.0, file, CHANGES | WatchFlags::ONESHOT)?;
        Ok(WatchId(id))
    }

    /// Waits until some watched files have changed.
    pub(super) async fn changed(&self) -> EndedWatches {
        let mut ended = EndedWatches::default();
        while ended == EndedWatches::default() {
            if self.0.readable().await.is_err() {
                // The runtime is shutting down.
                return std::future::pending().await;
            }
            // The error says that no event is left.
            let _ = self.0.try_io(|| self.read_events(&mut ended));
        }
        ended
    }

    fn read_events(&self, ended: &mut EndedWatches) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        loop {
            let event = reader.next()?;
            ended.may_be_all |= event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            ended.ids.insert(WatchId(event.wd()));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::io::Write;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_write_or_the_end_of_the_writer_ends_the_watch_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| dir.path().join(name));
        let mut writer = File::create(&first).unwrap();
        let _other_writer = File::create(&second).unwrap();
        let watch = FileWatch::new().unwrap();
        let changed = async || {
            let changed = tokio::time::timeout(Duration::from_secs(60), watch.changed());
            changed.await.unwrap()
        };
        let quiet = watch.add(&second).unwrap();

        let written = watch.add(&first).unwrap();
        writer.write_all(b"login: ").unwrap();
        let ended = changed().await;
        assert!(ended.contains(written) && !ended.contains(quiet));

        let closed = watch.add(&first).unwrap();
        drop(writer);
        let ended = changed().await;
        assert!(ended.contains(closed) && !ended.contains(quiet));
    }
}

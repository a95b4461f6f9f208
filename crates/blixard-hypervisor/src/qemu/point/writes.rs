//! Shows that a guest has written nothing since the point of a replica, without a request to QEMU.
//!
//! Each disk gets a write threshold of one byte. QEMU then sends an event to all its monitors before it carries out the
//! next write, discard or write of zeros. A watch is a connection to a monitor that serves no other purpose. As long as
//! that connection is open and has nothing to read, no write has begun.
//!
//! Every other event ends the watch too, such as that of a job, a pause or an unplugged device, and so does the end of
//! QEMU. The next point without changes begins a new watch.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout};
use parking_lot::Mutex;

use super::firmware_in_file;
use crate::folder::{EVENTS_SOCKET, Folder};
use crate::point::{FirmwareFile, Piece, Tracking};
use crate::qmp::Session;
use crate::qmp::commands::BlockSetWriteThreshold;

/// Time limit for the handshake of a watch. It leaves the point most of the time of its own session.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The watches of running guests, by their folders.
#[derive(Default)]
pub(in crate::qemu) struct WriteWatches(Mutex<HashMap<PathBuf, Arc<WriteWatch>>>);

/// Watch of one guest, which all its replicas share.
pub(super) struct WriteWatch {
    /// Connection to the monitor. It is never read, so an event stays visible.
    events: UnixStream,
    /// The last point of each receiver that was taken during this watch.
    points: Mutex<BTreeMap<String, WatchedPoint>>,
}

#[derive(Clone)]
struct WatchedPoint {
    mark: String,
    /// State of the TPM in the point. QEMU does not write that file, so no event announces its change.
    tpm: Option<Piece>,
}

impl WriteWatch {
    fn connect(folder: &Folder) -> io::Result<Self> {
        let events = folder.connect(EVENTS_SOCKET)?;
        // A monitor sends events only after the handshake.
        Session::monitor(events.try_clone()?, HANDSHAKE_TIMEOUT)?;
        Ok(Self {
            events,
            points: Mutex::default(),
        })
    }

    fn is_silent(&self) -> bool {
        let mut fds = [PollFd::new(self.events.as_fd(), PollFlags::POLLIN)];
        nix::poll::poll(&mut fds, PollTimeout::ZERO) == Ok(0)
    }

    /// Records a point whose instant lies after [`WriteWatches::arm`].
    pub(super) fn add_point(&self, tracking: &Tracking, tpm: Option<Piece>) {
        let point = WatchedPoint {
            mark: tracking.mark.clone(),
            tpm,
        };
        self.points.lock().insert(tracking.receiver.clone(), point);
    }
}

impl WriteWatches {
    /// Has QEMU announce the next write to each of these block nodes. The caller holds the VM's lock. Fails for a guest
    /// that an earlier release has started, because its QEMU lacks the monitor.
    ///
    /// A write that has already begun is not announced. The transaction of the following point waits for such a write.
    pub(super) fn arm(
        &self,
        folder: &Folder,
        monitor: &mut Session,
        nodes: &[&str],
    ) -> io::Result<Arc<WriteWatch>> {
        let watch = match self.silent_watch(folder) {
            Some(watch) => watch,
            None => Arc::new(WriteWatch::connect(folder)?),
        };
        for node in nodes {
            monitor.execute(&BlockSetWriteThreshold {
                node_name: (*node).to_owned(),
                write_threshold: 1,
            })?;
        }
        let path = folder.path().to_owned();
        self.0.lock().insert(path, watch.clone());
        Ok(watch)
    }

    /// Returns the watch of a guest. Closes a watch that has ended, because its monitor serves one client at a time.
    fn silent_watch(&self, folder: &Folder) -> Option<Arc<WriteWatch>> {
        let mut watches = self.0.lock();
        let watch = watches.get(folder.path())?;
        if watch.is_silent() {
            return Some(watch.clone());
        }
        watches.remove(folder.path());
        None
    }

    /// Returns true if a receiver's point is known to have the present content of its disks and firmware files.
    pub(in crate::qemu) fn is_unchanged(
        &self,
        folder: &Folder,
        receiver: &str,
        mark: &str,
    ) -> bool {
        let Some(watch) = self.silent_watch(folder) else {
            return false;
        };
        let Some(point) = watch.points.lock().get(receiver).cloned() else {
            return false;
        };
        point.mark == mark
            && firmware_in_file(folder, FirmwareFile::Tpm).is_ok_and(|tpm| tpm == point.tpm)
    }

    /// Closes the watches that have ended. QEMU would keep all further events for them in memory.
    pub(in crate::qemu) fn close_ended(&self) {
        self.0.lock().retain(|_, watch| watch.is_silent());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Begins a watch with the point `1` of the receiver `a`. Returns QEMU's end of the connection.
    fn watch(watches: &WriteWatches, folder: &Folder) -> UnixStream {
        let (events, qemu) = UnixStream::pair().unwrap();
        let watch = WriteWatch {
            events,
            points: Mutex::default(),
        };
        let tpm = firmware_in_file(folder, FirmwareFile::Tpm).unwrap();
        watch.add_point(&Tracking::new("a", "1".to_owned()), tpm);
        let path = folder.path().to_owned();
        watches.0.lock().insert(path, Arc::new(watch));
        qemu
    }

    #[test]
    fn a_point_is_unchanged_until_an_event_the_end_of_qemu_or_a_new_state_of_the_tpm() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path().to_owned());
        let watches = WriteWatches::default();
        assert!(!watches.is_unchanged(&folder, "a", "1"), "no watch");

        let mut qemu = watch(&watches, &folder);
        assert!(watches.is_unchanged(&folder, "a", "1"));
        assert!(!watches.is_unchanged(&folder, "a", "0"), "another point");
        assert!(!watches.is_unchanged(&folder, "b", "1"), "another receiver");
        qemu.write_all(b"{").unwrap();
        assert!(!watches.is_unchanged(&folder, "a", "1"), "an event");

        let tpm = folder.path().join(FirmwareFile::Tpm.name());
        std::fs::write(&tpm, "old").unwrap();
        let qemu = watch(&watches, &folder);
        assert!(watches.is_unchanged(&folder, "a", "1"));
        std::fs::write(&tpm, "new").unwrap();
        assert!(!watches.is_unchanged(&folder, "a", "1"), "the TPM");

        std::fs::write(&tpm, "old").unwrap();
        watches.close_ended();
        assert!(watches.is_unchanged(&folder, "a", "1"));
        qemu.shutdown(std::net::Shutdown::Both).unwrap();
        watches.close_ended();
        assert!(watches.0.lock().is_empty(), "the end of QEMU");
    }
}

//! Consoles of fake guests.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use super::{Guests, Shared, is_running};
use crate::driver::ConsoleError;
use crate::folder::Folder;
use crate::log::{self, LogPosition, LogWriter};
use crate::observed::ExitReason;

/// Bytes of earlier output that a new viewer receives, as from a guard.
const REPLAY_BYTES_MAX: u64 = 4096;
/// Time limit of a write to a viewer. A viewer that does not read in this time loses the output.
const VIEWER_TIMEOUT: Duration = Duration::from_millis(10);
/// Console input that makes the guest shut itself down.
const POWEROFF: &[u8] = b"poweroff";

impl Shared {
    /// Connects a new viewer.
    pub(super) fn open_console(self: &Arc<Self>, vm: &str) -> Result<UnixStream, ConsoleError> {
        let mut guests = self.lock();
        let seen = self
            .observe(&mut guests, vm)
            .ok_or_else(|| ConsoleError::Unknown { vm: vm.to_owned() })?;
        if !is_running(&seen) {
            return Err(ConsoleError::NotRunning);
        }
        let folder = self.folder(vm).ok_or(ConsoleError::NotRunning)?;
        let mut connect = || -> io::Result<UnixStream> {
            let (ours, theirs) = UnixStream::pair()?;
            ours.set_write_timeout(Some(VIEWER_TIMEOUT))?;
            let end = log::span(folder.path())?.end.0;
            let past = LogPosition(end.saturating_sub(REPLAY_BYTES_MAX));
            (&ours).write_all(&log::read(folder.path(), past, REPLAY_BYTES_MAX as usize)?.bytes)?;
            let input = ours.try_clone()?;
            let shared_state = self.clone();
            let vm_id = vm.to_owned();
            std::thread::Builder::new()
                .name("fake-console".into())
                .spawn(move || shared_state.listen(&vm_id, input))?;
            guests.viewers.entry(vm.to_owned()).or_default().push(ours);
            Ok(theirs)
        };
        connect().map_err(ConsoleError::Connect)
    }

    /// Writes guest output to the log and to every viewer.
    pub(super) fn output(
        guests: &mut Guests,
        folder: &Folder,
        vm: &str,
        bytes: &[u8],
    ) -> io::Result<()> {
        LogWriter::open(folder.path())?.append(bytes)?;
        for viewer in guests.viewers.entry(vm.to_owned()).or_default() {
            // A viewer that does not read in time loses this output.
            let _ = viewer.write_all(bytes);
        }
        Ok(())
    }

    /// Reads the input of one viewer. It is the body of that viewer's thread.
    fn listen(&self, vm: &str, mut viewer: UnixStream) {
        let mut buffer = [0; 1024];
        while let Ok(got) = viewer.read(&mut buffer)
            && got > 0
        {
            let mut guests = self.lock();
            let Some(folder) = self.folder(vm) else {
                return;
            };
            let typed = &buffer[..got];
            let is_poweroff = typed
                .windows(POWEROFF.len())
                .any(|window| window == POWEROFF);
            let done =
                Self::output(&mut guests, &folder, vm, typed).and_then(|()| match is_poweroff {
                    true => self.end_run(&mut guests, vm, ExitReason::GuestShutdown),
                    false => Ok(true),
                });
            if done.is_err() {
                return;
            }
        }
    }
}

//! TPM of a guest: `swtpm` with the rights of the hypervisor, and a durable copy of its state.
//!
//! `swtpm` does not flush its file, and must not reach the other files of the VM. So it works in a folder of its own,
//! and a thread of the guard copies each new state to [`TPM_FILE`]. Only that file outlives the run.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use parking_lot::Mutex;
use rustix::fs::inotify;

use crate::folder::{TPM_FILE, replace_file};
use crate::point::CHUNK_BYTES;
use crate::process::{self, Rights};

/// Descriptor of the hypervisor's connection to `swtpm`. It is above those of files, and below those of the network.
pub(crate) const TPM_FD: i32 = 198;

/// Subfolder of the VM's folder in which `swtpm` works, and the name of its state file there.
const WORK_FOLDER: &str = "tpm";
const WORK_FILE: &str = "tpm2-00.permall";
/// Wait before a copy is repeated, as on a full disk.
const RETRY_WAIT: Duration = Duration::from_secs(1);
/// Command of the control channel that powers the TPM on, without flags, and the time limit for its answer.
const INIT_COMMAND: [u8; 8] = [0, 0, 0, 2, 0, 0, 0, 0];
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of the error output of `swtpm` that are kept, the time limit for reading them after its end, and the polling
/// interval of that wait.
const MESSAGES_BYTES_MAX: usize = 512;
const MESSAGES_TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGES_POLL: Duration = Duration::from_millis(1);

/// Returns the path of `swtpm`, if it is installed.
pub(crate) fn program() -> Option<PathBuf> {
    blixard_disks::tool::search_path("swtpm".as_ref())
}

/// Starts `swtpm` below a folder, and has it create a TPM. The inner error is the reason why it cannot.
pub(crate) fn probe(program: &Path, parent: &Path) -> io::Result<Result<(), String>> {
    let folder = tempfile::Builder::new()
        .prefix("probe-")
        .tempdir_in(parent)?;
    let work = folder.path().join(WORK_FOLDER);
    let mut rights = Rights::of_tool();
    let user = rights.account.as_ref().map(|account| account.id);
    DirBuilder::new().mode(0o700).create(&work)?;
    // A container may have no other user than root. Guests then share that user too.
    if chown(&work, user, user).is_err() {
        rights.account = None;
    }

    let (mut emulator, mut control) = match Emulator::start(program, &work, &rights) {
        Ok(started) => started,
        Err(error) => return Ok(Err(format!("start {}: {error}", program.display()))),
    };
    let mut result = [0; 4];
    let answered = control
        .set_read_timeout(Some(PROBE_TIMEOUT))
        .and_then(|()| control.write_all(&INIT_COMMAND))
        .and_then(|()| control.read_exact(&mut result));
    let messages = emulator.end();
    match answered {
        Ok(()) if result == [0; 4] => Ok(Ok(())),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::ErrorKind::TimedOut.into())
        }
        _ => Ok(Err(messages
            .lines()
            .next()
            .unwrap_or("swtpm fails without a message")
            .to_owned())),
    }
}

/// Process of `swtpm`.
struct Emulator {
    child: Child,
    messages: Option<JoinHandle<Vec<u8>>>,
}

impl Emulator {
    /// Starts the process with its state in a folder. Returns its control channel.
    fn start(program: &Path, work: &Path, rights: &Rights) -> io::Result<(Self, UnixStream)> {
        let (ours, theirs) = UnixStream::pair()?;
        let opened = File::open(work)?;
        let directory = format!("dir=/proc/self/fd/{},mode=0600", opened.as_raw_fd());
        let control = format!("type=unixio,clientfd={}", theirs.as_raw_fd());
        let arguments = [
            "socket",
            "--tpm2",
            "--terminate",
            "--tpmstate",
            &directory,
            "--ctrl",
            &control,
        ];
        let mut child = process::spawn_emulator(
            program,
            &arguments,
            vec![opened.into(), theirs.into()],
            rights,
        )?;

        let messages = Some(process::drain(child.stderr.take()));
        Ok((Self { child, messages }, ours))
    }

    /// Ends the process, and returns its first messages.
    fn end(&mut self) -> String {
        // It has usually ended with the hypervisor.
        let _ = self.child.kill();
        let _ = self.child.wait();

        // A child of the process may hold the pipe open.
        let deadline = Instant::now() + MESSAGES_TIMEOUT;
        let Some(reader) = self.messages.take() else {
            return String::new();
        };
        while !reader.is_finished() {
            if Instant::now() >= deadline {
                return String::new();
            }
            std::thread::sleep(MESSAGES_POLL);
        }
        let mut messages = reader.join().unwrap_or_default();
        messages.truncate(MESSAGES_BYTES_MAX);
        String::from_utf8_lossy(&messages).into_owned()
    }
}

/// Running `swtpm`. Dropping it ends the process, and copies its last state.
pub(crate) struct Tpm {
    emulator: Emulator,
    state: Arc<Mutex<StateCopy>>,
}

struct StateCopy {
    folder: PathBuf,
    /// User of `swtpm`.
    user: u32,
    /// Content of the durable file.
    saved: Vec<u8>,
}

impl Tpm {
    /// Starts `swtpm` for the VM in a folder. Returns the connection for the hypervisor.
    pub(crate) fn start(
        program: &Path,
        folder: &Path,
        rights: &Rights,
    ) -> io::Result<(Self, OwnedFd)> {
        let work = folder.join(WORK_FOLDER);
        let account = rights.account.as_ref().map(|account| account.id);
        if work.exists() {
            fs::remove_dir_all(&work)?;
        }
        DirBuilder::new().mode(0o700).create(&work)?;
        let durable = folder.join(TPM_FILE);
        let saved = if durable.try_exists()? {
            fs::read(durable)?
        } else {
            Vec::new()
        };
        if !saved.is_empty() {
            fs::write(work.join(WORK_FILE), &saved)?;
            chown(work.join(WORK_FILE), account, account)?;
        }
        chown(&work, account, account)?;

        let changes = inotify::init(inotify::CreateFlags::CLOEXEC)?;
        // `swtpm` writes another file, and renames it.
        inotify::add_watch(&changes, &work, inotify::WatchFlags::MOVED_TO)?;
        let user = work.metadata()?.uid();
        let state = Arc::new(Mutex::new(StateCopy {
            folder: folder.to_owned(),
            user,
            saved,
        }));

        let (emulator, ours) = Emulator::start(program, &work, rights)?;
        let tpm = Self {
            emulator,
            state: state.clone(),
        };
        std::thread::Builder::new()
            .name("tpm".into())
            .spawn(move || copy_changes(&changes, &state))?;
        Ok((tpm, ours.into()))
    }

    /// Ends `swtpm`, and returns its first messages.
    pub(crate) fn end(mut self) -> String {
        self.emulator.end()
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        self.emulator.end();
        // If this copy fails, the durable file keeps the state that was saved last.
        let mut state = self.state.lock();
        let _ = state.save();
        let _ = fs::remove_dir_all(state.folder.join(WORK_FOLDER));
    }
}

fn copy_changes(changes: &OwnedFd, state: &Mutex<StateCopy>) {
    let mut buffer = [MaybeUninit::uninit(); 1024];
    while matches!(
        rustix::io::read(changes, &mut buffer),
        Ok(_) | Err(rustix::io::Errno::INTR)
    ) {
        while state.lock().save().is_err() {
            std::thread::sleep(RETRY_WAIT);
        }
    }
}

impl StateCopy {
    fn save(&mut self) -> io::Result<()> {
        // A guest may have taken over its `swtpm`, and linked to a file of the host.
        let path = self.folder.join(WORK_FOLDER).join(WORK_FILE);
        let file = match OpenOptions::new()
            .read(true)
            .custom_flags(O_NOFOLLOW | O_NONBLOCK)
            .open(path)
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let facts = file.metadata()?;
        if !facts.is_file() || facts.uid() != self.user || !(1..=CHUNK_BYTES).contains(&facts.len())
        {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut content = Vec::new();
        file.take(CHUNK_BYTES).read_to_end(&mut content)?;
        if content != self.saved {
            replace_file(&self.folder.join(TPM_FILE), &content)?;
            self.saved = content;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_a_small_file_of_the_guest_becomes_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let work = dir.path().join(WORK_FOLDER).join(WORK_FILE);
        let secret = dir.path().join("secret");
        fs::create_dir(dir.path().join(WORK_FOLDER)).unwrap();
        let user = dir.path().metadata().unwrap().uid();
        let mut state = StateCopy {
            folder: dir.path().into(),
            user,
            saved: vec![],
        };
        fs::write(&work, "state").unwrap();
        state.save().unwrap();

        fs::write(&work, vec![1; CHUNK_BYTES as usize + 1]).unwrap();
        state.save().unwrap_err();
        fs::write(&secret, "of the host").unwrap();
        fs::rename(&work, dir.path().join("old")).unwrap();
        std::os::unix::fs::symlink(&secret, &work).unwrap();
        state.save().unwrap_err();
        fs::rename(&secret, &work).unwrap();
        state.user += 1;
        state.save().unwrap_err();
        assert_eq!(fs::read(dir.path().join(TPM_FILE)).unwrap(), b"state");
    }
}

//! Folder of a vm, and the records in it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_disks::CHUNK_BYTES;
pub(crate) use blixard_disks::{TPM_FILE, VARIABLES_FILE};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::exit::ExitRecord;
use crate::identity::ProcessIdentity;
use crate::launch::Launch;
use crate::observed::{Accelerator, Halt};
use crate::permit::LeaseTerms;
use crate::qmp::Settling;
use crate::released::StoredLaunch;

/// Maximum size of a record. A spec with the largest seed, escaped, stays well below it.
const RECORD_BYTES_MAX: u64 = 4 << 20;
/// Size of the record of a halt. It holds the longest reason, also if each of its characters is escaped.
const HALT_BYTES: usize = 1024;
/// Time limit for connecting to a socket of a guard or hypervisor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const DISK_FILE: &str = "disk.qcow2";
pub(crate) const SEED_FILE: &str = "seed.img";
pub(crate) const CONTROL_SOCKET: &str = "control.sock";
pub(crate) const CONSOLE_SOCKET: &str = "console.sock";
/// Socket at which the guard passes the writes of its guest on.
pub(crate) const WRITES_SOCKET: &str = "writes.sock";
pub(crate) const MONITOR_SOCKET: &str = "monitor.sock";
pub(crate) const AGENT_SOCKET: &str = "agent.sock";
/// Socket of the monitor on which a node only waits for events.
pub(crate) const EVENTS_SOCKET: &str = "events.sock";
pub(crate) const MACHINE_FILE: &str = "machine.json";
/// Empty file that exists while the guest's file systems may be frozen.
pub(crate) const FROZEN_FILE: &str = "frozen";
/// Empty file that exists while the hypervisor may hold parts of a point.
pub(crate) const POINT_FILE: &str = "point";
/// Socket at which QEMU exports the disks of points.
pub(crate) const POINT_SOCKET: &str = "point.sock";
/// File with the id of the move that brings a guest into this folder, until that guest executes.
pub(crate) const ARRIVAL_FILE: &str = "arrival";
/// File that exists while the guest may be being sent to another host. It lists the disks that have no write cache there.
pub(crate) const DEPARTURE_FILE: &str = "departure";
/// Memory and devices of a suspended guest, and the record that makes them valid.
pub(crate) const MEMORY_FILE: &str = "memory.img";
pub(crate) const SAVED_FILE: &str = "saved.json";
/// Record of the disk that QEMU may be copying to another pool.
pub(crate) const MIRROR_FILE: &str = "mirror.json";
/// Empty file that exists while the guest may have a USB device of the host.
pub(crate) const USB_FILE: &str = "usb";
pub(crate) const SPEC_FILE: &str = "spec.json";
const PLAN_FILE: &str = "plan.json";
const GUARD_FILE: &str = "guard.json";
const EXIT_FILE: &str = "exit.json";
const LAST_EXIT_FILE: &str = "last-exit.json";
const HALT_FILE: &str = "halt.json";
const DISK_MARK_FILE: &str = "disk.made";
const LOCK_FILE: &str = "lock";
const GUARD_STDERR_FILE: &str = "guard.stderr";

/// Descriptor number of the first file that a hypervisor inherits. It is far above the descriptors that a guard opens
/// for itself.
pub(crate) const FIRST_FILE_FD: i32 = 100;

/// File that a guard opens for its hypervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InheritedFile {
    /// Path, absolute or relative to the vm's folder.
    pub(crate) path: PathBuf,
    /// Access of the hypervisor. The field has this name in existing plans.
    pub(crate) handing: FileAccess,
}

/// Access of a hypervisor to an inherited file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FileAccess {
    /// Reads through the descriptor.
    ReadOnly,
    /// Reads and writes through the descriptor.
    ReadWrite,
    /// Opens the file again through the descriptor, so the hypervisor's user needs permission to read the file.
    Reopen,
    /// Connects to a socket in this folder, without listing it.
    Folder,
    /// Reads it once from its beginning, through a socket.
    Stream,
}

/// Origin of the guest of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    #[default]
    Boot,
    /// The guest migrates from another host. The value is its start time there, in milliseconds since 1970.
    Host(Option<u64>),
    /// It was suspended, with this many MiB of memory.
    File(u64),
}

/// Instructions for a guard. The driver writes them, and the guard reads them once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) epoch: u64,
    pub(crate) run: u64,
    pub(crate) program: PathBuf,
    pub(crate) argv: Vec<String>,
    /// Files that the hypervisor inherits, from descriptor [`FIRST_FILE_FD`] on.
    #[serde(default)]
    pub(crate) files: Vec<InheritedFile>,
    /// Names of sockets in the vm's folder on which the hypervisor listens. It inherits them after the files.
    #[serde(default)]
    pub(crate) sockets: Vec<String>,
    pub(crate) accelerator: Accelerator,
    /// Control group that the guard enters before it starts the hypervisor, or the reason why there is none.
    pub(crate) group: Result<PathBuf, String>,
    /// Present for a guest that is launched over an image server.
    #[serde(default)]
    pub(crate) settling: Option<Settling>,
    /// Lowest published port of this host.
    #[serde(default)]
    pub(crate) lowest_port: Option<u16>,
    /// True if `machine.json` belongs to this run.
    #[serde(default)]
    pub(crate) has_machine_record: bool,
    /// True if the hypervisor inherits a third QMP monitor after the sockets, with which the guard's lease thread
    /// pauses and resumes the guest. It is false in a plan that a node of an earlier release has written.
    #[serde(default)]
    pub(crate) has_pause_monitor: bool,
    /// Present for a guest that starts paused.
    #[serde(default)]
    pub(crate) lease: Option<LeaseTerms>,
    /// Folder of the router from which the guard gets the hypervisor's tap.
    #[serde(default)]
    pub(crate) router: Option<PathBuf>,
    /// Taps that the guard creates on bridges of the host.
    #[serde(default)]
    pub(crate) bridge_ports: Vec<crate::bridge::Port>,
    #[serde(default)]
    pub(crate) origin: Origin,
    /// True to suspend the guest when the host shuts down.
    #[serde(default)]
    pub(crate) suspends_with_host: bool,
    /// Program that emulates the guest's TPM, if it has one.
    #[serde(default)]
    pub(crate) swtpm: Option<PathBuf>,
    /// For each CD drive, the position of its image in `files`.
    #[serde(default)]
    pub(crate) cd_files: Vec<Option<u32>>,
    /// Descriptors at which the hypervisor inherits a vhost-net device each.
    #[serde(default)]
    pub(crate) vhost_descriptors: Vec<i32>,
    /// True if the guard commits the move of a disk to another pool (see `disk_move.rs`). The guard of an earlier
    /// release does not.
    #[serde(default)]
    pub(crate) commits_mirrors: bool,
    /// True if the guard listens on [`WRITES_SOCKET`]. The guard of an earlier release does not.
    #[serde(default)]
    pub(crate) has_write_log: bool,
    /// Files of the IOMMU groups that the hypervisor opens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) vfio_groups: Vec<PathBuf>,
}

/// State that a guard records while it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GuardRecord {
    pub(crate) epoch: u64,
    pub(crate) run: u64,
    pub(crate) guard: ProcessIdentity,
    pub(crate) hypervisor: ProcessIdentity,
    pub(crate) since_ms: u64,
    /// True once the hypervisor has answered; until then the launch is in progress.
    pub(crate) ready: bool,
    pub(crate) stopping: bool,
    /// True while the guest reads its base from a server.
    #[serde(default)]
    pub(crate) lazy: bool,
    /// Error of the last attempt to switch the guest to the file.
    #[serde(default)]
    pub(crate) unsettled: Option<String>,
    /// Error of the last attempt to suspend the guest.
    #[serde(default)]
    pub(crate) unsuspended: Option<String>,
    pub(crate) accelerator: Accelerator,
    /// Reason why the hypervisor shares the node's user, if it does.
    #[serde(default)]
    pub(crate) shared_user: Option<String>,
    /// Control group that limits the hypervisor. If there is none, `unlimited` holds the reason.
    #[serde(default)]
    pub(crate) group: Option<PathBuf>,
    #[serde(default)]
    pub(crate) unlimited: Option<String>,
}

/// Error for a record that exists but cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {detail}")]
pub(crate) struct RecordError {
    file: String,
    detail: String,
}

/// The folder of one vm.
#[derive(Debug, Clone)]
pub(crate) struct Folder {
    path: PathBuf,
}

/// Size of each of the two flash chips of ARM's machine. The UEFI variables lie in the first [`CHUNK_BYTES`] of theirs.
pub(crate) const FLASH_BYTES: u64 = 64 << 20;

/// Returns the number of bytes to read of a firmware file with this length. Of an ARM flash chip, only the first chunk
/// has content. Any other file that is longer than a chunk gives one byte more than a chunk, so that the caller can
/// tell that it is too large for a point.
pub(crate) fn used_bytes(file_bytes: u64) -> u64 {
    match file_bytes {
        FLASH_BYTES => CHUNK_BYTES,
        bytes => bytes.min(CHUNK_BYTES + 1),
    }
}

/// Reads the first `used_bytes` of a firmware file.
pub(crate) fn read_firmware_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let bytes = used_bytes(file.metadata()?.len());
    let mut content = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(file, bytes), &mut content)?;
    Ok(content)
}

impl Folder {
    /// Adds the flash chips of an ARM guest to the memory of a launch, because QEMU keeps a copy of them.
    pub(crate) fn with_flash(&self, mut launch: Launch) -> Launch {
        let variables = std::fs::metadata(self.path().join(VARIABLES_FILE));
        if variables.is_ok_and(|file| file.len() == FLASH_BYTES) {
            launch.memory_mib += 2 * (FLASH_BYTES >> 20);
        }
        launch
    }

    pub(crate) fn new(path: PathBuf) -> Folder {
        Folder { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn exists(&self) -> bool {
        self.path.is_dir()
    }

    /// Creates the folder, accessible to its owner only. User data may hold secrets, and every process that can connect
    /// to the sockets controls the vm.
    pub(crate) fn create(&self) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.path)
    }

    /// Returns the last launch, with the size, disk and ports that its guest has got since. Its other hardware is only
    /// in the machine record.
    pub(crate) fn launch(&self) -> Result<Option<Launch>, RecordError> {
        Ok(self.read(SPEC_FILE)?.as_ref().map(StoredLaunch::launch))
    }

    pub(crate) fn write_launch(&self, launch: &Launch) -> io::Result<()> {
        self.write(SPEC_FILE, &StoredLaunch::new(launch))
    }

    pub(crate) fn plan(&self) -> Result<Option<Plan>, RecordError> {
        self.read(PLAN_FILE)
    }

    pub(crate) fn write_plan(&self, plan: &Plan) -> io::Result<()> {
        self.write(PLAN_FILE, plan)
    }

    pub(crate) fn guard(&self) -> Result<Option<GuardRecord>, RecordError> {
        self.read(GUARD_FILE)
    }

    pub(crate) fn write_guard(&self, record: &GuardRecord) -> io::Result<()> {
        self.write(GUARD_FILE, record)
    }

    pub(crate) fn exit(&self) -> Result<Option<ExitRecord>, RecordError> {
        self.read(EXIT_FILE)
    }

    pub(crate) fn write_exit(&self, record: &ExitRecord) -> io::Result<()> {
        self.write(EXIT_FILE, record)
    }

    /// Returns true if the folder has a disk, or a link to one in a pool. It does not touch that pool.
    pub(crate) fn has_disk(&self) -> bool {
        fs::symlink_metadata(self.path.join(DISK_FILE)).is_ok()
    }

    /// Returns true if the folder has had a disk.
    pub(crate) fn is_disk_marked(&self) -> io::Result<bool> {
        self.path.join(DISK_MARK_FILE).try_exists()
    }

    /// Writes the file `disk.made` if the folder has a disk, or if its last run had one. With that mark, a disk that
    /// goes missing is not replaced by an empty one. Older releases leave no mark, but their plan names the disk until
    /// [`clear_run`](Self::clear_run).
    pub(crate) fn mark_disk(&self) -> io::Result<()> {
        let names_disk = |plan: Plan| {
            plan.files
                .iter()
                .any(|file| file.path == Path::new(DISK_FILE))
        };
        let has_had_disk = || self.has_disk() || self.plan().ok().flatten().is_some_and(names_disk);
        if !self.is_disk_marked()? && has_had_disk() {
            replace_file(&self.path.join(DISK_MARK_FILE), &[])?;
        }
        Ok(())
    }

    /// Removes the files of the last run, but keeps disk, seed, log and exit reason.
    pub(crate) fn clear_run(&self) -> io::Result<()> {
        match fs::rename(self.path.join(EXIT_FILE), self.path.join(LAST_EXIT_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        for file in [
            GUARD_FILE,
            HALT_FILE,
            PLAN_FILE,
            MACHINE_FILE,
            FROZEN_FILE,
            POINT_FILE,
            POINT_SOCKET,
            CONTROL_SOCKET,
            CONSOLE_SOCKET,
            WRITES_SOCKET,
            MONITOR_SOCKET,
            AGENT_SOCKET,
            EVENTS_SOCKET,
            GUARD_STDERR_FILE,
            DEPARTURE_FILE,
            ARRIVAL_FILE,
            MIRROR_FILE,
            USB_FILE,
        ] {
            remove_file(&self.path.join(file))?;
        }
        Ok(())
    }

    /// Returns the end of the previous run. A VM can run without it, so an unreadable record counts as none.
    pub(crate) fn last_exit(&self) -> Option<ExitRecord> {
        self.read(LAST_EXIT_FILE).ok().flatten()
    }

    /// Returns the reason why the guest does not execute. Guards of earlier releases record none.
    pub(crate) fn halt(&self) -> Option<Halt> {
        self.read(HALT_FILE).ok().flatten().flatten()
    }

    /// Records a halt or its end. The record has a fixed size and is overwritten in place, because a full disk is one
    /// of the reasons.
    pub(crate) fn write_halt(&self, halt: Option<&Halt>) -> io::Result<()> {
        let mut content = serde_json::to_vec(&halt)?;
        content.resize(HALT_BYTES, b' ');
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true).mode(0o600);
        options
            .open(self.path.join(HALT_FILE))?
            .write_all_at(&content, 0)
    }

    /// Takes the lock that a vm's guard holds. Returns `None` when another process holds it.
    pub(crate) fn lock(&self) -> io::Result<Option<Flock<File>>> {
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(self.path.join(LOCK_FILE))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => Ok(Some(lock)),
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(None),
            Err((_, error)) => Err(error.into()),
        }
    }

    /// Returns true if another process holds that lock. It opens the file only for reading, which is no change of the
    /// folder.
    pub(crate) fn is_locked(&self) -> io::Result<bool> {
        let file = match File::open(self.path.join(LOCK_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        match Flock::lock(file, FlockArg::LockSharedNonblock) {
            Ok(_) => Ok(false),
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(true),
            Err((_, error)) => Err(error.into()),
        }
    }

    /// Returns true when the folder was deleted while its guard runs. A moved folder does not count: it is the guard's
    /// working directory, and `path` is relative to that.
    pub(crate) fn is_deleted(&self) -> bool {
        let lock = fs::symlink_metadata(self.path.join(LOCK_FILE));
        lock.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Connects to one of the guard's sockets. A socket address holds at most 107 bytes, and the path of a data folder
    /// can be longer, so the address goes through a descriptor of the folder.
    pub(crate) fn connect(&self, socket: &str) -> io::Result<UnixStream> {
        let dir = File::open(&self.path)?;
        let fd = std::os::fd::AsRawFd::as_raw_fd(&dir);
        let address = UnixAddr::new(format!("/proc/self/fd/{fd}/{socket}").as_str())?;
        let stream = nix::sys::socket::socket(
            AddressFamily::Unix,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?;
        let stream = UnixStream::from(stream);
        // This limits the wait for a listener whose queue is full.
        stream.set_write_timeout(Some(CONNECT_TIMEOUT))?;
        nix::sys::socket::connect(std::os::fd::AsRawFd::as_raw_fd(&stream), &address)?;
        stream.set_write_timeout(None)?;
        Ok(stream)
    }

    /// Listens on a socket in the folder, in place of an earlier one of that name.
    pub(crate) fn listen(&self, socket: &str) -> io::Result<UnixListener> {
        let dir = File::open(&self.path)?;
        let path = format!(
            "/proc/self/fd/{}/{socket}",
            std::os::fd::AsRawFd::as_raw_fd(&dir)
        );
        // If the file remains, the bind reports that.
        let _ = fs::remove_file(&path);
        UnixListener::bind(path)
    }

    /// Creates the file for the guard's standard error, which stays empty unless the guard panics.
    pub(crate) fn create_guard_stderr(&self) -> io::Result<File> {
        OpenOptions::new()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(self.path.join(GUARD_STDERR_FILE))
    }

    /// Returns the beginning of the guard's standard error output.
    pub(crate) fn guard_stderr(&self) -> String {
        let mut text = String::new();
        if let Ok(file) = File::open(self.path.join(GUARD_STDERR_FILE)) {
            // The text only adds detail to an error message, so a failed read is ignored.
            let _ = file.take(2048).read_to_string(&mut text);
        }
        text.trim().to_owned()
    }

    fn read<T: DeserializeOwned>(&self, file: &str) -> Result<Option<T>, RecordError> {
        read_record(&self.path.join(file)).map_err(|error| RecordError {
            file: file.to_owned(),
            detail: error.to_string(),
        })
    }

    fn write<T: Serialize>(&self, file: &str, record: &T) -> io::Result<()> {
        write_record(&self.path.join(file), record)
    }
}

/// Removes a file. Returns false if there was none.
pub(crate) fn remove_file(path: &Path) -> io::Result<bool> {
    fs::remove_file(path).map(|()| true).or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(false)
        } else {
            Err(error)
        }
    })
}

/// Reads a JSON record; returns `None` when the file does not exist.
pub(crate) fn read_record<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = vec![];
    file.take(RECORD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > RECORD_BYTES_MAX {
        return Err(io::Error::other(format!(
            "larger than {RECORD_BYTES_MAX} bytes"
        )));
    }
    Ok(Some(serde_json::from_slice(&bytes)?))
}

/// Writes a JSON record atomically. A reader, or the host after a power loss, finds the old record or the new one,
/// never a part.
pub(crate) fn write_record<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    replace_file(path, &serde_json::to_vec_pretty(record)?)
}

/// Replaces a file's content atomically and durably.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}

/// Returns the time in milliseconds since 1970. It is only for display, never for decisions.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

//! Opens a disk that no guest uses in a QEMU without a machine. A guest that has broken into its hypervisor can have
//! written any metadata, so this QEMU has no privileges either, and gets its files as descriptors.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use super::super::QemuDriver;
use super::super::argv::SANDBOX;
use super::super::drives::{Drives, disk_node};
use super::{Pieces, Sink, Source, bitmaps, export};
use crate::folder::{DISK_FILE, FIRST_FILE_FD, FileAccess, Folder, POINT_SOCKET};
use crate::nbd::Export;
use crate::point::{Piece, Tracking};
use crate::pools::{PoolFiles, PoolFolder, has_entry};
use crate::process::Converter;
use crate::qmp::Session;
use crate::qmp::commands::{AddFd, BlockdevAdd, Quit, Transaction};
use crate::spec::BaseDisk;
use blixard_disks::overlay;
use blixard_disks::qcow2::Header;

/// Time limit for QEMU to start and to open the disk, which includes a check after a crash.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for QEMU to store its bitmaps and to end, and the interval at which that is checked.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
const CLOSE_POLL: Duration = Duration::from_millis(2);

/// Disk with the QEMU that serves it.
pub(super) struct OpenDisk {
    folder: Folder,
    file: File,
    monitor: Session,
    qemu: Converter,
}

impl OpenDisk {
    /// Opens a qcow2 file in a folder, on top of its base.
    pub(super) fn start(
        driver: &QemuDriver,
        folder: &Folder,
        file: &str,
        base: Option<&BaseDisk>,
    ) -> io::Result<Self> {
        let program = driver
            .options
            .program()
            .ok_or_else(|| io::Error::other("QEMU is not installed on this host"))?;
        let id = folder
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let _opening = driver.root.uses.open([&*id]);
        if let Some(base) = base {
            check_base(&folder.path().join(file), base)?;
        }

        let (ours, theirs) = UnixStream::pair()?;
        let arguments = [
            ["-machine", "none"],
            ["-nodefaults", "-no-user-config"],
            ["-display", "none"],
            ["-sandbox", SANDBOX],
            ["-chardev", "socket,id=monitor0,fd=0"],
            ["-qmp", "chardev:monitor0"],
        ];
        let input = File::from(OwnedFd::from(theirs));
        let output = OpenOptions::new().write(true).open("/dev/null")?;
        let qemu = Converter::start(
            &program.to_string_lossy(),
            arguments.as_flattened(),
            input,
            output.into(),
        )?;

        let mut monitor = Session::monitor(ours, OPEN_TIMEOUT)?;
        let mut drives = Drives::default();
        let nodes = drives.disk(&disk_node(0), base, false);
        for (fdset_id, inherited) in (FIRST_FILE_FD as u32..).zip(&drives.files) {
            let is_own = inherited.handing == FileAccess::ReadWrite;
            let path = if is_own {
                folder.path().join(file)
            } else {
                inherited.path.clone()
            };
            let opened = OpenOptions::new().read(true).write(is_own).open(&path);
            let opened = opened
                .map_err(|error| io::Error::other(format!("open {}: {error}", path.display())))?;
            monitor.execute_with_fd(&AddFd { fdset_id }, opened.as_fd())?;
        }
        for node in nodes {
            monitor.execute(&BlockdevAdd { node })?;
        }

        Ok(Self {
            folder: folder.clone(),
            file: File::open(folder.path().join(file))?,
            monitor,
            qemu,
        })
    }

    /// Writes pieces of content, and flushes them at the end and at an interval. Returns the first piece of another kind.
    pub(super) fn write(
        mut self,
        pieces: Pieces<'_>,
        flush_every: Duration,
    ) -> io::Result<Option<Piece>> {
        export::write_content(
            &mut self.export(None, true)?,
            &self.file,
            pieces,
            flush_every,
        )
    }

    fn export(&mut self, bitmap: Option<&str>, is_writable: bool) -> io::Result<Export> {
        export::start_server(&mut self.monitor, &self.folder)?;
        let export = export::connect(
            &mut self.monitor,
            &self.folder,
            &disk_node(0),
            bitmap,
            is_writable,
        );
        std::fs::remove_file(self.folder.path().join(POINT_SOCKET)).and(export)
    }
}

/// Checks that a disk was made on top of an image. On any other, it would show a mixture of two images.
fn check_base(disk: &Path, base: &BaseDisk) -> io::Result<()> {
    let header = Header::read(&mut File::open(disk)?).map_err(io::Error::other)?;
    let Some(made_on) = header.backing_name else {
        return Ok(());
    };
    // The folder of the images can change.
    if Path::new(&made_on).file_name() == base.path.file_name() {
        return Ok(());
    }
    Err(io::Error::other(
        "the disk was made on top of another image",
    ))
}

/// Reads a point of the disk in a folder, which has this base, and grows to this size first.
pub(super) fn read(
    driver: &QemuDriver,
    folder: &Folder,
    volume: Option<String>,
    (base, bytes): (Option<&BaseDisk>, u64),
    tracking: Option<&Tracking>,
    sink: Sink<'_>,
) -> io::Result<()> {
    let mut sources = [Source {
        volume,
        node: disk_node(0),
        bytes: grow_to(folder, bytes)?,
        changes: None,
    }];
    let mut disk = OpenDisk::start(driver, folder, DISK_FILE, base)?;
    let actions = bitmaps::plan(&mut disk.monitor, &mut sources, tracking, "changes")?;
    disk.monitor.execute(&Transaction { actions })?;

    let [source] = &sources;
    export::read_disk(
        &mut disk.export(source.changes.as_deref(), false)?,
        source,
        1,
        tracking,
        sink,
    )
}

/// Creates a folder with an empty disk, unless it has one.
pub(in crate::qemu) fn create_if_missing(
    files: &PoolFiles,
    folder: &Folder,
    pool: &PoolFolder,
    bytes: u64,
    base: Option<&BaseDisk>,
) -> io::Result<()> {
    let path = folder.path().join(DISK_FILE);
    if has_entry(&path)? {
        return Ok(());
    }
    folder.create()?;
    files.create(&path, pool, |real| overlay::create(real, bytes, base))?;
    sync_parents(folder)
}

/// Flushes the two folders above a new folder, so that a power loss does not take the new names away.
pub(in crate::qemu) fn sync_parents(folder: &Folder) -> io::Result<()> {
    for parent in folder.path().ancestors().skip(1).take(2) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Grows the disk in a folder if it is smaller. Returns its size.
pub(in crate::qemu) fn grow_to(folder: &Folder, bytes: u64) -> io::Result<u64> {
    let path = folder.path().join(DISK_FILE);
    let mut file = File::open(&path).map_err(|error| {
        io::Error::new(error.kind(), format!("open {}: {error}", path.display()))
    })?;
    let size = Header::read(&mut file)
        .map_err(io::Error::other)?
        .virtual_bytes;
    if size < bytes {
        overlay::grow(&path, bytes)?;
    }
    Ok(size.max(bytes))
}

impl Drop for OpenDisk {
    /// Lets QEMU store its bitmaps. If it is killed, they count as lost, and the next point has all chunks.
    fn drop(&mut self) {
        // The deadline of the session may have passed, but the command is sent before that is noticed.
        let _ = self.monitor.execute(&Quit {});
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while self.qemu.is_running().unwrap_or(false) && Instant::now() < deadline {
            std::thread::sleep(CLOSE_POLL);
        }
    }
}

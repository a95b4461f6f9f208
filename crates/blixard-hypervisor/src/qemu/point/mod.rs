//! Reads points of VMs, and restores them. QEMU does all access to the disks, and exports them by NBD.
//!
//! ```text
//! running.rs      the guest's QEMU keeps the old content of what the guest overwrites in scratch files
//! stopped.rs      a QEMU without a machine and without privileges opens a disk
//! bitmaps.rs      either records what is written after a point
//! checkpoint.rs   begins that record for a replica that a stream keeps up to date
//! writes.rs       learns of the first write of an idle guest
//! export.rs       connects to either, and finds the content that differs from the image or from an earlier point
//! replace.rs      gives a stopped VM other disks: those of a point, or its replicas
//! ```

pub(super) mod bitmaps;
mod checkpoint;
mod export;
mod replace;
pub(super) mod running;
pub(super) mod stopped;
mod writes;

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::QemuDriver;
use super::machine::{Machine, PluggedVolume};
use crate::VmState;
use crate::driver::GuestError;
use crate::folder::{DEPARTURE_FILE, DISK_FILE, Folder};
use crate::launch::{Launch, Volume};
use crate::point::{CHUNK_BYTES, FirmwareFile, GuestActivity, Piece, Place, StoredDisk, Tracking};
use crate::qmp::block::POINT_SLOTS;
use crate::spec::BaseDisk;
pub(super) use checkpoint::logged_disks;
pub(super) use writes::WriteWatches;

/// Time for which the point of a replica waits for the lock of a VM or disk. Other work may hold that lock for hours,
/// and the caller can be interrupted only between two calls.
const REPLICA_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the file lock of a guard is checked.
const LOCK_POLL: Duration = Duration::from_millis(10);
/// Time for which a point waits for the end of a guard whose guest has ended.
const GUARD_END_TIMEOUT: Duration = Duration::from_secs(5);

/// Receiver of the pieces of a point.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Piece) -> io::Result<()>;
pub(super) type Pieces<'a> = &'a mut dyn Iterator<Item = io::Result<Piece>>;

/// Disk of a point in a QEMU.
struct Source {
    volume: Option<String>,
    node: String,
    bytes: u64,
    /// Bitmap with the changes since the receiver's point, if there is one.
    changes: Option<String>,
}

/// Points of running guests that are being read, each as its VM and its slot. A slot is a number below `POINT_SLOTS`
/// that keeps the names of overlapping points apart in QEMU.
#[derive(Default)]
pub(super) struct Slots(Mutex<BTreeSet<(String, usize)>>);

impl Slots {
    fn taken(&self) -> MutexGuard<'_, BTreeSet<(String, usize)>> {
        self.0.lock()
    }

    pub(super) fn is_idle(&self, vm: &str) -> bool {
        !self.taken().iter().any(|(owner, _)| owner == vm)
    }

    fn take(&self, vm: &str) -> io::Result<usize> {
        let free = (0..POINT_SLOTS).find(|slot| self.taken().insert((vm.to_owned(), *slot)));
        free.ok_or_else(|| {
            io::Error::other(format!("{POINT_SLOTS} points of the VM are being read"))
        })
    }
}

fn lock<'a>(lock: &'a Mutex<()>, tracking: Option<&Tracking>) -> io::Result<MutexGuard<'a, ()>> {
    if !tracking.is_some_and(|tracking| tracking.is_replica) {
        return Ok(lock.lock());
    }
    lock.try_lock_for(REPLICA_LOCK_TIMEOUT)
        .ok_or_else(|| io::Error::other("other work has the disk"))
}

impl QemuDriver {
    /// Returns true if a guard holds a VM's folder. A guard records the end of its guest before it ends itself, so this
    /// waits for such a guard.
    fn has_guard(&self, vm: &str, folder: &Folder) -> io::Result<bool> {
        let deadline = Instant::now() + GUARD_END_TIMEOUT;
        while folder.is_locked()? {
            let seen = self.observe(vm);
            let has_exited =
                seen.is_some_and(|seen| matches!(seen.vm.state, VmState::Exited { .. }));
            if !has_exited || Instant::now() >= deadline {
                return Ok(true);
            }
            std::thread::sleep(LOCK_POLL);
        }
        Ok(false)
    }

    pub(super) fn read_any_point(
        &self,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> Result<GuestActivity, GuestError> {
        let vm_lock = self.root.vm_lock(&launch.vm);
        let locked = lock(&vm_lock, tracking)?;
        let folder = self
            .root
            .folder(&launch.vm)
            .ok_or_else(|| io::Error::other("the VM's id is invalid"))?;
        if !launch.disks.is_empty() && !crate::pools::exists(&folder.path().join(DISK_FILE))? {
            return Err(io::Error::other("the VM's disk is missing").into());
        }
        if !folder.exists() || !self.has_guard(&launch.vm, &folder)? {
            self.read_stopped(&folder, launch, tracking, sink)?;
            return Ok(GuestActivity::Stopped);
        }

        let folder = self.running(&launch.vm)?;
        self.end_idle_mirror(&folder)?;
        let plugged = plugged_volumes(&folder, launch)?;
        if self.point_slots.is_idle(&launch.vm) {
            running::end_all(&folder)?;
        }

        let mut disks = Vec::new();
        if !launch.disks.is_empty() {
            disks.push(running::GuestDisk::own(&launch.vm, &folder));
        }
        let volumes = Place::Volumes.folder(self.root.path());
        for volume in &plugged {
            disks.push(running::GuestDisk::volume(volume, &volumes));
        }
        let slot = self.point_slots.take(&launch.vm)?;
        // No watch sees the writes to a volume that the guest gets later.
        let has_all_volumes = plugged.len() == launch.volumes.len();
        // A new watch would lengthen the pause of a guest that migrates.
        let is_leaving = folder.path().join(DEPARTURE_FILE).exists();
        let watches = (has_all_volumes && !is_leaving).then_some(&self.write_watches);
        let taken = running::take(&folder, slot, &disks, tracking, watches);
        // A request to stop the guest must not wait for the point.
        drop(locked);

        let read = taken.and_then(|point| point.read(&folder, tracking, sink));

        let _locked = vm_lock.lock();
        self.point_slots.taken().remove(&(launch.vm.clone(), slot));
        let ended = if self.point_slots.is_idle(&launch.vm) {
            running::end_all(&folder)
        } else {
            // If the cleanup of this slot fails, all points are ended. Otherwise a leftover node or job would fail each
            // later point in this slot, as long as another point is being read.
            running::end(&folder, slot).or_else(|_| running::end_all(&folder))
        };
        let activity = read?;
        // The point is valid even if its guest has ended since.
        if folder.is_locked()? {
            ended?;
        }

        // A volume of the launch that the guest did not have is read from its file. The file still has its content of
        // the point's instant, unless the guest has got the volume meanwhile.
        let plugged_now = plugged_volumes(&folder, launch)?;
        for volume in &launch.volumes {
            if has_volume(&plugged, volume) {
                continue;
            }
            if has_volume(&plugged_now, volume) {
                return Err(io::Error::other(format!(
                    "volume {} was attached meanwhile",
                    volume.serial
                ))
                .into());
            }
            self.read_stored_disk(&stored(volume), tracking, sink)?;
        }
        Ok(activity)
    }

    fn read_stopped(
        &self,
        folder: &Folder,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> io::Result<()> {
        if let Some(disk) = launch.disks.first() {
            for file in FirmwareFile::ALL {
                if let Some(piece) = firmware_in_file(folder, *file)? {
                    sink(piece)?;
                }
            }
            stopped::read(
                self,
                folder,
                None,
                (base_of(launch)?, disk.bytes.unwrap_or(0)),
                tracking,
                sink,
            )?;
        }
        for volume in &launch.volumes {
            self.read_stored_disk(&stored(volume), tracking, sink)?;
        }
        Ok(())
    }

    pub(super) fn read_stored_disk(
        &self,
        disk: &StoredDisk,
        tracking: Option<&Tracking>,
        sink: Sink<'_>,
    ) -> io::Result<()> {
        let folder = self.root.stored(disk.place, &disk.id)?;
        let disk_lock = self.root.vm_lock(&format!("disk {}", disk.id));
        let _locked = lock(&disk_lock, tracking)?;
        stopped::read(
            self,
            &folder,
            disk.volume.clone(),
            (disk.base.as_ref(), disk.bytes),
            tracking,
            sink,
        )
    }

    pub(super) fn end_earlier_points(&self, vm: &str) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        if let Ok(folder) = self.running(vm)
            && self.point_slots.is_idle(vm)
        {
            running::end_all(&folder)?;
        }
        Ok(())
    }
}

/// Returns those volumes of a launch that its running guest has.
fn plugged_volumes(folder: &Folder, launch: &Launch) -> io::Result<Vec<PluggedVolume>> {
    if launch.volumes.is_empty() {
        return Ok(Vec::new());
    }
    let Some(machine) = Machine::read(folder)? else {
        return Ok(Vec::new());
    };
    let mut plugged = machine.volumes;
    plugged.retain(|volume| launch.volumes.iter().any(|own| own.id == volume.id));
    Ok(plugged)
}

fn has_volume(plugged: &[PluggedVolume], volume: &Volume) -> bool {
    plugged.iter().any(|other| other.id == volume.id)
}

fn stored(volume: &Volume) -> StoredDisk {
    StoredDisk::new(
        Place::Volumes,
        volume.id.clone(),
        Some(volume.serial.clone()),
        volume.bytes,
    )
}

fn base_of(launch: &Launch) -> io::Result<Option<&BaseDisk>> {
    if launch.lazy_image().is_some() {
        return Err(io::Error::other(
            "the VM's image is not complete on this host",
        ));
    }
    Ok(launch.disks.first().and_then(|disk| disk.base.as_ref()))
}

/// Reads a firmware file, if the VM has it. A guard replaces the TPM's file atomically, so that file can be read while
/// the guest runs.
fn firmware_in_file(folder: &Folder, file: FirmwareFile) -> io::Result<Option<Piece>> {
    match crate::folder::read_firmware_file(&folder.path().join(file.name())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        content => firmware_piece(file, content?).map(Some),
    }
}

fn firmware_piece(file: FirmwareFile, content: Vec<u8>) -> io::Result<Piece> {
    if content.len() as u64 > CHUNK_BYTES {
        return Err(io::Error::other(format!(
            "{} has more than {CHUNK_BYTES} bytes",
            file.name()
        )));
    }
    Ok(Piece::Firmware(file, content))
}

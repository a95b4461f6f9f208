//! Writes disks that no guest uses: the restore of a point, the content of a replica, and its promotion.

use std::io;
use std::time::Duration;

use super::super::QemuDriver;
use super::stopped::{OpenDisk, create_if_missing, grow_to};
use super::{Pieces, base_of};
use crate::Migrator;
use crate::folder::{DISK_FILE, Folder};
use crate::launch::Launch;
use crate::migration::{SavedGuest, has_arrived};
use crate::point::{FirmwareFile, FirmwareFiles, Piece, Place, StoredDisk};
use crate::restore::RESTORED_FILE;
use crate::root::write_as_stopped;
use blixard_disks::overlay;

/// Time between two flushes of a replica. A killed QEMU loses what it has not flushed, and the first copy of a disk
/// would have to send that data again.
const REPLICA_FLUSH_EVERY: Duration = Duration::from_secs(1);

fn misplaced() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the pieces do not describe a disk",
    )
}

/// Returns the error for a VM whose own disk or volume is missing, or smaller than that of the point.
fn too_small(volume: Option<&str>, bytes: u64) -> io::Error {
    let what = match volume {
        Some(serial) => format!("volume {serial}"),
        None => "disk".to_owned(),
    };
    let mib = bytes.div_ceil(1 << 20);
    io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("the VM needs a {what} of at least {mib} MiB"),
    )
}

impl QemuDriver {
    pub(in crate::qemu) fn restore_stopped(
        &self,
        launch: &Launch,
        pieces: Pieces<'_>,
    ) -> io::Result<()> {
        let vm_lock = self.root.vm_lock(&launch.vm);
        let _locked = vm_lock.lock();
        let folder = self
            .root
            .folder(&launch.vm)
            .ok_or_else(|| io::Error::other("the VM's id is invalid"))?;
        folder.create()?;
        if self.has_guard(&launch.vm, &folder)? {
            return Err(io::Error::other("its guest still runs"));
        }
        self.root.finish_restore(&launch.vm)?;
        record_as_stopped(&folder, launch)?;
        SavedGuest::discard(&folder)?;

        let mut built = Vec::new();
        let firmware = self.build_disks(&folder, launch, pieces, &mut built);
        let firmware = firmware.inspect_err(|_| {
            // The next restore replaces a file that remains.
            for folder in &built {
                let _ = self.root.files.release(&folder.path().join(RESTORED_FILE));
            }
        })?;

        // The first folder is the VM's own.
        let names = built
            .iter()
            .skip(1)
            .filter_map(|volume| volume.path().file_name());
        let volumes = names.map(|name| name.to_string_lossy().into_owned());
        self.root
            .commit_restore(&folder, volumes.collect(), &firmware)?;
        self.root.finish_restore(&launch.vm)
    }

    /// Writes each disk of a point to [`RESTORED_FILE`] in the disk's folder, and adds that folder to `built`. Returns
    /// the point's firmware files.
    fn build_disks(
        &self,
        own: &Folder,
        launch: &Launch,
        pieces: Pieces<'_>,
        built: &mut Vec<Folder>,
    ) -> io::Result<FirmwareFiles> {
        let (firmware, mut next) = FirmwareFile::take_all(&mut || pieces.next().transpose())?;
        while let Some(piece) = next {
            let Piece::Disk {
                volume,
                bytes,
                is_incremental: false,
                ..
            } = piece
            else {
                return Err(misplaced());
            };
            // The VM's own disk comes first, and only volumes follow it.
            let (folder, base, size, pool) = match (&volume, built.is_empty()) {
                (None, true) => {
                    let base = base_of(launch)?;
                    let Some(disk) = launch.disks.first() else {
                        return Err(too_small(None, bytes));
                    };
                    (own.clone(), base, disk.bytes.unwrap_or(bytes), &disk.pool)
                }
                (Some(serial), false) => {
                    let Some(target) = launch
                        .volumes
                        .iter()
                        .find(|target| target.serial == *serial)
                    else {
                        return Err(too_small(Some(serial), bytes));
                    };
                    let folder = self.root.stored(Place::Volumes, &target.id)?;
                    (folder, None, target.bytes, &target.pool)
                }
                _ => return Err(misplaced()),
            };
            if size < bytes {
                return Err(too_small(volume.as_deref(), bytes));
            }

            folder.create()?;
            built.push(folder.clone());
            let real =
                self.root
                    .files
                    .prepare(&folder.path().join(RESTORED_FILE), DISK_FILE, pool)?;
            overlay::create(&real, size, base)?;

            // A disk without content is complete now. QEMU need not open it with its image, which the node may still be
            // fetching.
            next = pieces.next().transpose()?;
            let Some(first) = next.take_if(|piece| !matches!(piece, Piece::Disk { .. })) else {
                continue;
            };
            let mut content = std::iter::once(Ok(first)).chain(&mut *pieces);
            // An interrupted restore begins again, so it needs only the last flush.
            next = OpenDisk::start(self, &folder, RESTORED_FILE, base)?
                .write(&mut content, Duration::MAX)?;
        }
        if built.is_empty() {
            Err(misplaced())
        } else {
            Ok(firmware)
        }
    }

    pub(in crate::qemu) fn write_stored_disk(
        &self,
        disk: &StoredDisk,
        content: Pieces<'_>,
    ) -> io::Result<()> {
        let folder = self.root.stored(disk.place, &disk.id)?;
        if disk.starts_empty && folder.has_disk() {
            // The disk of a pool is behind a link. Only the link's target is replaced, so that the disk stays beside
            // its stamp.
            let real = folder.path().join(DISK_FILE).canonicalize()?;
            overlay::create(&real, disk.bytes, disk.base.as_ref())?;
        }
        create_if_missing(
            &self.root.files,
            &folder,
            &disk.pool,
            disk.bytes,
            disk.base.as_ref(),
        )?;
        if grow_to(&folder, disk.bytes)? > disk.bytes {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the replica is larger than its disk",
            ));
        }

        let open = OpenDisk::start(self, &folder, DISK_FILE, disk.base.as_ref())?;
        match open.write(content, REPLICA_FLUSH_EVERY)? {
            None => Ok(()),
            Some(_) => Err(misplaced()),
        }
    }

    pub(in crate::qemu) fn promote_replica(&self, id: &str, vm: Option<&Launch>) -> io::Result<()> {
        let replica = self.root.stored(Place::Replicas, id)?;
        if !vm.is_some_and(|launch| has_arrived(&replica, launch)) {
            self.abandon(id)?;
            // With size 0, this only checks that the replica has a disk with a valid header.
            grow_to(&replica, 0)?;
        }
        self.root.promote(id, vm)
    }
}

/// Writes the records of a stopped VM if the folder has no readable launch, because a disk without records counts as
/// damaged. Fails if the folder has a launch of another epoch or of a later run.
fn record_as_stopped(folder: &Folder, launch: &Launch) -> io::Result<()> {
    match folder.launch() {
        Ok(Some(last)) if last.epoch == launch.epoch && last.run <= launch.run => Ok(()),
        Ok(Some(_)) => {
            let reason = "its node has files of the VM from another placement, which may be newer: move the VM's folder \
                          out of vms/ in the node's data directory";
            Err(io::Error::other(reason))
        }
        Ok(None) | Err(_) => write_as_stopped(folder, launch),
    }
}

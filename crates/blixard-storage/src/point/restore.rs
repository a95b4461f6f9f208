//! Replaces the disks of a VM by a point, by a copy of another VM or by its bare image. The stamps of the new disks
//! begin a new branch of each disk's history. All calls block.
//!
//! The driver moves the earlier stamps away with their disks. So after a crash before the new stamps, the disks count as
//! unknown until the job has been repeated.

use std::io;
use std::sync::mpsc;

use blixard_agent::pools::DISK_FILE;
use blixard_agent::{login_authority, stamps};
use blixard_core::copies::StampFile;
use blixard_core::{DiskId, JobResult, PointId, PointStamp, Stamp, State, VmId, VolumeName};
use blixard_hypervisor::Piece;
use blixard_repository::VmStore;

use super::work::{Work, disks_of};
use crate::failure::driver_error;

/// Pieces that wait between the disk of an original and that of its clone.
const PIECES_WAITING_MAX: usize = 4;

impl Work<'_> {
    pub(super) fn restore(
        &self,
        job: PointId,
        store: &VmStore,
        point: PointId,
    ) -> io::Result<JobResult> {
        let manifest = store.manifest(point)?;
        let is_own = manifest.vm.id == self.vm;
        let mut pieces = store.pieces(&manifest, &|_| true, self.progress)?;
        // The copy of another VM begins a history of its own.
        let origins: &[PointStamp] = if is_own { &manifest.point.stamps } else { &[] };
        self.replace_disks(job, origins, &mut pieces)?;

        // Only a VM's own point brings its login authority back. With the point of another VM, cloud-init sees a new
        // instance, and installs the authority of the restored VM.
        let mut login = None;
        if is_own && let Some(of_point) = manifest.vm.login {
            let raft = &self.context.raft;
            login = Some(raft.read(|state| login_authority::from_point(state, self.vm, of_point)));
        }
        Ok(JobResult::Restored(login))
    }

    /// Gives the VM an own disk that has nothing but its image.
    pub(super) fn restore_empty(&self, job: PointId) -> io::Result<JobResult> {
        let disk = Piece::Disk {
            volume: None,
            bytes: 0,
            chunks: 0,
            is_incremental: false,
        };
        self.replace_disks(job, &[], &mut std::iter::once(Ok(disk)))?;
        Ok(JobResult::Restored(None))
    }

    /// Gives a container an empty root disk on its new image.
    pub(super) fn update(&self, job: PointId) -> io::Result<JobResult> {
        let context = self.context;
        let disk = DiskId::of_vm(self.vm);
        let file = context.stamps.folder_of(disk).join(DISK_FILE);
        // The fake driver has disks without a file, which get no stamp.
        let is_fake = context.driver.has_disk(&self.vm.to_string())
            && context.raft.read(|state| state.head_of(disk).is_none());
        let mut found = None;
        if context.pools.exists(&file)? || is_fake {
            found = Some(context.stamps.read(disk)?);
        }
        let checked = context
            .raft
            .read(|state| state.check_root_is_newest(self.vm, found.as_ref()));
        checked.map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;

        self.restore_empty(job)
    }

    pub(super) fn copy_from(&self, job: PointId, original: VmId) -> io::Result<JobResult> {
        let driver = &self.context.driver;
        let from = self.launch_of(original)?;
        let (send, received) = mpsc::sync_channel(PIECES_WAITING_MAX);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let read = driver.read_point(from, None, &mut |piece| {
                    self.progress.count(&piece)?;
                    send.send(Ok(Some(piece)))
                        .map_err(|_| io::Error::other("the clone has failed"))
                });
                // `Ok(None)` marks the end of the pieces, at which the restore replaces the disk. So it is sent only
                // after a successful read, and a channel that closes without it counts as an error.
                let _ = send.send(read.map(|_| None).map_err(driver_error));
            });
            // This thread owns the receiver, so a restore that fails also ends the reader.
            let mut pieces = std::iter::from_fn(move || match received.recv() {
                Ok(piece) => piece.transpose(),
                Err(error) => Some(Err(io::Error::other(error))),
            });
            self.replace_disks(job, &[], &mut pieces)
        })?;
        Ok(JobResult::Restored(None))
    }

    /// Replaces the disks that the pieces have. `origins` has the stamps of that content.
    fn replace_disks(
        &self,
        job: PointId,
        origins: &[PointStamp],
        pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> io::Result<()> {
        let context = self.context;
        let launch = self.launch_of(self.vm)?;
        let disks = disks_of(launch)?;
        // The VM may start as soon as the job is cancelled. The lock keeps that start from coming between the new disks
        // and their stamps.
        let ids = Vec::from_iter(disks.iter().map(|(id, _)| *id));
        let _lock = context.stamps.lock(&ids);
        let replaced = Vec::from_iter(ids.iter().map(|disk| self.replaced_content(*disk)));

        let mut serials = Vec::new();
        let mut pieces = pieces.inspect(|piece| {
            if let Ok(Piece::Disk { volume, .. }) = piece {
                serials.push(volume.clone());
            }
        });
        let restored = context.trash.restore_point(launch, &mut pieces);
        restored.map_err(driver_error)?;
        if !context.raft.read(State::has_stamps) {
            return Ok(());
        }

        for ((disk, serial), replaced) in disks.into_iter().zip(replaced) {
            if !serials.contains(&serial.as_ref().map(VolumeName::to_string)) {
                continue;
            }
            let origin = origins.iter().find(|origin| origin.volume == serial);
            let origin = origin.map(|origin| &origin.stamp);
            let occasion = stamps::occasion(job.into());
            let stamp = context.raft.read(|state| {
                state.stamp_of_restore(disk, origin, replaced.as_ref(), self.image, occasion)
            });
            stamps::write_in(&context.stamps.folder_of(disk), &StampFile::new(stamp))?;
        }
        Ok(())
    }

    /// Returns the stamp of the content that the restore replaces. Returns `None` for a disk that is missing or cannot
    /// be read: its content counts as lost, not as replaced.
    fn replaced_content(&self, disk: DiskId) -> Option<Stamp> {
        let context = self.context;
        let file = context.stamps.folder_of(disk).join(DISK_FILE);
        context.pools.readable(&file)?;
        let found = context.stamps.read(disk).ok()?;
        context
            .raft
            .read(|state| state.replaced_by_restore(disk, &found))
    }
}

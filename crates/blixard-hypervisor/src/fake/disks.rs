//! The disks of the fake driver, which are empty files.

use std::io;

use super::FakeDriver;
use crate::disk_move::DiskMove;
use crate::driver::{DiskControl, GuestError};
use crate::folder::DISK_FILE;
use crate::launch::{Launch, Volume};
use crate::point::{GuestActivity, Piece, StoredDisk, Tracking};
use crate::pools::MoveProgress;
use crate::root::write_as_stopped;

impl DiskControl for FakeDriver {
    fn has_disk(&self, vm: &str) -> bool {
        self.shared.has_disk(&self.shared.lock(), vm)
    }

    fn create_volume(&self, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn copy_to_volume(&self, _image: &crate::BaseDisk, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn read_point(
        &self,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<GuestActivity, GuestError> {
        let tracking = tracking
            .filter(|tracking| tracking.is_replica)
            .ok_or(GuestError::Unsupported)?;
        let bytes = launch.disks.iter().find_map(|disk| disk.bytes);
        let is_incremental = !tracking.since.is_empty();
        sink(Piece::Disk {
            volume: None,
            bytes: bytes.unwrap_or(0),
            chunks: 0,
            is_incremental,
        })?;
        Ok(GuestActivity::Running)
    }

    fn read_stored(
        &self,
        _: &StoredDisk,
        _: Option<&Tracking>,
        _: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), GuestError> {
        Ok(())
    }

    fn write_stored(
        &self,
        disk: &StoredDisk,
        content: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        let folder = self.shared.root.stored(disk.place, &disk.id)?;
        content
            .collect::<io::Result<Vec<_>>>()
            .and_then(|_| folder.create())?;
        if folder.has_disk() {
            return Ok(());
        }
        let path = folder.path().join(DISK_FILE);
        Ok(self
            .shared
            .root
            .files
            .create(&path, &disk.pool, |real| std::fs::write(real, []))?)
    }

    fn move_disk(&self, request: &DiskMove, progress: MoveProgress<'_>) -> Result<(), GuestError> {
        let root = &self.shared.root;
        let folder = root.folder_to_move(request)?;
        let claim = root.uses.claim(&request.disk)?;
        Ok(root
            .files
            .move_idle_disk(folder.path(), &claim, &request.to, progress)?)
    }

    fn end_disk_moves(&self) -> Result<(), GuestError> {
        Ok(self.shared.root.tidy_disks()?)
    }

    fn promote(&self, id: &str, vm: Option<&Launch>) -> Result<(), GuestError> {
        Ok(self
            .shared
            .change(id, || self.shared.root.promote(id, vm))?)
    }

    fn demote(&self, id: &str, is_vm: bool) -> Result<(), GuestError> {
        self.shared.write_disk_file(id)?;
        Ok(self
            .shared
            .change(id, || self.shared.root.demote(id, is_vm))?)
    }

    fn changed_bytes(&self, _vm: &str, _receiver: &str, _mark: &str) -> Option<u64> {
        None
    }

    fn end_point(&self, _vm: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn restore_point(
        &self,
        launch: &Launch,
        pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        // Its disks have no content, so it can only give a VM an empty one, as for the update of a container.
        let is_empty_disk = matches!(pieces.next(), Some(Ok(Piece::Disk { bytes: 0, .. })))
            && pieces.next().is_none();
        let root = &self.shared.root;
        let Some(folder) = root.folder(&launch.vm) else {
            return Err(GuestError::Unsupported);
        };
        if !is_empty_disk {
            return Err(GuestError::Unsupported);
        }

        Ok(self.shared.change(&launch.vm, || {
            folder.create()?;
            if !matches!(folder.launch(), Ok(Some(_))) {
                write_as_stopped(&folder, launch)?;
            }
            std::fs::write(folder.path().join(DISK_FILE), [])
        })?)
    }
}

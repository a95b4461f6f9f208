//! The part of a driver that creates, reads and replaces the disks of VMs, volumes and replicas.

use std::io;

use blixard_core::StreamId;
use blixard_core::stream::WriteLogStatus;

use super::GuestError;
use crate::disk_move::DiskMove;
use crate::launch::{Launch, Volume};
use crate::point::{GuestActivity, Piece, StoredDisk, Tracking};
use crate::pools::MoveProgress;
use crate::write_log::OpenStream;

/// Creates, reads and replaces the disks of VMs, volumes and replicas.
pub trait DiskControl {
    /// Returns true if the file of a VM's first disk exists, or a link to it in a pool.
    fn has_disk(&self, vm: &str) -> bool;

    /// Creates the empty file of a volume, unless it has one.
    fn create_volume(&self, volume: &Volume) -> Result<(), GuestError>;

    /// Creates the file of a volume as a copy of a complete image, unless it has one.
    fn copy_to_volume(&self, image: &crate::BaseDisk, volume: &Volume) -> Result<(), GuestError>;

    /// Passes the pieces of a point of the VM to `sink`, and ends at its first error. The pieces are valid only if the
    /// call succeeds. A running guest continues meanwhile; the start of a stopped one waits. The image must be complete.
    /// Only one call at a time may read a VM for one receiver.
    fn read_point(
        &self,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<GuestActivity, GuestError>;

    /// Reads a point of a volume or replica like [`read_point`](Self::read_point).
    fn read_stored(
        &self,
        disk: &StoredDisk,
        tracking: Option<&Tracking>,
        sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), GuestError>;

    /// Writes pieces of content to a replica, and flushes them. Creates a missing file.
    fn write_stored(
        &self,
        disk: &StoredDisk,
        content: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError>;

    /// Turns the folder of a replica into that of a volume, or into that of this VM, which then counts as stopped unless its
    /// guest has [arrived](Launch::arrival) there. A folder that is in the way goes to [`Place::SetAside`](crate::Place::SetAside).
    fn promote(&self, id: &str, vm: Option<&Launch>) -> Result<(), GuestError>;

    /// Turns the folder of a volume, or that of a VM whose guest has ended, into that of a replica. The folder of an
    /// earlier replica is set aside. It does nothing if the disk has no folder.
    fn demote(&self, id: &str, is_vm: bool) -> Result<(), GuestError>;

    /// Returns an upper bound of the bytes that a running guest has written since the receiver's point named `mark`.
    /// Returns `None` if that is unknown, as when the hypervisor has no dirty bitmap for that point.
    fn changed_bytes(&self, vm: &str, receiver: &str, mark: &str) -> Option<u64>;

    /// Returns true if a running guest has completed no write since the replica's point named `mark`. It does not wait
    /// for the hypervisor, and returns false in any doubt. Only a point without changes lets a driver know this.
    #[doc(hidden)]
    fn is_unchanged(&self, _vm: &str, _receiver: &str, _mark: &str) -> bool {
        false
    }

    /// Begins a stream of all later writes of a running guest. The launch has to list all disks of that guest.
    #[doc(hidden)]
    fn open_stream(&self, _launch: &Launch, _stream: StreamId) -> Result<OpenStream, GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Begins the record of the changes since a new point, without reading that point. Each write that the new record
    /// lacks is in the stream when this returns. Returns the UEFI variables, unless the guest is writing them.
    #[doc(hidden)]
    fn take_checkpoint(
        &self,
        _launch: &Launch,
        _tracking: &Tracking,
    ) -> Result<Option<Vec<u8>>, GuestError> {
        Err(GuestError::Unsupported)
    }

    /// Returns the state of the write log of a running guest. It does not wait for the hypervisor.
    #[doc(hidden)]
    fn write_log_status(&self, _vm: &str) -> Result<WriteLogStatus, GuestError> {
        Ok(WriteLogStatus::default())
    }

    /// Ends a stream, and lets the flushes complete that wait for it. It does not wait for the hypervisor.
    #[doc(hidden)]
    fn release_stream(&self, _vm: &str, _stream: StreamId) -> Result<(), GuestError> {
        Ok(())
    }

    /// Lets a running guest write without a write log again. Fails while the guest has a stream.
    #[doc(hidden)]
    fn stop_logging(&self, _vm: &str) -> Result<(), GuestError> {
        Ok(())
    }

    /// Moves a disk to another pool, also while a guest uses it. No point of that guest can be read meanwhile. After an
    /// error or a crash, the disk is complete in one of the two pools.
    #[doc(hidden)]
    fn move_disk(&self, request: &DiskMove, progress: MoveProgress<'_>) -> Result<(), GuestError>;

    /// Ends the changes of pool that no call is working on, and deletes their files.
    #[doc(hidden)]
    fn end_disk_moves(&self) -> Result<(), GuestError>;

    /// Frees the resources that a [`read_point`](Self::read_point) call of an earlier node process has left in a
    /// running hypervisor.
    fn end_point(&self, vm: &str) -> Result<(), GuestError>;

    /// Replaces the disks and the firmware files of a stopped VM by a point. Changes nothing before it has all pieces, and
    /// never a volume that the point lacks. A VM without files on this host then counts as stopped in the epoch and run
    /// of `launch`. The replaced files go to [`Place::SetAside`](crate::Place::SetAside).
    fn restore_point(
        &self,
        launch: &Launch,
        pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError>;
}

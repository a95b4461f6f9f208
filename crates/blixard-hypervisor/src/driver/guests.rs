//! The part of a driver that reaches and changes running guests.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use blixard_core::{DeviceDefinition, DeviceName, PciAddress};

use super::migrator::Migrator;
use super::{ConsoleError, GuestError, LogError};
use crate::guest::{GuestFacts, TunnelEnd};
use crate::launch::Volume;
use crate::log::{LogChunk, LogPosition, LogSpan};
use crate::spec::PortForward;

/// Reaches and changes running guests.
pub trait GuestControl {
    /// Publishes exactly these ports of a running vm, and grows its disk to this size. Skips each change that is
    /// already in effect, so the call can be repeated after a failure.
    fn adjust(
        &self,
        vm: &str,
        publish: &[PortForward],
        disk_bytes: Option<u64>,
    ) -> Result<(), GuestError>;

    /// Adds processors and memory to a running guest, and returns when the guest uses them. Does nothing for a guest of
    /// this size, so the call can be repeated after a failure.
    fn grow(&self, vm: &str, vcpus: u32, memory_mib: u64) -> Result<(), GuestError>;

    /// Returns a connected stream socket into a running vm. A port on which the guest does not listen closes it.
    fn tunnel(&self, vm: &str, end: TunnelEnd) -> Result<OwnedFd, GuestError>;

    /// Asks the agent in a running guest for facts. Returns `None` while the guest runs no agent.
    fn guest_facts(&self, vm: &str) -> Result<Option<GuestFacts>, GuestError>;

    /// Puts these images into the CD drives that a running guest has, and empties its other drives. Skips each change
    /// that is already in effect.
    fn change_cds(&self, vm: &str, cds: &[Option<crate::BaseDisk>]) -> Result<(), GuestError>;

    /// Sets the limits for the disks that a running guest has now. Each run begins without limits.
    fn limit_disks(&self, vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError>;

    /// Gives a running guest these volumes in these sizes. Its other volumes stay attached. Skips each change that is
    /// already in effect.
    fn plug_volumes(&self, vm: &str, volumes: &[Volume]) -> Result<(), GuestError>;

    /// Returns the paths at which a guest has a volume mounted; the list is empty if no guest has the volume. Returns
    /// `None` if the guest has the volume and the mounts are unknown, for example because no guest agent answers.
    fn volume_mounts(&self, vm: &str, volume: &str) -> Result<Option<Vec<String>>, GuestError>;

    /// Takes a volume from a guest, even while it is mounted. Succeeds if no guest of the VM has it.
    fn unplug_volume(&self, vm: &str, volume: &str) -> Result<(), GuestError>;

    /// Gives a running guest read-only disks from servers. Its other served disks stay attached. Skips each disk that
    /// the guest already has.
    fn attach_served(&self, vm: &str, disks: &crate::ServedDisks) -> Result<(), GuestError>;

    /// Takes all served disks from a guest but those with these serial numbers. Succeeds if the VM has no guest.
    fn detach_served(&self, vm: &str, kept_serials: &[String]) -> Result<(), GuestError>;

    /// Gives a running guest those of these USB devices that are plugged in, and takes all others away. Returns the
    /// devices that it cannot get, with the reason.
    fn set_usb_devices(
        &self,
        vm: &str,
        devices: &[DeviceDefinition],
    ) -> Result<BTreeMap<DeviceName, String>, GuestError>;

    /// Returns the reason why no guest of this driver can get a USB device.
    fn usb_obstacle(&self) -> Option<String> {
        None
    }

    /// Gives the PCI devices that launches have taken back to the host, except these and those that a guest has.
    fn return_pci_devices(&self, kept: &BTreeSet<PciAddress>) -> std::io::Result<()>;

    /// Connects to the serial console. The stream carries raw bytes both ways, and several viewers can be connected at
    /// once. It begins with the last few KiB of output, so that a prompt is visible. A viewer that does not read loses
    /// old output.
    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError>;

    /// Returns the range of the console log that is still stored.
    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError>;

    /// Returns the newest file of the console log. The next output changes or closes it.
    fn log_file(&self, vm: &str) -> Option<std::path::PathBuf>;

    /// Reads at most `bytes_max` bytes of the console log from a position on. Starts at the oldest stored byte when the
    /// position is older.
    fn read_log(&self, vm: &str, from: LogPosition, bytes_max: usize)
    -> Result<LogChunk, LogError>;

    /// Returns the means to move guests.
    fn migrator(&self) -> &dyn Migrator;
}

//! Commands for the drives of a guest: their media and their limits.

use std::collections::BTreeSet;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::commands::NodeImage;
use super::message::{Command, commands};

commands! {
    QueryBlock "query-block" {} -> Vec<Drive>;
    OpenTray "blockdev-open-tray" { id: String, force: bool } -> IgnoredAny;
    CloseTray "blockdev-close-tray" { id: String } -> IgnoredAny;
    RemoveMedium "blockdev-remove-medium" { id: String } -> IgnoredAny;
    InsertMedium "blockdev-insert-medium" { id: String, node_name: String } -> IgnoredAny;
}

#[derive(Deserialize)]
pub(crate) struct Drive {
    /// Id or path of its device.
    #[serde(default)]
    pub(crate) qdev: String,
    pub(crate) inserted: Option<Medium>,
}

#[derive(Deserialize)]
pub(crate) struct Medium {
    #[serde(rename = "node-name", default)]
    pub(crate) node_name: String,
    /// True if it is read-only.
    pub(crate) ro: bool,
    pub(crate) bps: u64,
    pub(crate) iops: u64,
    pub(crate) image: NodeImage,
    cache: Cache,
}

#[derive(Deserialize)]
struct Cache {
    writeback: bool,
}

/// Disks whose write cache the guest has turned off. Such a guest sends no flushes, because it expects QEMU to flush
/// each write. QEMU does not migrate that setting for virtio and SCSI disks, so the next QEMU needs it as an option.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UncachedDisks {
    pub(crate) has_own_disk: bool,
    /// Ids of the devices of volumes.
    pub(crate) volumes: BTreeSet<String>,
}

impl UncachedDisks {
    pub(crate) fn among(drives: Vec<Drive>) -> Self {
        let mut disks = Self::default();
        for drive in drives {
            let Some(medium) = drive.inserted else {
                continue;
            };
            if medium.ro || medium.cache.writeback {
                continue;
            }
            // The VM's own disk is the only writable device without an id, apart from the flash of the firmware.
            if drive.qdev.starts_with("/machine/peripheral-anon/") {
                disks.has_own_disk = true;
            } else if !drive.qdev.starts_with('/') {
                disks.volumes.insert(drive.qdev);
            }
        }
        disks
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_own_disk && self.volumes.is_empty()
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        (self.has_own_disk || !other.has_own_disk) && self.volumes.is_superset(&other.volumes)
    }
}

/// Sets the I/O limits of a drive. All limited drives are in one throttle group, so they share the limits. 0 stands for
/// no limit.
#[derive(Serialize)]
pub(crate) struct SetThrottle {
    id: String,
    group: &'static str,
    bps: u64,
    bps_rd: u64,
    bps_wr: u64,
    iops: u64,
    iops_rd: u64,
    iops_wr: u64,
}

impl SetThrottle {
    pub(crate) fn new(id: String, bps: u64, iops: u64) -> Self {
        Self {
            id,
            group: "disks",
            bps,
            bps_rd: 0,
            bps_wr: 0,
            iops,
            iops_rd: 0,
            iops_wr: 0,
        }
    }
}

impl Command for SetThrottle {
    const NAME: &str = "block_set_io_throttle";
    type Output = IgnoredAny;
}

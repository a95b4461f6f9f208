//! Commands for the drives of a guest: their media and their limits.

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

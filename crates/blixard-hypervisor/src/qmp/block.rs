//! Descriptions of block nodes, which `-blockdev` and the commands of the monitor share.

use serde::Serialize;

use crate::launch::VOLUMES_MAX;
use crate::spec::{DiskFormat, L2_CACHE_BYTES};

/// Node that reads a disk format.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct BlockNode {
    pub(crate) driver: DiskFormat,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node_name: Option<String>,
    pub(crate) read_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) discard: Option<Discard>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cache: Option<Cache>,
    /// Treatment of writes that have only zeros.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) detect_zeroes: Option<Discard>,
    /// Most bytes of a qcow2 image's tables in memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) l2_cache_size: Option<u64>,
    pub(crate) file: Storage,
    /// Without a value, QEMU opens the file that the header of a qcow2 image names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backing: Option<Backing>,
}

/// Treatment of the ranges that a guest discards.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Discard {
    /// Frees their space.
    Unmap,
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Cache {
    /// True for a file that need not survive a power loss.
    pub(crate) no_flush: bool,
}

/// Most points of one guest that are read at the same time: a backup, a snapshot or export, and the points for its
/// replicas.
pub(crate) const POINT_SLOTS: usize = 6;
/// Nodes of one point: the disk, the UEFI variables and the volumes.
pub(crate) const POINT_NODES: usize = 2 + VOLUMES_MAX;

/// Id of the job that copies a disk to another pool.
pub(crate) const MIRROR_JOB: &str = "mirror";

/// Returns the name of a job of a point, and of the scratch node to which it copies what the guest overwrites.
pub(crate) fn point_name(slot: usize, index: usize) -> String {
    format!("point{slot}-{index}")
}

/// Node with the bytes of an image.
#[derive(Serialize)]
#[serde(
    tag = "driver",
    rename_all = "kebab-case",
    rename_all_fields = "kebab-case"
)]
pub(crate) enum Storage {
    File {
        filename: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        node_name: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        read_only: Option<bool>,
        #[serde(skip_serializing_if = "Option::is_none")]
        discard: Option<Discard>,
        /// Interface to the kernel. The default is a pool of threads.
        #[serde(skip_serializing_if = "Option::is_none")]
        aio: Option<&'static str>,
    },
    /// Export of an NBD server. Both times are in seconds.
    Nbd {
        server: SocketAddress,
        export: String,
        read_only: bool,
        reconnect_delay: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        open_timeout: Option<u32>,
    },
    /// Existing node with this name.
    #[serde(untagged)]
    Named(String),
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum SocketAddress {
    Unix { path: String },
}

/// Node below a qcow2 image.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Backing {
    /// No node, even if the header names a file.
    Nothing,
    /// Existing node with this name.
    Named(String),
    Node(Box<BlockNode>),
}

impl BlockNode {
    pub(crate) fn new(driver: DiskFormat, file: Storage, read_only: bool) -> Self {
        let l2_cache_size = (driver == DiskFormat::Qcow2).then_some(L2_CACHE_BYTES);
        Self {
            driver,
            node_name: None,
            read_only,
            discard: None,
            cache: None,
            detect_zeroes: None,
            l2_cache_size,
            file,
            backing: None,
        }
    }

    pub(crate) fn named(self, name: &str) -> Self {
        Self {
            node_name: Some(name.to_owned()),
            ..self
        }
    }

    /// Returns the value of `-blockdev`.
    pub(crate) fn argument(&self) -> String {
        serde_json::to_value(self)
            .expect("plain data always encodes into memory")
            .to_string()
    }
}

impl Storage {
    pub(crate) fn file(filename: String) -> Self {
        Self::File {
            filename,
            node_name: None,
            read_only: None,
            discard: None,
            aio: None,
        }
    }
}

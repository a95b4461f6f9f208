//! Commands of QEMU's agent in a guest, and the parts of their answers that this crate reads.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::message::commands;

commands! {
    /// Makes the agent mark the end of its earlier output, and repeat the id.
    GuestSyncDelimited "guest-sync-delimited" { id: u32 } -> u32;
    GuestNetworkGetInterfaces "guest-network-get-interfaces" {} -> Vec<Interface>;

    /// Opens a file for reading. The answer is its handle.
    GuestFileOpen "guest-file-open" { path: &'static str } -> i64;
    GuestFileRead "guest-file-read" { handle: i64, count: usize } -> FileContent;
    GuestFileClose "guest-file-close" { handle: i64 } -> IgnoredAny;

    /// Flushes the guest's file systems, and blocks writes to them. The answer to this command and to the thaw is the
    /// number of file systems.
    GuestFsfreezeFreeze "guest-fsfreeze-freeze" {} -> u64;
    GuestFsfreezeThaw "guest-fsfreeze-thaw" {} -> u64;
    GuestGetFsinfo "guest-get-fsinfo" {} -> Vec<FileSystem>;

    /// Times are in nanoseconds since 1970.
    GuestGetTime "guest-get-time" {} -> u64;
    GuestSetTime "guest-set-time" { time: u64 } -> IgnoredAny;
    /// Starts a program, and does not wait for it.
    GuestExec "guest-exec" { path: &'static str, arg: Vec<String> } -> IgnoredAny;

    GuestGetVcpus "guest-get-vcpus" {} -> Vec<Vcpu>;
    GuestSetVcpus "guest-set-vcpus" { vcpus: Vec<Vcpu> } -> IgnoredAny;
    GuestGetMemoryBlocks "guest-get-memory-blocks" {} -> Vec<MemoryBlock>;
    GuestSetMemoryBlocks "guest-set-memory-blocks" { mem_blks: Vec<MemoryBlock> } -> IgnoredAny;
    GuestGetMemoryBlockInfo "guest-get-memory-block-info" {} -> MemoryBlockInfo;
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Interface {
    #[serde(default)]
    pub(crate) ip_addresses: Vec<InterfaceAddress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct InterfaceAddress {
    /// Address as text. Agents for Windows append a zone to some.
    pub(crate) ip_address: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct FileContent {
    pub(crate) buf_b64: String,
}

#[derive(Deserialize)]
pub(crate) struct FileSystem {
    pub(crate) mountpoint: String,
    /// Disks below it, also through LVM or RAID.
    #[serde(default)]
    pub(crate) disk: Vec<DiskAddress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct DiskAddress {
    pub(crate) bus_type: String,
    /// On a SCSI bus, the logical unit.
    pub(crate) unit: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Vcpu {
    pub(crate) logical_id: u64,
    pub(crate) online: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct MemoryBlock {
    pub(crate) phys_index: u64,
    pub(crate) online: bool,
}

#[derive(Deserialize)]
pub(crate) struct MemoryBlockInfo {
    /// Size of each block in bytes.
    pub(crate) size: u64,
}

//! Commands of QEMU's monitor, and the parts of their answers that this crate reads.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::block::BlockNode;
use super::message::commands;

commands! {
    /// Ends the greeting. A monitor accepts no other command before it, and sends no events.
    QmpCapabilities "qmp_capabilities" {} -> IgnoredAny;
    QueryMachines "query-machines" {} -> Vec<MachineType>;
    QueryQmpSchema "query-qmp-schema" {} -> Vec<SchemaEntry>;
    /// Executes a command of the text monitor, which has some that QMP lacks. The answer is the text that it prints.
    HumanMonitorCommand "human-monitor-command" { command_line: String } -> String;

    QueryStatus "query-status" {} -> Status;
    Stop "stop" {} -> IgnoredAny;
    Cont "cont" {} -> IgnoredAny;
    SystemPowerdown "system_powerdown" {} -> IgnoredAny;
    SystemWakeup "system_wakeup" {} -> IgnoredAny;
    Quit "quit" {} -> IgnoredAny;

    /// Gives a name to the descriptor that is sent with it.
    Getfd "getfd" { fdname: &'static str } -> IgnoredAny;
    /// Adds the descriptor that is sent with it to a set.
    AddFd "add-fd" { fdset_id: u32 } -> IgnoredAny;
    AddFolderFd "add-fd" { fdset_id: u32 } -> AddedFd;
    RemoveFd "remove-fd" { fdset_id: u32 } -> IgnoredAny;
    QueryFdsets "query-fdsets" {} -> Vec<Fdset>;
    AddClient "add_client" { protocol: &'static str, fdname: &'static str } -> IgnoredAny;
    QueryVncServers "query-vnc-servers" {} -> Vec<IgnoredAny>;
    QueryChardev "query-chardev" {} -> Vec<Chardev>;

    BlockdevAdd "blockdev-add" { #[serde(flatten)] node: BlockNode } -> IgnoredAny;
    /// Adds the nodes that pass the writes of a disk to the guard.
    AddLogFilter "blockdev-add" { driver: &'static str, node_name: String, discard: &'static str, file: serde_json::Value } -> IgnoredAny;
    /// Adds a node without content.
    AddNullNode "blockdev-add" { driver: &'static str, node_name: &'static str } -> IgnoredAny;
    QueryBlockstats "query-blockstats" { query_nodes: bool } -> Vec<NodeStatistics>;
    /// Gives the device of a running guest another node. It came with QEMU 6.2.
    SetDrive "qom-set" { path: String, property: &'static str, value: String } -> IgnoredAny;
    BlockdevReopen "blockdev-reopen" { options: Vec<BlockNode> } -> IgnoredAny;
    BlockdevDel "blockdev-del" { node_name: String } -> IgnoredAny;
    /// Sets the size of a disk in bytes.
    BlockResize "block_resize" { node_name: String, size: u64 } -> IgnoredAny;

    /// Carries out several actions at one instant of the guest, or none.
    Transaction "transaction" { actions: Vec<Action> } -> IgnoredAny;
    QueryJobs "query-jobs" {} -> Vec<Job>;
    /// Begins to end a job. An event reports the end.
    JobCancel "job-cancel" { id: String } -> IgnoredAny;

    /// Starts a job that copies a node, and later puts the copy in its place. With `sync` set to `top`, it leaves out
    /// the image below. The mode `write-blocking` copies each write of the guest at once, so that the job always ends.
    BlockdevMirror "blockdev-mirror" {
        job_id: &'static str,
        device: String,
        target: String,
        sync: &'static str,
        copy_mode: &'static str,
        auto_finalize: bool,
        auto_dismiss: bool
    } -> IgnoredAny;
    /// Changes the mode of such a job. It came with QEMU 8.2.
    BlockJobChange "block-job-change" { id: &'static str, r#type: &'static str, copy_mode: &'static str } -> IgnoredAny;
    QueryCommands "query-commands" {} -> Vec<serde_json::Value>;
    QueryBlockJobs "query-block-jobs" {} -> Vec<BlockJob>;
    /// Lets a job that is ready finish its copy. It then holds the guest's writes back until it is finalized.
    JobComplete "job-complete" { id: &'static str } -> IgnoredAny;
    JobFinalize "job-finalize" { id: &'static str } -> IgnoredAny;
    JobDismiss "job-dismiss" { id: &'static str } -> IgnoredAny;
    QueryNamedBlockNodes "query-named-block-nodes" { flat: bool } -> Vec<NamedNode>;
    BlockDirtyBitmapRemove "block-dirty-bitmap-remove" { node: String, name: String } -> IgnoredAny;
    /// Asks for one event before the next write to a node that ends beyond this number of bytes.
    BlockSetWriteThreshold "block-set-write-threshold" { node_name: String, write_threshold: u64 } -> IgnoredAny;

    NbdServerStart "nbd-server-start" { addr: ServerAddress } -> IgnoredAny;
    /// Removes the server with all its exports.
    NbdServerStop "nbd-server-stop" {} -> IgnoredAny;
    /// Exports a node under its name.
    BlockExportAdd "block-export-add" {
        #[serde(rename = "type")] protocol: &'static str,
        id: String,
        node_name: String,
        writable: bool,
        allocation_depth: bool,
        #[serde(skip_serializing_if = "Vec::is_empty")] bitmaps: Vec<String>
    } -> IgnoredAny;
    /// Begins to remove an export. The mode `hard` closes its connections.
    BlockExportDel "block-export-del" { id: String, mode: &'static str } -> IgnoredAny;

    /// Lists the children of an object, such as the devices that have an id.
    QomList "qom-list" { path: &'static str } -> Vec<QomProperty>;
    QomListTypes "qom-list-types" { implements: &'static str } -> Vec<QomProperty>;
    DeviceListProperties "device-list-properties" { typename: &'static str } -> Vec<QomProperty>;
    AddScsiDisk "device_add" { #[serde(flatten)] disk: ScsiDisk } -> IgnoredAny;
    /// Adds a USB device of the host, whose file is in a descriptor set.
    AddUsbHost "device_add" { driver: &'static str, id: String, bus: String, hostdevice: String } -> IgnoredAny;
    DeviceDel "device_del" { id: String } -> IgnoredAny;

    QueryCpusFast "query-cpus-fast" {} -> Vec<IgnoredAny>;
    QueryHotpluggableCpus "query-hotpluggable-cpus" {} -> Vec<CpuSlot>;
    AddCpu "device_add" { driver: String, #[serde(flatten)] address: CpuAddress } -> IgnoredAny;

    QueryMemorySizeSummary "query-memory-size-summary" {} -> MemorySizes;
    QueryMemoryDevices "query-memory-devices" {} -> Vec<MemoryDevice>;
    QueryAcpiOspmStatus "query-acpi-ospm-status" {} -> Vec<AcpiSlot>;
    /// Reads a property of the type `MemorySizeConfiguration`.
    GetMemoryLimits "qom-get" { path: &'static str, property: &'static str } -> MemoryLimits;
    /// Creates the backend of a DIMM, with a size in bytes.
    AddMemory "object-add" { qom_type: &'static str, id: String, size: u64 } -> IgnoredAny;
    ObjectDel "object-del" { id: String } -> IgnoredAny;
    AddDimm "device_add" { driver: &'static str, memdev: String } -> IgnoredAny;
}

/// Part of a transaction.
#[derive(Serialize)]
#[serde(
    tag = "type",
    content = "data",
    rename_all = "kebab-case",
    rename_all_fields = "kebab-case"
)]
pub(crate) enum Action {
    /// Starts a job that copies a node. With `sync` set to `none`, it copies only what the guest is about to overwrite.
    BlockdevBackup {
        job_id: String,
        device: String,
        target: String,
        sync: &'static str,
    },
    /// Adds a bitmap. Unless it is disabled, it marks each range that is written from now on.
    BlockDirtyBitmapAdd {
        node: String,
        name: String,
        granularity: u64,
        persistent: bool,
        disabled: bool,
    },
    BlockDirtyBitmapMerge {
        node: String,
        target: String,
        bitmaps: Vec<String>,
    },
    /// Merges bitmaps of other nodes into the bitmap `target` of `node`.
    #[serde(rename = "block-dirty-bitmap-merge")]
    MergeAcrossNodes {
        node: String,
        target: String,
        bitmaps: Vec<NodeBitmap>,
    },
}

#[derive(Serialize)]
pub(crate) struct NodeBitmap {
    pub(crate) node: String,
    pub(crate) name: String,
}

#[derive(Deserialize)]
pub(crate) struct BlockJob {
    /// Id of the job.
    pub(crate) device: String,
    pub(crate) status: String,
    /// Bytes that are done, and all bytes that are known so far.
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) error: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct NodeStatistics {
    pub(crate) node_name: String,
    pub(crate) stats: WriteStatistics,
}

#[derive(Deserialize)]
pub(crate) struct WriteStatistics {
    /// End of the write that has reached furthest.
    pub(crate) wr_highest_offset: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct NamedNode {
    pub(crate) node_name: String,
    #[serde(default)]
    pub(crate) dirty_bitmaps: Vec<Bitmap>,
    pub(crate) image: NodeImage,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct NodeImage {
    /// Size in bytes.
    pub(crate) virtual_size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Fdset {
    pub(crate) fdset_id: u32,
}

/// Descriptor that QEMU has received.
#[derive(Deserialize)]
pub(crate) struct AddedFd {
    /// Its number in QEMU's process.
    pub(crate) fd: u32,
}

#[derive(Deserialize)]
pub(crate) struct QomProperty {
    pub(crate) name: String,
}

/// Disk on the SCSI controller, for `-device` and for `device_add`.
#[derive(Serialize)]
pub(crate) struct ScsiDisk {
    pub(crate) driver: &'static str,
    pub(crate) id: String,
    pub(crate) drive: String,
    #[serde(rename = "scsi-id")]
    pub(crate) target: u8,
    pub(crate) lun: u8,
    pub(crate) serial: String,
    /// Linux names the disk by this. QEMU would derive it only from a serial number of at most 20 characters.
    pub(crate) device_id: String,
}

impl ScsiDisk {
    /// Returns the value of `-device`. JSON would need QEMU 6.2, which then cannot unplug the disk.
    pub(crate) fn argument(&self) -> String {
        let Self {
            driver,
            id,
            drive,
            target,
            lun,
            serial,
            device_id,
        } = self;
        let [serial, device_id] = [serial, device_id].map(|text| text.replace(',', ",,"));
        format!(
            "{driver},id={id},drive={drive},scsi-id={target},lun={lun},serial={serial},device_id={device_id}"
        )
    }
}

#[derive(Deserialize)]
pub(crate) struct Bitmap {
    /// Jobs have bitmaps without a name.
    pub(crate) name: Option<String>,
    /// True if an earlier QEMU has ended without storing the bitmap.
    #[serde(default)]
    pub(crate) inconsistent: bool,
    /// Bytes that it marks.
    pub(crate) count: u64,
    /// Bytes for each of its bits.
    #[serde(default)]
    pub(crate) granularity: u64,
    /// True if QEMU stores it in the disk's file.
    #[serde(default)]
    pub(crate) persistent: bool,
}

#[derive(Deserialize)]
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) status: String,
}

#[derive(Serialize)]
#[serde(tag = "type", content = "data", rename_all = "kebab-case")]
pub(crate) enum ServerAddress {
    /// A listening socket, by the name that [`Getfd`] has given it.
    Fd { str: &'static str },
}

#[derive(Deserialize)]
pub(crate) struct MachineType {
    pub(crate) name: String,
    /// Name without a version, which only the newest version of a machine has.
    pub(crate) alias: Option<String>,
}

/// Command, event or type that a QEMU knows.
#[derive(Deserialize)]
pub(crate) struct SchemaEntry {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) members: Vec<SchemaMember>,
}

#[derive(Deserialize)]
pub(crate) struct SchemaMember {
    pub(crate) name: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Status {
    /// Name of the run state.
    pub(crate) status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Chardev {
    pub(crate) label: String,
    /// True while a program in the guest has the channel open.
    pub(crate) frontend_open: bool,
}

/// Position of a CPU: `socket-id`, `core-id` and more numbers, which depend on the machine type.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct CpuAddress(pub(crate) BTreeMap<String, u64>);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct CpuSlot {
    /// Device type of the CPUs that fit.
    #[serde(rename = "type")]
    pub(crate) driver: String,
    #[serde(rename = "props")]
    pub(crate) address: CpuAddress,
    /// Path of the CPU in the slot, if there is one.
    pub(crate) qom_path: Option<String>,
}

/// Sizes in bytes.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct MemorySizes {
    pub(crate) base_memory: u64,
    #[serde(default)]
    pub(crate) plugged_memory: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct MemoryLimits {
    /// Most memory in bytes that the machine can have.
    #[serde(default)]
    pub(crate) max_size: u64,
}

#[derive(Deserialize)]
pub(crate) struct MemoryDevice {
    pub(crate) data: DimmData,
}

#[derive(Deserialize)]
pub(crate) struct DimmData {
    /// Path of the backend, which ends with its id.
    pub(crate) memdev: String,
    pub(crate) slot: u32,
    pub(crate) addr: u64,
    /// Size in bytes.
    pub(crate) size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct AcpiSlot {
    /// `DIMM` or `CPU`.
    pub(crate) slot_type: String,
}

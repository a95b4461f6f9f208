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
    Cont "cont" {} -> IgnoredAny;
    SystemPowerdown "system_powerdown" {} -> IgnoredAny;
    SystemWakeup "system_wakeup" {} -> IgnoredAny;
    Quit "quit" {} -> IgnoredAny;

    /// Gives a name to the descriptor that is sent with it.
    Getfd "getfd" { fdname: &'static str } -> IgnoredAny;
    /// Adds the descriptor that is sent with it to a set.
    AddFd "add-fd" { fdset_id: u32 } -> IgnoredAny;
    RemoveFd "remove-fd" { fdset_id: u32 } -> IgnoredAny;
    AddClient "add_client" { protocol: &'static str, fdname: &'static str } -> IgnoredAny;
    QueryVncServers "query-vnc-servers" {} -> Vec<IgnoredAny>;
    QueryChardev "query-chardev" {} -> Vec<Chardev>;

    BlockdevAdd "blockdev-add" { #[serde(flatten)] node: BlockNode } -> IgnoredAny;
    BlockdevReopen "blockdev-reopen" { options: Vec<BlockNode> } -> IgnoredAny;
    BlockdevDel "blockdev-del" { node_name: String } -> IgnoredAny;
    /// Sets the size of a disk in bytes.
    BlockResize "block_resize" { node_name: String, size: u64 } -> IgnoredAny;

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

//! Key figures of a node or a vm over the last two days.

use blixard_core::{UnixMs, VmId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Figures of a node or a vm over time.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct HistoryView {
    /// Seconds that each sample covers. A longer time between two samples is a gap: the node or the vm did not run.
    pub step_s: u32,
    /// Time by the node's clock.
    pub now: UnixMs,
    /// At most about 360 samples, oldest first.
    pub samples: Vec<SampleView>,
}

/// Averages over one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct SampleView {
    /// Time of the step's last measurement.
    pub at: UnixMs,
    /// Busy time of the host's or the vm's processors, in thousandths of all of them.
    pub cpu_permille: u64,
    /// Memory in use on the host, or the host's memory that the vm's hypervisor uses.
    pub memory_bytes: u64,
    /// Space in use on the file system of the node's data directory, or the space of the vm's own files.
    pub disk_bytes: u64,
    /// Traffic from the node to other nodes and to clients, or all that a guest sends; `null` if that is unknown.
    pub sent_bytes_per_s: Option<u64>,
    /// Traffic to the node from other nodes and from clients, or all that a guest receives; `null` if that is unknown.
    pub received_bytes_per_s: Option<u64>,
}

/// Resources of its host that a VM uses now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UsageView {
    /// Id of the VM.
    pub vm: VmId,
    /// Busy time of its processors within the last minute, in thousandths of all of them; `null` unless it runs.
    pub cpu_permille: Option<u64>,
    /// Memory of its hypervisor; `null` unless it runs.
    pub memory_bytes: Option<u64>,
    /// Space of its own files, without its image, volumes and snapshots.
    pub disk_bytes: u64,
}

impl UsageView {
    /// Describes a VM that does not run.
    pub fn new(vm: VmId, disk_bytes: u64) -> Self {
        Self {
            vm,
            cpu_permille: None,
            memory_bytes: None,
            disk_bytes,
        }
    }
}

//! The records of VMs: their definitions, the settings that policies add, and what their nodes observe.
//!
//! `definition` creates and changes VMs, and `lifecycle` starts, stops and deletes them.
//!
//! Uses `cluster`, `document`.

mod definition;
mod definition_store;
mod effective;
mod guests;
mod lookup;
mod moving;
mod options;
mod policies;
mod record;
mod refusal;
mod run;

pub use definition::{
    Allow, Applies, BackupPolicy, BootDevice, CardDefinition, CardModel, CdDrive,
    ContainerSettings, CpuModel, DefineVm, Definitions, Difference, DiskBus, DiskDefinition,
    FirstBoot, GuestSystem, Hardware, ImageNeeds, LanAddress, Listeners, MacAddress, Mebibytes,
    Network, OnHostShutdown, Outbound, PlacementRules, Policy, PolicySetting, Ports, Publication,
    Retention, Rpo, Schedule, SnapshotPolicy, SystemUuid, VmDefinition, VolumeDefinition,
};
#[allow(deprecated, reason = "released items stay")]
pub use options::VmOptions;
pub use options::{BootMode, CloudInitReport, Firmware, GuestReport, GuestSize, Resize, VmChange};
pub use policies::{Policies, PolicyChange};
#[allow(deprecated, reason = "released items stay")]
pub use record::VmSpec;
pub use record::{
    Desired, GuestHalt, LAZY_BYTES_MIN, Observed, Phase, Placement, Power, Protocol, PublishedPort,
    RestartPolicy, SEED_BYTES_MAX, SSH_KEYS_MAX, Seed, Strategy, Vm, VmName, VmPhase,
};

pub(crate) use definition::{Record, compact_time};
pub(crate) use definition_store::{
    check_definitions, definition_additions, forget_definition, restore_additions,
    restore_definitions,
};
pub(crate) use effective::ScheduleSettings;
pub(crate) use guests::report_guest;
pub(crate) use lookup::{check_revision, is_leaving, vm_not_deleting, vm_placed};
pub(crate) use refusal::VmRefusal;

//! The records of VMs: their definitions, the settings that policies add, and what their nodes observe.
//!
//! `definition` creates and changes VMs, and `lifecycle` starts, stops and deletes them.
//!
//! ```text
//! record.rs             a VM: what its user wants, its placement, and what its node observes
//! definition.rs         all that a user can say about a VM; `definition/` has the properties
//! definition_store.rs   keeps the definitions in the state
//! options.rs            the properties and changes of feature level 2
//! policies.rs           the policies, and which of them gives a setting to a VM
//! effective.rs          the settings from a definition and its policies together
//! lookup.rs             finds the VM of a command
//! run.rs                whether a guest runs, or should run
//! guests.rs             the size of a guest until its restart, and the reports from inside
//! migrating.rs          refuses commands for a VM that is migrating or suspended
//! refusal.rs            the refusals of this topic
//! ```
//!
//! Uses `cluster`, `document`.

mod definition;
mod definition_store;
mod effective;
mod guests;
mod lookup;
mod migrating;
mod options;
mod policies;
mod record;
mod refusal;
mod run;

pub use definition::{
    Allow, Applies, BackupPolicy, BootDevice, CardDefinition, CardModel, CdDrive,
    ContainerSettings, CpuModel, DefineVm, Definitions, Difference, DiskBus, DiskDefinition,
    DomainGrant, DomainName, DomainProtocol, DomainRoute, FirstBoot, GuestSystem, Hardware,
    HealthCheck, Hours, ImageNeeds, LanAddress, Listeners, MacAddress, Mebibytes, Network,
    NetworkShare, OnHostShutdown, Outbound, PlacementRules, Policy, PolicySetting, Ports,
    Publication, Retention, Rpo, Schedule, SnapshotPolicy, SystemUuid, VmDefinition,
    VolumeDefinition,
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

pub(crate) use definition::{HOURS_PATTERN, Record, compact_time};
pub(crate) use definition_store::{
    check_definitions, definition_additions, forget_definition, restore_additions,
    restore_definitions,
};
pub(crate) use effective::ScheduleSettings;
pub(crate) use guests::report_guest;
pub(crate) use lookup::{check_revision, is_leaving, vm_not_deleting, vm_placed};
pub(crate) use refusal::VmRefusal;

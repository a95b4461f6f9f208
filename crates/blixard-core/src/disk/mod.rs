//! The records of all disks on hosts: the own disks of VMs, volumes and replicas. Says where each disk is, to whom it
//! belongs, and which disks are copied together.
//!
//! `volume` and `replica` have the commands about volumes and replicas.
//!
//! Uses `cluster`, `document`, `login`, `point`, `stamp`, `vm`.

mod change;
mod deletion;
mod groups;
mod original;
mod owners;
mod record;
mod refusal;
mod replicas;
mod salvage;
mod volume;

pub use deletion::{Deletion, DiskOwner, OwningVm};
pub use groups::{DiskGroup, DiskStep, GroupDisk};
pub use original::Original;
pub use record::Disk;
pub use volume::{
    Failover, GroupName, Promotion, Replica, Salvage, Storage, StorageEvent, StorageEventKind,
    StorageReport, Volume,
};

pub(crate) use change::{add_disk_of, add_disks_of_placed_vms, report_vm_disk};
pub(crate) use refusal::DiskRefusal;
pub(crate) use replicas::{existing_group, forget_replica, replica_mut};
pub(crate) use volume::Update;

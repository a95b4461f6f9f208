//! The records of all disks on hosts: the own disks of VMs, volumes and replicas. Says where each disk is, to whom it
//! belongs, and which disks are copied together.
//!
//! `volume` and `replica` have the commands about volumes and replicas.
//!
//! ```text
//! record.rs     the record of a VM's own disk
//! change.rs     adds those records, and applies the reports of nodes
//! volume.rs     the records of volumes, replicas, promotions and salvages
//! replicas.rs   adds, changes and drops the records of replicas
//! salvage.rs    the snapshots that a VM has to get back from other nodes
//! deletion.rs   deleted disks whose files nodes still have
//! groups.rs     the disks that are copied together
//! steps.rs      the steps that volumes and replicas give a node
//! original.rs   the place of a disk itself, as opposed to its replicas
//! owners.rs     the owner of a disk, and the folders that the state has a use for
//! refusal.rs    the refusals of this topic
//! ```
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
mod steps;
mod volume;

pub use deletion::{Deletion, DiskOwner, OwningVm};
pub use groups::{DiskGroup, GroupDisk};
pub use original::Original;
pub use record::Disk;
pub use steps::DiskStep;
pub use volume::{
    Failover, GroupName, Promotion, Replica, Salvage, Storage, StorageEvent, StorageEventKind,
    StorageReport, Volume,
};

pub(crate) use change::{add_disk_of, add_disks_of_placed_vms, report_vm_disk};
pub(crate) use refusal::DiskRefusal;
pub(crate) use replicas::{existing_group, forget_replica, replica_mut};
pub(crate) use volume::Update;

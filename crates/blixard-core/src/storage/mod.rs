//! Disks and all their copies: volumes, replicas, snapshots, backups and the trash.

pub(crate) mod attachment;
pub(crate) mod backup_plan;
pub(crate) mod backup_target;
pub(crate) mod disk;
pub(crate) mod disk_groups;
pub(crate) mod disk_owners;
pub(crate) mod disk_version;
pub(crate) mod last_copies;
pub(crate) mod point;
pub(crate) mod pool;
pub(crate) mod relocation;
pub(crate) mod replica_plan;
mod snapshot_plan;
pub(crate) mod space;
pub(crate) mod trash;
pub(crate) mod volume;

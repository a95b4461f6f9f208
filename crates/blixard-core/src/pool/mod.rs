//! Pools: the folders of a host for disks, their condition, and the place of each copy in them.
//!
//! ```text
//! record.rs       pools, the places of copies, and the commands
//! change.rs       applies the commands, and checks the pools that definitions name
//! space.rs        amounts of disk space by pool
//! relocation.rs   the copies that a node has to move to another pool
//! failure.rs      the protected VMs that have to leave a failed pool
//! refusal.rs      the refusals of this topic
//! ```
//!
//! Uses `cluster`, `disk`, `lease`, `point`, `stamp`, `vm`.

mod change;
mod failure;
mod record;
mod refusal;
mod relocation;
mod space;

#[doc(hidden)]
pub use record::POOL_FOLDER_PREFIX;
pub use record::{DiskLocation, Pool, PoolChange, PoolDefinition, PoolStatus, Pools};
#[doc(hidden)]
pub use relocation::{CopyKind, Relocation};

pub(crate) use change::{change_pools, pool_events, reread_stamps_in_pools};
pub(crate) use failure::has_to_leave_pool;
pub(crate) use refusal::PoolRefusal;
pub(crate) use space::Space;

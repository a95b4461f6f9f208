//! Replicas: copies of the disks of a VM or volume on other nodes.
//!
//! ```text
//! copier.rs      keeps a replica on this node up to date
//! idle.rs        asks for all idle replicas at once whether they still have all writes
//! receive.rs     writes one point to a replica
//! lossless/      streams all writes of a VM with an RPO of zero to one replica
//! source.rs      sends points and snapshots of this node's disks
//! receivers.rs   knows how old their replicas are, and reports those that fall behind
//! promote.rs     turns replicas, and entries of the trash, into disks
//! salvage.rs     turns the disks that a failover or migration has left behind into a replica
//! collect.rs     fetches the snapshots that a failover has left on another node
//! discard.rs     gives dropped replicas and stray folders to the trash
//! ```

pub(crate) mod collect;
mod copier;
pub(crate) mod discard;
mod idle;
pub(crate) mod lossless;
pub(crate) mod promote;
mod receive;
mod receivers;
pub(crate) mod salvage;
pub(crate) mod source;

pub(crate) use copier::ReplicaCopier;
pub(crate) use receivers::Receivers;

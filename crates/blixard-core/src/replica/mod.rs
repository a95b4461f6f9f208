//! Replicas: the nodes that keep them, the reports of those nodes, and the checks before a replica becomes a disk.
//!
//! The records are in `disk/volume.rs`. `steps` has the order in which a node updates a replica.
//!
//! ```text
//! plan.rs        chooses the nodes that keep replicas
//! change.rs      applies that choice, and the reports of nodes
//! promotion.rs   the checks before a replica becomes a disk
//! salvage.rs     the files that a failover leaves on the old node
//! refusal.rs     the refusals of this topic
//! ```
//!
//! Uses `cluster`, `container`, `disk`, `host`, `lease`, `placement`, `point`, `pool`, `stamp`, `vm`, `volume`.

mod change;
mod plan;
mod promotion;
mod refusal;
mod salvage;

pub(crate) use change::{check_storage, remove_storage_of, report_storage, set_replicas};
pub(crate) use plan::replica_nodes_among;
pub(crate) use promotion::check_replica_can_take_over;
pub(crate) use refusal::ReplicaRefusal;
pub(crate) use salvage::salvage_snapshots_of_replicas;

//! Replicas: the nodes that keep them, the reports of those nodes, and the checks before a replica becomes a disk.
//!
//! The records are in `disk/volume.rs`. `steps` has the order in which a node updates a replica.

mod change;
mod plan;
mod promotion;
mod salvage;

//! Moves of VMs between nodes that run: migrations, drains and the plan of a rebalance.

pub(crate) mod plan;
pub(crate) mod record;

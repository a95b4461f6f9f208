//! Requests about the past of the cluster: its events and its audit trail.

pub(crate) mod audit;
pub(crate) mod events;

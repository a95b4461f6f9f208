//! Leases, the protection of VMs, and the choice of a replica after the loss of a host.

pub(crate) mod availability;
pub(crate) mod endings;
pub(crate) mod plan;
pub(crate) mod protection;

//! Failovers: which VMs are protected, and from which replica a VM continues after the loss of its host or pool.
//!
//! `lease` has the records, and makes sure that a protected guest never runs twice.
//!
//! Uses `cluster`, `copies`, `disk`, `host`, `lease`, `migration`, `placement`, `point`, `pool`, `replica`, `stamp`,
//! `vm`.

mod automatic;
mod change;
mod endings;
mod eviction;
mod manual;
mod refusal;

pub use automatic::{CopyAge, PlannedFailover, ProtectionGap};
pub use endings::Proposal;
pub use manual::{FailoverPlan, ReplicaAnswer, ReplicaPoint};

pub(crate) use change::{
    availability_event, change_availability, check_availability, check_lease_ended, fail_over,
};
pub(crate) use refusal::FailoverRefusal;

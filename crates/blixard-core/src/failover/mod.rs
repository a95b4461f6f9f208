//! Failovers: which VMs are protected, and from which replica a VM continues after the loss of its host or pool.
//!
//! `lease` has the records, and makes sure that a protected guest never runs twice.
//!
//! ```text
//! automatic.rs   which VMs get protection, and where the VMs of a lost node go
//! gaps.rs        the reasons why a VM with `ha` would not come back by itself
//! eviction.rs    the protected VMs that leave a failed pool
//! manual.rs      chooses the replica for a failover that a user asks for
//! lossless.rs    the record that a replica has every flushed write
//! endings.rs     the protections that a proposed change would end
//! change.rs      applies the commands
//! refusal.rs     the refusals of this topic
//! ```
//!
//! Uses `cluster`, `copies`, `disk`, `host`, `lease`, `migration`, `placement`, `point`, `pool`, `replica`, `stamp`,
//! `vm`.

mod automatic;
mod change;
mod endings;
mod eviction;
mod gaps;
mod lossless;
mod manual;
mod refusal;

pub use automatic::{CopyAge, PlannedFailover};
pub use endings::Proposal;
pub use gaps::ProtectionGap;
pub use manual::{FailoverPlan, ReplicaAnswer, ReplicaPoint};

pub(crate) use change::{
    availability_event, change_availability, check_availability, check_lease_ended, fail_over,
};
pub(crate) use refusal::FailoverRefusal;

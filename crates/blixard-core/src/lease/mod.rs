//! Leases: a protected guest executes only while its node has a lease from the leader.
//!
//! This topic has the records, and the decisions of the leader and of guards. `failover` has the commands.
//!
//! Uses `cluster`, `disk`, `point`, `vm`.

mod enforcer;
mod grantor;
mod protection;
mod record;
mod refusal;

pub use enforcer::{Enforcer, GuardStep};
pub use grantor::{Grantor, LeaderContacts, lease_ms};
pub use protection::GuardRequest;
pub use record::{
    Availability, AvailabilityChange, AvailabilityEvent, AvailabilityEventKind, Lease,
    LeaseRequest, Permit, Protection,
};

pub(crate) use protection::{lease_mut, move_protection, outdated};
pub(crate) use refusal::LeaseRefusal;

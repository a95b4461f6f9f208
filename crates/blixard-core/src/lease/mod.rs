//! Leases: a protected guest executes only while its node has a lease from the leader.
//!
//! This topic has the records, and the decisions of the leader and of guards. `failover` has the commands.
//!
//! ```text
//! record.rs       the records of leases and protections, and their commands
//! protection.rs   finds the protected VMs, and the requests to their guards
//! grantor.rs      the decisions of the leader
//! enforcer.rs     the decisions of a guard
//! refusal.rs      the refusals of this topic
//! ```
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
    LeaseRequest, Permit, Protection, SyncAttempt, SyncRecord,
};

pub(crate) use protection::{
    forget_all_syncs, forget_sync, lease_mut, outdated, transfer_protection,
};
pub(crate) use refusal::LeaseRefusal;

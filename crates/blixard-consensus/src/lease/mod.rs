//! Leases of nodes, and the failover of their VMs.
//!
//! [`blixard_core`] takes the decisions. This module gives it a confirmed term, a current state and the time, and carries
//! the requests. A grant needs one heartbeat of a majority and no write, so a slow disk does not delay it.
//!
//! ```text
//! holder.rs     a node renews its lease, and passes it to its guards
//! grants.rs     the leader answers these requests, fences nodes, and changes holders and lengths
//! failover.rs   the leader fails over the VMs of fenced nodes
//! ```

mod failover;
mod grants;
mod holder;

pub use failover::fail_over_vms;
// The name in release 0.4.0.
#[doc(hidden)]
pub use failover::fail_over_vms as move_vms;
pub(crate) use grants::Grants;
pub use grants::fence_nodes;
pub use holder::{LeaseHost, hold, request};

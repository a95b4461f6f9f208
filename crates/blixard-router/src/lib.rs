//! The router of the guests on one host. It is a process of its own, so guests keep their network while their node
//! restarts.
//!
//! It has a network namespace, in which each guest has a tap and the kernel routes and filters. It reaches the outside
//! through ordinary sockets, and never changes the host's network. The node configures it, and carries packets to other
//! hosts. The router has no capability on the host, and knows nothing of the cluster.
//!
//! ```text
//!   guest ── tap ──┐                       ┌── tun `mesh` ── node ── other hosts
//!                  ├── routes and rules ───┼── tun `out`: first packets of TCP, and ping ──┐
//!   guest ── tap ──┘                       └── transparent sockets ──── sockets of the host ┴── outside
//! ```
//!
//! The items of this crate are for the node and the program `blixard`, and may change in any release.
#![doc(hidden)]

mod advertisements;
mod backends;
pub mod control;
pub mod decoders;
mod destinations;
pub mod devices;
mod dhcp;
mod dns;
mod fragments;
pub mod frames;
mod guests;
mod host_addresses;
pub mod laptop;
mod namespace;
mod outbound;
pub mod packet;
mod published;
mod relay;
mod router;
mod rules;
mod ruleset;
mod server;
mod sockets;

pub use destinations::guest_may_reach;
pub use rules::tap_name;
pub use server::run;

/// Domain of the guests' names.
pub const DOMAIN: &str = "internal";

//! Orders and renews the certificates of domains by ACME (RFC 8555), while this node leads.
//!
//! The topic `domain` of the core decides what is due, and stores each step. No challenge is stored anywhere: each proxy
//! answers any token with the thumbprint of the cluster's account.
//!
//! ```text
//! leader.rs      starts the work that is due, and proposes its results
//! order.rs       takes one order from its beginning to its certificate
//! dns_check.rs   checks that each address of a name leads to a proxy of this cluster
//! account.rs     creates, opens and deactivates accounts
//! transport.rs   carries the requests to a CA
//! ```
//!
//! The items of this crate are for the node, and may change in any release.
#![doc(hidden)]

mod account;
mod dns_check;
mod leader;
mod order;
mod transport;

pub use account::{create_account, deactivate, is_valid};
pub use leader::keep_certificates;

//! The keys of clients, and the rights that their roles and grants add up to.
//!
//! `team` gives and takes the grants that expire or hold for one project.
//!
//! ```text
//! record.rs   grants, and the rights that they add up to
//! roles.rs    finds the grants, the rights and the name of a key
//! change.rs   grants and revokes the permanent roles of clients
//! ```
//!
//! Uses `cluster`.

mod change;
mod record;
mod refusal;
mod roles;

pub use record::{Identity, KeyGrants, Rights, RoleGrant};

pub(crate) use change::{grant_client, revoke_client};
pub(crate) use refusal::AccessRefusal;

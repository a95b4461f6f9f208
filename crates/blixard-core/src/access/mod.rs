//! The keys of clients, and the rights that their roles and grants add up to.
//!
//! `team` gives and takes the grants that expire or hold for one project.
//!
//! Uses `cluster`.

mod change;
mod record;
mod refusal;
mod roles;

pub use record::{Identity, KeyGrants, Rights, RoleGrant};

pub(crate) use change::{grant_client, revoke_client};
pub(crate) use refusal::AccessRefusal;

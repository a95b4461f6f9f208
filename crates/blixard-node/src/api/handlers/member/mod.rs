//! Requests about the members of the cluster: their join tokens, their names and labels, and their removal.

pub(crate) mod label;
pub(crate) mod removal;
pub(crate) mod token;

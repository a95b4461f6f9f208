//! Requests about the transfers of images between nodes.

pub(crate) mod queue;
pub(crate) mod rate_limit;

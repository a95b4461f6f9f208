//! Images, and the nodes that hold their copies.

pub(crate) mod boot;
pub(crate) mod cache;
pub mod chunks;
pub(crate) mod copies;
pub(crate) mod prefetch;
pub(crate) mod record;

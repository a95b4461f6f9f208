//! VMs: their definitions, their records, and their placement.

pub(crate) mod definition;
pub(crate) mod definition_store;
mod effective;
pub(crate) mod fit;
mod missing;
pub(crate) mod options;
pub(crate) mod policies;
pub(crate) mod record;
pub(crate) mod schedule;

//! Operations: work of the cluster that takes time.

pub(crate) mod plan;
pub(crate) mod record;

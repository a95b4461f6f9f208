//! Requests about failovers.

pub(crate) mod protection;
pub(crate) mod what_if;

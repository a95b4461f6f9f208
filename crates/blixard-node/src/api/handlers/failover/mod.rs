//! Requests about failovers: those that a user begins, and forecasts of the automatic ones.

pub(crate) mod manual;
pub(crate) mod protection;
pub(crate) mod what_if;

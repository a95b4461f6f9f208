//! Forms and names of earlier releases.

mod definition;
mod refusals;
mod renamed;
pub(crate) mod sentences;

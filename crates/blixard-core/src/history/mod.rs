//! Turns each command into events and an entry of the audit trail.
//!
//! `event` has the records.

mod audit;
mod events;
mod notes;

pub use notes::SILENT_AFTER_MS;

pub(crate) use audit::{audit_entry, keep_entry};
pub(crate) use events::{events_of, note, record_events};

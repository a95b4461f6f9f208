//! Turns each command into events and an entry of the audit trail.
//!
//! `event` has the records.
//!
//! ```text
//! events.rs   the events of each command, and the effects of notes
//! audit.rs    the audit entry of each command
//! notes.rs    the notes that the leader proposes for what no command shows
//! ```
//!
//! Uses `access`, `cluster`, `container`, `copies`, `definition`, `disk`, `failover`, `image`, `lifecycle`,
//! `migration`, `operation`, `point`, `pool`, `replica`, `team`, `trash`, `vm`.

mod audit;
mod events;
mod notes;

pub use notes::SILENT_AFTER_MS;

pub(crate) use audit::{audit_entry, keep_entry};
pub(crate) use events::{events_of, note, record_events};

//! The records of what has happened: events, and the audit trail.
//!
//! Each enum here has a variant for every topic, as [`Change`](crate::Change) has. `history` makes the records.

mod audit;
mod note;
mod record;
mod text;

pub use audit::{AUDIT_MAX, Audit, AuditEntry, AuditOperation, DataAccess};
pub use note::Note;
pub use record::{Event, EventKind, History, VmRequest};

pub(crate) use audit::OBJECT_CHARS_MAX;

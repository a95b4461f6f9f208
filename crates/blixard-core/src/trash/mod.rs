//! The trash: deletions that skip it, and restores from it.
//!
//! `disk/deletion.rs` describes a deleted disk until its nodes have moved the files.
//!
//! ```text
//! record.rs   the commands
//! change.rs   applies deletions and restores
//! newest.rs   checks that an entry does not replace a newer replica
//! ```
//!
//! Uses `cluster`, `copies`, `definition`, `disk`, `failover`, `lease`, `lifecycle`, `migration`, `placement`, `point`,
//! `pool`, `project`, `replica`, `stamp`, `vm`, `volume`.

mod change;
mod newest;
mod record;
mod refusal;

pub use record::{Restoration, TrashChange};

pub(crate) use change::{change_trash, trash_events, trash_operation};
pub(crate) use refusal::TrashRefusal;

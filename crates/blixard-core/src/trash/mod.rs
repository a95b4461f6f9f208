//! The trash: deletions that skip it, and restores from it.
//!
//! `disk/deletion.rs` describes a deleted disk until its nodes have moved the files.

mod change;
mod record;

pub use record::{Deletion, DiskOwner, OwningVm, Restoration, TrashChange};

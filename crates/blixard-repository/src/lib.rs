//! Stores points of VMs, for snapshots and for backups. All calls block.
//!
//! A repository is a folder or a path in an S3 bucket. `docs/internals/backups.md` specifies its format:
//!
//! ```text
//! repository.json                  format, and a check of the key; only in a target
//! points/OWNER/ID.json             manifest of a point, written last
//! points/OWNER/ID.list             its files, each as a list of chunks
//! chunks/OWNER/HASH                content of at most 1 MiB
//! damaged/OWNER/HASH               mark of a chunk that has to be written again
//! ```
//!
//! An owner is one VM in one cluster. Owners share nothing, so they need no locks between them. The caller must make
//! sure that only one call at a time writes or deletes the points of an owner. This crate does not decide when to make
//! or delete a point.

mod bucket;
mod chunk_list;
mod codec;
mod compression;
mod copy;
#[doc(hidden)]
pub mod decoders;
mod folder;
mod manifest;
mod open_point;
mod pacing;
mod progress;
mod read;
mod storage;
mod store;
pub mod stream;
mod target;
#[cfg(test)]
mod tests;
mod workers;
mod write;

use std::fmt::Display;
use std::io;

pub use codec::{key_in, new_key_file};
#[doc(hidden)]
pub use compression::is_incompressible;
pub use copy::{Fetch, Object};
pub use manifest::{ImageFile, PointManifest, Subject};
pub use open_point::{OpenPoint, PointFile};
pub use pacing::{Direction, Pacing};
pub use progress::Progress;
pub use store::VmStore;
pub use target::{Entry, Repository, Selection};
pub use write::Sink;

/// Returns a function that puts the failed operation before an error, and keeps its kind.
fn context(operation: impl Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{operation}: {error}"))
}

/// Returns the error for stored content that is wrong.
fn damaged(text: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_string())
}

/// Returns true if an object is missing or wrong, and false if it could not be read for now.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::InvalidData
    )
}

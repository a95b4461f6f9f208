//! Protects deletions against older values from members that do not know of them yet.
//!
//! When a member sends an older value, iroh-docs (0.101) replaces its author's deletion with it. A deleted key, a
//! stopped ticket or a document that was left would then be back until the next comparison. So this module remembers
//! deletions when they are read, and checks the result of every read against them.

use std::collections::BTreeMap;

use iroh_blobs::Hash;
use iroh_docs::{NamespaceId, RecordIdentifier, SignedEntry};

/// Limit on remembered deletions, some 300 bytes each. Beyond it, older values may bring a key back until the next
/// comparison.
const REMEMBERED_MAX: usize = 10_000;

/// Newest deletion of each key and author.
#[derive(Default)]
pub(super) struct Deletions(BTreeMap<RecordIdentifier, SignedEntry>);

impl Deletions {
    /// Takes entries that were just read from the store. Remembers the deletions among them, and replaces each value
    /// that is older than a remembered deletion with that deletion. Returns the deletions that it has put back: the
    /// caller must store them again.
    pub(super) fn restore(&mut self, entries: &mut [SignedEntry]) -> Vec<SignedEntry> {
        let mut undone = Vec::new();
        for entry in entries {
            let id = entry.entry().id().clone();
            match self.0.get(&id) {
                Some(deletion) if deletion.timestamp() > entry.timestamp() => {
                    *entry = deletion.clone();
                    undone.push(deletion.clone());
                }
                _ if entry.content_hash() == Hash::EMPTY => {
                    self.0.insert(id, entry.clone());
                    if self.0.len() > REMEMBERED_MAX {
                        self.0.pop_first();
                    }
                }
                // The key was written again after its deletion.
                Some(_) => drop(self.0.remove(&id)),
                None => {}
            }
        }
        undone
    }

    /// Forgets the deletions of a document that are dated ahead. Otherwise they would replace the entries that are
    /// written with a right date.
    pub(super) fn forget(&mut self, space: NamespaceId, is_ahead: impl Fn(u64) -> bool) {
        self.0.retain(|_, deletion| {
            deletion.entry().namespace() != space || !is_ahead(deletion.timestamp())
        });
    }
}

//! Maps documents and keys to the identifiers of the iroh-docs store.

use blixard_core::{BlobHash, DocumentKey, DocumentName, DocumentsSecret, EndpointId, UnixMs};
use iroh_blobs::Hash;
use iroh_docs::{NamespaceId, NamespaceSecret, SignedEntry};

use super::VALUE_BYTES_MAX;

/// Last byte of every key in the store. There, an entry removes all older ones of its author whose keys begin with its
/// own key. Without this byte, setting `app` would remove `app.conf`.
const KEY_END: u8 = 0;
/// Microseconds (the unit of the store) in a millisecond (the unit of Blixard).
pub(super) const US_IN_MS: u64 = 1000;

/// A document in the store.
#[derive(Clone)]
pub(super) struct Space {
    /// Public key, which identifies the document and verifies its entries.
    pub(super) id: NamespaceId,
    /// Secret key, which signs its entries. `None` when this node can only read the document.
    pub(super) secret: Option<NamespaceSecret>,
}

impl Space {
    /// Returns the index, the document that lists all others.
    pub(super) fn index(secret: &DocumentsSecret) -> Self {
        Self::derived("blixard index of documents 1", secret, "")
    }

    /// Returns the sharing state, the document that records which documents are shared with other clusters or joined.
    pub(super) fn sharing_state(secret: &DocumentsSecret) -> Self {
        Self::derived("blixard ledger of documents 1", secret, "")
    }

    /// Returns the document of a name. It is the same at every member, even if the members cannot reach each other.
    pub(super) fn named(secret: &DocumentsSecret, name: &DocumentName) -> Self {
        Self::derived("blixard document 1", secret, name.as_str())
    }

    fn derived(context: &str, secret: &DocumentsSecret, name: &str) -> Self {
        let material = [&secret.0[..], name.as_bytes()].concat();
        Self::written_with(NamespaceSecret::from_bytes(&blake3::derive_key(
            context, &material,
        )))
    }

    /// Returns the document that belongs to a secret key.
    pub(super) fn written_with(secret: NamespaceSecret) -> Self {
        Self {
            id: secret.id(),
            secret: Some(secret),
        }
    }
}

/// Encodes a key for the store.
pub(crate) fn stored_key(key: &str) -> Vec<u8> {
    [key.as_bytes(), &[KEY_END]].concat()
}

/// Decodes a key of the store. Another member may have written any bytes, so this returns `None` for an invalid key.
pub(crate) fn read_stored_key(stored: &[u8]) -> Option<DocumentKey> {
    let (end, key) = stored.split_last()?;
    if *end != KEY_END {
        return None;
    }
    std::str::from_utf8(key).ok()?.parse().ok()
}

/// Last entry of one author under a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: DocumentKey,
    /// Node that wrote the entry.
    pub author: EndpointId,
    /// Hash of the value.
    pub hash: BlobHash,
    /// Length of the value in bytes. 0 for a deletion.
    pub bytes: u64,
    /// Time of the entry in microseconds, by the author's clock. The later of two entries wins.
    pub(super) stamp_us: u64,
}

impl Entry {
    /// Decodes an entry of the store. Returns `None` when this version of Blixard would not have written it.
    pub(super) fn read(entry: &SignedEntry) -> Option<Self> {
        let key = read_stored_key(entry.key())?;
        let read = Self {
            key,
            author: EndpointId(*entry.author_bytes().as_bytes()),
            hash: BlobHash(*entry.content_hash().as_bytes()),
            bytes: entry.content_len(),
            stamp_us: entry.timestamp(),
        };
        let is_empty = entry.content_hash() == Hash::EMPTY;
        if read.bytes > VALUE_BYTES_MAX || is_empty != read.is_deleted() {
            return None;
        }
        Some(read)
    }

    /// Returns true when the entry is a deletion.
    pub fn is_deleted(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the time of writing by the author's clock. If the entry replaced one that was dated ahead, the result is
    /// just after that entry's time instead.
    pub fn written_at(&self) -> UnixMs {
        UnixMs(self.stamp_us / US_IN_MS)
    }

    /// Returns the sort key of a key's entries, which is the same at every member: the time, then the author.
    fn order(&self) -> (u64, EndpointId) {
        (self.stamp_us, self.author)
    }
}

/// Returns the time for a new entry, which is later than that of the previous one. Returns `None` when the time would
/// be so far ahead that other members refuse the entry.
pub(super) fn next_stamp(now: UnixMs, before: Option<&Entry>, ahead_us_max: u64) -> Option<u64> {
    let now_us = now.0.saturating_mul(US_IN_MS);
    let stamp = match before {
        Some(before) => now_us.max(before.stamp_us.saturating_add(1)),
        None => now_us,
    };
    if stamp > now_us.saturating_add(ahead_us_max) {
        return None;
    }
    Some(stamp)
}

/// Groups entries by key, sorted by key. The current entry of each key comes first in its group.
pub(super) fn by_key(mut entries: Vec<Entry>) -> Vec<Vec<Entry>> {
    entries.sort_by(|a, b| a.key.cmp(&b.key).then_with(|| b.order().cmp(&a.order())));
    let mut grouped: Vec<Vec<Entry>> = Vec::new();
    for entry in entries {
        match grouped.last_mut() {
            Some(group) if group[0].key == entry.key => group.push(entry),
            _ => grouped.push(vec![entry]),
        }
    }
    grouped
}

/// Returns the current entry of each key, deletions included.
pub(super) fn latest(entries: Vec<Entry>) -> impl Iterator<Item = Entry> {
    by_key(entries)
        .into_iter()
        .filter_map(|group| group.into_iter().next())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn entry(key: &str, author: u8, stamp_us: u64) -> Entry {
        let hash = BlobHash([author; 32]);
        let author = EndpointId([author; 32]);
        Entry {
            key: key.parse().unwrap(),
            author,
            hash,
            bytes: 1,
            stamp_us,
        }
    }

    #[test]
    fn the_last_write_wins_in_any_order_of_arrival() {
        let all = [
            entry("a", 1, 5),
            entry("a", 2, 7),
            entry("a", 3, 7),
            entry("ab", 1, 1),
        ];
        for turn in 0..all.len() {
            let mut turned = all.to_vec();
            turned.rotate_left(turn);
            let latest: Vec<_> = latest(turned)
                .map(|entry| (entry.key.to_string(), entry.author.0[0]))
                .collect();
            assert_eq!(latest, [("a".to_owned(), 3), ("ab".to_owned(), 1)]);
        }
    }

    #[test]
    fn a_later_write_gets_a_later_time_even_if_its_clock_is_behind() {
        let before = entry("a", 1, 9_000_000);
        assert_eq!(
            next_stamp(UnixMs(1_000), None, 600_000_000),
            Some(1_000_000)
        );
        assert_eq!(
            next_stamp(UnixMs(1_000), Some(&before), 600_000_000),
            Some(9_000_001)
        );
        assert_eq!(
            next_stamp(UnixMs(10_000), Some(&before), 600_000_000),
            Some(10_000_000)
        );
        assert_eq!(
            next_stamp(UnixMs(1_000), Some(&before), 1_000_000),
            None,
            "other members would refuse it"
        );
        assert_eq!(
            next_stamp(UnixMs(u64::MAX), Some(&entry("a", 1, u64::MAX)), 1),
            Some(u64::MAX)
        );
    }

    #[test]
    fn no_stored_key_is_a_prefix_of_another() {
        for (one, other) in [("app", "app.conf"), ("a", "a/b"), ("x", "x1")] {
            assert!(!stored_key(other).starts_with(&stored_key(one)));
            assert_eq!(read_stored_key(&stored_key(one)).unwrap().as_str(), one);
        }
        for stored in [&b""[..], b"a", b"\0", b"a\0\0", b"../a\0", b"\xff\0"] {
            assert_eq!(read_stored_key(stored), None);
        }
    }

    #[test]
    fn document_ids_depend_on_the_name_and_the_secret_of_the_cluster() {
        let secret = DocumentsSecret([1; 32]);
        let other = DocumentsSecret([2; 32]);
        let name = DocumentName::config();
        assert_eq!(
            Space::named(&secret, &name).id,
            Space::named(&secret, &name).id
        );
        assert_ne!(
            Space::named(&secret, &name).id,
            Space::named(&other, &name).id
        );
        assert_ne!(
            Space::named(&secret, &name).id,
            Space::named(&secret, &"configs".parse().unwrap()).id
        );
        assert_ne!(Space::index(&secret).id, Space::index(&other).id);
    }
}

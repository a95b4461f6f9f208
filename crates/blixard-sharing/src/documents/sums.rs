//! Compact summary of a document's entries. Entries fall into buckets by hash, and a bucket with equal checksums at two
//! nodes has the same entries at both.

use iroh_docs::SignedEntry;

/// Number of buckets. In a document with as many keys as allowed, one changed key makes a node send one bucket, some 40
/// KB.
pub(super) const BUCKETS: usize = 128;
/// Bytes of a bucket's checksum: enough to make an accidental match unlikely.
pub(super) const SUM_BYTES: usize = 8;

/// Checksums of all buckets, one after the other.
pub(super) type Sums = Vec<u8>;

/// Returns the bucket of an entry, which depends on its author and key.
pub(super) fn bucket(entry: &SignedEntry) -> usize {
    usize::from(blake3::hash(entry.entry().id().as_ref()).as_bytes()[0]) % BUCKETS
}

/// Returns the checksums of entries. The entries must be sorted by key and author, so that all nodes get the same
/// result.
pub(super) fn sums(entries: &[SignedEntry]) -> Sums {
    let mut buckets = vec![blake3::Hasher::new(); BUCKETS];
    for entry in entries {
        // Covers all that is signed, with the time and the value's hash. The encoding is unambiguous: all fields but
        // the key have a fixed length, and the total length comes first.
        let signed = entry.entry().to_vec();
        buckets[bucket(entry)]
            .update(&(signed.len() as u64).to_le_bytes())
            .update(&signed);
    }
    buckets
        .iter()
        .flat_map(|sum| sum.finalize().as_bytes()[..SUM_BYTES].to_vec())
        .collect()
}

/// Compares the checksum of one bucket at two nodes. A list that is too short for the bucket equals nothing.
pub(super) fn is_equal(bucket: usize, one: &Sums, other: &Sums) -> bool {
    let one = one.as_chunks::<SUM_BYTES>().0.get(bucket);
    let other = other.as_chunks::<SUM_BYTES>().0.get(bucket);
    one.is_some() && one == other
}

/// Returns one hash over all checksums.
pub(super) fn whole(sums: &Sums) -> [u8; 32] {
    *blake3::hash(sums).as_bytes()
}

#[cfg(test)]
mod tests {
    use blixard_core::DocumentsSecret;
    use iroh_blobs::Hash;
    use iroh_docs::{Author, Record};

    use super::super::stored::{Space, stored_key};
    use super::*;

    fn entry(author: u8, key: &str, stamp: u64, value: &[u8]) -> SignedEntry {
        let space = Space::index(&DocumentsSecret([1; 32]));
        let secret = space.secret.expect("it was derived");
        let record = Record::new(Hash::new(value), value.len() as u64, stamp);
        SignedEntry::from_parts(
            &secret,
            &Author::from_bytes(&[author; 32]),
            stored_key(key),
            record,
        )
    }

    #[test]
    fn a_changed_entry_changes_only_its_bucket() {
        let before = [
            entry(1, "a", 5, b"x"),
            entry(1, "b", 5, b"x"),
            entry(2, "b", 5, b"x"),
        ];
        let known = sums(&before);
        assert_eq!(known.len(), BUCKETS * SUM_BYTES);
        let changes = [
            entry(1, "b", 6, b"x"),
            entry(1, "b", 5, b"y"),
            entry(1, "b", 5, b"xx"),
        ];
        for changed in changes {
            let after = sums(&[before[0].clone(), changed.clone(), before[2].clone()]);
            let differ: Vec<usize> = (0..BUCKETS)
                .filter(|bucket| !is_equal(*bucket, &known, &after))
                .collect();
            assert_eq!(differ, [bucket(&changed)]);
            assert_ne!(whole(&known), whole(&after));
        }
        assert_eq!(sums(&before), known);
        assert!(
            !is_equal(0, &Vec::new(), &Vec::new()),
            "a list that is too short equals nothing"
        );
    }
}

//! Hash tree of a blob: the positions of its nodes, and their hashes for given bytes.
//!
//! The leaves are groups of 16 KiB. The store keeps a pair of hashes for each node above the leaves. Content is written
//! to the store as such pairs and groups.

use bao_tree::blake3::hazmat::{
    HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};
use bao_tree::io::{BaoContentItem, Leaf, Parent};
use bao_tree::{BaoTree, BlockSize, ChunkNum, ChunkRangesRef, TreeNode, blake3};
use bytes::Bytes;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};

/// Length of a group, the unit of verification.
pub(super) const GROUP_BYTES: u64 = 16 << 10;
/// Binary logarithm of the number of 1 KiB chunks in a group.
pub(super) const GROUP_CHUNKS_LOG: u8 = 4;
/// Length of a group, as bao-tree expects it.
pub(super) const GROUP: BlockSize = BlockSize::from_chunk_log(GROUP_CHUNKS_LOG);
/// Length of a pair of hashes.
pub(super) const PAIR_BYTES: usize = 64;

/// Hash of a node.
pub(super) type Digest = [u8; 32];

/// Node of a blob's tree, with everything below it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Subtree {
    /// First byte of the blob that the node covers.
    pub(super) start: u64,
    pub(super) end: u64,
    blob_bytes: u64,
    /// Number of the node in the store's tree. Has no meaning for a leaf.
    node: TreeNode,
}

impl Subtree {
    /// Root of the tree for a blob of this length.
    pub(super) fn whole(blob_bytes: u64) -> Self {
        Self {
            start: 0,
            end: blob_bytes,
            blob_bytes,
            node: BaoTree::new(blob_bytes, GROUP).root(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end - self.start
    }

    pub(super) fn ranges(&self) -> ChunkRanges {
        ChunkRanges::bytes(self.start..self.end)
    }

    /// Children of the node, or `None` for a leaf.
    pub(super) fn children(&self) -> Option<(Self, Self)> {
        if self.bytes() <= GROUP_BYTES {
            return None;
        }
        let middle = self.start + left_subtree_len(self.bytes());
        let left = Self {
            end: middle,
            node: self.node.left_child().unwrap_or(self.node),
            ..*self
        };
        // Nodes are numbered as if the blob's length were a power of two. Those that begin after its end are left out.
        let mut node = self.node.right_child();
        while let Some(beyond) = node.filter(|node| node.mid().to_bytes() >= self.blob_bytes) {
            node = beyond.left_child();
        }
        Some((
            left,
            Self {
                start: middle,
                node: node.unwrap_or(self.node),
                ..*self
            },
        ))
    }

    /// Offset of the node's pair of hashes in the store's tree file.
    pub(super) fn pair_offset(&self) -> Option<u64> {
        let pairs = BaoTree::new(self.blob_bytes, GROUP).pre_order_offset(self.node)?;
        Some(pairs * PAIR_BYTES as u64)
    }

    /// Hash of this node for these hashes of its children.
    pub(super) fn merge(&self, left: &Digest, right: &Digest) -> Digest {
        if self.is_root() {
            *merge_subtrees_root(left, right, Mode::Hash).as_bytes()
        } else {
            merge_subtrees_non_root(left, right, Mode::Hash)
        }
    }

    /// Pair of hashes of the node's children, as an item for the store.
    pub(super) fn pair(&self, left: Digest, right: Digest) -> BaoContentItem {
        Parent {
            node: self.node,
            pair: (left.into(), right.into()),
        }
        .into()
    }

    /// Hash of this node for these bytes below it.
    pub(super) fn digest(&self, bytes: &[u8]) -> Digest {
        if self.is_root() {
            return *blake3::hash(bytes).as_bytes();
        }
        inner_digest(self.start, bytes)
    }

    /// Adds the items for the store for these bytes below the node, and returns the node's hash.
    pub(super) fn encode(&self, bytes: &Bytes, items: &mut Vec<BaoContentItem>) -> Digest {
        let Some((left, right)) = self.children() else {
            items.push(
                Leaf {
                    offset: self.start,
                    data: bytes.clone(),
                }
                .into(),
            );
            return self.digest(bytes);
        };
        let place = items.len();
        items.push(self.pair([0; 32], [0; 32]));
        let middle =
            usize::try_from(left.bytes()).expect("content in memory has a length of type usize");
        let pair = [
            left.encode(&bytes.slice(..middle), items),
            right.encode(&bytes.slice(middle..), items),
        ];
        items[place] = self.pair(pair[0], pair[1]);
        self.merge(&pair[0], &pair[1])
    }

    pub(super) fn is_root(&self) -> bool {
        self.bytes() == self.blob_bytes
    }
}

/// Hash of a node other than the root, for its bytes and their offset in the blob.
pub(super) fn inner_digest(start: u64, bytes: &[u8]) -> Digest {
    blake3::Hasher::new()
        .set_input_offset(start)
        .update(bytes)
        .finalize_non_root()
}

/// Ranges without the groups that they cover only in part. Only whole groups can be read or served. Content of an
/// incomplete group was proven when it arrived, and cannot be proven again until the rest has arrived.
pub(super) fn whole_groups(ranges: &ChunkRanges, blob_bytes: u64) -> ChunkRanges {
    // A boundary within a group means that the group is incomplete. There are few such boundaries, and many ranges.
    let within = ranges.boundaries().iter().map(|edge| edge.to_bytes());
    let within = within.filter(|edge| *edge < blob_bytes && !edge.is_multiple_of(GROUP_BYTES));
    let broken: Vec<_> = within
        .map(|edge| edge / GROUP_BYTES * GROUP_BYTES..edge.next_multiple_of(GROUP_BYTES))
        .collect();
    ranges - &union(&broken)
}

/// Groups of a blob of this length that contain any of these ranges.
pub(super) fn touched_groups(ranges: &ChunkRanges, blob_bytes: u64) -> ChunkRanges {
    let outer = spans(ranges, blob_bytes).map(|span| {
        span.start / GROUP_BYTES * GROUP_BYTES
            ..span.end.next_multiple_of(GROUP_BYTES).min(blob_bytes)
    });
    union(&outer.collect::<Vec<_>>())
}

/// Part of some ranges that lies in one range, given in bytes. The number of ranges elsewhere hardly affects the cost.
pub(super) fn inside(ranges: &ChunkRangesRef, bytes: std::ops::Range<u64>) -> ChunkRanges {
    let first = ChunkNum::full_chunks(bytes.start);
    let end = ChunkNum::chunks(bytes.end);
    ranges
        .split(first)
        .1
        .split(end)
        .0
        .intersection(&ChunkRanges::from(first..end))
}

/// Ranges of a blob of this length one by one, in bytes.
pub(super) fn spans(
    ranges: &ChunkRanges,
    blob_bytes: u64,
) -> impl Iterator<Item = std::ops::Range<u64>> + '_ {
    let spans = ranges.boundaries().chunks(2).map(move |edges| {
        let end = match edges.get(1) {
            Some(end) => end.to_bytes().min(blob_bytes),
            None => blob_bytes,
        };
        edges[0].to_bytes()..end
    });
    spans.filter(|span| span.start < span.end)
}

/// Union of ranges of bytes, extended to whole chunks.
pub(super) fn union(ranges: &[std::ops::Range<u64>]) -> ChunkRanges {
    match ranges {
        [] => ChunkRanges::empty(),
        [one] => ChunkRanges::from(ChunkNum::full_chunks(one.start)..ChunkNum::chunks(one.end)),
        many => {
            // Merge by halves: adding the ranges one by one would copy the result each time.
            let (one, other) = many.split_at(many.len() / 2);
            union(one) | union(other)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lengths around every boundary that a tree has.
    const LENGTHS: [usize; 14] = [
        1,
        1024,
        16384,
        16385,
        24000,
        32768,
        32769,
        40961,
        49152,
        65536,
        65537,
        98305,
        1 << 20,
        (1 << 20) + 70_000,
    ];

    #[test]
    fn groups_are_whole_or_touched() {
        const KIB: u64 = 1 << 10;
        let ranges = |spans: &[std::ops::Range<u64>]| {
            union(
                &spans
                    .iter()
                    .map(|span| span.start * KIB..span.end * KIB)
                    .collect::<Vec<_>>(),
            )
        };
        let blob_bytes = 100 * KIB - 7;
        let some = ranges(&[4..8, 12..48, 52..56, 80..100]);
        assert_eq!(
            whole_groups(&some, blob_bytes),
            ranges(&[16..48, 80..100]),
            "the short last group is complete"
        );
        assert_eq!(touched_groups(&some, blob_bytes), ranges(&[0..64, 80..100]));
        assert_eq!(
            whole_groups(&ChunkRanges::all(), blob_bytes),
            ChunkRanges::all()
        );
        assert_eq!(
            touched_groups(&ChunkRanges::all(), blob_bytes),
            ranges(&[0..50, 50..100])
        );
        assert!(whole_groups(&ranges(&[1..8, 8..15]), blob_bytes).is_empty());
    }

    #[test]
    fn inside_equals_the_intersection() {
        let some = union(
            &(0..50)
                .map(|at| at * 5000 / 1024 * 1024..at * 5000 / 1024 * 1024 + 2048)
                .collect::<Vec<_>>(),
        );
        for start in (0..260_000).step_by(1024) {
            for bytes in [0, 1024, 3072, 40_000] {
                let range = start..start + bytes;
                assert_eq!(
                    inside(&some, range.clone()),
                    &some & &ChunkRanges::bytes(range.clone()),
                    "{range:?}"
                );
                assert_eq!(
                    inside(&ChunkRanges::all(), range.clone()),
                    ChunkRanges::bytes(range)
                );
            }
        }
    }

    #[test]
    fn encoding_gives_the_hashes_of_the_blob_and_its_nodes() {
        for length in LENGTHS {
            let content: Bytes = (0..length)
                .map(|at| (at * 7 / 3) as u8)
                .collect::<Vec<_>>()
                .into();
            let whole = Subtree::whole(length as u64);
            let mut items = Vec::new();
            assert_eq!(
                whole.encode(&content, &mut items),
                *blake3::hash(&content).as_bytes(),
                "{length}"
            );
            let pairs = items
                .iter()
                .filter(|item| matches!(item, BaoContentItem::Parent(_)))
                .count();
            assert_eq!(pairs, length.div_ceil(GROUP_BYTES as usize) - 1, "{length}");
            let mut nodes = vec![whole];
            let mut offsets = Vec::new();
            while let Some(node) = nodes.pop() {
                let bytes = content.slice(node.start as usize..node.end as usize);
                assert_eq!(
                    node.encode(&bytes, &mut Vec::new()),
                    node.digest(&bytes),
                    "{length}: {node:?}"
                );
                if let Some((left, right)) = node.children() {
                    offsets.push(node.pair_offset().expect("a node above leaves has a pair"));
                    nodes.extend([right, left]);
                }
            }
            // Each node comes before those below it, and the left side first. This is also the order of the file.
            let in_order: Vec<u64> = (0..pairs as u64)
                .map(|pair| pair * PAIR_BYTES as u64)
                .collect();
            assert_eq!(offsets, in_order, "{length}");
        }
    }
}

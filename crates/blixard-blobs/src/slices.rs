//! Splits an assignment into requests that are as short as a rate limit requires.

use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};

use super::plan::Assignment;
use super::tree::{GROUP_BYTES, spans};

impl Assignment {
    /// Removes the beginning of the assignment and returns it: at most `bytes_max` bytes, but at least one group.
    /// Returns `None` when nothing is left.
    pub(super) fn take_slice(&mut self, bytes_max: Option<u64>) -> Option<Self> {
        let first = self.ranges.boundaries().first()?.to_bytes();
        let end = match self.offset_after(bytes_max.unwrap_or(u64::MAX)) {
            // Keep the missing blocks of a group together.
            Some(cut) => {
                let groups = (cut / GROUP_BYTES).max(first / GROUP_BYTES + 1);
                groups.saturating_mul(GROUP_BYTES)
            }
            None => self.blob_bytes,
        };

        let mut slice = self.clone();
        if end < self.blob_bytes {
            slice.ranges = &self.ranges & &ChunkRanges::bytes(first..end);
        }
        self.ranges = &self.ranges - &slice.ranges;
        Some(slice)
    }

    /// Returns the offset in the blob at which the ranges exceed a number of bytes, if they do.
    fn offset_after(&self, mut bytes: u64) -> Option<u64> {
        for span in spans(&self.ranges, self.blob_bytes) {
            let span_bytes = span.end - span.start;
            if span_bytes > bytes {
                return Some(span.start + bytes);
            }
            bytes -= span_bytes;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::BlobHash;
    use iroh_blobs::protocol::GetRequest;

    use super::super::plan::Urgency;
    use super::super::tree::union;
    use super::*;

    #[test]
    fn slices_respect_the_limit_and_cover_the_assignment() {
        const KIB: u64 = 1024;
        let missing =
            ChunkRanges::bytes(32 * KIB..96 * KIB) | ChunkRanges::bytes(160 * KIB..300 * KIB + 7);
        let all = Assignment {
            number: 1,
            hash: BlobHash([1; 32]),
            blob_bytes: 300 * KIB + 7,
            ranges: missing,
            why: Urgency::Rest,
        };
        let cut = |bytes_max| {
            let mut rest = all.clone();
            std::iter::from_fn(|| rest.take_slice(bytes_max)).collect::<Vec<_>>()
        };
        assert_eq!(cut(None), std::slice::from_ref(&all));
        assert_eq!(cut(Some(1 << 30)), std::slice::from_ref(&all));
        let slices = cut(Some(64 * KIB));
        assert_eq!(
            slices.iter().map(Assignment::bytes).collect::<Vec<_>>(),
            [64 * KIB, 64 * KIB, 64 * KIB, 12 * KIB + 7]
        );
        let scattered = (0..20).map(|at| at * 40 * KIB..at * 40 * KIB + 4 * KIB);
        let mut rest = Assignment {
            ranges: union(&scattered.collect::<Vec<_>>()),
            blob_bytes: 800 * KIB,
            ..all.clone()
        };
        let lengths: Vec<u64> = std::iter::from_fn(|| rest.take_slice(Some(32 * KIB)))
            .map(|slice| slice.bytes())
            .collect();
        assert_eq!(
            lengths,
            [32 * KIB, 32 * KIB, 16 * KIB],
            "present content counts towards the limit"
        );
        let mut rest = Assignment {
            ranges: ChunkRanges::bytes(4 * KIB..40 * KIB),
            ..all.clone()
        };
        let lengths: Vec<u64> = std::iter::from_fn(|| rest.take_slice(Some(KIB)))
            .map(|slice| slice.bytes())
            .collect();
        assert_eq!(lengths, [12 * KIB, 16 * KIB, 8 * KIB], "a group is split");
        let whole = slices.iter().fold(ChunkRanges::empty(), |whole, slice| {
            whole | slice.ranges.clone()
        });
        assert_eq!(whole, all.ranges);
        let bare = |slice: &Assignment| {
            GetRequest::blob_ranges(slice.request().hash, slice.ranges.clone())
        };
        let proofs = slices.iter().filter(|slice| slice.request() != bare(slice));
        assert_eq!(
            proofs.count(),
            1,
            "only the last slice must prove the length"
        );
    }
}

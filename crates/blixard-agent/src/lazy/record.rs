//! Records which ranges of its disk a guest reads while it boots.
//!
//! The end of a boot is not visible to the node. A boot counts as over when nothing new has been read for a while, when
//! it has lasted long, or when more was read than a record may hold. Reads close to each other become one range,
//! because guests tend to read nearby, and because each range makes requests longer.

use std::ops::Range;

use blixard_core::limits::{BOOT_BYTES_MAX, BOOT_RANGES_MAX};
use blixard_core::{BootRecord, ByteRange};

/// Ranges begin and end where groups that are verified together do: nothing shorter is fetched for a read.
const STEP_BYTES: u64 = 16 << 10;
/// Longest gap between two ranges that become one. On a slow link, it takes about as long as a round trip.
const GAP_BYTES: u64 = 64 << 10;
/// Longest gap that is closed when there are as many ranges as a record may have. Ranges that are further apart are
/// left out.
const GAP_BYTES_MAX: u64 = 1 << 20;
/// Time without a new read after which the boot is over, in milliseconds. Longer than a kernel takes to start on a busy
/// host without hardware virtualization, between the boot loader's last read and the kernel's first.
const QUIET_MS: u64 = 20_000;
/// Longest boot, in milliseconds from its first read. All later reads are normal work of the guest.
const BOOT_MS_MAX: u64 = 5 * 60 * 1000;

/// Recorder of one boot. Times are in milliseconds from any starting point.
#[derive(Debug)]
pub(super) struct Recorder {
    disk_bytes: u64,
    /// Ranges in the order of their first read, without overlaps.
    ranges: Vec<Range<u64>>,
    /// Time of the first read.
    began_ms: Option<u64>,
    /// Time of the last read of something new.
    last_new_ms: u64,
    is_over: bool,
}

impl Recorder {
    /// Creates a recorder for a disk whose guest is about to start.
    pub(super) fn new(disk_bytes: u64) -> Self {
        Self {
            disk_bytes,
            ranges: Vec::new(),
            began_ms: None,
            last_new_ms: 0,
            is_over: false,
        }
    }

    /// Creates a recorder for a guest that has run for some time. It records nothing.
    pub(super) fn disabled() -> Self {
        Self {
            is_over: true,
            ..Self::new(0)
        }
    }

    /// Records a read of the guest.
    pub(super) fn record_read(&mut self, read: Range<u64>, now_ms: u64) {
        self.update_is_over(now_ms);
        let start = read.start / STEP_BYTES * STEP_BYTES;
        let end = read.end.saturating_add(STEP_BYTES - 1) / STEP_BYTES * STEP_BYTES;
        let read = start..end.min(self.disk_bytes);
        let is_known = self
            .ranges
            .iter()
            .any(|range| range.start <= read.start && read.end <= range.end);
        if self.is_over || read.is_empty() || is_known {
            return;
        }
        self.began_ms.get_or_insert(now_ms);
        self.last_new_ms = now_ms;
        let Some(ranges) = merged(&self.ranges, read) else {
            return;
        };
        if bytes(&ranges) > BOOT_BYTES_MAX {
            self.is_over = true;
        } else {
            self.ranges = ranges;
        }
    }

    fn update_is_over(&mut self, now_ms: u64) {
        if let Some(began_ms) = self.began_ms {
            let is_quiet = now_ms.saturating_sub(self.last_new_ms) >= QUIET_MS;
            self.is_over |= is_quiet || now_ms.saturating_sub(began_ms) >= BOOT_MS_MAX;
        }
    }

    /// Returns the record of a boot that is over, once.
    pub(super) fn take_complete(&mut self, now_ms: u64) -> Option<BootRecord> {
        self.update_is_over(now_ms);
        if self.is_over { self.take(true) } else { None }
    }

    /// Ends the recording and returns its record, once. The record is marked as partial if the boot was not over.
    pub(super) fn finish(&mut self, now_ms: u64) -> Option<BootRecord> {
        self.update_is_over(now_ms);
        let is_whole = std::mem::replace(&mut self.is_over, true);
        self.take(is_whole)
    }

    fn take(&mut self, is_whole: bool) -> Option<BootRecord> {
        let ranges: Vec<ByteRange> = self
            .ranges
            .drain(..)
            .map(|Range { start, end }| ByteRange { start, end })
            .collect();
        if ranges.is_empty() {
            return None;
        }
        Some(BootRecord { ranges, is_whole })
    }
}

fn bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

fn is_near(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start <= other.end.saturating_add(GAP_BYTES)
        && other.start <= one.end.saturating_add(GAP_BYTES)
}

/// Adds a range. Ranges that touch it, or nearly so, are merged with it at the position of the first of them. Returns
/// `None` if a record has no space for it.
fn merged(ranges: &[Range<u64>], mut new: Range<u64>) -> Option<Vec<Range<u64>>> {
    let mut rest: Vec<(usize, &Range<u64>)> = ranges.iter().enumerate().collect();
    let mut position = ranges.len();
    // Each merged range may bring further ranges near.
    while let Some(at) = rest.iter().position(|(_, range)| is_near(range, &new)) {
        let (index, joined) = rest.remove(at);
        new = new.start.min(joined.start)..new.end.max(joined.end);
        position = position.min(index);
    }
    let at = rest.partition_point(|(index, _)| *index < position);
    let mut all: Vec<Range<u64>> = rest.into_iter().map(|(_, range)| range.clone()).collect();
    all.insert(at, new);
    if all.len() > BOOT_RANGES_MAX {
        merge_closest(all)
    } else {
        Some(all)
    }
}

/// Closes the shortest gap between any two ranges. Returns `None` if even that one is too long.
fn merge_closest(mut ranges: Vec<Range<u64>>) -> Option<Vec<Range<u64>>> {
    let mut order: Vec<usize> = (0..ranges.len()).collect();
    order.sort_by_key(|index| ranges[*index].start);
    let gap = |pair: &[usize]| ranges[pair[1]].start - ranges[pair[0]].end;
    let pair = order.windows(2).min_by_key(|pair| gap(pair))?;
    if gap(pair) > GAP_BYTES_MAX {
        return None;
    }
    let first = pair[0].min(pair[1]);
    let second = pair[0].max(pair[1]);
    let joined = ranges[pair[0]].start..ranges[pair[1]].end;
    ranges[first] = joined;
    ranges.remove(second);
    Some(ranges)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const DISK: u64 = 8 << 40;

    fn ranges(record: Option<BootRecord>) -> Vec<(u64, u64)> {
        record
            .map(|record| {
                record
                    .ranges
                    .iter()
                    .map(|range| (range.start, range.end))
                    .collect()
            })
            .unwrap_or_default()
    }

    fn recorded(reads: &[Range<u64>]) -> Vec<(u64, u64)> {
        let mut recorder = Recorder::new(DISK);
        reads
            .iter()
            .for_each(|read| recorder.record_read(read.clone(), 0));
        ranges(recorder.finish(1))
    }

    #[test]
    fn nearby_reads_are_merged_at_the_position_of_the_first() {
        let late = 100 * MIB;
        // Ranges are extended to whole groups, and stay in the order of the reads.
        assert_eq!(
            recorded(&[late + 100..late + 612, 0..512]),
            [(late, late + 16 * KIB), (0, 16 * KIB)]
        );
        assert_eq!(
            recorded(&[0..512, 80 * KIB..81 * KIB]),
            [(0, 96 * KIB)],
            "the gap is included"
        );
        assert_eq!(
            recorded(&[0..512, 96 * KIB..97 * KIB]).len(),
            2,
            "that gap is too long"
        );
        let between = [
            late..late + KIB,
            0..KIB,
            144 * KIB..145 * KIB,
            80 * KIB..81 * KIB,
        ];
        assert_eq!(
            recorded(&between),
            [(late, late + 16 * KIB), (0, 160 * KIB)],
            "one read can connect two ranges"
        );
        assert_eq!(recorded(&[0..KIB, 0..0, 5..5, 512..KIB]), [(0, 16 * KIB)]);
        let mut end = Recorder::new(20 * KIB + 7);
        end.record_read(17 * KIB..20 * KIB + 7, 0);
        assert_eq!(
            ranges(end.finish(0)),
            [(16 * KIB, 20 * KIB + 7)],
            "a range never exceeds the disk"
        );
    }

    #[test]
    fn a_boot_is_over_after_a_quiet_time_a_long_time_or_many_bytes() {
        let mut quiet = Recorder::new(DISK);
        assert_eq!(
            quiet.take_complete(u64::MAX),
            None,
            "the boot has not begun"
        );
        quiet.record_read(0..KIB, 1_000);
        quiet.record_read(MIB..2 * MIB, 15_000);
        // Reading the same content again is nothing new.
        quiet.record_read(0..KIB, 30_000);
        assert_eq!(quiet.take_complete(34_999), None);
        quiet.record_read(5 * MIB..6 * MIB, 35_000);
        let record = quiet.take_complete(35_000);
        assert!(record.as_ref().is_some_and(|record| record.is_whole));
        assert_eq!(ranges(record), [(0, 16 * KIB), (MIB, 2 * MIB)]);
        assert_eq!(
            quiet.take_complete(90_000),
            None,
            "the record is returned once"
        );

        let mut long = Recorder::new(DISK);
        (0..=300).for_each(|second| {
            long.record_read(second * 10 * MIB..second * 10 * MIB + 1, second * 1_000)
        });
        assert!(
            long.take_complete(300_000)
                .is_some_and(|record| record.is_whole && record.bytes() < 301 * 16 * KIB)
        );

        let mut large = Recorder::new(DISK);
        (0..300).for_each(|at| large.record_read(at * MIB..(at + 1) * MIB, at));
        assert_eq!(ranges(large.take_complete(300)), [(0, BOOT_BYTES_MAX)]);

        let mut partial = Recorder::new(DISK);
        partial.record_read(0..KIB, 0);
        assert!(
            partial
                .finish(19_999)
                .is_some_and(|record| !record.is_whole)
        );
        let mut complete = Recorder::new(DISK);
        complete.record_read(0..KIB, 0);
        assert!(
            complete
                .finish(20_000)
                .is_some_and(|record| record.is_whole)
        );
        let mut disabled = Recorder::disabled();
        disabled.record_read(0..KIB, 0);
        assert_eq!(disabled.finish(0), None);
    }

    #[test]
    fn a_full_record_merges_near_ranges_and_omits_distant_ones() {
        let far: Vec<Range<u64>> = (0..300)
            .map(|at| at * 10 * MIB..at * 10 * MIB + 1)
            .collect();
        let record = recorded(&far);
        assert_eq!(record.len(), BOOT_RANGES_MAX);
        assert_eq!(record[255].0, 255 * 10 * MIB, "the first ones stay");
        let near: Vec<Range<u64>> = (0..300)
            .map(|at| at * 512 * KIB..at * 512 * KIB + 1)
            .collect();
        let record = recorded(&near);
        assert_eq!(record.len(), BOOT_RANGES_MAX);
        let covers = |read: &Range<u64>| {
            record
                .iter()
                .any(|(start, end)| *start <= read.start && read.end <= *end)
        };
        assert!(near.iter().all(covers), "no range is omitted");
    }

    proptest! {
        /// Checks that any reads give a record that the cluster accepts. It contains all reads except those for which
        /// it had no space, and little else.
        #[test]
        fn a_record_contains_the_reads_and_little_else(
            reads in proptest::collection::vec((0_u64..4000, 0_u64..(1 << 20)), 1..600),
            step in prop_oneof![Just(1_u64), Just(40 * KIB), Just(3 * MIB)],
        ) {
            let reads: Vec<Range<u64>> = reads.into_iter().map(|(at, bytes)| at * step..at * step + bytes).collect();
            let mut recorder = Recorder::new(DISK);
            reads.iter().for_each(|read| recorder.record_read(read.clone(), 0));
            let is_over = recorder.is_over;
            let mut record = ranges(recorder.finish(0));
            let covers = |read: &Range<u64>| record.iter().any(|(start, end)| *start <= read.start && read.end <= *end);
            let mut covered = 0;
            for read in reads.iter().filter(|read| !read.is_empty()) {
                let has_it = covers(read);
                prop_assert!(has_it || is_over || record.len() == BOOT_RANGES_MAX, "{read:?} is missing");
                covered += u64::from(has_it) * (read.end - read.start + 2 * STEP_BYTES + GAP_BYTES_MAX);
            }
            prop_assert!(record.len() <= BOOT_RANGES_MAX);
            let bytes: u64 = record.iter().map(|(start, end)| end - start).sum();
            prop_assert!(bytes <= BOOT_BYTES_MAX.min(covered));
            record.sort_unstable();
            prop_assert!(record.windows(2).all(|pair| pair[0].1 <= pair[1].0), "ranges overlap: {record:?}");
            prop_assert!(record.iter().all(|(start, end)| start < end && *end <= DISK));
        }
    }
}

//! Examples with content that guests read, or are expected to read soon.

use std::iter;

use iroh_blobs::protocol::ChunkRangesExt;

use super::*;

#[test]
fn demanded_content_is_fetched_first_and_pauses_the_rest() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near)]);
    assert_eq!(plan.take_demanded(id(1), 0), None);
    let late = 40 * PIECE + GROUP + 100..40 * PIECE + GROUP + 5000;
    let later = 60 * PIECE..62 * PIECE;
    plan.demand(
        [
            (HASH, late.clone()),
            (HASH, later.clone()),
            (BlobHash([9; 32]), 0..1),
        ]
        .into_iter(),
        10,
    );
    let first = plan.take_demanded(id(1), 10).expect("it has it");
    let group = 40 * PIECE + GROUP..40 * PIECE + 2 * GROUP;
    assert_eq!(
        first.ranges,
        ChunkRanges::bytes(group),
        "only the demanded group is requested"
    );
    let second = fetch(plan.take(id(1), 10));
    assert_eq!(
        second.ranges,
        ChunkRanges::bytes(later.clone()),
        "any idle worker fetches the next demand"
    );
    assert_eq!(
        plan.take(id(1), 11),
        Next::Wait,
        "the rest is requested while a reader waits"
    );
    assert_eq!(
        plan.take_demanded(id(1), 11),
        None,
        "content is requested twice"
    );
    assert_eq!(
        plan.take(id(1), 9_000),
        Next::Wait,
        "the rest is requested while a demanded assignment is under way"
    );
    plan.finish(second.number, 9_000);
    assert_eq!(
        plan.take(id(1), 9_001),
        Next::Wait,
        "the rest is requested while the other demanded assignment is under way"
    );
    plan.finish(first.number, 9_500);
    let assignment = fetch(plan.take(id(1), 9_500));
    assert!(
        assignment.ranges.is_disjoint(&first.ranges),
        "the assignment repeats demanded content"
    );
    // The rest of the piece is fetched like any other.
    plan.demand([(HASH, 40 * PIECE..41 * PIECE)].into_iter(), 9_600);
    let rest = plan
        .take_demanded(id(1), 9_600)
        .expect("a part of the piece is missing");
    assert_eq!(
        rest.ranges,
        &ChunkRanges::bytes(40 * PIECE..41 * PIECE) - &first.ranges
    );
}

#[test]
fn reads_of_present_content_pause_the_rest() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near)]);
    plan.record_read(100);
    plan.record_read(3_000);
    // Workers report reads in any order.
    plan.record_read(2_000);
    assert_eq!(
        plan.take(id(1), 7_999),
        Next::Wait,
        "the rest is requested right after a read"
    );
    assert_eq!(
        fetch(plan.take(id(1), 8_000)).why,
        Urgency::Rest,
        "the pause after a read is too long"
    );
}

#[test]
fn time_without_a_source_does_not_count_as_a_pause() {
    let mut plan = plan(1024 * PIECE, &[(1, Tier::Near)]);
    plan.record_read(0);
    assert_eq!(plan.take(id(1), 0), Next::Wait);
    // The only source was away for minutes, and the guest continues now.
    plan.record_read(300_000);
    assert_eq!(plan.take(id(1), 300_000), Next::Wait);
}

#[test]
fn continuous_reads_pause_the_rest_for_a_limited_time() {
    let mut plan = plan(1024 * PIECE, &[(1, Tier::Near)]);
    let mut begun = 0;
    for step in 0..1000 {
        let now_ms = step * 100;
        plan.demand([(HASH, step * 1024..step * 1024 + 1)].into_iter(), now_ms);
        if let Some(assignment) = plan.take_demanded(id(1), now_ms) {
            plan.finish(assignment.number, now_ms);
        }
        if let Next::Fetch(assignment) = plan.take(id(1), now_ms) {
            plan.finish(assignment.number, now_ms);
            begun += 1;
        }
    }
    assert!(
        (100..=450).contains(&begun),
        "{begun} of 1000 steps requested the rest: expected none in the first minute, then all"
    );
}

#[test]
fn demanded_content_is_fetched_from_the_best_source_that_is_not_busy() {
    let mut plan = plan(
        64 * PIECE,
        &[(1, Tier::Near), (2, Tier::Far), (3, Tier::Doubtful)],
    );
    plan.demand([(HASH, 0..64 * PIECE)].into_iter(), 0);
    assert_eq!(plan.take_demanded(id(2), 0), None);
    for _ in 0..4 {
        plan.take_demanded(id(1), 0).expect("it has it");
    }
    assert!(
        plan.take_demanded(id(2), 0).is_some(),
        "the far source is not used although the near one is busy"
    );
    assert_eq!(
        plan.take_demanded(id(3), 0),
        None,
        "a doubtful source is used before the others"
    );
    plan.leave(id(1));
    plan.leave(id(2));
    assert!(
        plan.take_demanded(id(3), 0).is_some(),
        "a doubtful source is not used as the only one"
    );
}

#[test]
fn expected_reads_are_fetched_after_demanded_content_and_before_the_rest() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near)]);
    let late = 50 * PIECE..50 * PIECE + GROUP;
    let early = 3 * PIECE..8 * PIECE;
    let far = 60 * PIECE..60 * PIECE + GROUP;
    plan.expect(&[ahead(1, [late.clone(), early.clone(), far.clone()])]);
    plan.demand([(HASH, 40 * PIECE..40 * PIECE + 1)].into_iter(), 10);
    let demanded = fetch(plan.take(id(1), 10));
    assert_eq!(
        (demanded.ranges, demanded.why),
        (
            ChunkRanges::bytes(40 * PIECE..40 * PIECE + GROUP),
            Urgency::Waited
        )
    );
    // This holds even while a reader waits, because the same reader will need these ranges next.
    let first = fetch(plan.take(id(1), 10));
    let beginning = early.start..early.start + 4 * PIECE - GROUP;
    assert_eq!(first.why, Urgency::Ahead);
    assert_eq!(
        first.ranges,
        ChunkRanges::bytes(late) | ChunkRanges::bytes(beginning.clone()),
        "expected one mebibyte in the given order"
    );
    assert_eq!(
        plan.take_demanded(id(1), 11),
        None,
        "expected reads count as demanded"
    );
    // The first assignment has a part of this piece, so the piece is not available yet.
    let second = fetch(plan.take(id(1), 11));
    assert_eq!(
        second.ranges,
        ChunkRanges::bytes(7 * PIECE..8 * PIECE) | ChunkRanges::bytes(far)
    );
    assert_eq!(plan.take(id(1), 12), Next::Wait, "the rest is not paused");
    plan.finish(first.number, 20);
    assert_eq!(
        fetch(plan.take(id(1), 20)).ranges,
        ChunkRanges::bytes(beginning.end..7 * PIECE)
    );
    plan.finish(demanded.number, 30);
    let rest = fetch(plan.take(id(1), 6_000));
    assert_eq!(
        (rest.why, rest.ranges.boundaries()[0].0),
        (Urgency::Rest, 0)
    );
}

#[test]
fn expected_reads_are_fetched_from_any_source_and_dropped_once_present() {
    let mut plan = plan(8 * PIECE, &[(1, Tier::Near), (2, Tier::Far)]);
    plan.join(id(3), false, Tier::Near);
    plan.learn(id(3), HASH, &ChunkRanges::bytes(6 * PIECE..7 * PIECE));
    plan.expect(&[
        ahead(1, iter::once(5 * PIECE..7 * PIECE)),
        Ahead {
            blob: BlobHash([9; 32]),
            ..ahead(2, iter::once(0..1))
        },
    ]);
    let part = plan.take_ahead(id(3), 0).expect("it has a part");
    assert_eq!(part.ranges, ChunkRanges::bytes(6 * PIECE..7 * PIECE));
    assert_eq!(
        plan.take_ahead(id(2), 0),
        None,
        "a far source is used although a nearer one is idle"
    );
    let other = plan.take_ahead(id(1), 0).expect("it has the rest");
    assert_eq!(other.ranges, ChunkRanges::bytes(5 * PIECE..6 * PIECE));
    assert_eq!(
        plan.take_ahead(id(1), 0),
        None,
        "content is requested twice"
    );
    plan.finish(part.number, 10);
    plan.return_assignment(
        other.number,
        &ChunkRanges::bytes(5 * PIECE..5 * PIECE + (16 << 10)),
        10,
    );
    // The same registrations again, because each new demand repeats them.
    plan.expect(&[
        ahead(1, iter::once(5 * PIECE..7 * PIECE)),
        Ahead {
            blob: BlobHash([9; 32]),
            ..ahead(2, iter::once(0..1))
        },
    ]);
    let rest = plan.take_ahead(id(1), 10).expect("some is missing");
    assert_eq!(
        rest.ranges,
        ChunkRanges::bytes(5 * PIECE + (16 << 10)..6 * PIECE)
    );
    plan.finish(rest.number, 20);
    assert_eq!(plan.take_ahead(id(1), 20), None);
    plan.expect(&[ahead(3, iter::once(0..1))]);
    assert!(plan.take_ahead(id(1), 30).is_some());
    plan.expect(&[]);
    assert_eq!(
        plan.take_ahead(id(1), 30),
        None,
        "a dropped registration is still used"
    );
}

#[test]
fn demanded_content_is_reassigned_from_a_slow_source() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near), (2, Tier::Near)]);
    let first = fetch(plan.take(id(2), 0));
    let now = deliver(&mut plan, &first, 0, PIECE / 100);
    let slow = fetch(plan.take(id(1), now));
    let now = now + 1000;
    plan.received(slow.number, 16 << 10, now);
    let place = slow.ranges.boundaries()[0].to_bytes() + 10 * GROUP;
    plan.demand(std::iter::once((HASH, place..place + 1)), now);
    assert_eq!(
        plan.take_demanded(id(2), now),
        None,
        "content is requested twice"
    );
    assert_eq!(
        plan.take(id(2), now),
        Next::Reassign(slow.number),
        "a demanded assignment is not reassigned while other pieces are missing"
    );
    plan.return_assignment(slow.number, &ChunkRanges::empty(), now);
    assert_eq!(plan.take_demanded(id(1), now), None);
    let assignment = plan
        .take_demanded(id(2), now)
        .expect("the assignment is reserved for the fast source");
    assert_eq!(assignment.ranges, ChunkRanges::bytes(place..place + GROUP));
}

#[test]
fn an_assignment_reassigned_to_a_farther_source_is_reserved_for_it() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near), (2, Tier::Far)]);
    let slow = fetch(plan.take(id(1), 0));
    plan.received(slow.number, 16 << 10, 1000);
    let place = slow.ranges.boundaries()[0].to_bytes() + 10 * GROUP;
    plan.demand(iter::once((HASH, place..place + 1)), 1000);
    assert_eq!(plan.take(id(2), 1000), Next::Reassign(slow.number));
    plan.return_assignment(slow.number, &ChunkRanges::empty(), 1001);
    assert_eq!(plan.take_demanded(id(1), 1001), None);
    assert!(
        plan.take_demanded(id(2), 1001).is_some(),
        "the reserved source gets no assignment"
    );
}

#[test]
fn an_assignment_reserved_for_a_failed_source_is_released() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near), (2, Tier::Near)]);
    let slow = fetch(plan.take(id(1), 0));
    plan.received(slow.number, 16 << 10, 1000);
    let place = slow.ranges.boundaries()[0].to_bytes();
    plan.demand(iter::once((HASH, place..place + 1)), 1000);
    assert_eq!(plan.take(id(2), 1000), Next::Reassign(slow.number));
    plan.return_assignment(slow.number, &ChunkRanges::empty(), 1001);
    assert_eq!(plan.take_demanded(id(1), 1001), None);
    // The source may still finish its other assignments.
    plan.fail(id(2));
    assert!(plan.take_demanded(id(1), 1002).is_some());
}

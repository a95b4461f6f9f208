mod demanded;

use std::ops::Range;

use blixard_core::ByteRange;
use iroh_blobs::protocol::{ChunkRangesExt, GetRequest};

use super::super::demand::Ahead;
use super::super::tree::{GROUP_BYTES, touched_groups, union};
use super::piece::PIECE_BYTES_MIN;
use super::*;

const HASH: BlobHash = BlobHash([1; 32]);
const PIECE: u64 = PIECE_BYTES_MIN;
const GROUP: u64 = GROUP_BYTES;

pub(super) fn id(number: u8) -> EndpointId {
    let mut id = EndpointId([0; 32]);
    // The draw for a piece uses only the first 8 bytes of a key. Set one byte there, and one behind them.
    id.0[0] = number;
    id.0[31] = number;
    id
}

fn blob(bytes: u64) -> Blob {
    Blob {
        hash: HASH,
        bytes,
        present: ChunkRanges::empty(),
    }
}

/// Plan of node 100 for a blob, with sources that have all of it.
fn plan(bytes: u64, sources: &[(u8, Tier)]) -> Plan {
    let mut plan = Plan::new(id(100), &[blob(bytes)], 7);
    for (number, tier) in sources {
        plan.join(id(*number), true, *tier);
        plan.learn(id(*number), HASH, &ChunkRanges::all());
    }
    plan
}

fn ahead(number: u64, ranges: impl IntoIterator<Item = Range<u64>>) -> Ahead {
    let ranges = ranges
        .into_iter()
        .map(|Range { start, end }| ByteRange { start, end })
        .collect();
    Ahead {
        number,
        blob: HASH,
        ranges,
    }
}

#[track_caller]
fn fetch(next: Next) -> Assignment {
    match next {
        Next::Fetch(assignment) => assignment,
        other => panic!("expected an assignment: {other:?}"),
    }
}

/// Has a source complete an assignment at some speed. Returns the time at its end.
fn deliver(plan: &mut Plan, assignment: &Assignment, now_ms: u64, bytes_a_ms: u64) -> u64 {
    let end_ms = now_ms + assignment.bytes() / bytes_a_ms;
    plan.received(assignment.number, assignment.bytes(), end_ms);
    plan.finish(assignment.number, end_ms);
    end_ms
}

#[test]
fn pieces_cover_only_missing_content() {
    let cut = |bytes, present| {
        Piece::of_blob(
            0,
            &Blob {
                present,
                ..blob(bytes)
            },
        )
    };
    let lengths = |pieces: Vec<Piece>| {
        pieces
            .iter()
            .map(|piece| piece.missing_bytes)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        lengths(cut(2 * PIECE + 17, ChunkRanges::empty())),
        [PIECE, PIECE, 17]
    );
    assert_eq!(
        lengths(cut(
            2 * PIECE + 17,
            ChunkRanges::bytes(0..PIECE + (16 << 10))
        )),
        [PIECE - (16 << 10), 17]
    );
    assert!(cut(PIECE, ChunkRanges::all()).is_empty());
    assert_eq!(
        cut(8 << 30, ChunkRanges::empty()).len(),
        1024,
        "large blobs have longer pieces"
    );
    assert_eq!(
        cut(40 << 30, ChunkRanges::empty())[0].missing_bytes,
        PIECE_BYTES_MAX
    );
    // Zeros take no disk space, so a sparse blob may be very long.
    let gaps = [
        3 << 20..4 << 20,
        (1 << 45) - (1 << 10)..(1 << 45) + (1 << 10),
    ];
    let sparse = cut(1 << 50, &ChunkRanges::all() - &union(&gaps));
    assert_eq!(lengths(sparse), [1 << 20, 1 << 10, 1 << 10]);
}

#[test]
fn pieces_cover_exactly_the_missing_content_when_it_is_scattered() {
    let bytes = 5 * PIECE + 100;
    let present = union(
        &(0..200u64)
            .map(|at| at * 6144..at * 6144 + 1024 * (at % 6))
            .collect::<Vec<_>>(),
    );
    let pieces = Piece::of_blob(
        0,
        &Blob {
            present: present.clone(),
            ..blob(bytes)
        },
    );
    assert_eq!(pieces.len(), 6);
    for (at, piece) in (0..).zip(&pieces) {
        let whole = ChunkRanges::bytes(at * PIECE..((at + 1) * PIECE).min(bytes));
        assert_eq!(piece.missing, &whole - &present, "piece {at}");
        assert_eq!(piece.missing_bytes, super::bytes(&piece.missing, bytes));
    }
}

#[test]
fn reported_ranges_are_limited_to_the_blob_and_in_number() {
    let mut plan = plan(4 * PIECE, &[]);
    plan.join(id(1), false, Tier::Near);
    let beyond = union(
        &(0..1000)
            .map(|at| 4 * PIECE + at * 2 * GROUP..4 * PIECE + (at * 2 + 1) * GROUP)
            .collect::<Vec<_>>(),
    );
    assert!(!plan.learn(id(1), HASH, &beyond));
    assert!(plan.learn(id(1), HASH, &(&beyond | &ChunkRanges::bytes(..PIECE))));
    assert_eq!(plan.sources[&id(1)].ranges[&0], ChunkRanges::bytes(..PIECE));
    let mut large = Plan::new(id(100), &[blob(1 << 40)], 7);
    large.join(id(1), false, Tier::Near);
    let scattered = |groups: Range<u64>| {
        union(
            &groups
                .map(|at| at * 2 * GROUP..(at * 2 + 1) * GROUP)
                .collect::<Vec<_>>(),
        )
    };
    assert!(large.learn(id(1), HASH, &scattered(0..150_000)));
    assert!(
        !large.learn(id(1), HASH, &scattered(150_000..300_000)),
        "too many ranges are recorded"
    );
    assert!(
        large.learn(id(1), HASH, &ChunkRanges::all()),
        "a complete report is ignored"
    );
}

#[test]
fn a_request_for_the_end_of_a_blob_includes_the_proof_of_its_length() {
    let assignment = |ranges| Assignment {
        number: 1,
        hash: HASH,
        blob_bytes: PIECE + 17,
        ranges,
        why: Urgency::Rest,
    };
    let proves_length = |assignment: &Assignment| {
        let request = assignment.request();
        request != GetRequest::blob_ranges(request.hash, assignment.ranges.clone())
    };
    assert!(proves_length(&assignment(ChunkRanges::bytes(
        PIECE..PIECE + 17
    ))));
    assert!(
        !proves_length(&assignment(ChunkRanges::bytes(0..PIECE))),
        "a request without the end of the blob includes the proof of its length"
    );
}

#[test]
fn only_ranges_that_a_source_has_are_requested_from_it() {
    let mut plan = plan(3 * PIECE, &[]);
    plan.join(id(1), true, Tier::Near);
    assert_eq!(plan.take(id(1), 0), Next::Starve);
    let second = ChunkRanges::bytes(PIECE..2 * PIECE);
    assert!(plan.learn(id(1), HASH, &second));
    assert!(
        !plan.learn(id(1), HASH, &second),
        "known ranges count as new"
    );
    let assignment = fetch(plan.take(id(1), 0));
    assert_eq!(assignment.ranges, second);
    assert_eq!(
        plan.take(id(1), 0),
        Next::Wait,
        "the ranges are requested twice"
    );
    // No source has all of the first piece: a part of it is better than nothing.
    let begin = ChunkRanges::bytes(0..PIECE / 4);
    plan.learn(id(1), HASH, &begin);
    let part = fetch(plan.take(id(1), 0));
    assert_eq!(part.ranges, begin);
    plan.finish(part.number, 1);
    plan.finish(assignment.number, 1);
    assert!(!plan.has_all(id(1), HASH) && !plan.is_done());
    assert_eq!(plan.take(id(1), 1), Next::Starve);
    plan.learn(id(1), HASH, &ChunkRanges::all());
    assert!(plan.has_all(id(1), HASH));
    let rest: u64 = [1, 1]
        .map(|now| fetch(plan.take(id(1), now)).bytes())
        .iter()
        .sum();
    assert_eq!(
        rest,
        2 * PIECE - PIECE / 4,
        "present content is requested again"
    );
}

#[test]
fn returned_assignments_go_to_another_source() {
    let mut plan = plan(2 * PIECE, &[(1, Tier::Near), (2, Tier::Near)]);
    let first = fetch(plan.take(id(1), 0));
    let other = fetch(plan.take(id(2), 0));
    assert!(first.ranges != other.ranges);
    assert_eq!(plan.take(id(2), 0), Next::Wait);
    plan.leave(id(1));
    plan.return_assignment(first.number, &ChunkRanges::bytes(0..PIECE / 2), 1);
    let again = fetch(plan.take(id(2), 1));
    assert_eq!(
        again.bytes(),
        PIECE / 2,
        "the received half is requested again"
    );
    plan.finish(again.number, 2);
    plan.finish(other.number, 2);
    assert_eq!(plan.take(id(2), 2), Next::Done);
}

#[test]
fn near_sources_are_preferred_unless_they_are_too_slow() {
    let mut plan = plan(
        64 * PIECE,
        &[(1, Tier::Near), (2, Tier::Far), (3, Tier::Doubtful)],
    );
    assert_ne!(plan.take(id(2), 0), Next::Done);
    assert!(
        !matches!(plan.take(id(2), 0), Next::Fetch(_)),
        "a far source is used although a near one has everything"
    );
    let assignment = fetch(plan.take(id(1), 0));
    // With one piece per second, the missing content takes another minute.
    let now = deliver(&mut plan, &assignment, 0, PIECE / 1000);
    fetch(plan.take(id(1), now));
    assert!(
        matches!(plan.take(id(2), now), Next::Fetch(_)),
        "a far source is not used although the near one is too slow"
    );
    assert!(
        !matches!(plan.take(id(3), now), Next::Fetch(_)),
        "a doubtful source is used before the others"
    );
    plan.leave(id(1));
    plan.leave(id(2));
    assert!(
        matches!(plan.take(id(3), now), Next::Fetch(_)),
        "a doubtful source is not used as the only one"
    );
}

#[test]
fn faster_sources_get_longer_requests() {
    let mut plan = plan(512 * PIECE, &[(1, Tier::Near)]);
    let assignment = fetch(plan.take(id(1), 0));
    assert_eq!(
        assignment.bytes(),
        PIECE,
        "the first request is longer than one piece"
    );
    let mut now = deliver(&mut plan, &assignment, 0, PIECE / 250);
    let assignment = fetch(plan.take(id(1), now));
    assert_eq!(
        assignment.bytes(),
        PIECE,
        "the source delivers one piece in the duration of a request"
    );
    for _ in 0..30 {
        let assignment = fetch(plan.take(id(1), now));
        now = deliver(&mut plan, &assignment, now, PIECE / 25);
    }
    plan.finish(assignment.number, now);
    let assignment = fetch(plan.take(id(1), now));
    assert!(
        (4 * PIECE..=12 * PIECE).contains(&assignment.bytes()),
        "{} bytes at ten pieces per request duration",
        assignment.bytes()
    );
}

#[test]
fn assignments_of_slow_sources_are_reassigned_a_limited_number_of_times() {
    let mut plan = plan(2 * PIECE, &[(1, Tier::Near), (2, Tier::Near)]);
    let slow = fetch(plan.take(id(1), 0));
    let fast = fetch(plan.take(id(2), 0));
    assert_eq!(
        plan.take(id(2), 10),
        Next::Wait,
        "an assignment is reassigned without a known speed"
    );
    let now = deliver(&mut plan, &fast, 0, PIECE / 500);
    plan.received(slow.number, 16 << 10, now);
    assert_eq!(plan.take(id(2), now), Next::Reassign(slow.number));
    assert_eq!(
        plan.take(id(2), now),
        Next::Wait,
        "an assignment is reassigned twice"
    );
    plan.return_assignment(slow.number, &ChunkRanges::bytes(0..16 << 10), now);
    assert!(
        !matches!(plan.take(id(1), now), Next::Fetch(_)),
        "the assignment is reserved for the fast source"
    );
    let again = fetch(plan.take(id(2), now));
    assert_eq!(again.bytes(), PIECE - (16 << 10));
    plan.leave(id(2));
    plan.return_assignment(again.number, &ChunkRanges::empty(), now);
    assert!(
        matches!(plan.take(id(1), now), Next::Fetch(_)),
        "the slow source is not used as the only one"
    );
}

#[test]
fn a_reassigned_assignment_is_reserved_for_its_new_source() {
    let mut plan = plan(
        3 * PIECE,
        &[(1, Tier::Near), (2, Tier::Near), (3, Tier::Near)],
    );
    let [slow, fast, other] = [1, 2, 3].map(|source| fetch(plan.take(id(source), 0)));
    let now = deliver(&mut plan, &fast, 0, PIECE / 500);
    plan.received(slow.number, 16 << 10, now);
    assert_eq!(plan.take(id(2), now), Next::Reassign(slow.number));
    plan.return_assignment(slow.number, &ChunkRanges::empty(), now);
    plan.finish(other.number, now);
    assert!(
        !matches!(plan.take(id(3), now), Next::Fetch(_)),
        "the assignment is reserved for source 2"
    );
    assert_eq!(fetch(plan.take(id(2), now)).ranges, slow.ranges);
}

#[test]
fn the_last_piece_is_reassigned_from_a_silent_source() {
    let mut plan = plan(2 * PIECE, &[(1, Tier::Near), (2, Tier::Near)]);
    let silent = fetch(plan.take(id(1), 0));
    let assignment = fetch(plan.take(id(2), 0));
    let now = deliver(&mut plan, &assignment, 0, PIECE / 400);
    assert_eq!(
        plan.take(id(2), now),
        Next::Wait,
        "an assignment is reassigned too early"
    );
    assert_eq!(plan.take(id(2), SILENCE_MS), Next::Reassign(silent.number));
}

#[test]
fn receivers_request_different_pieces_from_a_complete_source() {
    // Three receivers fetch from source 1. Each begins with pieces that the others do not take first.
    let receivers = [101, 102, 103];
    let mut taken = Vec::new();
    for me in receivers {
        let mut plan = Plan::new(id(me), &[blob(60 * PIECE)], u64::from(me));
        plan.join(id(1), true, Tier::Near);
        plan.learn(id(1), HASH, &ChunkRanges::all());
        receivers
            .iter()
            .filter(|other| **other != me)
            .for_each(|other| plan.join(id(*other), false, Tier::Near));
        for _ in 0..10 {
            taken.push(fetch(plan.take(id(1), 0)).ranges);
        }
    }
    for (at, one) in taken.iter().enumerate() {
        assert!(
            taken[at + 1..].iter().all(|other| (one & other).is_empty()),
            "two receivers request the same piece"
        );
    }
}

#[test]
fn the_rarest_piece_is_fetched_first() {
    let mut plan = Plan::new(id(100), &[blob(8 * PIECE)], 3);
    for (number, end) in [(1, 8), (2, 7), (3, 6)] {
        plan.join(id(number), false, Tier::Near);
        plan.learn(id(number), HASH, &ChunkRanges::bytes(0..end * PIECE));
    }
    assert_eq!(
        fetch(plan.take(id(1), 0)).ranges,
        ChunkRanges::bytes(7 * PIECE..8 * PIECE)
    );
    assert_eq!(
        fetch(plan.take(id(1), 0)).ranges,
        ChunkRanges::bytes(6 * PIECE..7 * PIECE)
    );
    plan.leave(id(3));
    plan.leave(id(2));
    assert!(matches!(plan.take(id(1), 0), Next::Fetch(_)));
}

/// Checks a plan against sources that behave randomly. Each source is asked only for content that it has. Nothing is
/// requested twice at once, or again once it is present. All content arrives as long as some source has it.
#[test]
fn random_sources_deliver_everything_without_duplicate_requests() {
    for seed in 0..300u64 {
        let mut dice = seed;
        let mut roll = |sides: u64| {
            dice = dice.wrapping_add(1);
            mix(dice ^ (seed << 32)) % sides
        };
        let bytes = 1 + roll(12 * PIECE);
        let present = match roll(3) {
            0 => ChunkRanges::empty(),
            _ => {
                let start = roll(bytes);
                ChunkRanges::bytes(start..start + roll(bytes))
            }
        };
        let all = ChunkRanges::bytes(0..bytes);
        let mut here = &all & &present;
        let mut plan = Plan::new(
            id(100),
            &[Blob {
                present: present.clone(),
                ..blob(bytes)
            }],
            seed,
        );
        let mut has: BTreeMap<u8, ChunkRanges> = BTreeMap::new();
        let mut assignments: Vec<(u8, Assignment)> = Vec::new();
        let mut now = 0;
        for step in 0..2000 {
            now += roll(300);
            let source = 1 + u8::try_from(roll(5)).expect("it is small");
            // A reader waits for some ranges, or will need them soon.
            let some = [roll(bytes), roll(bytes)].map(|start| start..start + 1 + roll(bytes));
            match roll(20) {
                0 => plan.expect(&[ahead(step, some.clone())]),
                1 => plan.demand(some.into_iter().map(|range| (HASH, range)), now),
                _ => {}
            }
            // In the end one source has everything and stays.
            let is_ending = step > 400;
            let of_all = |assignments: &[(u8, Assignment)]| {
                assignments
                    .iter()
                    .fold(ChunkRanges::empty(), |assigned, (_, assignment)| {
                        &assigned | &assignment.ranges
                    })
            };
            match if is_ending { 5 + roll(5) } else { roll(10) } {
                0 if !has.contains_key(&source) => {
                    let tier = [Tier::Near, Tier::Far, Tier::Doubtful]
                        [usize::try_from(roll(3)).expect("it is small")];
                    plan.join(id(source), roll(2) == 0, tier);
                    has.insert(source, ChunkRanges::empty());
                }
                1 if has.remove(&source).is_some() => plan.leave(id(source)),
                2 | 3 => {
                    if let Some(held) = has.get_mut(&source) {
                        let start = roll(bytes);
                        *held |= ChunkRanges::bytes(start..start + roll(bytes));
                        plan.learn(id(source), HASH, held);
                    }
                }
                5 if is_ending => {
                    if has.insert(9, all.clone()).is_none() {
                        plan.join(id(9), true, Tier::Far);
                    }
                    plan.learn(id(9), HASH, &all);
                }
                6 if !assignments.is_empty() => {
                    let at = usize::try_from(roll(assignments.len() as u64)).expect("it is small");
                    let (_, assignment) = assignments.swap_remove(at);
                    plan.received(assignment.number, assignment.bytes(), now);
                    plan.finish(assignment.number, now);
                    here |= assignment.ranges;
                }
                7 if !assignments.is_empty() && roll(2) == 0 => {
                    let at = usize::try_from(roll(assignments.len() as u64)).expect("it is small");
                    let (_, assignment) = assignments.swap_remove(at);
                    let came = &assignment.ranges & &ChunkRanges::bytes(0..roll(bytes));
                    here |= came;
                    plan.return_assignment(assignment.number, &here, now);
                }
                _ => {
                    let source = if is_ending && roll(2) == 0 { 9 } else { source };
                    match plan.take(id(source), now) {
                        Next::Fetch(assignment) => {
                            let held = has
                                .get(&source)
                                .expect("a removed source gets no assignments");
                            assert!(
                                held.is_superset(&assignment.ranges),
                                "seed {seed}: the source lacks some of the assignment"
                            );
                            assert!(
                                (&assignment.ranges & &here).is_empty(),
                                "seed {seed}: present content is requested"
                            );
                            assert!(
                                (&assignment.ranges & &of_all(&assignments)).is_empty(),
                                "seed {seed}: content is requested twice"
                            );
                            assert!(!assignment.ranges.is_empty());
                            let beside = &(&touched_groups(&assignment.ranges, bytes)
                                - &assignment.ranges)
                                - &here;
                            assert!(beside.is_empty(), "seed {seed}: a group is split");
                            assignments.push((source, assignment));
                        }
                        Next::Reassign(number) => {
                            let at = assignments
                                .iter()
                                .position(|(_, assignment)| assignment.number == number);
                            let (_, assignment) = assignments
                                .swap_remove(at.expect("the assignment is being executed"));
                            plan.return_assignment(assignment.number, &here, now);
                        }
                        Next::Done => {
                            assert!(here.is_superset(&all), "seed {seed}: something is missing")
                        }
                        Next::Starve => assert!(assignments.is_empty()),
                        Next::Wait => {}
                    }
                }
            }
        }
        assert!(
            plan.is_done() && here.is_superset(&all),
            "seed {seed}: the fetch does not complete"
        );
    }
}

#[test]
fn incomplete_groups_of_a_source_are_ignored() {
    let mut plan = Plan::new(id(100), &[blob(4 * PIECE + 100)], 3);
    plan.join(id(1), false, Tier::Near);
    assert!(!plan.learn(id(1), HASH, &ChunkRanges::bytes(4096..GROUP)));
    assert_eq!(plan.take(id(1), 0), Next::Starve);
    assert!(plan.learn(
        id(1),
        HASH,
        &ChunkRanges::bytes(GROUP + 1024..3 * GROUP + 1024)
    ));
    assert_eq!(
        fetch(plan.take(id(1), 0)).ranges,
        ChunkRanges::bytes(2 * GROUP..3 * GROUP)
    );
    assert!(
        plan.learn(id(1), HASH, &ChunkRanges::bytes(4 * PIECE..4 * PIECE + 100)),
        "the short last group is ignored"
    );
}

#[test]
fn a_source_with_enough_pieces_is_not_polled() {
    let mut plan = plan(64 * PIECE, &[(1, Tier::Near)]);
    assert!(
        !plan.has_plenty(id(1), 1000),
        "the speed of the source is unknown"
    );
    let assignment = fetch(plan.take(id(1), 0));
    let now = deliver(&mut plan, &assignment, 0, PIECE / 250);
    assert!(plan.has_plenty(id(1), 10_000), "the rest takes 15 s");
    assert!(!plan.has_plenty(id(1), 20_000));
    plan.demand(std::iter::once((HASH, 40 * PIECE..41 * PIECE)), now);
    assert!(
        !plan.has_plenty(id(1), 10_000),
        "a source is not polled although a reader waits"
    );
}

//! Decides which request may go next under the limits of a node and of its peers. Plain data: the time is an argument.
//!
//! Each peer has a queue, in which its requests wait in order. Each stream has one request at a time, so the streams of
//! a peer share its queue evenly. Of the queues that their limits allow to go, the queue that was served the fewest
//! bytes goes first. When an empty queue gets a request, its count of bytes is raised to that of the others. So an idle
//! peer cannot save up a share and then starve the others.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use blixard_core::EndpointId;

use super::token_bucket::TokenBucket;

/// Waiting requests of one direction. Each carries a `T`, with which the caller wakes the request when it is admitted.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    total: Option<TokenBucket>,
    /// One queue for each peer that was ever served or limited. Peers are members, of which there are few.
    queue: BTreeMap<EndpointId, PeerQueue<T>>,
    /// Highest `served` count that any queue had when its turn came. An empty queue that gets a request starts from at
    /// least this count.
    served: u64,
}

#[derive(Debug)]
struct PeerQueue<T> {
    bucket: Option<TokenBucket>,
    waiting: VecDeque<(u64, T)>,
    served: u64,
}

impl<T> Default for PeerQueue<T> {
    fn default() -> Self {
        Self {
            bucket: None,
            waiting: VecDeque::new(),
            served: 0,
        }
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            total: None,
            queue: BTreeMap::new(),
            served: 0,
        }
    }
}

fn limit(bucket: &mut Option<TokenBucket>, bytes_per_s: Option<u64>, now: Instant) {
    match (bucket.as_mut(), bytes_per_s) {
        (Some(bucket), Some(rate)) => bucket.set_rate(rate, now),
        (_, rate) => *bucket = rate.map(|rate| TokenBucket::new(rate, now)),
    }
}

impl<T> FairQueue<T> {
    /// Limits all peers together, or lifts that limit.
    pub(super) fn limit_total(&mut self, bytes_per_s: Option<u64>, now: Instant) {
        limit(&mut self.total, bytes_per_s, now);
    }

    /// Limits one peer, or lifts its limit.
    pub(super) fn limit_peer(&mut self, peer: EndpointId, bytes_per_s: Option<u64>, now: Instant) {
        limit(
            &mut self.queue.entry(peer).or_default().bucket,
            bytes_per_s,
            now,
        );
    }

    /// Lowest limit that applies to a peer.
    pub(super) fn rate(&self, peer: EndpointId) -> Option<u64> {
        let own = self
            .queue
            .get(&peer)
            .and_then(|peer_queue| peer_queue.bucket.as_ref());
        [self.total.as_ref(), own]
            .into_iter()
            .flatten()
            .map(TokenBucket::rate)
            .min()
    }

    /// Adds a request to a peer's queue.
    pub(super) fn enqueue(&mut self, peer: EndpointId, bytes: u64, waiter: T) {
        let peer_queue = self.queue.entry(peer).or_default();
        if peer_queue.waiting.is_empty() {
            peer_queue.served = peer_queue.served.max(self.served);
        }
        peer_queue.waiting.push_back((bytes, waiter));
    }

    /// Admits the next request, if the limits allow one. Returns its peer, its length in bytes and its waiter.
    pub(super) fn admit_next(&mut self, now: Instant) -> Option<(EndpointId, u64, T)> {
        if let Some(total) = &mut self.total {
            total.fill(now);
            if !total.has_tokens() {
                return None;
            }
        }

        let waiting = self
            .queue
            .iter_mut()
            .filter(|(_, peer_queue)| !peer_queue.waiting.is_empty());
        let open = waiting.filter_map(|(peer, peer_queue)| {
            if let Some(bucket) = &mut peer_queue.bucket {
                bucket.fill(now);
            }
            let is_open = peer_queue
                .bucket
                .as_ref()
                .is_none_or(TokenBucket::has_tokens);
            is_open.then_some((peer, peer_queue))
        });
        let (peer, peer_queue) =
            open.min_by_key(|(peer, peer_queue)| (peer_queue.served, **peer))?;

        let (bytes, waiter) = peer_queue.waiting.pop_front()?;
        self.served = self.served.max(peer_queue.served);
        peer_queue.served = peer_queue.served.saturating_add(bytes);
        for bucket in [&mut self.total, &mut peer_queue.bucket]
            .into_iter()
            .flatten()
        {
            bucket.take(bytes);
        }
        Some((*peer, bytes, waiter))
    }

    /// Undoes a grant that will not be used.
    pub(super) fn refund(&mut self, peer: EndpointId, bytes: u64) {
        let own = self
            .queue
            .get_mut(&peer)
            .and_then(|peer_queue| peer_queue.bucket.as_mut());
        for bucket in [self.total.as_mut(), own].into_iter().flatten() {
            bucket.refund(bytes);
        }
    }

    /// Time at which the next waiting request may go.
    pub(super) fn next_at(&self) -> Option<Instant> {
        let waiting = self
            .queue
            .values()
            .filter(|peer_queue| !peer_queue.waiting.is_empty());
        // A queue without a limit of its own waits only for the total limit.
        let own = waiting
            .map(|peer_queue| peer_queue.bucket.as_ref().map(TokenBucket::ready_at))
            .min()?;
        own.max(self.total.as_ref().map(TokenBucket::ready_at))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::super::token_bucket::burst_bytes;
    use super::*;

    const CHUNK: u64 = 16 << 10;

    fn peer(number: usize) -> EndpointId {
        EndpointId([u8::try_from(number).expect("few peers"); 32])
    }

    /// Simulates peers whose streams always have another request. Each peer has a limit, a request length and a number
    /// of streams. Requests are admitted only after each time step. Returns the time, peer and length of each admitted
    /// request.
    fn run(
        total: Option<u64>,
        peers: &[(Option<u64>, u64, usize)],
        steps: impl IntoIterator<Item = Duration>,
    ) -> Vec<(Duration, usize, u64)> {
        let start = Instant::now();
        let mut queue = FairQueue::default();
        queue.limit_total(total, start);
        for (number, (limit, bytes, streams)) in peers.iter().enumerate() {
            queue.limit_peer(peer(number), *limit, start);
            (0..*streams).for_each(|_| queue.enqueue(peer(number), *bytes, number));
        }
        let mut sent = Vec::new();
        let mut now = start;
        for step in steps {
            now += step;
            while let Some((_, bytes, number)) = queue.admit_next(now) {
                sent.push((now - start, number, bytes));
                queue.enqueue(peer(number), bytes, number);
            }
        }
        sent
    }

    fn sum(sent: &[(Duration, usize, u64)], of: impl Fn(usize) -> bool) -> u64 {
        sent.iter()
            .filter(|(_, number, _)| of(*number))
            .map(|(.., bytes)| bytes)
            .sum()
    }

    fn limited() -> impl Strategy<Value = Vec<(Option<u64>, u64, usize)>> {
        // Callers also set a total limit. Without any limit, a peer would go on forever within one time step.
        prop::collection::vec(
            (
                prop::option::of((64 << 10)..(8_u64 << 20)),
                (4 << 10)..(64_u64 << 10),
                1..40_usize,
            ),
            1..5,
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn traffic_never_exceeds_the_rate_and_one_burst(
            total in (128 << 10)..(16_u64 << 20),
            peers in limited(),
            steps in prop::collection::vec(1..60_u64, 10..80),
        ) {
            let sent = run(Some(total), &peers, steps.iter().map(|ms| Duration::from_millis(*ms)));
            let largest = peers.iter().map(|(_, bytes, _)| *bytes).max().unwrap_or(0);
            let allowed_bytes = |rate: u64, span: Duration| {
                rate as f64 * span.as_secs_f64() + (burst_bytes(rate) + largest) as f64
            };
            // Check time spans that begin anywhere.
            for begin in (0..sent.len()).step_by(1 + sent.len() / 40) {
                let mut of_peer = vec![0; peers.len()];
                let mut of_all = 0;
                for (at, number, bytes) in &sent[begin..] {
                    let span = *at - sent[begin].0;
                    of_all += bytes;
                    of_peer[*number] += bytes;
                    prop_assert!(of_all as f64 <= allowed_bytes(total, span), "{of_all} in {span:?} of all");
                    if let Some(own) = peers[*number].0 {
                        prop_assert!(of_peer[*number] as f64 <= allowed_bytes(own, span), "{} in {span:?}", of_peer[*number]);
                    }
                }
            }
        }

        #[test]
        fn the_full_rate_is_used_while_requests_wait(
            total in (512 << 10)..(16_u64 << 20),
            peers in limited(),
        ) {
            let sent = run(Some(total), &peers, (0..200).map(|_| Duration::from_millis(10)));
            let own = peers.iter().map(|(own, ..)| own.unwrap_or(u64::MAX)).fold(0, u64::saturating_add);
            let due = total.min(own) * 2;
            let all = sum(&sent, |_| true);
            prop_assert!(all as f64 >= due as f64 * 0.99, "{all} of {due} bytes were admitted");
        }
    }

    #[test]
    fn the_rate_is_accurate_to_five_percent_over_ten_seconds() {
        for rate in [1 << 20, 10 << 20, 200 << 20] {
            for streams in [1, 2, 64, 1000] {
                let peers = [
                    (None, CHUNK, streams),
                    (Some(rate / 4), CHUNK, streams),
                    (None, 4 * CHUNK, 1),
                ];
                let sent = run(
                    Some(rate),
                    &peers,
                    (0..5000).map(|_| Duration::from_millis(2)),
                );
                let all = sum(&sent, |_| true);
                let own = sum(&sent, |number| number == 1);
                assert!(
                    all.abs_diff(rate * 10) <= rate / 2,
                    "{all} at {rate} with {streams} streams"
                );
                assert!(
                    own.abs_diff(rate / 4 * 10) <= rate / 8,
                    "{own} of one peer at {rate} with {streams} streams"
                );
            }
        }
    }

    #[test]
    fn peers_share_the_rate_evenly_for_any_request_size() {
        let peers = [
            (None, CHUNK, 100),
            (None, CHUNK, 1),
            (None, 8 * CHUNK, 2),
            (None, 100, 3),
        ];
        let sent = run(
            Some(10 << 20),
            &peers,
            (0..10_000).map(|_| Duration::from_millis(1)),
        );
        let shares: Vec<u64> = (0..4)
            .map(|peer| sum(&sent, |number| number == peer))
            .collect();
        let least = shares.iter().min().expect("four");
        let most = shares.iter().max().expect("four");
        assert!(most - least <= most / 50, "{shares:?}");
    }

    #[test]
    fn a_peer_does_not_catch_up_after_a_pause() {
        let now = Instant::now();
        let mut queue = FairQueue::default();
        queue.limit_total(Some(1), now);
        let admit_next = |queue: &mut FairQueue<usize>, at: u64| {
            queue.admit_next(now + Duration::from_secs(at * 1_000_000))
        };
        for turn in 1..=50 {
            queue.enqueue(peer(0), CHUNK, 0);
            assert_eq!(
                admit_next(&mut queue, turn).map(|(.., waiter)| waiter),
                Some(0)
            );
        }
        for _ in 0..10 {
            queue.enqueue(peer(0), CHUNK, 0);
            queue.enqueue(peer(1), CHUNK, 1);
        }
        let next: Vec<usize> = (51..61)
            .filter_map(|turn| admit_next(&mut queue, turn))
            .map(|(.., waiter)| waiter)
            .collect();
        assert_eq!(
            next.iter().filter(|waiter| **waiter == 0).count(),
            5,
            "{next:?}"
        );
    }

    #[test]
    fn limits_can_be_changed_and_removed_while_requests_wait() {
        let start = Instant::now();
        let mut queue = FairQueue::default();
        queue.limit_peer(peer(1), Some(1 << 20), start);
        assert_eq!(
            (queue.rate(peer(1)), queue.rate(peer(2)), queue.next_at()),
            (Some(1 << 20), None, None)
        );
        queue.limit_total(Some(1 << 10), start);
        assert_eq!(
            (queue.rate(peer(1)), queue.rate(peer(2))),
            (Some(1 << 10), Some(1 << 10))
        );
        (0..20).for_each(|waiter| queue.enqueue(peer(1), 1 << 20, waiter));
        assert!(queue.admit_next(start).is_none() && queue.next_at() > Some(start));
        let later = start + Duration::from_millis(1);
        assert_eq!(queue.admit_next(later).map(|(.., waiter)| waiter), Some(0));
        assert!(
            queue.admit_next(later).is_none(),
            "a request above the rate must delay the next one"
        );
        queue.refund(peer(1), 1 << 20);
        assert_eq!(
            queue.admit_next(later).map(|(.., waiter)| waiter),
            Some(1),
            "a refunded request still counts"
        );
        queue.limit_total(None, later);
        assert!(
            queue.admit_next(later).is_none(),
            "the limit of the peer no longer applies"
        );
        queue.limit_peer(peer(1), None, later);
        let rest: Vec<i32> = std::iter::from_fn(|| queue.admit_next(later))
            .map(|(.., waiter)| waiter)
            .collect();
        assert_eq!(rest, (2..20).collect::<Vec<_>>());
        assert_eq!(queue.next_at(), None);
    }
}

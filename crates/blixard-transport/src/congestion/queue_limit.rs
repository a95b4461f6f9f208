//! Limits the congestion window, so that bulk data keeps the queues of a path short.
//!
//! BBR allows twice the bytes in flight that a path holds, and more when several connections share a link. The excess
//! waits in the link's buffer, and Raft's messages wait behind it. So the window shrinks while even the fastest packet
//! of a round trip is late.
//!
//! The base round trip is the shortest of the last two periods. It rises when other programs keep the buffer full, so a
//! transfer does not yield to them for longer than that. It does not rise with this endpoint's own queue: all its paths
//! that see one send much less at the start of each period, which empties it.

use std::time::{Duration, Instant};

/// Time between two measurements of the base round trip.
const PERIOD: Duration = Duration::from_secs(8);
/// Number of target round trips at the start of a period in which the queue drains.
const DRAIN_ROUNDS: u32 = 3;
/// Longest time for that. Without a limit, a path with a delay of seconds would always drain.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// Divisor of the bytes in flight during that time.
const DRAIN_DIVISOR: u64 = 4;
/// Divisor of the base round trip. A delay above the result shows a queue.
const QUEUE_DIVISOR: u32 = 4;
/// Smallest allowed queueing delay. Shorter delays also come from busy processors and radio links.
const DELAY_MIN: Duration = Duration::from_millis(20);
/// Growth of the limit in each round trip, about two packets. It evens out the shares of several connections.
const STEP_BYTES: f64 = 3000.0;
/// Smallest window. With fewer packets in flight, the receiver delays its acknowledgements.
const WINDOW_BYTES_MIN: u64 = 6000;
/// Bytes in a round trip up to which a sender that has no more to send causes no queue.
const SPARSE_BYTES_MAX: u64 = 48_000;

/// Limit of one path.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueLimit {
    epoch: Instant,
    period: u128,
    /// Shortest round trips of the current period and of the one before.
    shortest: [Duration; 2],
    round: Round,
    /// Infinite until a queue is seen.
    limit_bytes: f64,
    /// Bytes of the last round trip outside of the draining.
    round_bytes: u64,
    is_draining: bool,
    /// True if the last acknowledged packet has waited in a queue.
    has_queue: bool,
}

/// Acknowledgements of one round trip. It ends when a packet is acknowledged that was sent after its start.
#[derive(Debug, Clone, Copy)]
struct Round {
    start: Instant,
    shortest: Duration,
    bytes: u64,
    /// True while the sender has had nothing more to send.
    is_app_limited: bool,
}

impl Round {
    fn new(start: Instant) -> Self {
        Self {
            start,
            shortest: Duration::MAX,
            bytes: 0,
            is_app_limited: true,
        }
    }
}

impl QueueLimit {
    /// Creates a limit whose periods count from `epoch`.
    pub(super) fn new(epoch: Instant) -> Self {
        let shortest = [Duration::MAX; 2];
        let round = Round::new(epoch);
        Self {
            epoch,
            period: 0,
            shortest,
            round,
            limit_bytes: f64::INFINITY,
            round_bytes: u64::MAX,
            is_draining: false,
            has_queue: false,
        }
    }

    /// Returns the most bytes that may be in flight.
    pub(super) fn window(&self) -> u64 {
        let bytes = if self.is_draining {
            self.round_bytes / DRAIN_DIVISOR
        } else {
            self.limit_bytes as u64
        };
        bytes.max(WINDOW_BYTES_MIN)
    }

    /// Returns true if packets are sent at least as fast as the path delivers them.
    pub(super) fn fills_path(&self) -> bool {
        self.has_queue && !self.is_draining
    }

    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
    ) {
        let round_trip = now
            .saturating_duration_since(sent)
            .max(Duration::from_micros(1));
        let age_ms = now.saturating_duration_since(self.epoch).as_millis();
        let period = age_ms / PERIOD.as_millis();
        let offset_ms = age_ms % PERIOD.as_millis();
        if period != self.period {
            self.period = period;
            self.shortest = [Duration::MAX, self.shortest[0]];
            self.is_draining = self.has_queue;
        }
        self.shortest[0] = self.shortest[0].min(round_trip);
        let base = self.shortest[0].min(self.shortest[1]);
        let target = base + (base / 2).max(DELAY_MIN);
        self.is_draining &= offset_ms < (target * DRAIN_ROUNDS).min(DRAIN_MAX).as_millis();
        self.has_queue = round_trip > base + base / QUEUE_DIVISOR;
        self.round.shortest = self.round.shortest.min(round_trip);
        self.round.bytes += bytes;
        self.round.is_app_limited &= is_app_limited;
        if sent < self.round.start {
            return;
        }
        let round = std::mem::replace(&mut self.round, Round::new(now));
        // A round of a few packets says nothing: they cause no queue, and their acknowledgements may be delayed.
        let is_sparse = round.is_app_limited && round.bytes < SPARSE_BYTES_MAX;
        self.has_queue &= !is_sparse;
        if self.is_draining || is_sparse || round.bytes < WINDOW_BYTES_MIN / 2 {
            return;
        }
        let factor = target.div_duration_f64(round.shortest);
        // The bytes of a round were in flight together. A change shows one round later, so growth takes half steps.
        let limit_bytes = if factor < 1.0 {
            round.bytes as f64 * factor
        } else {
            self.limit_bytes * factor.sqrt()
        };
        self.limit_bytes = limit_bytes + STEP_BYTES;
        self.round_bytes = round.bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const BASE_MS: u64 = 50;
    const PACKET_BYTES: u64 = 1250;

    /// Sends over a link of one packet per millisecond with an endless buffer, for two minutes. Each sender would keep
    /// 400 packets in flight. After 10 s, other traffic adds a delay. Returns the packets of each sender and the
    /// median round trip, both of the second minute.
    fn simulate(senders: usize, added_ms: u64) -> (Vec<u64>, u64) {
        let epoch = Instant::now();
        let at = |ms| epoch + Duration::from_millis(ms);
        let mut limits = vec![QueueLimit::new(epoch); senders];
        let mut in_flight = vec![0; senders];
        let mut delivered = vec![0; senders];
        let mut packets = VecDeque::new();
        let mut round_trips = Vec::new();
        let mut free_ms = 0;
        for now in 0..120_000 {
            while let Some((_, sent, sender)) =
                packets.pop_front_if(|(due, _, _): &mut (u64, u64, usize)| *due <= now)
            {
                limits[sender].acknowledged(at(now), at(sent), PACKET_BYTES, false);
                in_flight[sender] -= 1;
                if now >= 60_000 {
                    delivered[sender] += 1;
                    round_trips.push(now - sent);
                }
            }
            // The senders start one after the other, so later ones find a queue.
            for sender in (0..senders).filter(|sender| now >= 1000 * *sender as u64) {
                while in_flight[sender] < (limits[sender].window() / PACKET_BYTES).min(400) {
                    free_ms = now.max(free_ms) + 1;
                    packets.push_back((
                        free_ms + BASE_MS + if now > 10_000 { added_ms } else { 0 },
                        now,
                        sender,
                    ));
                    in_flight[sender] += 1;
                }
            }
        }
        round_trips.sort_unstable();
        (delivered, round_trips[round_trips.len() / 2])
    }

    #[test]
    fn senders_fill_and_share_a_link_with_a_short_queue() {
        for senders in [1, 2, 4, 8] {
            let (delivered, round_trip_ms) = simulate(senders, 0);
            assert!(
                round_trip_ms < 2 * BASE_MS,
                "{senders} senders: {round_trip_ms} ms"
            );
            assert!(delivered.iter().sum::<u64>() > 57_000, "{delivered:?}");
            assert!(
                delivered
                    .iter()
                    .all(|packets| packets * senders as u64 > 30_000),
                "{delivered:?}"
            );
        }
    }

    #[test]
    fn only_a_path_with_a_queue_drains() {
        let epoch = Instant::now();
        let drains = |delay_ms| {
            let mut limit = QueueLimit::new(epoch);
            for now in 100..8010 {
                let round_trip = if now < 1000 {
                    BASE_MS
                } else {
                    BASE_MS + delay_ms
                };
                let [now, sent] =
                    [now, now - round_trip].map(|ms| epoch + Duration::from_millis(ms));
                limit.acknowledged(now, sent, PACKET_BYTES, false);
            }
            limit.window() < BASE_MS * PACKET_BYTES
        };
        assert_eq!([drains(5), drains(20)], [false, true]);
    }

    #[test]
    fn late_answers_to_a_small_message_do_not_slow_the_next_transfer() {
        let epoch = Instant::now();
        let window = |is_app_limited| {
            let mut limit = QueueLimit::new(epoch);
            for (now, sent) in [(50, 0), (200, 100), (400, 300)] {
                let [now, sent] = [now, sent].map(|ms| epoch + Duration::from_millis(ms));
                limit.acknowledged(now, sent, 8000, is_app_limited);
            }
            limit.window()
        };
        assert_eq!([true, false].map(window), [u64::MAX, 9000]);
    }

    #[test]
    fn a_lasting_delay_from_other_traffic_does_not_starve_a_sender() {
        let (delivered, _) = simulate(1, 200);
        assert!(delivered[0] > 54_000, "{delivered:?}");
        // The sender's own window allows 11,700 packets.
        let (delivered, _) = simulate(1, 2000);
        assert!(delivered[0] > 5000, "{delivered:?}");
    }
}

use std::collections::BTreeMap;

use super::*;

const PACKET_BYTES: u64 = 1250;
/// Packets that a sender would keep in flight without the limit.
const OWN_WINDOW: u64 = 400;
const END_MS: u64 = 180_000;
/// Start of the time that counts.
const COUNTED_FROM_MS: u64 = 60_000;

/// Hosts whose uplinks send one packet per millisecond, from endless buffers.
#[derive(Default)]
struct Network {
    base_ms: u64,
    /// Delay that other traffic adds, and the times between which it does.
    foreign_ms: u64,
    foreign: std::ops::Range<u64>,
    /// Sending and receiving host of each transfer. They begin a second after each other.
    transfers: Vec<(usize, usize)>,
    /// Time after which a transfer continues on a new connection.
    lifetime_ms: Option<u64>,
    /// Difference between the wall clocks of two neighbouring hosts.
    skew_ms: u64,
}

struct Connection {
    limit: QueueLimit,
    opened_ms: u64,
    in_flight: u64,
    /// Bytes that its rate allows now.
    credit: u64,
}

struct Packet {
    transfer: usize,
    sent_ms: u64,
    has_arrived: bool,
}

struct Outcome {
    /// Packets of each transfer.
    delivered: Vec<u64>,
    /// 99th percentile of the time that a heartbeat and its answer wait between two hosts.
    wait_ms: u64,
}

impl Outcome {
    fn percent_of_link(&self) -> u64 {
        self.delivered.iter().sum::<u64>() * 100 / (END_MS - COUNTED_FROM_MS)
    }
}

impl Network {
    fn run(&self) -> Outcome {
        let origin = Instant::now();
        let at = |ms: u64| origin + Duration::from_millis(ms);
        let drains = [0; 3].map(|_| Arc::new(Drains::new(origin)));
        for (host, own) in (0..).zip(&drains) {
            own.align(origin, 1_700_000_000_000 + host * self.skew_ms);
        }
        let mut idle_ms = [0; 3];
        let mut connections = BTreeMap::<usize, Connection>::new();
        let mut due = BTreeMap::<u64, Vec<Packet>>::new();
        let mut delivered = vec![0; self.transfers.len()];
        let mut waits = Vec::new();

        for now in 0..END_MS {
            for packet in due.remove(&now).unwrap_or_default() {
                // The acknowledgement waits in the receiver's uplink.
                if !packet.has_arrived {
                    let (_, to) = self.transfers[packet.transfer];
                    let back = now.max(idle_ms[to]) + self.base_ms;
                    let has_arrived = true;
                    due.entry(back).or_default().push(Packet {
                        has_arrived,
                        ..packet
                    });
                    continue;
                }
                delivered[packet.transfer] += u64::from(now >= COUNTED_FROM_MS);
                if let Some(own) = connections.get_mut(&packet.transfer)
                    && own.opened_ms <= packet.sent_ms
                {
                    own.in_flight -= 1;
                    let sent = at(packet.sent_ms);
                    own.limit.acknowledged(at(now), sent, PACKET_BYTES, false);
                }
            }

            let lifetime_ms = self.lifetime_ms.unwrap_or(END_MS);
            connections.retain(|_, own| now < own.opened_ms + lifetime_ms);
            let begun = self.transfers.iter().take(now as usize / 1000 + 1);
            for (transfer, (from, to)) in begun.enumerate() {
                if !connections.contains_key(&transfer) {
                    drains[*from].ask(at(now));
                    drains[*to].ask(at(now));
                }
                let own = connections.entry(transfer).or_insert_with(|| Connection {
                    limit: QueueLimit::new(at(now), drains[*from].clone()),
                    opened_ms: now,
                    in_flight: 0,
                    credit: 0,
                });
                own.credit = own.credit.min(2 * PACKET_BYTES) + own.limit.rate() / 1000;
                let window = (own.limit.window() / PACKET_BYTES).min(OWN_WINDOW);
                while own.in_flight < window && own.credit >= PACKET_BYTES {
                    own.credit -= PACKET_BYTES;
                    own.in_flight += 1;
                    idle_ms[*from] = now.max(idle_ms[*from]) + 1;
                    let added_ms = self.foreign_ms * u64::from(self.foreign.contains(&now));
                    let arrival = due.entry(idle_ms[*from] + added_ms).or_default();
                    arrival.push(Packet {
                        transfer,
                        sent_ms: now,
                        has_arrived: false,
                    });
                }
            }

            if now >= COUNTED_FROM_MS {
                let queues = idle_ms.map(|idle_ms| idle_ms.saturating_sub(now));
                waits.push(queues[0] + queues[1].max(queues[2]));
            }
        }
        waits.sort_unstable();
        Outcome {
            delivered,
            wait_ms: waits[waits.len() * 99 / 100],
        }
    }
}

#[test]
fn senders_fill_and_share_a_link_with_a_short_queue() {
    // On a short path the smallest windows are a queue, and on a long one a drain takes more time.
    for (base_ms, wait_max_ms, percent_min) in [(1, 70, 96), (50, 49, 96), (200, 49, 92)] {
        for senders in [1, 2, 4, 8] {
            let network = Network {
                base_ms,
                transfers: vec![(0, 1); senders],
                ..Network::default()
            };
            let outcome = network.run();
            let Outcome { delivered, wait_ms } = &outcome;
            let case = format!("{base_ms} ms apart: {wait_ms} ms, {delivered:?}");
            assert!(*wait_ms <= wait_max_ms, "{case}");
            assert!(outcome.percent_of_link() >= percent_min, "{case}");
            let half_share = (END_MS - COUNTED_FROM_MS) / senders as u64 / 2;
            assert!(delivered.iter().all(|own| *own > half_share), "{case}");
        }
    }
}

#[test]
fn the_queues_of_hosts_that_send_to_each_other_do_not_grow() {
    for base_ms in [1, 50, 200] {
        for (lifetime_ms, skew_ms) in [(None, 20), (Some(21_000), 20), (None, 2500)] {
            let network = Network {
                base_ms,
                transfers: vec![(0, 1), (0, 2), (1, 2), (2, 1), (1, 0), (2, 0)],
                lifetime_ms,
                skew_ms,
                ..Network::default()
            };
            let outcome = network.run();
            let Outcome { delivered, wait_ms } = &outcome;
            let case = format!(
                "{base_ms} ms apart, {lifetime_ms:?}, {skew_ms}: {wait_ms} ms, {delivered:?}"
            );
            // Each new connection takes the queues for distance until its first drain.
            let wait_max_ms = if lifetime_ms.is_some() { 200 } else { 100 };
            assert!(*wait_ms <= wait_max_ms, "{case}");
            assert!(outcome.percent_of_link() >= 200, "{case}");
        }
    }
}

#[test]
fn a_lasting_delay_from_other_traffic_does_not_starve_a_sender() {
    let percent = |foreign_ms| {
        let network = Network {
            base_ms: 50,
            foreign_ms,
            foreign: 10_000..END_MS,
            transfers: vec![(0, 1)],
            ..Network::default()
        };
        network.run().percent_of_link()
    };
    assert!(percent(200) >= 90, "{}", percent(200));
    // The sender's own window allows 19 %.
    assert!(percent(2000) >= 9, "{}", percent(2000));
}

#[test]
fn the_queue_is_short_again_after_other_traffic_has_ended() {
    let network = Network {
        base_ms: 50,
        foreign_ms: 300,
        foreign: 5000..30_000,
        transfers: vec![(0, 1), (0, 2)],
        ..Network::default()
    };
    let wait_ms = network.run().wait_ms;
    assert!(wait_ms <= 60, "{wait_ms} ms");
}

/// Returns a limit after it has got these acknowledgements: their time, the round trip and the bytes.
fn after(acks: impl IntoIterator<Item = (u64, u64, u64)>, is_app_limited: bool) -> QueueLimit {
    let origin = Instant::now();
    let at = |ms| origin + Duration::from_millis(ms);
    let mut limit = QueueLimit::new(origin, Arc::new(Drains::new(origin)));
    for (now, round_trip, bytes) in acks {
        limit.acknowledged(at(now), at(now - round_trip), bytes, is_app_limited);
    }
    limit
}

#[test]
fn only_a_path_with_a_queue_drains() {
    let drains = |delay_ms: u64| {
        let round_trip = |now| if now < 1000 { 50 } else { 50 + delay_ms };
        let acks = (100..8100).map(|now| (now, round_trip(now), PACKET_BYTES));
        after(acks, false).window() < 50 * PACKET_BYTES
    };
    assert_eq!([drains(5), drains(20)], [false, true]);
}

#[test]
fn a_window_that_is_not_used_does_not_grow() {
    // A round of 20 ms has 25,000 bytes.
    let acks = (1..1000).map(|now| (now, 1, PACKET_BYTES));
    assert_eq!(after(acks, false).window(), 100_000);
}

#[test]
fn late_answers_to_a_small_message_do_not_slow_the_next_transfer() {
    let acks = [(50, 50, 100), (200, 100, 12_000), (400, 100, 12_000)];
    let window = |is_app_limited| after(acks, is_app_limited).window();
    assert_eq!([true, false].map(window), [FIRST_WINDOW_BYTES, 11_400]);
}

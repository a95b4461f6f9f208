//! Runs uploads through a simulated bottleneck with an endless buffer. The simulated kernel sends all bytes at once,
//! so only the budget keeps the queue short.

use std::ops::Range;

use super::*;

const SEGMENT_BYTES: u64 = 1448;
const CHUNK_BYTES: u64 = 1 << 20;
/// Most bytes of one write, as under TLS.
const WRITE_BYTES_MAX: u64 = 64 << 10;
const UPLOADS_PER_SERVER: usize = 8;

#[derive(Clone)]
struct Path {
    mbit: u64,
    base_ms: u64,
    /// Delay that a new route or another program adds, and the seconds in which it does.
    added_ms: u64,
    added: Range<u64>,
    /// Servers that get uploads. Each has its own budget, and begins three seconds after the previous one.
    servers: usize,
    /// True if a transfer to another node shares the bottleneck.
    has_transfer: bool,
    /// True if the server does not read from the first connection.
    has_stuck_upload: bool,
    /// Seconds that the result covers. The simulation ends with them.
    counted: Range<u64>,
}

const HOME: Path = Path {
    mbit: 10,
    base_ms: 50,
    added_ms: 0,
    added: 0..0,
    servers: 1,
    has_transfer: false,
    has_stuck_upload: false,
    counted: 0..60,
};

#[derive(Debug)]
struct Outcome {
    /// Rate of the uploads to each server, and that of the transfer, as shares of the link.
    shares: Vec<f64>,
    transfer_share: f64,
    queue_p99_ms: u128,
}

struct Packet {
    sent_at: Instant,
    acknowledged_at: Instant,
    bytes: u64,
}

/// The bottleneck.
struct Link {
    mbit: u64,
    round_trip: Duration,
    idle_at: Instant,
}

impl Link {
    fn send(&mut self, now: Instant, bytes: u64) -> Packet {
        self.idle_at = self.idle_at.max(now) + Duration::from_nanos(bytes * 8000 / self.mbit);
        Packet {
            sent_at: now,
            acknowledged_at: self.idle_at + self.round_trip,
            bytes,
        }
    }
}

/// A connection that uploads one chunk after the other.
struct Upload {
    id: FlowId,
    state: TcpState,
    in_flight: VecDeque<Packet>,
    remaining_bytes: u64,
    is_stuck: bool,
}

impl Upload {
    fn open(now: Instant, budget: &mut Budget, link: &Link) -> Self {
        let state = TcpState {
            segment_bytes: SEGMENT_BYTES,
            smoothed_round_trip: link.round_trip + link.idle_at.saturating_duration_since(now),
            shortest_round_trip: Duration::MAX,
            ..TcpState::default()
        };
        Self {
            id: budget.open(now, &state),
            state,
            in_flight: VecDeque::new(),
            remaining_bytes: 0,
            is_stuck: false,
        }
    }

    /// Returns the bytes that were acknowledged.
    fn receive(&mut self, now: Instant) -> u64 {
        let state = &mut self.state;
        let before = state.acknowledged_bytes;
        while let Some(packet) = self
            .in_flight
            .pop_front_if(|packet| packet.acknowledged_at <= now)
        {
            let round_trip = packet.acknowledged_at - packet.sent_at;
            state.acknowledged_bytes += packet.bytes;
            state.smoothed_round_trip = (state.smoothed_round_trip * 7 + round_trip) / 8;
            state.shortest_round_trip = state.shortest_round_trip.min(round_trip);
        }
        state.acknowledged_bytes - before
    }

    fn write(&mut self, now: Instant, budget: &mut Budget, link: &mut Link) {
        // The next request follows the answer to the previous one.
        if self.remaining_bytes == 0 && self.in_flight.is_empty() {
            self.remaining_bytes = CHUNK_BYTES;
        }
        while self.remaining_bytes > 0
            && let Some(mut bytes) =
                budget.request(now, self.id, self.remaining_bytes.min(WRITE_BYTES_MAX))
        {
            budget.written(now, self.id, bytes);
            self.remaining_bytes -= bytes;
            if self.is_stuck {
                self.state.unsent_bytes += bytes;
                continue;
            }
            while bytes > 0 {
                let packet = link.send(now, bytes.min(SEGMENT_BYTES));
                bytes -= packet.bytes;
                self.in_flight.push_back(packet);
            }
        }
    }
}

/// A transfer between nodes, whose limit sees each acknowledgement.
struct Transfer {
    limit: QueueLimit,
    in_flight: VecDeque<Packet>,
}

impl Transfer {
    /// Returns the bytes that were acknowledged.
    fn advance(&mut self, now: Instant, link: &mut Link) -> u64 {
        let mut bytes = 0;
        while let Some(packet) = self
            .in_flight
            .pop_front_if(|packet| packet.acknowledged_at <= now)
        {
            self.limit
                .acknowledged(now, packet.sent_at, packet.bytes, false);
            bytes += packet.bytes;
        }
        while self.in_flight.len() as u64 * SEGMENT_BYTES < self.limit.window() {
            self.in_flight.push_back(link.send(now, SEGMENT_BYTES));
        }
        bytes
    }
}

fn simulate(path: &Path) -> Outcome {
    let start = Instant::now();
    let drains = Arc::new(Drains::new(start));
    drains.align(start, 2500);
    let mut link = Link {
        mbit: path.mbit,
        round_trip: Duration::ZERO,
        idle_at: start,
    };
    let mut transfer = Transfer {
        limit: QueueLimit::new(start, drains.clone()),
        in_flight: VecDeque::new(),
    };
    let mut servers: Vec<(Budget, Vec<Upload>)> = Vec::new();
    let mut uploaded_bytes = vec![0; path.servers];
    let mut transferred_bytes = 0;
    let mut queues = Vec::new();

    for ms in 0..path.counted.end * 1000 {
        let now = start + Duration::from_millis(ms);
        let added_ms = path.added_ms * u64::from(path.added.contains(&(ms / 1000)));
        link.round_trip = Duration::from_millis(path.base_ms + added_ms);
        if ms == path.counted.start * 1000 {
            uploaded_bytes.fill(0);
            transferred_bytes = 0;
            queues.clear();
        }
        if ms % 3000 == 0 && servers.len() < path.servers {
            let mut budget = Budget::new(now, drains.clone());
            let mut uploads = Vec::new();
            uploads.resize_with(UPLOADS_PER_SERVER, || Upload::open(now, &mut budget, &link));
            uploads[0].is_stuck = path.has_stuck_upload;
            servers.push((budget, uploads));
        }

        let is_tick = u128::from(ms) % TICK.as_millis() == 0;
        for ((budget, uploads), bytes) in servers.iter_mut().zip(&mut uploaded_bytes) {
            for upload in uploads.iter_mut() {
                *bytes += upload.receive(now);
                if is_tick && budget.busy_flows().contains(&upload.id) {
                    budget.observe(now, upload.id, &upload.state);
                }
            }
            if is_tick {
                budget.grant(now);
            }
            for upload in uploads {
                upload.write(now, budget, &mut link);
            }
        }
        if path.has_transfer {
            transferred_bytes += transfer.advance(now, &mut link);
        }
        queues.push(link.idle_at.saturating_duration_since(now).as_millis());
    }

    let link_bytes = (path.counted.end - path.counted.start) * path.mbit * 125_000;
    let share = |bytes: u64| bytes as f64 / link_bytes as f64;
    queues.sort_unstable();
    Outcome {
        shares: uploaded_bytes.into_iter().map(share).collect(),
        transfer_share: share(transferred_bytes),
        queue_p99_ms: queues[queues.len() * 99 / 100],
    }
}

#[track_caller]
fn assert_uses_link_with_short_queue(path: &Path) -> Outcome {
    let outcome = simulate(path);
    let used = outcome.shares.iter().sum::<f64>() + outcome.transfer_share;
    assert!(used > 0.9 && outcome.queue_p99_ms < 60, "{outcome:?}");
    outcome
}

#[test]
fn uploads_fill_a_slow_link_and_keep_its_queue_short() {
    for (mbit, base_ms) in [(10, 1), (10, 50), (40, 15)] {
        assert_uses_link_with_short_queue(&Path {
            mbit,
            base_ms,
            ..HOME
        });
    }
    // On a long path, the first window overshoots once.
    assert_uses_link_with_short_queue(&Path {
        base_ms: 200,
        counted: 5..60,
        ..HOME
    });
}

#[test]
fn uploads_reach_the_rate_of_a_fast_path_within_seconds() {
    for (mbit, base_ms, from_s) in [(1000, 0, 1), (200, 100, 3)] {
        let counted = from_s..10;
        let outcome = simulate(&Path {
            mbit,
            base_ms,
            counted,
            ..HOME
        });
        assert!(outcome.shares[0] > 0.9, "{outcome:?}");
    }
}

#[test]
fn uploads_to_several_servers_share_a_link_without_a_longer_queue() {
    let counted = 30..90;
    let outcome = assert_uses_link_with_short_queue(&Path {
        servers: 3,
        counted,
        ..HOME
    });
    assert!(
        outcome.shares.iter().all(|share| *share > 0.15),
        "{outcome:?}"
    );
}

#[test]
fn a_transfer_between_nodes_keeps_its_share() {
    for (mbit, base_ms) in [(10, 1), (10, 50), (50, 10)] {
        let outcome = assert_uses_link_with_short_queue(&Path {
            mbit,
            base_ms,
            has_transfer: true,
            counted: 30..60,
            ..HOME
        });
        assert!(
            outcome.transfer_share > 0.35 && outcome.shares[0] > 0.1,
            "{outcome:?}"
        );
    }
}

#[test]
fn uploads_yield_to_a_full_buffer_down_to_the_floor_and_return_afterwards() {
    let crowded = Path {
        added_ms: 500,
        added: 10..40,
        ..HOME
    };
    let outcome = simulate(&Path {
        counted: 14..24,
        ..crowded.clone()
    });
    let bytes_per_s = outcome.shares[0] * 1_250_000.0;
    let floors = bytes_per_s / FLOOR_BYTES_PER_S as f64;
    assert!((0.9..1.5).contains(&floors), "{floors}");

    assert_uses_link_with_short_queue(&Path {
        counted: 43..70,
        ..crowded
    });
}

#[test]
fn uploads_use_the_link_again_after_the_route_has_become_longer() {
    assert_uses_link_with_short_queue(&Path {
        added_ms: 40,
        added: 10..u64::MAX,
        counted: 30..60,
        ..HOME
    });
}

#[test]
fn a_connection_that_the_server_does_not_read_leaves_the_link_to_the_others() {
    assert_uses_link_with_short_queue(&Path {
        has_stuck_upload: true,
        ..HOME
    });
}

#[test]
fn a_short_request_passes_waiting_uploads_and_a_closed_connection_frees_the_window() {
    let now = Instant::now();
    let mut budget = Budget::new(now, Arc::new(Drains::new(now)));
    let state = TcpState {
        segment_bytes: SEGMENT_BYTES,
        ..TcpState::default()
    };
    let [first, second, third] = [(); 3].map(|()| budget.open(now, &state));
    while let Some(bytes) = budget.request(now, first, CHUNK_BYTES) {
        budget.written(now, first, bytes);
    }

    assert_eq!(budget.request(now, second, CHUNK_BYTES), None);
    assert_eq!(budget.request(now, third, 700), Some(700));
    assert!(budget.grant(now).is_empty());
    budget.close(first);
    assert_eq!(budget.grant(now), [second]);
}

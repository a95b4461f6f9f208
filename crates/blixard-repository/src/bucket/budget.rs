//! Decides how many bytes each connection to one server may write. Plain data: the time is an argument.
//!
//! All connections share one window of unacknowledged bytes. It is the same [`QueueLimit`] that traffic between nodes
//! has, so both kinds of traffic accept the same delay, and drain the queue at the same moments. With a controller of
//! its own, each kind would take the queue of the other for a longer route, and the queue would grow step by step.
//!
//! The kernel does not report acknowledgements, so the caller reads the state of each busy socket at each [`TICK`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_runtime::congestion::{Drains, QueueLimit};

use super::flow::{Flow, TcpState};

/// Interval at which the sockets are read. The accepted queue lasts five times as long, so the link does not run empty.
pub(super) const TICK: Duration = Duration::from_millis(4);
/// Bytes per second that the connections may write together, whatever the delay.
pub(super) const FLOOR_BYTES_PER_S: u64 = 32 << 10;
/// A connection gets at most the window divided by this number at once, so that the connections take turns.
const PIECES_PER_WINDOW: u64 = 4;
/// Least share of the limit that the uploads use. A round lasts at least five ticks, however short the round trip is.
const SHARE_MIN: f64 = 5.0 / 6.0;

/// Number of a connection within its budget.
pub(super) type FlowId = u64;

pub(super) struct Budget {
    limit: QueueLimit,
    flows: BTreeMap<FlowId, Flow>,
    next_id: FlowId,
    /// Connections that wait, the first one first, each with the bytes that it wants to write.
    waiting: VecDeque<(FlowId, u64)>,
    /// Bytes that connections may write, and have not written yet.
    credits: BTreeMap<FlowId, u64>,
    /// Last measured round trip.
    round_trip: Option<Duration>,
    /// Time at which the granted bytes have left at the rate of the limit.
    paced_until: Instant,
    /// Time of the last grant.
    granted_at: Instant,
}

impl Budget {
    pub(super) fn new(now: Instant, drains: Arc<Drains>) -> Self {
        Self {
            limit: QueueLimit::new(now, drains),
            flows: BTreeMap::new(),
            next_id: 0,
            waiting: VecDeque::new(),
            credits: BTreeMap::new(),
            round_trip: None,
            paced_until: now,
            granted_at: now,
        }
    }

    /// Adds a connection that has written nothing yet.
    pub(super) fn open(&mut self, now: Instant, state: &TcpState) -> FlowId {
        self.next_id += 1;
        self.flows.insert(self.next_id, Flow::new(now, state));
        self.next_id
    }

    pub(super) fn close(&mut self, id: FlowId) {
        self.flows.remove(&id);
        self.credits.remove(&id);
        self.waiting.retain(|(waiting, _)| *waiting != id);
    }

    /// Returns the bytes that a connection may write now. After `None`, the connection waits until [`Self::grant`]
    /// names it.
    pub(super) fn request(&mut self, now: Instant, id: FlowId, wanted: u64) -> Option<u64> {
        if let Some(credit) = self.credits.remove(&id) {
            return Some(credit.min(wanted));
        }
        // A handshake or a request without a body causes no queue, and must not wait for the uploads.
        if wanted <= self.flows[&id].segment_bytes() {
            self.waiting.retain(|(waiting, _)| *waiting != id);
            return Some(wanted);
        }
        if self.waiting.iter().any(|(waiting, _)| *waiting == id) {
            return None;
        }

        if self.next_in_line().is_none()
            && self.is_ready(id)
            && let Some(bytes) = self.take_piece(now, id, wanted)
        {
            return Some(bytes);
        }
        self.waiting.push_back((id, wanted));
        None
    }

    /// Records bytes that the kernel has accepted.
    pub(super) fn written(&mut self, now: Instant, id: FlowId, bytes: u64) {
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.written(now, bytes);
        }
    }

    /// Returns the connections whose state the caller has to read at the next tick.
    pub(super) fn busy_flows(&self) -> Vec<FlowId> {
        let busy = self.flows.iter().filter(|(_, flow)| flow.is_busy());
        busy.map(|(id, _)| *id).collect()
    }

    /// Returns true if a tick would have no effect.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && !self.flows.values().any(Flow::is_busy)
    }

    /// Records the state of a socket.
    pub(super) fn observe(&mut self, now: Instant, id: FlowId, state: &TcpState) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let Some(delivery) = flow.observe(now, state) else {
            return;
        };
        let Some(sent) = now.checked_sub(delivery.round_trip) else {
            return;
        };
        self.round_trip = Some(delivery.round_trip);
        let is_app_limited = self.waiting.is_empty();
        self.limit
            .acknowledged(now, sent, delivery.bytes, is_app_limited);
    }

    /// Gives the free part of the window to the waiting connections. Returns those that may write now.
    pub(super) fn grant(&mut self, now: Instant) -> Vec<FlowId> {
        let mut granted = Vec::new();
        while let Some(position) = self.next_in_line() {
            let (id, wanted) = self.waiting[position];
            let Some(bytes) = self.take_piece(now, id, wanted) else {
                break;
            };
            self.waiting.remove(position);
            self.credits.insert(id, bytes);
            granted.push(id);
        }
        granted
    }

    /// Returns the position of the first waiting connection that could send more.
    fn next_in_line(&self) -> Option<usize> {
        self.waiting.iter().position(|(id, _)| self.is_ready(*id))
    }

    /// Returns false while the kernel holds a whole piece of a connection back. More bytes would only take the window
    /// from the other connections.
    fn is_ready(&self, id: FlowId) -> bool {
        let flow = &self.flows[&id];
        flow.unsent_bytes() < self.piece_bytes_max(flow)
    }

    fn piece_bytes_max(&self, flow: &Flow) -> u64 {
        (self.window() / PIECES_PER_WINDOW).max(flow.piece_bytes_min())
    }

    /// Returns the most bytes that may be unacknowledged.
    fn window(&self) -> u64 {
        let Some(round_trip) = self.round_trip else {
            return self.limit.window();
        };
        // A round of the limit ends at a tick, so it counts the bytes of more than one round trip. Without this
        // correction, uploads would push the traffic between nodes aside.
        let share = round_trip.div_duration_f64(round_trip + TICK);
        (self.limit.window() as f64 * share.max(SHARE_MIN)) as u64
    }

    /// Takes the next piece of a connection from the budget. Returns its length, or `None` if it has to wait.
    fn take_piece(&mut self, now: Instant, id: FlowId, wanted: u64) -> Option<u64> {
        let flow = &self.flows[&id];
        let used = self.flows.values().map(Flow::counted_bytes).sum::<u64>()
            + self.credits.values().sum::<u64>();
        let free = self.window().saturating_sub(used);
        let is_allowed = free > 0 && self.paced_until <= now;
        let floor_at = self.granted_at + time_for(flow.piece_bytes_min(), FLOOR_BYTES_PER_S);

        let mut bytes = flow.piece_bytes_min();
        if is_allowed {
            let fitting = free.min(self.piece_bytes_max(flow));
            // Whole segments need the fewest packets.
            bytes = bytes.max(fitting - fitting % flow.segment_bytes());
        } else if now < floor_at {
            return None;
        }
        bytes = bytes.min(wanted);

        // Timers are late on a busy host, so the time of the last few ticks may still be used.
        let earliest = now.checked_sub(2 * TICK).unwrap_or(now);
        self.paced_until =
            self.paced_until.clamp(earliest, now) + time_for(bytes, self.limit.rate());
        self.granted_at = now;
        Some(bytes)
    }
}

fn time_for(bytes: u64, bytes_per_s: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / bytes_per_s.max(1) as f64)
}

#[cfg(test)]
mod tests;

//! Congestion control: how fast packets are sent over a path.
//!
//! Long paths use BBR, which measures their capacity. CUBIC would take each lost packet for congestion, and fill
//! every buffer on the way. On short paths the CPU is the limit, and CUBIC needs less of it.
//!
//! Except for Raft and forwarded packets, three corrections apply to BBR: it does not learn of rare losses (`loss_allowance.rs`), its window
//! shrinks when packets queue up on the path ([`QueueLimit`]), and it lowers its estimate only on a full path.
//! A quiet path gets a new BBR, which finds the capacity as fast as on a new connection.
//! The limit of the queue also applies to CUBIC, because a short path can be slow too.

mod loss_allowance;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_runtime::congestion::{Drains, FIRST_WINDOW_BYTES, QueueLimit};
use noq_proto::RttEstimator;
use noq_proto::congestion::{
    Bbr3Config, Controller, ControllerFactory, ControllerMetrics, CubicConfig,
};

use loss_allowance::LossAllowance;

/// A path counts as short when its shortest round trip is below this time.
const NEAR: Duration = Duration::from_millis(2);

/// Lowest rate in bytes per second, about a packet in 12 ms. BBR takes the rate of a few heartbeats for the capacity of
/// their path, and would then hold each packet back for up to a second. The window still protects a slower path.
const RATE_MIN: u64 = 125_000;

/// Time without a busy round after which BBR begins anew. It would take the rate of small messages for the capacity,
/// and look for more only seconds later.
const QUIET: Duration = Duration::from_secs(1);

/// What a connection carries. It creates the controller of each path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// Messages that must not wait, or packets that have a controller of their own.
    Urgent,
    /// Requests, of which a few have large bodies.
    Requests,
    /// Large amounts of data.
    Bulk,
}

impl ControllerFactory for Content {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = Bbr3Config::default();
        let mut bulk = None;
        if *self != Self::Urgent {
            config.initial_window(FIRST_WINDOW_BYTES);
            bulk = Some(Bulk::new(now, Drains::of_process()));
        }
        if *self == Self::Bulk {
            // Both ends of the connection request a drain, so the sender finds both uplinks empty.
            Drains::of_process().ask(now);
        }

        let controller = Arc::new(config).build(now, mtu);
        Box::new(AdaptiveController {
            controller,
            is_near: false,
            mtu,
            bulk,
        })
    }
}

/// Corrections for bulk data.
#[derive(Debug, Clone)]
struct Bulk {
    losses: LossAllowance,
    queue: QueueLimit,
    /// Time at which BBR has begun.
    begun_at: Instant,
}

impl Bulk {
    fn new(now: Instant, drains: Arc<Drains>) -> Self {
        Self {
            losses: LossAllowance::new(),
            queue: QueueLimit::new(now, drains),
            begun_at: now,
        }
    }

    /// Returns true if a queue or losses show that the path limits the rate.
    ///
    /// BBR in noq-proto 1.4 remembers the capacity for only two round trips. After each slower moment it would keep the
    /// lower rate for seconds, until its next probe. BBR does not lower its estimate while the sender is
    /// application-limited, so `on_end_acks` claims that unless the path is full.
    fn is_path_full(&self, bbr: &ControllerMetrics) -> bool {
        (self.queue.fills_path() && !empties_queue(bbr)) || self.losses.is_low()
    }
}

/// Returns true while BBR sends slower than its estimate on purpose, to empty the queue of its own probe.
fn empties_queue(bbr: &ControllerMetrics) -> bool {
    // BBR paces at 89 % of its estimate while it empties the queue, and at 99 % otherwise, so the threshold is 95 %.
    // The estimate is in bits per second, and the pacing rate in bytes.
    match (bbr.pacing_rate, bbr.bandwidth_estimate) {
        (Some(bytes), Some(estimate)) => bytes < estimate / 8 / 20 * 19,
        _ => false,
    }
}

/// BBR, replaced by CUBIC when the path turns out to be short.
#[derive(Debug)]
struct AdaptiveController {
    controller: Box<dyn Controller>,
    /// True once the path has turned out to be short, and `controller` is CUBIC.
    is_near: bool,
    mtu: u16,
    /// `None` for `Content::Urgent`, which gets no corrections.
    bulk: Option<Bulk>,
}

impl AdaptiveController {
    /// Replaces BBR when the shortest round trip shows that the path is short.
    fn choose(&mut self, now: Instant, shortest: Duration) {
        if !self.is_near && shortest < NEAR {
            let mut config = CubicConfig::default();
            config.initial_window(
                self.controller
                    .window()
                    .max(self.controller.initial_window()),
            );
            self.controller = Arc::new(config).build(now, self.mtu);
            self.is_near = true;
        }
    }

    /// Replaces the BBR of a quiet path that has no packets in flight. The window stays, within the limit of the queue.
    fn renew_if_quiet(&mut self, now: Instant) {
        if self.is_near {
            return;
        }
        let window = self.window().max(FIRST_WINDOW_BYTES);
        let Some(bulk) = &mut self.bulk else {
            return;
        };
        if now >= bulk.begun_at.max(bulk.queue.busy_at()) + QUIET {
            let mut config = Bbr3Config::default();
            config.initial_window(window);
            self.controller = Arc::new(config).build(now, self.mtu);
            bulk.losses = LossAllowance::new();
            bulk.begun_at = now;
        }
    }
}

impl Controller for AdaptiveController {
    fn on_sent(&mut self, now: Instant, bytes: u64, largest: u64) {
        self.controller.on_sent(now, bytes, largest);
    }

    fn on_packet_sent(&mut self, now: Instant, bytes: u16, number: u64) {
        self.controller.on_packet_sent(now, bytes, number);
    }

    fn on_cwnd_limited(&mut self) {
        self.controller.on_cwnd_limited();
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        number: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.choose(now, rtt.min());
        if let Some(bulk) = &mut self.bulk {
            bulk.losses.acknowledged(bytes);
            bulk.queue.acknowledged(now, sent, bytes, app_limited);
        }
        self.controller
            .on_ack(now, sent, bytes, number, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest: Option<u64>,
    ) {
        let has_room = !self.is_near
            && self
                .bulk
                .as_ref()
                .is_some_and(|bulk| !bulk.is_path_full(&self.controller.metrics()));
        self.controller
            .on_end_acks(now, in_flight, app_limited || has_room, largest);
        if in_flight == 0 && app_limited {
            self.renew_if_quiet(now);
        }
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        persists: bool,
        is_ecn: bool,
        lost: u64,
        last: u64,
    ) {
        self.controller
            .on_congestion_event(now, sent, persists, is_ecn, lost, last);
    }

    fn on_packet_lost(&mut self, bytes: u16, number: u64, now: Instant) {
        if self.is_near
            || !self
                .bulk
                .as_mut()
                .is_some_and(|bulk| bulk.losses.covers(bytes.into()))
        {
            self.controller.on_packet_lost(bytes, number, now);
        }
    }

    fn on_spurious_congestion_event(&mut self) {
        self.controller.on_spurious_congestion_event();
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.controller.on_mtu_update(mtu);
    }

    fn on_ack_frequency_update(&mut self, threshold: u64, delay: Duration) {
        self.controller.on_ack_frequency_update(threshold, delay);
    }

    fn window(&self) -> u64 {
        let limit = self.bulk.as_ref().map(|bulk| bulk.queue.window());
        self.controller.window().min(limit.unwrap_or(u64::MAX))
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.controller.metrics();
        metrics.congestion_window = self.window();
        if let Some(rate) = &mut metrics.pacing_rate {
            let limit = self.bulk.as_ref().map(|bulk| bulk.queue.rate());
            *rate = RATE_MIN.max(*rate).min(limit.unwrap_or(u64::MAX));
        }
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            controller: self.controller.clone_box(),
            bulk: self.bulk.clone(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.controller.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use noq_proto::congestion::{Bbr3, Cubic};

    use super::super::{Protocol, SecretKey, Transport, TransportConfig, handler};
    use super::*;

    /// Returns the controller of a new path after these shortest round trips.
    fn after(round_trips: &[Duration]) -> Box<AdaptiveController> {
        let now = Instant::now();
        let mut chosen = Arc::new(Content::Urgent)
            .build(now, 1452)
            .into_any()
            .downcast::<AdaptiveController>()
            .unwrap();
        round_trips
            .iter()
            .for_each(|shortest| chosen.choose(now, *shortest));
        chosen
    }

    fn uses<T: Controller + 'static>(chosen: &AdaptiveController) -> bool {
        chosen.controller.clone_box().into_any().is::<T>()
    }

    #[test]
    fn long_paths_use_bbr_and_short_paths_use_cubic() {
        assert!(
            uses::<Bbr3>(&after(&[])),
            "the distance is unknown at first"
        );
        assert!(uses::<Bbr3>(&after(&[Duration::from_millis(50), NEAR])));
        assert!(uses::<Cubic>(&after(&[NEAR - Duration::from_micros(1)])));
        assert!(uses::<Cubic>(&after(&[
            Duration::from_millis(50),
            Duration::from_micros(100)
        ])));
    }

    #[test]
    fn urgent_messages_begin_with_the_usual_window() {
        let window = |content: Content| Arc::new(content).build(Instant::now(), 1452).window();
        assert_eq!(window(Content::Bulk), 48_000);
        assert!(window(Content::Urgent) < 15_000);
    }

    /// Returns the corrections of a path whose host has no drain in the next seconds.
    fn bulk_without_drains(now: Instant) -> Bulk {
        let drains = Drains::new(now);
        drains.align(now, 2000);
        Bulk::new(now, Arc::new(drains))
    }

    #[test]
    fn cubic_begins_with_the_window_of_bbr() {
        let now = Instant::now();
        let mut config = Bbr3Config::default();
        config.initial_window(1 << 20);
        let mut chosen = AdaptiveController {
            controller: Arc::new(config).build(now, 1452),
            is_near: false,
            mtu: 1452,
            bulk: None,
        };
        chosen.choose(now, Duration::ZERO);
        assert!(uses::<Cubic>(&chosen));
        assert_eq!(chosen.window(), 1 << 20);
    }

    #[test]
    fn a_queue_limits_bulk_data_on_a_short_path() {
        let epoch = Instant::now();
        let window = |round_trip_ms: u64| {
            let mut chosen = Arc::new(Content::Bulk)
                .build(epoch, 1452)
                .into_any()
                .downcast::<AdaptiveController>()
                .unwrap();
            chosen.choose(epoch, Duration::from_millis(1));
            let queue = &mut chosen.bulk.insert(bulk_without_drains(epoch)).queue;
            for (sent, now) in [(19, 20), (20, 20 + round_trip_ms)] {
                let [now, sent] = [now, sent].map(|ms| epoch + Duration::from_millis(ms));
                queue.acknowledged(now, sent, 48_000, false);
            }
            chosen.window()
        };
        // A round trip of 21 ms is allowed. At 84 ms, a quarter of the bytes and one step remain.
        assert_eq!([5, 84].map(window), [48_000, 15_000]);
    }

    /// Reports a fixed pacing rate, and records whether the application was said to be the limit.
    #[derive(Debug, Clone)]
    struct Recorder {
        pacing_percent: u64,
        app_limited: Option<bool>,
    }

    impl Controller for Recorder {
        fn on_end_acks(&mut self, _: Instant, _: u64, app_limited: bool, _: Option<u64>) {
            self.app_limited = Some(app_limited);
        }

        fn metrics(&self) -> ControllerMetrics {
            let mut metrics = ControllerMetrics::default();
            metrics.pacing_rate = Some(self.pacing_percent * 1000);
            metrics.bandwidth_estimate = Some(800_000);
            metrics
        }

        fn on_congestion_event(
            &mut self,
            _: Instant,
            _: Instant,
            _: bool,
            _: bool,
            _: u64,
            _: u64,
        ) {
        }

        fn on_mtu_update(&mut self, _: u16) {}

        fn window(&self) -> u64 {
            FIRST_WINDOW_BYTES
        }

        fn initial_window(&self) -> u64 {
            FIRST_WINDOW_BYTES
        }

        fn clone_box(&self) -> Box<dyn Controller> {
            Box::new(self.clone())
        }

        fn into_any(self: Box<Self>) -> Box<dyn Any> {
            self
        }
    }

    #[test]
    fn a_low_estimate_of_bbr_does_not_hold_heartbeats_back() {
        let rate = |pacing_percent| {
            let controller = Box::new(Recorder {
                pacing_percent,
                app_limited: None,
            });
            let chosen = AdaptiveController {
                controller,
                is_near: false,
                mtu: 1452,
                bulk: None,
            };
            chosen.metrics().pacing_rate
        };
        assert_eq!([1, 500].map(rate), [Some(125_000), Some(500_000)]);
    }

    #[test]
    fn bbr_begins_anew_after_a_quiet_second_when_nothing_is_in_flight() {
        let epoch = Instant::now();
        let at = |ms| epoch + Duration::from_millis(ms);
        let is_new = |(now_ms, in_flight): (u64, u64)| {
            let mut bulk = bulk_without_drains(epoch);
            bulk.queue.acknowledged(at(500), at(450), 48_000, false);
            // A small message does not count.
            bulk.queue.acknowledged(at(1400), at(1350), 100, true);
            let controller = Box::new(Recorder {
                pacing_percent: 1,
                app_limited: None,
            });
            let mut chosen = AdaptiveController {
                controller,
                is_near: false,
                mtu: 1452,
                bulk: Some(bulk),
            };
            chosen.on_end_acks(at(now_ms), in_flight, true, Some(0));
            uses::<Bbr3>(&chosen)
        };
        let cases = [(1499, 0), (1500, 0), (1500, 100)];
        assert_eq!(cases.map(is_new), [false, true, false]);
    }

    #[test]
    fn bbr_may_lower_its_estimate_only_on_a_full_path() {
        let epoch = Instant::now();
        let may_lower = |(round_trip_ms, lost_packets, pacing_percent): (u64, u64, u64)| {
            let mut bulk = bulk_without_drains(epoch);
            for ms in [50, round_trip_ms] {
                bulk.queue
                    .acknowledged(epoch + Duration::from_millis(ms), epoch, 3000, false);
            }
            let controller = Box::new(Recorder {
                pacing_percent,
                app_limited: None,
            });
            let mut chosen = AdaptiveController {
                controller,
                is_near: false,
                mtu: 1452,
                bulk: Some(bulk),
            };
            (0..lost_packets).for_each(|number| chosen.on_packet_lost(1452, number, epoch));
            chosen.on_end_acks(epoch, 0, false, Some(0));
            !chosen
                .controller
                .into_any()
                .downcast::<Recorder>()
                .unwrap()
                .app_limited
                .unwrap()
        };
        let cases = [(55, 2, 99), (70, 0, 99), (70, 0, 89), (50, 12, 89)];
        assert_eq!(cases.map(may_lower), [false, true, false, true]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_on_one_host_changes_to_cubic() {
        let open = async || {
            let bind = vec![([127, 0, 0, 1], 0).into()];
            Transport::open(TransportConfig {
                key: SecretKey::generate(),
                bind,
                uses_relays: false,
            })
            .await
            .unwrap()
        };
        let caller = open().await;
        let peer = open().await;
        let echo = handler(|connection| async move {
            while let Ok((mut send, mut recv)) = connection.accept_bi().await {
                tokio::spawn(async move { tokio::io::copy(&mut recv, &mut send).await });
            }
        });
        peer.serve(vec![(Protocol::Join, echo)]);
        caller.learn(&peer.address());
        let connection = caller.connect(peer.id(), Protocol::Join).await.unwrap();
        let is_near = || {
            let paths = connection.paths();
            let mut states = paths
                .iter()
                .filter_map(|path| connection.congestion_state(path.id()));
            states.any(|state| {
                state
                    .into_any()
                    .downcast::<AdaptiveController>()
                    .is_ok_and(|chosen| chosen.is_near)
            })
        };
        let changed = async {
            while !is_near() {
                let (mut send, mut recv) = connection.open_bi().await.unwrap();
                send.write_all(&[0; 8 << 10]).await.unwrap();
                send.finish().unwrap();
                recv.read_to_end(8 << 10).await.unwrap();
            }
        };
        tokio::time::timeout(Duration::from_secs(60), changed)
            .await
            .unwrap();
        caller.close().await;
        peer.close().await;
    }
}

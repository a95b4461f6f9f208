//! Drops single packets of a stream that is late.
//!
//! A QUIC stream hides every loss, so a guest's TCP would fill all queues on the way. A drop tells it to slow down.

use std::time::Duration;

/// Lateness from which packets are dropped, unless two round trips are longer. A packet that QUIC has only
/// retransmitted is less late than that.
const LATE_MS_MIN: u32 = 100;
/// Time after which the shortest delay is measured anew: clocks drift, and paths change.
const BASE_PERIOD_MS: u32 = 30_000;

/// Shortest delay of one connection's packets. It includes the difference between the clocks of both nodes.
#[derive(Debug, Default)]
pub struct BaseDelay {
    /// Start of this period, and the shortest delays in it and in the last one.
    periods: Option<(u32, [u32; 2])>,
}

impl BaseDelay {
    /// Returns the time by which a packet is late. Clocks count milliseconds, and wrap.
    pub fn lateness_ms(&mut self, sent_ms: u32, now_ms: u32) -> u32 {
        let delay = now_ms.wrapping_sub(sent_ms);
        let (since_ms, shortest) = self.periods.get_or_insert((now_ms, [delay; 2]));
        if now_ms.wrapping_sub(*since_ms) > BASE_PERIOD_MS {
            *since_ms = now_ms;
            *shortest = [delay, shortest[0]];
        }
        let excess = shortest.map(|base| delay.wrapping_sub(base).cast_signed());
        if excess[0] < 0 {
            shortest[0] = delay;
        }
        excess[0].max(excess[1]).max(0).cast_unsigned()
    }
}

/// Decision on the packets of one stream.
#[derive(Debug, Default)]
pub struct Dropper {
    /// Time from which packets have been late, or that of the last drop since then.
    late_since_ms: Option<u32>,
}

impl Dropper {
    /// Returns true if this packet is to be dropped. That happens once for each whole interval of `limit_ms` in which
    /// all packets were late. So the short burst of late packets after a retransmission causes no drop.
    pub fn drops(
        &mut self,
        lateness_ms: u32,
        now_ms: u32,
        round_trip: impl FnOnce() -> Duration,
    ) -> bool {
        let limit_ms = if lateness_ms < LATE_MS_MIN {
            LATE_MS_MIN
        } else {
            LATE_MS_MIN.max(round_trip().as_millis() as u32 * 2)
        };
        if lateness_ms < limit_ms {
            self.late_since_ms = None;
            return false;
        }
        let is_due = now_ms.wrapping_sub(*self.late_since_ms.get_or_insert(now_ms)) >= limit_ms;
        if is_due {
            self.late_since_ms = Some(now_ms);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the drops among packets that arrive every 10 ms, from a node whose clock is about to wrap.
    fn drops(round_trip_ms: u64, delay_ms: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut base = BaseDelay::default();
        let mut dropper = Dropper::default();
        let is_dropped = |now: &u32| {
            let lateness =
                base.lateness_ms(now.wrapping_sub(delay_ms(*now)).wrapping_sub(300), *now);
            dropper.drops(lateness, *now, || Duration::from_millis(round_trip_ms))
        };
        (0..1000).step_by(10).filter(is_dropped).collect()
    }

    #[test]
    fn only_a_lasting_queue_loses_packets() {
        assert!(drops(1, |_| 700).is_empty());
        assert!(drops(1, |now| if (500..550).contains(&now) { 400 } else { 20 }).is_empty());
        assert_eq!(
            drops(1, |now| if now >= 600 { 150 } else { 20 }),
            [700, 800, 900]
        );
        assert!(drops(80, |now| if now >= 600 { 150 } else { 20 }).is_empty());
    }
}

//! The true time, and the clocks of the hosts. Only the oracle and the time since a boot follow the true time.

use blixard_core::stamp::Uptime;
use blixard_core::{BootId, Change, NodeId, Note, UnixMs};

use super::World;

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
pub(super) const WEEK_MS: u64 = 7 * DAY_MS;

/// Error of a host's time of day.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Skew {
    Right,
    WeekBehind,
    YearAhead,
}

#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct Clock {
    /// Difference of the time of day from the true time.
    offset_ms: i64,
    boots: u8,
    /// True time of the last boot, and of the last power cut.
    booted_ms: u64,
    pub(super) died_ms: u64,
}

impl World {
    /// Returns the time of day on a host.
    pub(super) fn time_on(&self, node: NodeId) -> UnixMs {
        let offset_ms = self.hosts[&node].clock.offset_ms;
        UnixMs(self.now_ms.saturating_add_signed(offset_ms))
    }

    pub(super) fn uptime_of(&self, node: NodeId) -> Uptime {
        let clock = &self.hosts[&node].clock;
        let mut boot = BootId([clock.boots; 16]);
        boot.0[0] = node.0 as u8;
        let ms = self.now_ms - clock.booted_ms;
        Uptime { boot, ms }
    }

    pub(super) fn set_clock(&mut self, node: NodeId, skew: Skew) {
        let offset_ms = match skew {
            Skew::Right => 0,
            Skew::WeekBehind => -(WEEK_MS as i64),
            Skew::YearAhead => 365 * DAY_MS as i64,
        };
        self.has_had_wrong_clock |= offset_ms != 0;
        self.change_host(node, |host| host.clock.offset_ms = offset_ms);
    }

    /// Boots a dead host. Without an RTC, its time of day goes on from the power cut.
    pub(super) fn boot(&mut self, node: NodeId, has_rtc: bool) {
        let now_ms = self.tick();
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.is_dead) else {
            return;
        };
        host.is_dead = false;
        host.clock.boots += 1;
        host.clock.booted_ms = now_ms;
        if !has_rtc {
            host.clock.offset_ms -= (now_ms - host.clock.died_ms) as i64;
            self.has_had_wrong_clock = true;
        }

        let adopted = Default::default();
        self.propose(node, Change::Note(Note::Started { adopted }));
        self.report_pools(node);
    }

    /// Lets time pass in which the guests write, and no replica gets a point. No report is that late.
    pub(super) fn pass_time(&mut self, ms: u64) {
        self.deliver_late_reports();
        for passed_ms in [0, ms] {
            self.now_ms += passed_ms;
            for node in self.up_nodes() {
                self.run_guests(node);
            }
        }
    }
}

//! Schedule of hellos. With a hello, a member finds other members, learns the address at which they see it, and detects
//! that they have continued without it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_core::NodeId;

/// Interval of hellos to all while this node has no contact with a leader or is leaving, or after a change of its
/// addresses. `membership.rs` checks once a second whether a hello is due. This is a little shorter, so that each of
/// those checks sends one.
const URGENT_EVERY: Duration = Duration::from_millis(900);
/// Interval at which a node behind a NAT asks for its public address. NATs forget mappings, and their addresses change.
const NAT_EVERY: Duration = Duration::from_secs(30);
/// Interval at which a leader asks silent members whether they have continued without it.
const SILENT_EVERY: Duration = Duration::from_secs(5);

/// Times of the last hellos.
#[derive(Debug, Default)]
pub(super) struct Hellos {
    /// Last hello to any member.
    last: Option<Instant>,
    /// Last hello to all. Silent members do not report this node's address, so a hello to them does not count here.
    last_to_all: Option<Instant>,
}

impl Hellos {
    /// Returns `None` if no hello is due now. Otherwise returns the recipients: the `silent` members, or an empty set,
    /// which means all members.
    pub(super) fn due(
        &mut self,
        now: Instant,
        is_urgent: bool,
        may_be_behind_nat: impl FnOnce() -> bool,
        silent: BTreeSet<NodeId>,
    ) -> Option<BTreeSet<NodeId>> {
        let is_for_all = match self.last_to_all {
            None => true,
            Some(last) if is_urgent => now - last >= URGENT_EVERY,
            Some(last) => now - last >= NAT_EVERY && may_be_behind_nat(),
        };
        if is_for_all {
            self.last = Some(now);
            self.last_to_all = Some(now);
            return Some(BTreeSet::new());
        }
        let is_too_soon = self.last.is_some_and(|last| now - last < SILENT_EVERY);
        if silent.is_empty() || is_too_soon {
            return None;
        }
        self.last = Some(now);
        Some(silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_with_a_silent_member_still_asks_the_others_for_its_own_address() {
        let begin = Instant::now();
        let silent = BTreeSet::from([NodeId(3)]);
        let mut hellos = Hellos::default();
        let mut due = |second: u64, is_urgent: bool| {
            let recipients = hellos.due(
                begin + Duration::from_secs(second),
                is_urgent,
                || true,
                silent.clone(),
            );
            recipients.map(|recipients| (second, recipients.is_empty()))
        };
        let sent: Vec<(u64, bool)> = (0..=30).filter_map(|second| due(second, false)).collect();
        let to_all_at_30 = [
            (0, true),
            (5, false),
            (10, false),
            (15, false),
            (20, false),
            (25, false),
            (30, true),
        ];
        assert_eq!(sent, to_all_at_30);
        assert_eq!(
            due(31, true),
            Some((31, true)),
            "its own addresses have changed"
        );
    }
}

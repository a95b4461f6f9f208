//! The members that a node has heard from through the feed. Each receiver passes its table on to its source, so the
//! leader has all members in its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::{HEALTHY_WITHIN_MS, NodeId};

use super::messages::Sighting;

/// Age up to which a sighting is passed on. An older one was passed on before, and no longer shows a healthy member.
const PASSED_ON_FOR: Duration = Duration::from_millis(HEALTHY_WITHIN_MS);

/// For each member: the last time at which a source has heard from it, and the entry that it had applied then.
#[derive(Debug, Default)]
pub(crate) struct Sightings(BTreeMap<NodeId, (Instant, u64)>);

impl Sightings {
    /// Records those sightings that concern members, and are newer than the known ones.
    pub(super) fn merge(
        &mut self,
        sightings: impl IntoIterator<Item = Sighting>,
        members: &BTreeSet<NodeId>,
        now: Instant,
    ) {
        for sighting in sightings {
            let age = Duration::from_millis(sighting.age_ms.into());
            if let Some(heard_at) = now.checked_sub(age)
                && members.contains(&sighting.node)
            {
                let news = (heard_at, sighting.applied);
                let known = self.0.entry(sighting.node).or_insert(news);
                *known = news.max(*known);
            }
        }
    }

    /// Returns the recent sightings for this node's source, and forgets the others.
    pub(super) fn recent(&mut self, now: Instant) -> Vec<Sighting> {
        let age_of = |heard_at| now.saturating_duration_since(heard_at);
        self.0
            .retain(|_, (heard_at, _)| age_of(*heard_at) <= PASSED_ON_FOR);
        let sightings = self.0.iter().map(|(node, (heard_at, applied))| Sighting {
            node: *node,
            // Rounded up, so that a sighting which travels in a circle grows older.
            age_ms: age_of(*heard_at).as_millis() as u32 + 1,
            applied: *applied,
        });
        sightings.collect()
    }

    /// Returns the members that were heard at `begin` or later, each with that time and its last applied entry.
    pub(crate) fn since(&self, begin: Instant) -> impl Iterator<Item = (NodeId, Instant, u64)> {
        self.0
            .iter()
            .filter(move |(_, (heard_at, _))| *heard_at >= begin)
            .map(|(node, (heard_at, applied))| (*node, *heard_at, *applied))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sighting(node: u64, age_ms: u32, applied: u64) -> Sighting {
        Sighting {
            node: NodeId(node),
            age_ms,
            applied,
        }
    }

    #[test]
    fn the_newest_sighting_of_a_member_counts_and_grows_older() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let members = BTreeSet::from([NodeId(1), NodeId(2)]);
        let mut table = Sightings::default();
        let first = [sighting(1, 100, 50), sighting(2, 900, 7), sighting(3, 0, 9)];
        table.merge(first, &members, at(1000));
        // An earlier source of member 1 still reports it. Member 2 has lost its log.
        let second = [sighting(1, 800, 40), sighting(2, 0, 0)];
        table.merge(second, &members, at(1500));

        let expected = [sighting(1, 1101, 50), sighting(2, 501, 0)];
        assert_eq!(table.recent(at(2000)), expected);
        assert_eq!(table.since(at(1000)).count(), 1);
        assert_eq!(table.recent(at(4000)), [sighting(2, 2501, 0)]);
    }
}

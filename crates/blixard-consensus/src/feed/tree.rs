//! The tree of sources. Each member computes its own place from the state, so no entry of the log describes the tree.
//!
//! The members of a site follow the voters of that site. A site without a voter has a *head*, its member with the lowest
//! number, and the heads follow the voters. So each entry crosses the link to a site once. A source has up to `fan_out`
//! receivers of its site, and as many heads; further members follow those receivers. Members without the label `site`
//! count as one site.
//!
//! The tree does not change when a member fails. The first receiver of a failed source takes its place, and the other
//! receivers follow that one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_core::NodeId;

/// Number of receivers of a source that may take its place.
const DEPUTIES: usize = 2;

/// Members in the order of a heap: first the roots, then their receivers, then the receivers of those.
struct Heap {
    members: Vec<NodeId>,
    roots: usize,
    fan_out: usize,
}

impl Heap {
    /// Returns the position of the source of a position. The roots take turns, so that they get equal shares.
    fn source_of(&self, position: usize) -> Option<usize> {
        let below_roots = position.checked_sub(self.roots)?;
        if below_roots < self.roots * self.fan_out {
            return Some(below_roots % self.roots);
        }
        Some(below_roots / self.fan_out)
    }

    /// Adds the sources of a member within this heap, up to its root. Returns that root.
    fn climb(&self, member: NodeId, sources: &mut Vec<NodeId>) -> NodeId {
        let found = self.members.iter().position(|other| *other == member);
        let Some(mut position) = found else {
            return member;
        };
        while let Some(source) = self.source_of(position) {
            sources.push(self.members[source]);
            // Only earlier members are deputies, so no member follows one of its own receivers.
            let deputies = (0..position).filter(|other| self.source_of(*other) == Some(source));
            sources.extend(deputies.take(DEPUTIES).map(|deputy| self.members[deputy]));
            position = source;
        }
        self.members[position]
    }
}

/// Returns the sources of a member that does not vote, the best first. `members` are all members with their sites, in
/// the order of their numbers.
pub(crate) fn sources<'a>(
    me: NodeId,
    members: impl Iterator<Item = (NodeId, Option<&'a str>)>,
    voters: &BTreeSet<NodeId>,
    fan_out: usize,
) -> Vec<NodeId> {
    let mut by_site: BTreeMap<Option<&str>, Vec<NodeId>> = BTreeMap::new();
    for (node, site) in members {
        by_site.entry(site).or_default().push(node);
    }
    let mut sites = Vec::from_iter(by_site.into_values());
    for site in &mut sites {
        site.sort_by_key(|node| !voters.contains(node));
    }
    // A site with more than one level comes first. Its head then follows a voter, which keeps the tree low.
    sites.sort_by_key(|site| (Reverse(site.len() > fan_out + 1), site[0]));

    let mut sources = Vec::new();
    let Some(own_site) = sites.iter().find(|site| site.contains(&me)) else {
        return sources;
    };
    let site_voters = own_site.iter().filter(|node| voters.contains(node));
    let within_site = Heap {
        members: own_site.clone(),
        roots: site_voters.count().max(1),
        fan_out,
    };
    let site_root = within_site.climb(me, &mut sources);

    if !voters.is_empty() {
        let firsts = sites.iter().map(|site| site[0]);
        let heads = firsts.filter(|first| !voters.contains(first));
        let between_sites = Heap {
            members: voters.iter().copied().chain(heads).collect(),
            roots: voters.len(),
            fan_out,
        };
        between_sites.climb(site_root, &mut sources);
    }

    // All voters are the last resort, those of the same site first.
    let mut other_voters = Vec::from_iter(voters.iter().filter(|voter| !sources.contains(voter)));
    other_voters.sort_by_key(|voter| !own_site.contains(voter));
    sources.extend(other_voters);
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAN_OUT: usize = 32;

    /// A cluster with the voters 1, 2 and 3. A function gives the site of each member.
    struct Cluster {
        sites: BTreeMap<NodeId, String>,
        voters: BTreeSet<NodeId>,
    }

    impl Cluster {
        fn of(size: u64, site_of: fn(u64) -> u64) -> Self {
            let sites = (1..=size).map(|node| (NodeId(node), site_of(node).to_string()));
            Self {
                sites: sites.collect(),
                voters: [1, 2, 3].map(NodeId).into(),
            }
        }

        /// Returns the first source that lives, for each member that lives and does not vote.
        fn edges(&self, dead: &[u64]) -> BTreeMap<NodeId, NodeId> {
            let lives = |node: &NodeId| !dead.contains(&node.0);
            let receivers = self.sites.keys().copied().filter(lives);
            let edge = |receiver| {
                let members = self.sites.iter();
                let members = members.map(|(node, site)| (*node, Some(site.as_str())));
                let sources = sources(receiver, members, &self.voters, FAN_OUT);
                let source = sources.into_iter().find(lives);
                (receiver, source.expect("a voter lives"))
            };
            let receivers = receivers.filter(|node| !self.voters.contains(node));
            receivers.map(edge).collect()
        }

        /// Returns the longest way to a voter, the most receivers of a source, and the most ways into a site.
        fn shape(&self, dead: &[u64]) -> (usize, usize, usize) {
            let edges = self.edges(dead);
            let mut receivers: BTreeMap<NodeId, usize> = BTreeMap::new();
            let mut entrances: BTreeMap<&str, usize> = BTreeMap::new();
            let mut depth = 0;
            for (receiver, source) in &edges {
                *receivers.entry(*source).or_default() += 1;
                if self.sites[receiver] != self.sites[source] {
                    *entrances.entry(&self.sites[receiver]).or_default() += 1;
                }
                let way = std::iter::successors(Some(source), |node| edges.get(node));
                // A circle has no end.
                depth = depth.max(way.take(100).count());
            }
            let receivers_max = receivers.into_values().max().unwrap_or(0);
            let entrances_max = entrances.into_values().max().unwrap_or(0);
            (depth, receivers_max, entrances_max)
        }
    }

    #[test]
    fn the_tree_is_low_and_narrow_and_enters_each_site_once() {
        assert_eq!(Cluster::of(1000, |_| 0).shape(&[]), (2, 32, 0));
        assert_eq!(Cluster::of(400, |node| node).shape(&[]), (2, 32, 1));
        assert_eq!(Cluster::of(400, |node| node % 5).shape(&[]), (3, 33, 1));
        // The large site has the highest numbers.
        let late_site = Cluster::of(400, |node| node.min(200));
        assert_eq!(late_site.shape(&[]), (3, 64, 1));
    }

    #[test]
    fn a_site_whose_head_has_failed_still_gets_each_entry_once() {
        // The hosts 4 to 23 are at one distant site.
        let cluster = Cluster::of(23, |node| u64::from(node > 3));
        assert_eq!(cluster.edges(&[])[&NodeId(23)], NodeId(4));
        assert_eq!(cluster.edges(&[4])[&NodeId(23)], NodeId(5));
        for dead in [&[4][..], &[4, 5], &[1, 4]] {
            let (depth, _, entrances) = cluster.shape(dead);
            assert_eq!((depth, entrances), (2, 1), "without {dead:?}");
        }
    }
}

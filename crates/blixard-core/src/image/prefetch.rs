//! Prefetches: copies of images that nodes fetch before they need them.
//!
//! A prefetch has a lower priority than any other fetch. So there are few at a time, a node without free disk space
//! refuses one instead of deleting other images, and a prefetch ends when its reason no longer holds. Once complete, it
//! is a copy like any other.

use std::collections::{BTreeMap, BTreeSet};

use super::copies::images_by_age;
use super::record::{Prefetch, PrefetchReason, Starts};
use crate::cluster::SITE_LABEL;
use crate::{ImageId, NodeId, State, UnixMs};

/// Silence of a node, in milliseconds, after which other nodes prefetch the images that it holds. This is longer than a
/// reboot of a host. If the node stays away until [`crate::COPY_LOST_AFTER_MS`], the replacement copies already exist.
pub const FAILING_AFTER_MS: u64 = 90 * 1000;
/// Most prefetches in progress in the whole cluster.
pub const PREFETCHES_MAX: usize = 32;
/// Most prefetches in progress on one node.
pub const PREFETCHES_PER_NODE_MAX: usize = 2;
/// Nodes of a site that should hold an image which is often started there: one that starts it, and one that may be
/// next.
const SITE_COPIES: usize = 2;
/// Starts within one to two days from which an image counts as often started.
const FREQUENT_STARTS_MIN: u32 = 3;
/// Length of a period in which starts are counted, in milliseconds: a day.
const STARTS_SPAN_MS: u64 = 24 * 3600 * 1000;
/// Sites whose starts are counted, for each image. If there are more, the site with the oldest period is dropped.
pub(crate) const SITES_MAX: usize = 16;
/// Time for which a node that refused an image is not asked again, in milliseconds.
const REFUSED_FOR_MS: u64 = 3600 * 1000;

impl Starts {
    /// Returns the counts as of `now`. After one period, `recent` becomes `before`. After two, both are 0.
    fn at(self, now: UnixMs) -> Self {
        match now.since_ms(self.since) / STARTS_SPAN_MS {
            0 => self,
            1 => Self {
                since: now,
                recent: 0,
                before: self.recent,
            },
            _ => Self {
                since: now,
                recent: 0,
                before: 0,
            },
        }
    }

    fn is_frequent(self, now: UnixMs) -> bool {
        let Self { recent, before, .. } = self.at(now);
        recent.saturating_add(before) >= FREQUENT_STARTS_MIN
    }
}

impl State {
    /// Plans the prefetches that nodes should begin, with the reasons.
    ///
    /// `steady` contains the nodes heard from within [`FAILING_AFTER_MS`]. A leader that was elected more recently
    /// counts every member as steady until then. The oldest image comes first, and the node that holds the fewest bytes
    /// of images, as in [`plan_copies`](Self::plan_copies). The plan respects the limits. It leaves out nodes that
    /// share no images, that refused the image within the last hour, or that will get it anyway.
    pub fn plan_prefetches(
        &self,
        steady: &BTreeSet<NodeId>,
        now: UnixMs,
    ) -> Vec<(ImageId, NodeId, PrefetchReason)> {
        let sharing_nodes = self.sharing_nodes(steady);
        let reasons = self
            .images
            .keys()
            .map(|image| (*image, prefetch_reasons(self, *image, steady, now)));
        let reasons: BTreeMap<ImageId, Vec<PrefetchReason>> =
            reasons.filter(|(_, reasons)| !reasons.is_empty()).collect();
        if reasons.is_empty() {
            return Vec::new();
        }

        let mut held_bytes = self.held_bytes();
        let mut in_progress = prefetches_in_progress(self);
        let mut room = PREFETCHES_MAX.saturating_sub(in_progress.values().sum());
        let mut plan = Vec::new();
        for image in images_by_age(self) {
            let Some(reasons) = reasons.get(&image.id) else {
                continue;
            };
            if image.holders.is_disjoint(&sharing_nodes) {
                continue;
            }

            // The nodes that have the image, or will get it anyway.
            let mut has: BTreeSet<NodeId> = image.holders.union(&image.wanted).copied().collect();
            for node in sharing_nodes.difference(&image.holders) {
                if self.vms_on(*node).any(|vm| self.uses_image(vm, image.id)) {
                    has.insert(*node);
                }
            }
            has.extend(
                self.prefetches_of(image.id)
                    .filter(|(_, prefetch)| !prefetch.is_refused)
                    .map(|(node, _)| node),
            );
            let assigned: BTreeSet<NodeId> =
                self.prefetches_of(image.id).map(|(node, _)| node).collect();

            for reason in reasons {
                let (nodes, target): (BTreeSet<NodeId>, usize) = match reason {
                    PrefetchReason::Failing(_) => {
                        (sharing_nodes.clone(), self.settings.copies.into())
                    }
                    PrefetchReason::Site(site) => {
                        let mut at_site = sharing_nodes.clone();
                        at_site.retain(|node| site_of(self, *node) == Some(site.as_str()));
                        (at_site, SITE_COPIES)
                    }
                };
                let missing = target.saturating_sub(has.intersection(&nodes).count());

                let mut free: Vec<NodeId> = nodes.difference(&has).copied().collect();
                free.retain(|node| {
                    let is_busy = in_progress
                        .get(node)
                        .is_some_and(|count| *count >= PREFETCHES_PER_NODE_MAX);
                    !assigned.contains(node) && !is_busy
                });
                free.sort_by_key(|node| (held_bytes.get(node).copied().unwrap_or(0), *node));
                for node in free.into_iter().take(missing.min(room)) {
                    let held = held_bytes.entry(node).or_default();
                    *held = held.saturating_add(image.manifest.bytes());
                    *in_progress.entry(node).or_default() += 1;
                    room -= 1;
                    has.insert(node);
                    plan.push((image.id, node, reason.clone()));
                }
            }
        }
        plan
    }

    /// Returns the prefetches to end, because their reason no longer holds or because their node does not answer, so
    /// that another node may take over. Refusals that are old enough to be forgotten are also included.
    pub fn plan_prefetch_ends(
        &self,
        steady: &BTreeSet<NodeId>,
        now: UnixMs,
    ) -> Vec<(ImageId, NodeId)> {
        let mut ends = Vec::new();
        for image in self.prefetches.keys().copied() {
            let reasons = prefetch_reasons(self, image, steady, now);
            for (node, prefetch) in self.prefetches_of(image) {
                let is_over = match prefetch.is_refused {
                    true => now.since_ms(prefetch.at) >= REFUSED_FOR_MS,
                    false => !reasons.contains(&prefetch.reason) || !steady.contains(&node),
                };
                if is_over {
                    ends.push((image, node));
                }
            }
        }
        ends
    }

    /// Returns the prefetches of an image, by node. Refused ones are included.
    pub fn prefetches_of(&self, image: ImageId) -> impl Iterator<Item = (NodeId, &Prefetch)> {
        self.prefetches
            .get(&image)
            .into_iter()
            .flatten()
            .map(|(node, prefetch)| (*node, prefetch))
    }
}

/// Counts the prefetches in progress on each node.
pub(crate) fn prefetches_in_progress(state: &State) -> BTreeMap<NodeId, usize> {
    let mut in_progress = BTreeMap::new();
    for (node, prefetch) in state.prefetches.values().flatten() {
        if !prefetch.is_refused {
            *in_progress.entry(*node).or_default() += 1;
        }
    }
    in_progress
}

/// Returns all reasons for more copies of an image.
fn prefetch_reasons(
    state: &State,
    image: ImageId,
    steady: &BTreeSet<NodeId>,
    now: UnixMs,
) -> Vec<PrefetchReason> {
    let Some(record) = state.images.get(&image) else {
        return Vec::new();
    };
    let mut reasons = Vec::new();
    let answering = record.holders.intersection(steady).count();
    if answering < usize::from(state.settings.copies) {
        for holder in record.holders.difference(steady) {
            if state.nodes.contains_key(holder) {
                reasons.push(PrefetchReason::Failing(*holder));
            }
        }
    }
    for (site, starts) in state.starts.get(&image).into_iter().flatten() {
        // Apply rejects a reason with an empty site, and the leader would propose it again in every round.
        if !site.is_empty() && starts.is_frequent(now) {
            reasons.push(PrefetchReason::Site(site.clone()));
        }
    }
    reasons
}

fn site_of(state: &State, node: NodeId) -> Option<&str> {
    state
        .nodes
        .get(&node)?
        .labels
        .get(SITE_LABEL)
        .map(String::as_str)
}

/// Counts a start of a guest with this image on a node, for the node's site.
pub(crate) fn count_start(state: &mut State, image: ImageId, node: NodeId, at: UnixMs) {
    let Some(site) = site_of(state, node).map(str::to_owned) else {
        return;
    };
    let sites = state.starts.entry(image).or_default();
    if !sites.contains_key(&site) && sites.len() >= SITES_MAX {
        let oldest = sites
            .iter()
            .min_by_key(|(_, starts)| starts.since)
            .map(|(site, _)| site.clone());
        if let Some(site) = oldest {
            sites.remove(&site);
        }
    }
    let starts = sites.entry(site).or_insert(Starts {
        since: at,
        ..Starts::default()
    });
    *starts = starts.at(at);
    starts.recent = starts.recent.saturating_add(1);
}

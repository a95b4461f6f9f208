//! Number and placement of image copies.

use std::collections::{BTreeMap, BTreeSet};

use super::record::Image;
use crate::compat::sentences::reports_lack_of_space;
use crate::limits::EVENTS_MAX;
use crate::{EventKind, ImageId, ImageName, NodeId, State, UnixMs};

/// Silence of a node, in milliseconds, after which its copies no longer count. Copying gigabytes because a host reboots
/// costs more than it protects. A host that is gone for ten minutes may be gone for good.
pub const COPY_LOST_AFTER_MS: u64 = 10 * 60 * 1000;
/// Time, in milliseconds, after which a node that still lacks disk space for a copy reports that again, and another
/// node gets the copy. A node with a full cache lacks space only until it has evicted other images.
const NO_SPACE_AFTER_MS: u64 = 10 * 60 * 1000;

/// Returns true if the first and the last report of a lack of space are far enough apart.
fn is_lasting(reports: &[UnixMs]) -> bool {
    let span_ms = reports
        .first()
        .zip(reports.last())
        .map(|(first, last)| last.since_ms(*first));
    span_ms.is_some_and(|span_ms| span_ms >= NO_SPACE_AFTER_MS)
}

impl State {
    /// Plans the copies that nodes should fetch, so that each image is held by as many nodes as the settings ask for.
    ///
    /// `present` contains the nodes heard from within [`COPY_LOST_AFTER_MS`]. A leader that was elected more recently
    /// counts every member as present until then. A copy counts while its node is present, whether it is complete or
    /// still to be fetched. If the node stays away, the plan adds a copy on another node. If it returns later, there is
    /// one copy more than needed, which does no harm. The same applies to a node that has lacked disk space for its
    /// copy for a while, according to its [reports](Self::plan_space_reports). The plan leaves out images that no
    /// present node can provide.
    ///
    /// Nodes that already prefetch the image come first, then those that hold the fewest bytes of images. The id
    /// decides ties.
    pub fn plan_copies(&self, present: &BTreeSet<NodeId>) -> Vec<(ImageId, NodeId)> {
        let sharing_nodes = self.sharing_nodes(present);
        let reports = space_reports(self);
        let mut held_bytes = self.held_bytes();
        let mut plan = Vec::new();
        for image in images_by_age(self) {
            if image.holders.is_disjoint(&sharing_nodes) {
                continue;
            }

            // A copy on its way counts, unless its node has long lacked the space.
            let in_progress = image.wanted.iter().filter(|node| {
                let of_node = reports.get(&(&image.name, **node));
                !of_node.is_some_and(|times| is_lasting(times))
            });
            let counted = image
                .holders
                .iter()
                .chain(in_progress)
                .filter(|node| present.contains(node))
                .count();
            let missing = usize::from(self.settings.copies).saturating_sub(counted);

            let mut free: Vec<NodeId> = sharing_nodes.iter().copied().collect();
            free.retain(|id| !image.holders.contains(id) && !image.wanted.contains(id));
            free.sort_by_key(|id| {
                // A node that prefetches the image may have part of it already.
                let is_prefetching = self
                    .prefetches_of(image.id)
                    .any(|(node, prefetch)| node == *id && !prefetch.is_refused);
                (
                    !is_prefetching,
                    held_bytes.get(id).copied().unwrap_or(0),
                    *id,
                )
            });
            for node in free.into_iter().take(missing) {
                let held = held_bytes.entry(node).or_default();
                *held = held.saturating_add(image.manifest.bytes());
                plan.push((image.id, node));
            }
        }
        plan
    }

    /// Returns the images for which a node that lacks disk space should report that. This is due if no report since the
    /// copy was wanted says so, and once more if the lack lasts. After that, [`plan_copies`](Self::plan_copies) chooses
    /// another node for the copy.
    pub fn plan_space_reports(&self, node: NodeId, now: UnixMs) -> BTreeSet<ImageId> {
        let reports = space_reports(self);
        // More reports would only evict each other from the events.
        if reports.len() > EVENTS_MAX / 4 {
            return BTreeSet::new();
        }

        let mut due = BTreeSet::new();
        for image in self
            .images
            .values()
            .filter(|image| image.wanted.contains(&node))
        {
            let is_due = match reports.get(&(&image.name, node)).map(Vec::as_slice) {
                // Reports from before the copy was wanted do not count, and old ones are no longer among the events.
                None | Some([]) => true,
                Some(reports) => !is_lasting(reports) && is_lasting(&[reports[0], now]),
            };
            if is_due {
                due.insert(image.id);
            }
        }
        due
    }

    /// Returns the nodes of a set that can fetch and provide images.
    pub(crate) fn sharing_nodes(&self, present: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        present
            .iter()
            .copied()
            .filter(|id| self.nodes.get(id).is_some_and(|node| node.shares_images))
            .collect()
    }

    /// Returns the bytes of images that each node holds or has to fetch.
    pub(crate) fn held_bytes(&self) -> BTreeMap<NodeId, u64> {
        let mut held_bytes: BTreeMap<NodeId, u64> = BTreeMap::new();
        for image in self.images.values() {
            for node in image.holders.union(&image.wanted) {
                let held = held_bytes.entry(*node).or_default();
                *held = held.saturating_add(image.manifest.bytes());
            }
        }
        held_bytes
    }
}

/// Returns the times at which nodes reported a lack of disk space for a copy, since they were to fetch it. The list
/// is empty for a node that reported only other failures.
fn space_reports(state: &State) -> BTreeMap<(&ImageName, NodeId), Vec<UnixMs>> {
    let mut reports: BTreeMap<(&ImageName, NodeId), Vec<UnixMs>> = BTreeMap::new();
    for event in &state.history.events {
        match &event.what {
            EventKind::ImageWanted { image, node } => {
                reports.remove(&(image, *node));
            }
            EventKind::ImageFailing {
                image,
                node,
                reason,
                ..
            } => {
                let reports = reports.entry((image, *node)).or_default();
                if reports_lack_of_space(reason) {
                    reports.push(event.at);
                }
            }
            _ => {}
        }
    }
    reports
}

/// Returns all images, oldest first. The id decides ties.
pub(super) fn images_by_age(state: &State) -> Vec<&Image> {
    let mut images: Vec<_> = state.images.values().collect();
    images.sort_by_key(|image| (image.added_at, image.id));
    images
}

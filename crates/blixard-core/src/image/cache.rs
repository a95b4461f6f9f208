//! Eviction of images: which copies a node may delete, and in which order.
//!
//! A node that needs disk space calls [`State::plan_releases`] and proposes a [`crate::Change::ReleaseCopy`] for the
//! first images of the plan. It deletes a copy only after the command was accepted. Apply calls [`State::may_release`]
//! again, and commands are applied one after the other. So if two nodes want to delete the last two copies at the same
//! moment, one of them is refused.

use std::collections::BTreeMap;
use std::fmt;

use crate::limits::listed;
use crate::state::VmSet;
use crate::{ImageId, NodeId, State, UnixMs};

/// Reason why a node keeps its copy of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeepReason {
    /// A user pinned the copy.
    Pinned,
    /// Vms on the node have disks based on the image, or will have.
    Used {
        /// Names of the VMs; of many, the first few.
        vms: String,
    },
    /// Too few other nodes that can provide the image would remain.
    FewCopies {
        /// Number of other nodes that can provide it.
        others: usize,
        /// Number of copies that the settings ask for.
        copies: u8,
    },
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned => f.write_str("pinned"),
            Self::Used { vms } => write!(f, "used by {vms}"),
            Self::FewCopies { others, copies } => {
                write!(
                    f,
                    "{others} other nodes hold it, and {copies} copies are to be kept"
                )
            }
        }
    }
}

/// Facts about a copy that only its node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cached {
    /// Time when a VM on the node last needed the copy, or a user last requested it there.
    pub used_at: UnixMs,
    /// True if a user pinned the copy.
    pub is_pinned: bool,
}

impl State {
    /// Counts the other nodes that hold an image and can provide it. A node that shares no images, or is noted as lost,
    /// does not count.
    pub fn copies_elsewhere(&self, image: ImageId, node: NodeId) -> usize {
        let Some(image) = self.images.get(&image) else {
            return 0;
        };
        image
            .holders
            .iter()
            .filter(|holder| **holder != node && !self.history.lost.contains(holder))
            .filter(|holder| {
                self.nodes
                    .get(holder)
                    .is_some_and(|member| member.shares_images)
            })
            .count()
    }

    /// Checks that a node may delete its copy of an image, as far as the replicated state knows: only the node knows
    /// its pins. Returns the number of [other copies](Self::copies_elsewhere).
    ///
    /// # Errors
    /// The reason why the node has to keep it.
    pub fn may_release(&self, image: ImageId, node: NodeId) -> Result<usize, KeepReason> {
        let copied = self
            .vms_copied_to(node)
            .filter(|vm| self.uses_image(vm, image));
        let candidates = self.vms_on(node).chain(self.vms_in(VmSet::On(None)));
        let mut using: Vec<_> = candidates
            .filter(|vm| match vm.placement {
                Some(placement) => placement.node == node,
                None => self.definition(vm).placement.node == Some(node),
            })
            .filter(|vm| self.uses_image(vm, image))
            .collect();
        using.sort_by_key(|vm| vm.id);
        let vms: Vec<_> = using.into_iter().chain(copied).map(|vm| &vm.name).collect();
        if !vms.is_empty() {
            return Err(KeepReason::Used {
                vms: listed(vms.into_iter()),
            });
        }

        let others = self.copies_elsewhere(image, node);
        let copies = self.settings.copies;
        if others < usize::from(copies) {
            Err(KeepReason::FewCopies { others, copies })
        } else {
            Ok(others)
        }
    }

    /// Plans the eviction of complete copies from a node. Returns the copies that it may delete, in this order, and the
    /// reasons why it keeps the others.
    ///
    /// The order depends on the time since a copy was last used, multiplied by the number of other copies; the highest
    /// product comes first. So a copy with four others goes before one with two, unless that one was unused for more
    /// than twice as long. The id decides ties.
    pub fn plan_releases(
        &self,
        node: NodeId,
        cached: &BTreeMap<ImageId, Cached>,
        now: UnixMs,
    ) -> (Vec<ImageId>, BTreeMap<ImageId, KeepReason>) {
        let mut evictable = Vec::new();
        let mut kept = BTreeMap::new();
        for (id, copy) in cached {
            let result = if copy.is_pinned {
                Err(KeepReason::Pinned)
            } else {
                self.may_release(*id, node)
            };
            match result {
                Ok(others) => {
                    let unused_ms = u128::from(now.since_ms(copy.used_at)).saturating_add(1);
                    evictable.push((
                        std::cmp::Reverse(unused_ms.saturating_mul(others as u128)),
                        *id,
                    ));
                }
                Err(reason) => drop(kept.insert(*id, reason)),
            }
        }
        evictable.sort();
        (evictable.into_iter().map(|(_, id)| id).collect(), kept)
    }
}

//! Checks that an entry of the trash does not take the place of a newer replica.

use std::collections::BTreeMap;

use super::record::Restoration;
use crate::disk::DiskGroup;
use crate::failover::ReplicaAnswer;
use crate::stamp::Stamp;
use crate::{NodeId, State};

impl State {
    /// Checks that no replica is newer than the entry of the trash which is about to replace a lost group. It uses the
    /// `answers` of the replicas' nodes, because the state learns only later that a replica is whole.
    ///
    /// # Errors
    /// The node with the newest replica, and the next step.
    pub fn check_entry_is_newest(
        &self,
        group: &DiskGroup,
        restoration: &Restoration,
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
    ) -> Result<(), String> {
        self.check_stamped_entry_is_newest(group, restoration, &[], answers)
    }

    /// Does the check of `check_entry_is_newest` for an entry whose disks have these stamps.
    #[doc(hidden)]
    pub fn check_stamped_entry_is_newest(
        &self,
        group: &DiskGroup,
        restoration: &Restoration,
        stamps: &[Stamp],
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
    ) -> Result<(), String> {
        let entry = (self.rank_of_replica(group, stamps), restoration.point_at);
        let mut newer = Vec::new();
        for (node, answer) in answers {
            if let ReplicaAnswer::Complete(point) = answer {
                let replica = (self.rank_of_replica(group, &point.stamps), point.at);
                if replica > entry {
                    newer.push((replica, *node));
                }
            }
        }
        let Some((_, node)) = newer.into_iter().max() else {
            return Ok(());
        };
        Err(format!(
            "node {node} has a replica of {} that is newer than the entry in the trash: run {}, or restore the entry \
             by its id {}",
            group.name,
            group.name.command("failover"),
            restoration.entry.id
        ))
    }
}

//! Chooses the replica for a failover that a user asks for, and says what that failover would lose.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::cluster::FeatureLevel;
use crate::copies::{self, CopyRank};
use crate::disk::DiskGroup;
use crate::limits::listed;
use crate::point::SnapshotName;
use crate::stamp::Stamp;
use crate::{BlobHash, NodeId, PointId, State, StreamId, UnixMs};

/// Complete point of a replica, as its node describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaPoint {
    /// Its instant.
    pub at: UnixMs,
    /// [Version](State::version_at_rest) of its disks, if nothing wrote to them.
    pub version: Option<BlobHash>,
    /// Snapshots that the replica has. Nodes of release 0.3.0 do not tell.
    pub snapshots: Option<Vec<PointId>>,
    /// Stamps of its disks. A replica of release 0.4.0 or earlier has none.
    pub stamps: Vec<Stamp>,
    /// Stream of writes that the replica has beyond the point.
    pub stream: Option<StreamId>,
}

/// Answer of a node that was asked for the point of its replica.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaAnswer {
    /// The node has not answered.
    Silent,
    /// The node does not have all disks from one instant.
    Incomplete,
    /// The node has this point.
    Complete(ReplicaPoint),
}

/// A possible failover.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailoverPlan {
    /// Node of the replica.
    pub to: NodeId,
    /// Instant of its point.
    pub point_at: UnixMs,
    /// True if the replica has every write to the disks.
    pub is_current: bool,
    /// True if the replica has every write that the guest has flushed.
    pub is_in_sync: bool,
    /// Snapshots that the replica lacks.
    pub lacking_snapshots: Vec<SnapshotName>,
    /// True if the saved memory of a suspended guest is lost.
    pub loses_memory: bool,
}

impl ReplicaPoint {
    /// Describes a point.
    pub fn new(at: UnixMs, version: Option<BlobHash>, snapshots: Option<Vec<PointId>>) -> Self {
        Self {
            at,
            version,
            snapshots,
            stamps: Vec::new(),
            stream: None,
        }
    }
}

impl State {
    /// Chooses the newest replica of a group whose node has answered and has room. `from_answers` is true if the group's
    /// own node has answered.
    ///
    /// # Errors
    /// The reason why there is no failover, with the next step.
    pub fn plan_failover(
        &self,
        group: &DiskGroup,
        from_answers: bool,
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
    ) -> Result<FailoverPlan, String> {
        let name = &group.name;
        if answers.is_empty() {
            if let Some(node) = group
                .vm()
                .and_then(|vm| self.nodes_with_old_disks(vm).next())
            {
                let next_step = match self.obstacle_of_offer(node, group.id) {
                    Some(obstacle) => format!(", but {obstacle}: repair that"),
                    None => ": start that node".to_owned(),
                };
                return Err(format!(
                    "node {node} has the disks that {name} had before its last failover{next_step}, and try again"
                ));
            }
            return Err(format!(
                "{name} has no replica: restore a backup instead, see `blixard backup list`"
            ));
        }
        if from_answers {
            self.check_at_rest(group)?;
        }

        let version = self.version_at_rest(group);
        let mut plans = Vec::new();
        let mut refusals = Vec::new();
        let mut lacks_files = false;
        for (node, answer) in answers {
            match (self.check_failover(group, *node), answer) {
                (Err(rejection), _) => refusals.push(rejection.to_string()),
                (Ok(()), ReplicaAnswer::Silent) => {
                    refusals.push(format!("node {node} does not answer"));
                }
                (Ok(()), ReplicaAnswer::Incomplete) => {
                    lacks_files = true;
                    refusals.push(format!(
                        "node {node} does not have all disks from one instant"
                    ));
                }
                (Ok(()), ReplicaAnswer::Complete(point)) => {
                    let has_version = version.is_some() && point.version == version;
                    let plan = FailoverPlan {
                        to: *node,
                        point_at: point.at,
                        is_current: has_version || are_complete(self, &point.stamps),
                        is_in_sync: self.is_in_sync(group.id.owning_vm(), *node, point.stream),
                        lacking_snapshots: self.snapshots_lacked(group, point.snapshots.as_deref()),
                        loses_memory: is_suspended(self, group),
                    };
                    plans.push((plan, self.rank_of_replica(group, &point.stamps)));
                }
            }
        }

        // The number of snapshots decides only between replicas that both have every write.
        let best = plans.into_iter().max_by_key(|(plan, rank)| {
            let lacking = if plan.is_current {
                plan.lacking_snapshots.len()
            } else {
                0
            };
            (
                plan.is_current,
                Reverse(lacking),
                plan.is_in_sync,
                *rank,
                plan.point_at,
            )
        });
        if let Some((plan, _)) = best {
            return Ok(plan);
        }

        refusals.extend(advice_on_volumes(self, group));
        // The node that lacks files may have been restoring an entry of its trash when a failover interrupted that. The
        // entry is then still in the trash.
        if lacks_files && !from_answers && self.level >= FeatureLevel::FOURTH {
            refusals.push(copies::advice_on_trash(name));
        }
        Err(format!(
            "no replica can take over {name}: {}",
            refusals.join("; ")
        ))
    }

    pub(crate) fn rank_of_replica(&self, group: &DiskGroup, stamps: &[Stamp]) -> CopyRank {
        let first = group.disks[0].id;
        let stamp = stamps.iter().find(|stamp| stamp.disk == first);
        self.rank_of_copy(first, stamp)
    }

    /// Returns the snapshots of a group that are not among the `present` ones of a replica, if those are known.
    pub fn snapshots_lacked(
        &self,
        group: &DiskGroup,
        present: Option<&[PointId]>,
    ) -> Vec<SnapshotName> {
        let (Some(vm), Some(present)) = (group.vm(), present) else {
            return Vec::new();
        };
        let snapshots = self.points_of(vm).snapshots.iter();
        snapshots
            .filter(|snapshot| !present.contains(&snapshot.point.id))
            .map(|snapshot| snapshot.name.clone())
            .collect()
    }

    /// Checks that the disks of a group may be taken from a node that answers.
    ///
    /// # Errors
    /// The reason why not, with the next step.
    pub fn check_at_rest(&self, group: &DiskGroup) -> Result<(), String> {
        let Some(node) = group.node else {
            return Ok(());
        };
        if let Some(name) = group.name.vm()
            && is_suspended(self, group)
        {
            return Err(format!(
                "VM {name} is suspended, and only node {node} has its memory: run `blixard vm resume {name}` and \
                 `blixard vm migrate {name}`, or discard the memory with `blixard vm stop {name}`"
            ));
        }
        if self.version_at_rest(group).is_none() && self.promotion_of(group).is_none() {
            return Err(format!(
                "node {node} answers, and {} may run there: stop it first",
                group.name
            ));
        }
        Ok(())
    }
}

/// Returns true if the disks of a replica have every write.
pub(super) fn are_complete(state: &State, stamps: &[Stamp]) -> bool {
    !stamps.is_empty() && stamps.iter().all(|stamp| state.has_all_writes(stamp))
}

fn is_suspended(state: &State, group: &DiskGroup) -> bool {
    group
        .vm()
        .is_some_and(|vm| state.moves.suspended.contains_key(&vm))
}

/// Returns the advice to detach the volumes, if the group has volumes and a node has a whole replica of the VM's own
/// disk.
fn advice_on_volumes(state: &State, group: &DiskGroup) -> Option<String> {
    if group.disks.len() < 2 || !state.has_whole_replica(group.id) {
        return None;
    }
    let volumes = group
        .disks
        .iter()
        .filter_map(|disk| state.storage.volumes.get(&disk.id));
    // The saved memory keeps a suspended VM from giving up a volume.
    let stop = if is_suspended(state, group) {
        format!("{} and ", group.name.command("stop"))
    } else {
        String::new()
    };
    Some(format!(
        "if a replica lacks one of the volumes {}, run {stop}`blixard volume detach NAME --force` to go on without it",
        listed(volumes.map(|volume| &volume.definition.name))
    ))
}

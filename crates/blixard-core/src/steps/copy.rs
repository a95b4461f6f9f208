//! One update of a replica.
//!
//! ```text
//!                          no record of the changes
//!                               +-------+
//!                               v       |
//! report a lost point -> image -> receive -> flush -> confirm -> report whole -> take a volume over -> snapshots
//!                          |                             ^
//!                          +-----------------------------+  the replica has all data
//! ```
//!
//! A step that fails ends the round. The replica confirms and reports only a point that it has flushed.

use super::{PlantedBug, StepError};
use crate::disk::{DiskGroup, Replica, StorageReport};
use crate::point::PointInfo;
use crate::{BlobHash, DiskId, NodeId, PointId, State};

/// The group from which a node updates its replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSource {
    /// The group.
    pub group: DiskGroup,
    /// Its node.
    pub node: NodeId,
    /// Version of its disks, if nothing writes to them.
    pub version: Option<BlobHash>,
    /// Snapshots of its VM.
    pub snapshots: Vec<PointId>,
    /// Snapshots that only the replica has so far.
    pub uncollected: Vec<PointId>,
    /// True if the state counts the replica as whole.
    pub is_listed_as_whole: bool,
}

impl ReplicaSource {
    /// Returns the time between two points. The replica meets its RPO if no update takes longer.
    pub fn period_ms(&self) -> u64 {
        self.group.rpo.ms() / 2
    }

    /// Returns true if a replica with these snapshots may go to the trash. Otherwise it waits for their collection.
    pub fn may_set_aside(&self, snapshots: &[PointId]) -> bool {
        !snapshots.iter().any(|id| self.uncollected.contains(id))
    }

    /// Returns true if a round that began with another source may go on.
    pub fn continues(&self, earlier: &Self) -> bool {
        self.node == earlier.node && self.group.disk_ids() == earlier.group.disk_ids()
    }
}

impl DiskGroup {
    /// Returns the ids of its disks.
    #[doc(hidden)]
    pub fn disk_ids(&self) -> Vec<DiskId> {
        self.disks.iter().map(|disk| disk.id).collect()
    }
}

impl State {
    /// Returns the source for this node's replica of a group. Returns `None` if the group has no other node to copy
    /// from, waits for a promotion, or needs no replica here.
    pub fn replica_source(&self, id: DiskId, me: NodeId) -> Option<ReplicaSource> {
        let group = self.disk_group(id)?;
        let node = group.node?;
        if node == me || self.promotion_of(&group).is_some() || !is_replica_of(self, &group, me) {
            return None;
        }

        let mut snapshots = Vec::new();
        let mut uncollected = Vec::new();
        if let Some(vm) = group.vm() {
            snapshots.extend(
                self.points_of(vm)
                    .snapshots
                    .iter()
                    .map(|snapshot| snapshot.point.id),
            );
            uncollected = self.uncollected_snapshots(vm, me);
        }
        Some(ReplicaSource {
            node,
            version: self.version_at_rest(&group),
            snapshots,
            uncollected,
            is_listed_as_whole: self.replicas_of(&group).get(&me)?.is_whole(),
            group,
        })
    }

    /// Returns the group if it is on this node, and node `asking` has to keep a replica of all its disks.
    pub fn served_group(&self, id: DiskId, me: NodeId, asking: NodeId) -> Option<DiskGroup> {
        let group = self.disk_group(id)?;
        if group.node != Some(me) || !is_replica_of(self, &group, asking) {
            return None;
        }
        Some(group)
    }

    /// Returns the report for a replica that has a complete point, or `None` if the state already lists it as whole.
    pub fn report_of_whole_replica(&self, group: &DiskGroup, me: NodeId) -> Option<StorageReport> {
        let source = self.replica_source(group.id, me);
        if source.is_some_and(|source| source.is_listed_as_whole) {
            return None;
        }
        Some(StorageReport::Copied {
            disks: group.disk_ids(),
            is_whole: true,
        })
    }
}

/// Returns true if a node has to keep a replica of each disk of a group.
fn is_replica_of(state: &State, group: &DiskGroup, node: NodeId) -> bool {
    group
        .disks
        .iter()
        .all(|disk| state.replica(disk.id, node).is_some_and(Replica::is_wanted))
}

/// Content that a replica asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiveMode {
    /// All that the replica lacks. It has no point yet.
    FirstCopy,
    /// The writes since its point.
    Changes,
    /// The chunks whose hashes differ.
    Comparison,
    /// The writes since its point, while the guest is paused for them.
    LastWrites,
}

/// Step of the update of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyStep {
    /// Propose a report once. The next round repeats a lost one.
    Report(StorageReport),
    /// Wait until this node has the image below the disk.
    AwaitImage,
    /// Receive a point, and pass it to [`CopyRound::received`].
    Receive(ReceiveMode),
    /// Make the received point durable, and apply it.
    Flush,
    /// Tell the source that the replica has this point.
    Confirm(PointInfo),
    /// Report that the volume has arrived here. The number is its `Volume::releases`, by which apply rejects a stale
    /// copy.
    TakeVolume(u64),
    /// Copy the snapshots of the VM, as far as the time allows.
    CopySnapshots,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Begin,
    Image,
    Receive(ReceiveMode),
    Flush,
    Confirm,
    Report,
    Volume,
    Snapshots,
    End,
}

/// State of one update of a replica.
#[derive(Debug, Clone)]
pub struct CopyRound {
    me: NodeId,
    source: ReplicaSource,
    point: Option<PointInfo>,
    stage: Stage,
    is_for_last_writes: bool,
    /// True if an earlier release has written the replica without stamps. The replica gets them by a comparison.
    needs_stamps: bool,
    bug: Option<PlantedBug>,
}

impl CopyRound {
    /// Begins an update of a replica that has this point.
    pub fn new(me: NodeId, source: ReplicaSource, point: Option<PointInfo>) -> Self {
        Self {
            me,
            source,
            point,
            stage: Stage::Begin,
            is_for_last_writes: false,
            needs_stamps: false,
            bug: None,
        }
    }

    /// Begins an update that only gets the last writes of a paused guest.
    pub fn of_last_writes(me: NodeId, source: ReplicaSource) -> Self {
        Self {
            stage: Stage::Receive(ReceiveMode::LastWrites),
            is_for_last_writes: true,
            ..Self::new(me, source, None)
        }
    }

    /// If `needs_stamps`, the round compares the replica with its source: without stamps, the replica's point may not
    /// describe its data.
    pub fn with_missing_stamps(self, needs_stamps: bool) -> Self {
        Self {
            needs_stamps,
            ..self
        }
    }

    /// Plants a bug.
    pub fn with_bug(self, bug: Option<PlantedBug>) -> Self {
        Self { bug, ..self }
    }

    /// Returns the source with which the round has begun.
    pub fn source(&self) -> &ReplicaSource {
        &self.source
    }

    /// Returns the point that the replica has at the end of the round.
    pub fn point(&self) -> Option<PointInfo> {
        self.point
    }

    /// Returns the next step, or `None` at the end of the round.
    ///
    /// # Errors
    /// When a volume that moves here has changed during the round.
    pub fn next(&mut self, state: &State) -> Result<Option<CopyStep>, StepError> {
        while self.stage != Stage::End {
            let (step, stage) = self.leave_stage(state)?;
            self.stage = stage;
            if step.is_some() {
                return Ok(step);
            }
        }
        Ok(None)
    }

    /// Returns the step of the present stage, if it has one, and the stage that follows.
    fn leave_stage(&self, state: &State) -> Result<(Option<CopyStep>, Stage), StepError> {
        let group = &self.source.group;
        Ok(match self.stage {
            Stage::Begin if self.point.is_none() && self.source.is_listed_as_whole => {
                let report = StorageReport::Copied {
                    disks: group.disk_ids(),
                    is_whole: false,
                };
                (Some(CopyStep::Report(report)), Stage::Image)
            }
            Stage::Begin => (None, Stage::Image),
            Stage::Image => {
                let next = match self.point {
                    None => Stage::Receive(ReceiveMode::FirstCopy),
                    Some(_) if self.needs_stamps => Stage::Receive(ReceiveMode::Comparison),
                    Some(point) if point.is_current(self.source.version) => Stage::Confirm,
                    Some(_) => Stage::Receive(ReceiveMode::Changes),
                };
                (Some(CopyStep::AwaitImage), next)
            }
            // `received` chooses the next stage.
            Stage::Receive(mode) => (Some(CopyStep::Receive(mode)), self.stage),
            Stage::Flush if self.is_for_last_writes => (Some(CopyStep::Flush), Stage::End),
            Stage::Flush if self.bug == Some(PlantedBug::ConfirmedBeforeFlush) => {
                (None, Stage::Confirm)
            }
            Stage::Flush => (Some(CopyStep::Flush), Stage::Confirm),
            Stage::Confirm => (self.point.map(CopyStep::Confirm), Stage::Report),
            Stage::Report => {
                let report = state.report_of_whole_replica(group, self.me);
                (report.map(CopyStep::Report), Stage::Volume)
            }
            Stage::Volume if group.vm().is_none() && group.destination == Some(self.me) => {
                let releases = self.releases_of_volume(state);
                let releases = releases.ok_or(StepError::VolumeChanged)?;
                (Some(CopyStep::TakeVolume(releases)), Stage::End)
            }
            Stage::Volume => (None, Stage::Snapshots),
            Stage::Snapshots => (Some(CopyStep::CopySnapshots), Stage::End),
            Stage::End => (None, Stage::End),
        })
    }

    /// Returns how often guests have released the volume, if the replica has its last content.
    fn releases_of_volume(&self, state: &State) -> Option<u64> {
        let volume = self.source.group.id;
        let version = state.version_at_rest(&state.disk_group(volume)?);
        if !self.point?.is_current(version) {
            return None;
        }
        Some(state.storage.volumes.get(&volume)?.releases)
    }

    /// Records the point that has arrived. `None` means that the source has no record of the changed blocks, so the
    /// round falls back to a comparison.
    ///
    /// # Errors
    /// When the guest is paused, and cannot wait for a comparison.
    pub fn received(&mut self, point: Option<PointInfo>) -> Result<(), StepError> {
        if point.is_some() {
            self.point = point;
            self.stage = Stage::Flush;
        } else if self.is_for_last_writes {
            return Err(StepError::ChangesUnknown);
        } else {
            self.stage = Stage::Receive(ReceiveMode::Comparison);
        }
        Ok(())
    }
}

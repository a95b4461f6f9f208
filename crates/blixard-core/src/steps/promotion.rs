//! Replicas become the disks of a VM, or a volume. A crash may interrupt that after any disk.

use super::StepError;
use crate::point::PointInfo;
use crate::{DiskId, NodeId, PointId, State, VmId};

/// Promotion that a node has to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingPromotion {
    /// Its id.
    pub id: PointId,
    /// The VM, if its own disk is among the disks.
    pub vm: Option<VmId>,
    /// The disks that wait for it.
    pub disks: Vec<DiskId>,
}

/// Points that a node has of one disk of a promotion.
#[derive(Debug, Clone, Copy)]
pub struct PromotionFacts {
    /// The disk.
    pub disk: DiskId,
    /// Point of the disk itself, if an earlier attempt at this promotion has made that.
    pub promoted: Option<PointInfo>,
    /// Point of its replica.
    pub replica: Option<PointInfo>,
}

/// The rest of a promotion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PromotionPlan {
    /// The point that all disks have.
    pub point: PointInfo,
    /// The replicas to promote, in their order.
    pub disks: Vec<DiskId>,
}

/// Snapshots that have come with a promoted replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotFates {
    /// Snapshots that the state lists for the VM.
    pub listed: Vec<PointId>,
    /// Those that a user has deleted since.
    pub deleted: Vec<PointId>,
}

impl State {
    /// Returns the promotion for which disks of a group wait on this node.
    pub fn pending_promotion(&self, id: DiskId, me: NodeId) -> Option<PendingPromotion> {
        let group = self.disk_group(id)?;
        let promotion = self.promotion_of(&group)?;
        if promotion.node != me {
            return None;
        }

        let mut disks = Vec::new();
        for (disk, known) in &self.storage.promotions {
            if *known == promotion {
                disks.push(*disk);
            }
        }
        Some(PendingPromotion {
            id: promotion.id,
            vm: if disks.contains(&id) {
                group.vm()
            } else {
                None
            },
            disks,
        })
    }

    /// Sorts the snapshots that a promotion has brought to a VM. A snapshot that a salvage has yet to give back to the
    /// VM is in neither list, so its files stay.
    pub fn snapshot_fates(&self, vm: VmId, me: NodeId, present: Vec<PointId>) -> SnapshotFates {
        let snapshots = &self.points_of(vm).snapshots;
        let uncollected = self.uncollected_snapshots(vm, me);
        let mut fates = SnapshotFates::default();
        for id in present {
            if snapshots.iter().any(|snapshot| snapshot.point.id == id) {
                fates.listed.push(id);
            } else if !uncollected.contains(&id) {
                fates.deleted.push(id);
            }
        }
        fates
    }
}

impl PendingPromotion {
    /// Plans the rest of the promotion from the facts about all its disks.
    ///
    /// # Errors
    /// When the disks are not from one instant.
    pub fn plan(&self, facts: &[PromotionFacts]) -> Result<PromotionPlan, StepError> {
        let points = Vec::from_iter(facts.iter().map(|copy| copy.promoted.or(copy.replica)));
        let point = PointInfo::common(&points).ok_or(StepError::PointLost)?;

        let pending = facts.iter().filter(|copy| copy.promoted.is_none());
        let mut disks = Vec::from_iter(pending.map(|copy| copy.disk));
        // The VM's own disk goes last, because its folder lets the guest start.
        disks.sort_by_key(|disk| self.vm.map(DiskId::of_vm) == Some(*disk));
        Ok(PromotionPlan { point, disks })
    }
}

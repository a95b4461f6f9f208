//! The disks that a VM has left on its old node become a replica.
//!
//! After a migration, they have the point that the new node has got. After a failover, they have writes that no other
//! node has, so the old node first saves them as a snapshot.

use super::reason_of;
use crate::cluster::FeatureLevel;
use crate::disk::{Salvage, StorageReport};
use crate::point::{Point, PointInfo, PointLogin};
use crate::stamp::{OwnCopy, Stamp};
use crate::{DiskId, NodeId, PointId, State, UnixMs, VmId};

/// Folder that a VM has on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldFolder {
    /// Epoch of its last run.
    pub epoch: u64,
    /// State of that run.
    pub guest: OldGuest,
}

/// State of the last run in a folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldGuest {
    /// The guest runs. The agent ends it.
    Running,
    /// The guest has ended.
    Ended {
        /// Time of the end.
        at: UnixMs,
        /// True if it was stopped or has shut down.
        is_clean: bool,
    },
    /// The records cannot be read.
    Unknown,
}

/// Plan to turn disks into a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demotion {
    /// Their VM.
    pub vm: VmId,
    /// The disks, in the order of their demotion. The VM's own disk comes last: after an interruption, the VM's folder
    /// shows that work is left.
    pub disks: Vec<DiskId>,
    /// Point that the disks get as a replica. Its `login` is not set yet. With `None`, the replica has no point.
    pub point: Option<PointInfo>,
    /// Certificate authority for logins that the guest on these disks trusts, according to the state.
    pub login: Option<PointLogin>,
    /// True if the VM's folder goes to the trash, because the VM's own disk is not among the disks that have moved.
    pub discards_folder: bool,
}

/// Files that the old node of a failover has.
#[derive(Debug, Clone)]
pub struct SalvageFacts {
    /// The snapshot of the last writes.
    pub snapshot: Option<Point>,
    /// The VM's folder.
    pub folder: Option<OldFolder>,
    /// True if the VM's disk has a replica here.
    pub has_replica: bool,
    /// Stamps of the old disks, if all have one.
    pub stamps: Option<Vec<Stamp>>,
    /// True once the node has waited long enough for the new node's stamps.
    pub has_waited: bool,
}

/// Step of the old node of a failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SalvageStep {
    /// Do nothing for now.
    Wait,
    /// Report that the last writes are not saved.
    GiveUp(StorageReport),
    /// Save the disks as a snapshot of this instant, and add it to the facts.
    Save(UnixMs),
    /// Turn the disks into a replica, and then report that.
    Demote(Box<Demotion>, StorageReport),
}

impl SalvageStep {
    fn give_up(id: PointId, reason: &str) -> Self {
        Self::GiveUp(Self::failure(id, reason))
    }

    /// Returns the report that the files of a failover stay as they are.
    pub fn failure(id: PointId, reason: impl ToString) -> StorageReport {
        StorageReport::NotSalvaged(id, reason_of(reason))
    }
}

impl State {
    /// Returns the next step for the files that a failover has left on this node.
    pub fn plan_salvage(&self, id: PointId, me: NodeId, facts: &SalvageFacts) -> SalvageStep {
        let Some(salvage) = self.storage.salvages.get(&id) else {
            return SalvageStep::Wait;
        };
        if salvage.saved.is_some() {
            return match facts.snapshot {
                Some(_) => SalvageStep::Wait,
                None => SalvageStep::give_up(id, "the snapshot was deleted"),
            };
        }

        match facts.folder.map(|folder| (folder.guest, folder.epoch)) {
            Some((OldGuest::Running, _)) => return SalvageStep::Wait,
            Some((OldGuest::Ended { at, is_clean }, epoch)) if epoch == salvage.at.epoch => {
                if facts.snapshot.is_none() {
                    match later_writes(self, salvage, me, facts, at) {
                        // Only a guest that has ended cleanly can do without the snapshot of its last writes.
                        LaterWrites::NotKnownYet if is_clean => return SalvageStep::Wait,
                        LaterWrites::Absent if is_clean => {}
                        _ => return SalvageStep::Save(at),
                    }
                }
            }
            // An earlier attempt has demoted the disks, and was interrupted before its report.
            None if facts.has_replica => {}
            _ => return SalvageStep::give_up(id, "it has no files of that placement"),
        }

        let mut demotion = Demotion {
            vm: salvage.vm,
            disks: self.disks_left_by(salvage, me),
            point: None,
            login: self.login_of_old_disks(salvage),
            discards_folder: false,
        };
        demotion.disks.reverse();
        // The new replica gets the time of the point from which the VM has continued, because it lacks all that the VM
        // has written since.
        if self.level >= FeatureLevel::FOURTH {
            demotion.point = Some(PointInfo::new(id.into(), salvage.point_at));
        }
        let report = StorageReport::Salvaged(id, facts.snapshot.clone());
        SalvageStep::Demote(Box::new(demotion), report)
    }

    /// Returns the VM's own disk, and then those of its old volumes that this node has not got back.
    pub fn disks_left_by(&self, salvage: &Salvage, me: NodeId) -> Vec<DiskId> {
        salvage
            .disks()
            .filter(|disk| {
                let volume = self.storage.volumes.get(disk);
                volume.is_none_or(|volume| volume.node != Some(me))
            })
            .collect()
    }

    /// Returns the certificate authority for logins that the guest of the old disks trusts. Rotations since the
    /// failover have reached only the new disks.
    pub fn login_of_old_disks(&self, salvage: &Salvage) -> Option<PointLogin> {
        salvage.login.or_else(|| self.login_of_guest(salvage.vm))
    }

    /// Plans the demotion of the files that a migration has left on this node, once their guest has ended.
    pub fn plan_vacating(&self, id: PointId, folder: Option<OldFolder>) -> Option<Demotion> {
        let departure = self.moves.departures.get(&id)?;
        // A folder of a later epoch means that the VM has returned to this node. That folder must not be demoted.
        let folder = folder.filter(|folder| folder.epoch <= departure.at.epoch);
        if folder.is_some_and(|folder| folder.guest == OldGuest::Running) {
            return None;
        }

        let own = DiskId::of_vm(departure.vm);
        let mut disks = departure.disks.clone();
        disks.retain(|disk| *disk != own || folder.is_some());
        disks.reverse();
        Some(Demotion {
            vm: departure.vm,
            disks,
            point: departure
                .point
                .map(|(mark, at)| PointInfo::new(mark.into(), at)),
            login: self
                .vms
                .get(&departure.vm)
                .and_then(|vm| self.login_of_guest(vm.id)),
            discards_folder: folder.is_some() && !departure.disks.contains(&own),
        })
    }
}

/// Writes on the old disks of a failover that the VM now lacks.
enum LaterWrites {
    /// The stamps or the clocks show that the VM has all writes.
    Absent,
    /// The old disks may have such writes.
    Possible,
    /// The VM's new node has yet to report its stamps.
    NotKnownYet,
}

fn later_writes(
    state: &State,
    salvage: &Salvage,
    me: NodeId,
    facts: &SalvageFacts,
    ended_at: UnixMs,
) -> LaterWrites {
    let Some(stamps) = &facts.stamps else {
        // Only a cluster without stamps trusts the time of day.
        if !state.has_stamps() && ended_at < salvage.point_at {
            return LaterWrites::Absent;
        }
        return LaterWrites::Possible;
    };
    if stamps.iter().any(Stamp::is_open) {
        return LaterWrites::Possible;
    }

    for stamp in stamps {
        let disk = stamp.disk();
        if state.own_copy(disk) == Some(OwnCopy::Unread) {
            let may_tell = matches!(
                state.node_of_disk(disk),
                Some(node) if node != me && state.nodes_in_reach().contains(&node)
            );
            if may_tell && !facts.has_waited {
                return LaterWrites::NotKnownYet;
            }
            return LaterWrites::Possible;
        }
        let is_in_head = state.head_of(disk).is_some_and(|head| head.contains(stamp));
        // If no reachable node is known to have the disk itself, the old disk may be its last copy.
        if !is_in_head || state.needs_its_copies(disk) {
            return LaterWrites::Possible;
        }
    }
    LaterWrites::Absent
}

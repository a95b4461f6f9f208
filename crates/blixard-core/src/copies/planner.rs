//! Ranks all copies of a VM, and says what a recovery from each would lose.
//!
//! `blixard vm recover` passes the copies that the nodes and targets have described. The status of a VM and `doctor`
//! pass those that the state knows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::advice::obstacle_of_promotion;
use super::history::has_lost_its_point;
use super::images::check_image_of_copy;
use super::last_copies::failure_of_pool;
use super::record::{Recovery, RecoverySource, VolumeSource};
use super::recovery::check_replica_is_usable;
use crate::disk::Original;
use crate::point::{Point, RestoreSource};
use crate::stamp::Stamp;
use crate::vm::Vm;
use crate::{
    BlobHash, DiskId, EntryId, EventKind, ImageName, NodeId, PointId, State, TargetName, UnixMs,
    placement,
};

/// Nodes whose reasons a user reads when no node can write a backup.
const REFUSALS_MAX: usize = 3;

/// Place of a copy. Of two copies with equal content, the earlier variant is the better one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyPlace {
    /// The disk itself, on this node.
    Disk(NodeId),
    /// A replica on this node.
    Replica(NodeId),
    /// An entry of a node's trash.
    Trash(NodeId, EntryId),
    /// A snapshot on the VM's node.
    Snapshot(NodeId, PointId),
    /// A backup.
    Backup(TargetName, Option<PointId>),
    /// The VM's image, without any write.
    Empty,
}

/// Content of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyContent {
    /// Its instant, if that is known.
    pub at: Option<UnixMs>,
    /// Disks that it has, each with its stamp. The copies of earlier releases have none.
    pub disks: BTreeMap<DiskId, Option<Stamp>>,
    /// [Version](State::version_at_rest) of a replica's disks, if nothing wrote to them.
    pub version: Option<BlobHash>,
}

/// A copy that exists, or may exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundCopy {
    /// Its place.
    pub place: CopyPlace,
    /// Its content, or the reason why that is unknown.
    pub content: Result<CopyContent, String>,
}

/// Writes that a recovery gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// None.
    Nothing,
    /// Those of about this many milliseconds.
    Since(u64),
    /// It is not known how many.
    Unknown,
}

/// A copy, with the command that continues from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// Its place.
    pub place: CopyPlace,
    /// Its instant.
    pub at: Option<UnixMs>,
    /// Writes that it lacks.
    pub loss: Loss,
    /// The command, or the reason why none can use the copy now.
    pub recovery: Result<Recovery, String>,
    /// True if the copy could not be read, and so may be better than all others.
    pub is_unknown: bool,
    /// Image to which a container changes, because the copy is from before or after an update.
    pub image: Option<ImageName>,
}

/// Ways to bring a VM back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryOptions {
    /// Reason why the VM cannot run on its present disks. A VM that can has none.
    pub problem: Option<String>,
    /// All copies, the best first. Those that could not be read come last.
    pub candidates: Vec<Candidate>,
    /// The start with an empty disk.
    pub empty: Candidate,
}

impl RecoveryOptions {
    /// Returns the best replica from which the VM can continue.
    fn usable_replica(&self) -> Option<&CopyPlace> {
        let usable = self
            .candidates
            .iter()
            .filter(|candidate| candidate.recovery.is_ok());
        usable
            .map(|candidate| &candidate.place)
            .find(|place| matches!(place, CopyPlace::Replica(_)))
    }

    /// Returns the best copy that a command can use now.
    pub fn best(&self) -> Option<&Candidate> {
        let mut candidates = self.candidates.iter();
        candidates.find(|candidate| candidate.recovery.is_ok())
    }
}

impl std::fmt::Display for CopyPlace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Disk(node) => write!(f, "the disk on node {node}"),
            Self::Replica(node) => write!(f, "the replica on node {node}"),
            Self::Trash(node, _) => write!(f, "the trash of node {node}"),
            Self::Snapshot(node, _) => write!(f, "a snapshot on node {node}"),
            Self::Backup(target, _) => write!(f, "a backup on {target}"),
            Self::Empty => f.write_str("an empty disk"),
        }
    }
}

/// The VM for which copies are ranked.
struct Planner<'a> {
    state: &'a State,
    vm: &'a Vm,
    reachable: &'a BTreeSet<NodeId>,
    /// The disks that its guest needs. The first one decides the order of the copies.
    disks: Vec<DiskId>,
}

#[doc(hidden)]
impl State {
    /// Returns the disks with data that the guest of a VM needs, its own first.
    pub fn needed_disks(&self, vm: &Vm) -> Vec<DiskId> {
        let mut disks = Vec::new();
        if self.is_disk_made(vm.id) {
            disks.push(DiskId::of_vm(vm.id));
        }
        for (id, volume) in self.volumes_of(vm.id) {
            if volume.is_made && !self.is_detaching(volume) {
                disks.push(id);
            }
        }
        disks
    }

    /// Returns the reason why a VM cannot run on its present disks.
    pub fn problem_of_disks(&self, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Option<String> {
        if vm.desired.deleting {
            return None;
        }
        self.needed_disks(vm).into_iter().find_map(|disk| {
            let problem = problem_of_disk(self, disk, reachable)?;
            Some(match self.storage.volumes.get(&disk) {
                Some(volume) => format!("its volume {} {problem}", volume.definition.name),
                None => format!("its disk {problem}"),
            })
        })
    }

    /// Describes a snapshot or backup as a copy of a VM. It is of no use if the VM lacks one of its volumes.
    pub fn copy_of_point(&self, vm: &Vm, place: CopyPlace, point: &Point) -> FoundCopy {
        let fits = self.check_volumes_of_point(vm, &point.volumes);
        let content = fits.map(|()| content_of_point(self, vm, point));
        FoundCopy {
            place,
            content: content.map_err(|rejection| rejection.to_string()),
        }
    }

    /// Returns the snapshots of a VM as copies, if its node can read them.
    pub fn snapshots_as_copies(&self, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Vec<FoundCopy> {
        let own = DiskId::of_vm(vm.id);
        let Some(node) = vm.placement.map(|at| at.node) else {
            return Vec::new();
        };
        // Only the end of a promotion shows which snapshots have come with the copy.
        let is_arriving = self.storage.promotions.contains_key(&own);
        if is_arriving || !reachable.contains(&node) || failure_of_pool(self, node, own).is_some() {
            return Vec::new();
        }
        let snapshots = self.points_of(vm.id).snapshots.iter();
        let copies = snapshots.map(|snapshot| {
            let place = CopyPlace::Snapshot(node, snapshot.point.id);
            self.copy_of_point(vm, place, &snapshot.point)
        });
        copies.collect()
    }

    /// Returns the nodes that have, or may have, one of a VM's disks or a replica of one.
    pub fn nodes_with_disks_of(&self, vm: &Vm) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::from_iter(self.nodes_with_old_disks(vm.id));
        for disk in self.needed_disks(vm) {
            nodes.extend(self.node_of_disk(disk));
            let replicas = self.storage.replicas.get(&disk);
            nodes.extend(replicas.into_iter().flat_map(BTreeMap::keys));
        }
        nodes
    }

    /// Returns the reason why a VM cannot run on its present disks, with the next step.
    pub fn advice_on_vm(&self, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Option<String> {
        let problem = self.problem_of_disks(vm, reachable)?;
        let found = recorded_copies(self, vm, reachable);
        let options = self.plan_recovery_of(vm, &found, reachable, UnixMs(0));
        let name = &vm.name;
        if let Some(best) = options.best() {
            let place = &best.place;
            let advice = format!("{problem}: `blixard vm recover {name}` continues from");
            // The state has the stamps of snapshots and backups, but only its node knows how new a replica is.
            if matches!(place, CopyPlace::Snapshot(..) | CopyPlace::Backup(..))
                && let Some(replica) = options.usable_replica()
            {
                return Some(format!(
                    "{advice} {replica}, or from {place} if that is newer"
                ));
            }
            return Some(format!("{advice} {place}"));
        }

        let mut advice =
            format!("{problem}: `blixard vm recover {name} --dry-run` looks for copies");
        // A recovery leaves a volume behind only with a copy of the VM's own disk, or with an empty one in its place.
        if !self.is_disk_made(vm.id) {
            let mut disks = self.needed_disks(vm).into_iter();
            let lost = disks.find(|disk| problem_of_disk(self, *disk, reachable).is_some())?;
            let detach = self.name_of_disk(lost)?.command("detach");
            advice += &format!(", and {detach} goes on without the volume");
        }
        Some(advice)
    }

    /// Describes a disk that its node has just found to be outdated, with the next step.
    pub fn describe_outdated(&self, disk: DiskId) -> String {
        let Some(name) = self.name_of_disk(disk) else {
            return "a disk is an old copy".to_owned();
        };
        let next_step = match self.vm_with_disk(self.group_id_of(disk)) {
            Some(vm) => format!("run `blixard vm recover {}`", vm.name),
            None => "see `blixard doctor`".to_owned(),
        };
        format!("the disk of {name} is an old copy, and lacks later writes: {next_step}")
    }

    /// Ranks the copies of a VM.
    pub fn plan_recovery_of(
        &self,
        vm: &Vm,
        found: &[FoundCopy],
        reachable: &BTreeSet<NodeId>,
        now: UnixMs,
    ) -> RecoveryOptions {
        let planner = Planner {
            state: self,
            vm,
            reachable,
            disks: self.needed_disks(vm),
        };
        let found = planner.with_old_volumes(found);
        let mut readable = Vec::new();
        let mut unknown = Vec::new();
        for FoundCopy { place, content } in &found {
            match content {
                Ok(content) => readable.push((place, content)),
                Err(reason) => unknown.push(Candidate {
                    place: place.clone(),
                    at: None,
                    loss: Loss::Unknown,
                    recovery: Err(reason.clone()),
                    is_unknown: true,
                    image: None,
                }),
            }
        }

        // Only a copy that has the first disk is a candidate. The others may still supply a volume.
        let mut ranked = Vec::new();
        if let Some(first) = planner.disks.first() {
            ranked = readable.clone();
            ranked.retain(|(_, content)| content.disks.contains_key(first));
            ranked.sort_by_key(|(place, content)| planner.rank(*first, place, content));
        }
        let candidates = ranked.into_iter().map(|(place, content)| Candidate {
            place: place.clone(),
            at: content.at,
            loss: planner.loss_of(content, now),
            recovery: planner.recovery_from(place, content, &readable),
            is_unknown: false,
            image: planner.other_image_of(content),
        });

        RecoveryOptions {
            problem: self.problem_of_disks(vm, reachable),
            candidates: candidates.chain(unknown).collect(),
            empty: Candidate {
                place: CopyPlace::Empty,
                at: None,
                loss: Loss::Unknown,
                recovery: planner.empty_start(&readable, now),
                is_unknown: false,
                image: None,
            },
        }
    }

    /// Returns a key that sorts the copies of a disk from the worst to the best. The best has the most writes of those
    /// that have led to the disk's last known content.
    pub fn rank_of_copy(&self, disk: DiskId, stamp: Option<&Stamp>) -> CopyRank {
        let common = match (stamp, self.head_of(disk)) {
            (Some(stamp), Some(head)) if stamp.is_behind(head) => stamp.last_in_common(head),
            // The node of the disk was lost before it had reported this content.
            _ => stamp.map(Stamp::order),
        };
        (common, stamp.map(Stamp::order))
    }
}

/// Returns the reason why no guest can use a disk, as the end of a sentence about that disk.
fn problem_of_disk(state: &State, disk: DiskId, reachable: &BTreeSet<NodeId>) -> Option<String> {
    let node = match state.original_of(disk) {
        Original::Deleted => return None,
        Original::Missing(None) => return Some("was on a node that was removed".to_owned()),
        Original::On(node) | Original::Promoting(node) | Original::Missing(Some(node)) => node,
    };
    if !reachable.contains(&node) {
        return Some(format!("is on node {node}, which does not answer"));
    }
    if let Some(failure) = failure_of_pool(state, node, disk) {
        return Some(format!("is on node {node}, where {failure}"));
    }
    if let Some(group) = state.disk_group(disk)
        && let Some(failure) = obstacle_of_promotion(state, &group)
    {
        return Some(format!(
            "waits on node {node} for a detached volume, but {failure}"
        ));
    }
    if has_lost_its_point(state, disk, node) {
        return Some(format!(
            "was to continue from a copy on node {node}, which has returned incomplete with its pool"
        ));
    }

    let vm = state.vm_with_disk(state.group_id_of(disk));
    if vm.is_some_and(|vm| state.points_of(vm.id).is_restoring()) {
        return None;
    }
    if state.is_outdated(disk) {
        if let Err(reason) = check_image_of_copy(state, disk, state.head_of(disk)) {
            return Some(format!("on node {node} cannot be used, because {reason}"));
        }
        return Some(format!(
            "on node {node} is an old copy, and lacks later writes"
        ));
    }
    let is_lost = state
        .vm_with_disk(disk)
        .is_some_and(|vm| state.has_lost_disk(vm));
    if is_lost || state.lacks_its_content(disk) {
        return Some("is lost".to_owned());
    }
    None
}

/// Describes the content of a snapshot or backup of a VM.
fn content_of_point(state: &State, vm: &Vm, point: &Point) -> CopyContent {
    let mut disks = BTreeMap::from([(DiskId::of_vm(vm.id), point.own_stamp().cloned())]);
    for (id, volume) in state.volumes_of(vm.id) {
        let serial = &volume.serial;
        if point.volumes.iter().any(|own| own.serial == *serial) {
            let mut stamps = point.stamps.iter();
            let stamped = stamps.find(|disk| disk.volume.as_ref() == Some(serial));
            disks.insert(id, stamped.map(|disk| disk.stamp.clone()));
        }
    }
    CopyContent {
        at: Some(point.created_at),
        disks,
        version: None,
    }
}

/// Returns the copies of a VM that the state knows. It does not know the points of replicas, nor the trash.
fn recorded_copies(state: &State, vm: &Vm, reachable: &BTreeSet<NodeId>) -> Vec<FoundCopy> {
    let disks = state.needed_disks(vm);
    let mut found = Vec::new();
    for node in state.nodes_with_disks_of(vm).intersection(reachable) {
        let mut own = CopyContent::default();
        let mut replica = CopyContent::default();
        for disk in disks.iter().copied() {
            let head = state.head_of(disk);
            if state.original_of(disk) == Original::On(*node) {
                own.disks.insert(disk, head.cloned());
            } else if state.node_of_disk(disk) == Some(*node) {
                if state.is_outdated(disk) {
                    own.disks.insert(disk, None);
                }
            } else if state
                .replica(disk, *node)
                .is_some_and(|copy| copy.is_whole())
            {
                // A replica is seconds behind, unless its node finds otherwise.
                replica.disks.insert(disk, head.cloned());
            }
        }
        found.push(FoundCopy {
            place: CopyPlace::Disk(*node),
            content: Ok(own),
        });
        found.push(FoundCopy {
            place: CopyPlace::Replica(*node),
            content: Ok(replica),
        });
    }

    found.extend(state.snapshots_as_copies(vm, reachable));
    if let Some(last) = &state.points_of(vm.id).last_backup {
        let place = CopyPlace::Backup(last.target.clone(), Some(last.point.id));
        found.push(state.copy_of_point(vm, place, &last.point));
    }
    found
}

/// Key that sorts the copies of a disk: the last content that a copy shares with the disk's head, and then the copy's
/// own content. Each is a [`Stamp::order`].
pub type CopyRank = (Option<(u32, u64)>, Option<(u32, u64)>);

impl Planner<'_> {
    /// Adds to the VM's own disk those of its volumes that are old copies on other nodes, and that have no replica. No
    /// other command could use such a volume.
    fn with_old_volumes(&self, found: &[FoundCopy]) -> Vec<FoundCopy> {
        let own = DiskId::of_vm(self.vm.id);
        let mut old = BTreeMap::new();
        let mut with_replica = BTreeSet::<DiskId>::new();
        for copy in found {
            match (&copy.place, &copy.content) {
                (CopyPlace::Replica(_), Ok(content)) => with_replica.extend(content.disks.keys()),
                (CopyPlace::Disk(_), Ok(content)) if !content.disks.contains_key(&own) => {
                    let mut disks = content.disks.clone();
                    disks.retain(|disk, _| self.state.is_outdated(*disk));
                    old.extend(disks);
                }
                _ => {}
            }
        }
        old.retain(|disk, _| !with_replica.contains(disk));

        let mut all = found.to_vec();
        for copy in &mut all {
            if let (CopyPlace::Disk(_), Ok(content)) = (&copy.place, &mut copy.content)
                && content.disks.contains_key(&own)
            {
                for (disk, stamp) in &old {
                    content.at = content.at.min(stamp.as_ref().map(Stamp::at));
                    content.disks.insert(*disk, stamp.clone());
                }
            }
        }
        all
    }

    /// Returns a key that sorts the best copy first.
    fn rank(&self, first: DiskId, place: &CopyPlace, content: &CopyContent) -> impl Ord + use<> {
        let stamp = content.disks[&first].as_ref();
        // The copies of earlier releases have only the time of day. A disk has no time but that of its own stamp.
        let has_only_time = stamp.is_none() && !matches!(place, CopyPlace::Disk(_));
        let unstamped_at = if has_only_time { content.at } else { None };
        let lacking = self.lacking_disks(content).count();
        // A VM continues without a volume only if no copy with that volume is as new.
        (
            Reverse(self.has_version(content) && lacking == 0),
            Reverse((self.state.rank_of_copy(first, stamp), unstamped_at)),
            lacking,
            place.clone(),
        )
    }

    /// Returns the disks that a copy lacks, and that are not at hand either.
    fn lacking_disks(&self, content: &CopyContent) -> impl Iterator<Item = DiskId> {
        let disks = self.disks.iter().copied();
        disks.filter(|disk| !content.disks.contains_key(disk) && !self.is_at_hand(*disk))
    }

    /// Returns the image below a copy, if that is not the VM's present image.
    fn other_image_of(&self, content: &CopyContent) -> Option<ImageName> {
        let stamp = content.disks.get(&DiskId::of_vm(self.vm.id))?;
        let id = self.state.image_below(self.vm, stamp.as_ref());
        if id == self.vm.image() {
            return None;
        }
        let image = self.state.image_as_in(self.vm.name.project(), id)?;
        Some(image.name.clone())
    }

    fn is_at_hand(&self, disk: DiskId) -> bool {
        problem_of_disk(self.state, disk, self.reachable).is_none()
    }

    /// Returns true if a replica was made while nothing wrote to the disks, and nothing has since.
    fn has_version(&self, content: &CopyContent) -> bool {
        let group = self.state.disk_group(DiskId::of_vm(self.vm.id));
        let version = group.and_then(|group| self.state.version_at_rest(&group));
        version.is_some() && content.version == version
    }

    fn loss_of(&self, content: &CopyContent, now: UnixMs) -> Loss {
        let state = self.state;
        let mut stamps = content.disks.values();
        let has_all_writes =
            stamps.all(|stamp| stamp.as_ref().is_some_and(|own| state.has_all_writes(own)));
        if has_all_writes || self.has_version(content) {
            return Loss::Nothing;
        }
        match content.at {
            Some(at) if at <= self.last_write_at(now) => {
                Loss::Since(self.last_write_at(now).since_ms(at))
            }
            // The clocks differ, or the copy is of another branch.
            _ => Loss::Unknown,
        }
    }

    /// Returns the time of day until which the guest may have written.
    fn last_write_at(&self, now: UnixMs) -> UnixMs {
        if let Some(first) = self.disks.first()
            && let Some(head) = self.state.head_of(*first)
            && !head.is_open()
        {
            return head.at;
        }

        // Without a closed stamp, the guest may have written until now, or until the loss of its node.
        let history = &self.state.history;
        if let Some(at) = self.vm.placement
            && history.lost.contains(&at.node)
        {
            let loss = EventKind::NodeLost { node: at.node };
            if let Some(event) = history.events.iter().rev().find(|event| event.what == loss) {
                return event.at;
            }
        }
        now
    }

    /// Returns the origin of each volume that has to change if the VM continues from a copy.
    fn volume_sources(
        &self,
        content: &CopyContent,
        others: &[(&CopyPlace, &CopyContent)],
    ) -> BTreeMap<DiskId, VolumeSource> {
        let mut sources = BTreeMap::new();
        for disk in self.disks.iter().copied() {
            if disk == DiskId::of_vm(self.vm.id) {
                continue;
            }
            if content.disks.contains_key(&disk) {
                sources.insert(disk, VolumeSource::SameCopy);
            } else if !self.is_at_hand(disk) {
                let source = match self.best_replica_of(disk, others) {
                    Some(node) => VolumeSource::Replica(node),
                    None => VolumeSource::Detached,
                };
                sources.insert(disk, source);
            }
        }
        sources
    }

    fn best_replica_of(
        &self,
        disk: DiskId,
        copies: &[(&CopyPlace, &CopyContent)],
    ) -> Option<NodeId> {
        let state = self.state;
        let mut replicas = Vec::new();
        for (place, content) in copies {
            if let (CopyPlace::Replica(node), Some(stamp)) = (place, content.disks.get(&disk))
                && check_replica_is_usable(state, disk, *node).is_ok()
            {
                replicas.push((state.rank_of_copy(disk, stamp.as_ref()), content.at, *node));
            }
        }
        replicas.into_iter().max().map(|(.., node)| node)
    }

    /// Returns the command that continues from a copy, if that command passes the checks of apply.
    fn recovery_from(
        &self,
        place: &CopyPlace,
        content: &CopyContent,
        others: &[(&CopyPlace, &CopyContent)],
    ) -> Result<Recovery, String> {
        let vm = self.vm;
        let (source, node) = match place {
            CopyPlace::Disk(node) => (RecoverySource::Disk, Some(*node)),
            CopyPlace::Replica(node) => (RecoverySource::Replica, Some(*node)),
            CopyPlace::Trash(node, entry) => (RecoverySource::Trash(*entry), Some(*node)),
            CopyPlace::Snapshot(node, id) => {
                let snapshot = RestoreSource::Snapshot(vm.id, *id);
                (RecoverySource::Point(snapshot), Some(*node))
            }
            CopyPlace::Backup(target, id) => {
                let id = id.ok_or("the backups cannot be listed")?;
                let backup = RestoreSource::Backup(target.clone(), id);
                (RecoverySource::Point(backup), None)
            }
            CopyPlace::Empty => (RecoverySource::Point(RestoreSource::Empty), None),
        };

        // A backup has its image with it.
        let own = DiskId::of_vm(vm.id);
        if let Some(stamp) = content.disks.get(&own)
            && !matches!(place, CopyPlace::Backup(..))
        {
            check_image_of_copy(self.state, own, stamp.as_ref())?;
        }

        let mut recovery = Recovery {
            vm: vm.id,
            epoch: vm.epoch,
            source,
            node: NodeId(0),
            point_at: content.at.unwrap_or_default(),
            volumes: self.volume_sources(content, others),
            starts: true,
        };
        let mut refusals = Vec::new();
        let nodes = match node {
            Some(node) => vec![node],
            None => self.nodes_for_restore(),
        };
        for node in nodes {
            recovery.node = node;
            match self.state.check_recovery(&recovery) {
                Ok(()) => return Ok(recovery),
                Err(rejection) => refusals.push(rejection.to_string()),
            }
        }

        if refusals.is_empty() {
            return Err("no node that runs VMs answers".to_owned());
        }
        refusals.dedup();
        refusals.truncate(REFUSALS_MAX);
        Err(refusals.join("; "))
    }

    /// Returns the nodes that could write a backup, the best first.
    fn nodes_for_restore(&self) -> Vec<NodeId> {
        let state = self.state;
        let own = self.vm.placement.map(|at| at.node);
        let members = self.reachable.iter().filter_map(|id| state.nodes.get(id));
        let mut nodes = Vec::from_iter(members.filter(|node| !node.is_witness()));
        let definition = state.definition(self.vm);
        nodes.sort_by_cached_key(|node| {
            (
                Some(node.id) != own,
                placement::check_labels(&definition, node).is_err(),
                state.moves.cordons.contains_key(&node.id),
                // The restored disk would take the place of that replica.
                state.replica(DiskId::of_vm(self.vm.id), node.id).is_some(),
                state.count_vms_on(node.id),
            )
        });
        nodes.into_iter().map(|node| node.id).collect()
    }

    /// Plans the start on the VM's image alone. A disk that is at hand is never replaced in this way.
    fn empty_start(
        &self,
        others: &[(&CopyPlace, &CopyContent)],
        now: UnixMs,
    ) -> Result<Recovery, String> {
        let own = DiskId::of_vm(self.vm.id);
        if !self.disks.contains(&own) || self.is_at_hand(own) {
            return Err(format!("VM {} has not lost its own disk", self.vm.name));
        }
        let content = CopyContent {
            at: Some(now),
            ..CopyContent::default()
        };
        self.recovery_from(&CopyPlace::Empty, &content, others)
    }
}

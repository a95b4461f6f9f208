//! The updates of replicas, as the product's `CopyRound` orders them, and the answers of their nodes.

use blixard_core::copies::{Overwrite, ReplicaCopy, StampFile};
use blixard_core::steps::{CopyRound, CopyStep, PointInfo, ReceiveMode, ReplicaSource};
use blixard_core::{
    DiskGroup, DiskId, NodeId, PointId, ReplicaAnswer, ReplicaPoint, Stamp, StorageReport, Vm, VmId,
};

use super::World;
use super::files::{Content, File};
use super::pools::Place;
use super::stamps::stamp_of;

/// A point that has arrived, and is not durable yet.
struct Journal {
    point: PointInfo,
    stamps: Vec<Stamp>,
    /// True content of each disk once the journal is applied.
    contents: Vec<(DiskId, Content)>,
    /// Root disk that gets a new file, on the present image of its VM.
    renewed: Option<DiskId>,
}

/// The round ends, and the node begins another one later.
struct Failure;

impl World {
    /// Returns the point that a host has of all disks of a group.
    pub(super) fn point_on(&self, node: NodeId, group: &DiskGroup) -> Option<PointInfo> {
        let point_of = |disk| Some(self.readable_replica(node, disk)?.point);
        PointInfo::common(&Vec::from_iter(group.disk_ids().into_iter().map(point_of)))
    }

    pub(super) fn readable_replica(&self, node: NodeId, disk: DiskId) -> Option<ReplicaCopy> {
        let host = &self.hosts[&node];
        let file = host.replicas.get(&disk)?;
        file.replica().filter(|_| host.can_read(file))
    }

    pub(super) fn replica_stamps(&self, node: NodeId, group: &DiskGroup) -> Vec<Stamp> {
        let stamp_of = |disk| self.readable_replica(node, disk)?.stamp;
        group.disk_ids().into_iter().filter_map(stamp_of).collect()
    }

    pub(super) fn replica_answer(&self, node: NodeId, group: &DiskGroup) -> ReplicaAnswer {
        if !self.is_up(node) {
            return ReplicaAnswer::Silent;
        }
        let Some(PointInfo {
            at,
            version,
            stream,
            ..
        }) = self.point_on(node, group)
        else {
            return ReplicaAnswer::Incomplete;
        };
        let own = self.hosts[&node].replicas.get(&group.id);
        let snapshots = own.iter().flat_map(|file| file.snapshots.keys().copied());
        let mut point = ReplicaPoint::new(at, version, Some(snapshots.collect()));
        point.stamps = self.replica_stamps(node, group);
        point.stream = stream;
        ReplicaAnswer::Complete(point)
    }

    pub(super) fn can_write_replica(&self, node: NodeId, disk: DiskId) -> bool {
        let host = &self.hosts[&node];
        match host.replicas.get(&disk) {
            Some(file) if file.place != Place::Gone => host.can_read(file),
            _ => self.place_for(node, disk).is_some(),
        }
    }

    /// Takes one round of a replica, unless it follows a stream.
    pub(super) fn update_replica(&mut self, node: NodeId, id: DiskId) {
        if self.follows_stream(node, id) {
            self.copy_snapshots(node, id);
        } else if self.take_round(node, id).is_some() {
            self.begin_stream(node, id);
        }
    }

    /// Takes one round of a replica. Returns its point if the round has come to its end.
    pub(super) fn take_round(&mut self, node: NodeId, id: DiskId) -> Option<PointInfo> {
        let source = self.state.replica_source(id, node)?;
        let group = &source.group;
        let host = &self.hosts[&node];
        let mut files = group
            .disks
            .iter()
            .filter_map(|disk| host.replicas.get(&disk.id));
        // Release 0.4.0 takes a replica in a failed pool for absent.
        if files.any(|file| host.is_in_failed_pool(file)) && !self.is_release_4 {
            return None;
        }

        let point = self.point_on(node, group);
        let lacks_stamps = self.replica_stamps(node, group).len() < group.disks.len();
        let needs_stamps = self.state.has_stamps() && point.is_some() && lacks_stamps;
        let mut round = CopyRound::new(node, source, point).with_missing_stamps(needs_stamps);
        self.take_steps(node, &mut round).ok()?;
        round.point()
    }

    fn take_steps(&mut self, node: NodeId, round: &mut CopyRound) -> Result<(), Failure> {
        let source = round.source().clone();
        let changes = self.changes;
        let mut journal = None;
        while let Some(step) = round.next(&self.state).map_err(|_| Failure)? {
            match step {
                CopyStep::Report(report) => self.report(node, report),
                CopyStep::AwaitImage | CopyStep::Confirm(_) => {}
                CopyStep::Receive(mode) => {
                    journal = self.receive(node, &source, mode)?;
                    let point = journal.as_ref().map(|journal| journal.point);
                    round.received(point).map_err(|_| Failure)?;
                }
                CopyStep::Flush => self.flush(node, journal.take().unwrap()),
                CopyStep::TakeVolume(releases) => {
                    let report = StorageReport::VolumeArrived {
                        volume: source.group.id,
                        releases,
                        promotion: self.new_id(),
                    };
                    self.report(node, report);
                }
                // The snapshots come later than the point.
                CopyStep::CopySnapshots if self.changes != changes => {}
                CopyStep::CopySnapshots => _ = self.copy_snapshots(node, source.group.id),
            }
        }
        Ok(())
    }

    /// Returns true if the node of a group can send its disks, and this node can write them.
    fn can_copy(&self, node: NodeId, source: &ReplicaSource) -> bool {
        let is_ready = |disk: DiskId| {
            self.hosts[&source.node].can_read_disk(disk) && self.can_write_replica(node, disk)
        };
        self.is_up(source.node)
            && self.state.check_source(&source.group).is_ok()
            && !self.hosts[&node].is_full
            && source.group.disk_ids().into_iter().all(is_ready)
    }

    /// Gets a point. Returns none if the source has no record of the changes.
    fn receive(
        &mut self,
        node: NodeId,
        source: &ReplicaSource,
        mode: ReceiveMode,
    ) -> Result<Option<Journal>, Failure> {
        if !self.can_copy(node, source) {
            return Err(Failure);
        }
        let disks = source.group.disk_ids();
        let replicas = &mut self.host(node).replicas;
        replicas.retain(|disk, file| !disks.contains(disk) || file.place != Place::Gone);
        let files = disks.iter().filter_map(|disk| replicas.get(disk));
        let held = Vec::from_iter(files.filter_map(|file| file.stamps.stamp().cloned()));

        let mut point = PointInfo::new(self.new_id().into(), self.time_on(source.node));
        point.version = source.version;
        point.asked_at = Some(self.time_on(node));
        point.asked_uptime = Some(self.uptime_of(node));
        let stamps = self.stamp_point(source.node, &disks, &held);
        let stamps = stamps.map_err(|_| Failure)?;
        let mut overwritten = Vec::new();
        for disk in &disks {
            if let Some(file) = self.hosts[&node].replicas.get(disk) {
                overwritten.extend(file.stamps.overwritten(*disk, file.replica().is_some()));
            }
        }
        self.set_aside_if_diverged(node, source, &overwritten, &stamps)?;

        let mut contents = Vec::new();
        let mut renewed = None;
        for disk in disks {
            let file = self.hosts[&node].replicas.get(&disk);
            let mut received = Some(self.hosts[&source.node].disks[&disk].content);
            if file.is_some_and(|file| self.state.needs_new_file(disk, &file.stamps)) {
                renewed = Some(disk);
            } else {
                received = self.received_content(node, source.node, disk, mode);
            }
            let Some(content) = received else {
                return Ok(None);
            };
            contents.push((disk, content));
            let original = self.own_file(source.node, disk);
            original.marks.insert(point.mark, original.content);
        }
        Ok(Some(Journal {
            point,
            stamps,
            contents,
            renewed,
        }))
    }

    /// Returns the true content that a replica gets, or none if the source has no record of the changes.
    fn received_content(
        &mut self,
        node: NodeId,
        source: NodeId,
        disk: DiskId,
        mode: ReceiveMode,
    ) -> Option<Content> {
        let original = &self.hosts[&source].disks[&disk];
        let Some(copy) = self.readable_replica(node, disk) else {
            return Some(original.content);
        };
        let is_trusted = copy.stamp.is_some() || !self.state.has_stamps();
        if mode == ReceiveMode::Comparison || !is_trusted {
            return Some(original.content);
        }
        // A stream has given its replica some of the changes already.
        let marked = *original.marks.get(&copy.point.mark)?;
        let content = self.hosts[&node].replicas[&disk].content;
        if self.oracle.lies_between(marked, content, original.content)
            && copy.point.segment.is_some()
            || content == marked
        {
            return Some(original.content);
        }

        // The changes were computed against other content.
        let mixture = self.tick();
        self.oracle.mixtures.insert(mixture);
        Some(mixture)
    }

    fn set_aside_if_diverged(
        &mut self,
        node: NodeId,
        source: &ReplicaSource,
        held: &[Stamp],
        incoming: &[Stamp],
    ) -> Result<(), Failure> {
        let own = self.hosts[&node].replicas.get(&source.group.id);
        let snapshots = Vec::from_iter(own.iter().flat_map(|file| file.snapshots.keys().copied()));
        let is_diverged = |stamp: &Stamp| {
            let held = stamp_of(held, stamp.disk());
            self.state.plan_overwrite(held, stamp, &snapshots) == Overwrite::SetAside
        };
        if !incoming.iter().any(is_diverged) {
            return Ok(());
        }
        if !source.may_set_aside(&snapshots) {
            return Err(Failure);
        }

        for disk in held.iter().map(Stamp::disk) {
            let file = self.host(node).replicas.remove(&disk).unwrap();
            let is_forgotten = file.replica().is_none();
            self.discard(node, disk, Some(file), is_forgotten);
        }
        self.changes += 1;
        Err(Failure)
    }

    fn flush(&mut self, node: NodeId, journal: Journal) {
        self.changes += u64::from(journal.point.version.is_some());
        for (disk, content) in journal.contents {
            if !self.hosts[&node].replicas.contains_key(&disk) {
                let file = self.new_file(node, disk);
                self.host(node).replicas.insert(disk, file);
            }
            let image = self.state.vm_with_disk(disk).map(Vm::image);
            let file = self.host(node).replicas.get_mut(&disk).unwrap();
            if journal.renewed == Some(disk) {
                file.image = image;
            }
            let written_on = file.image;
            let before = std::mem::replace(&mut file.content, content);
            file.before_stream = None;
            file.marks.clear();
            file.has_lost_its_point = false;
            match stamp_of(&journal.stamps, disk) {
                Some(stamp) => {
                    file.write_stamp(StampFile::of_replica(stamp.clone(), Some(journal.point)));
                    file.recorded = None;
                }
                None => file.set_point(Some(journal.point)),
            }
            self.expect_descendant(disk, before, "a copy is overwritten");
            self.check_image(disk, written_on, "a replica on another image");
        }
    }

    /// Returns an empty file in the pool of a disk.
    pub(super) fn new_file(&mut self, node: NodeId, disk: DiskId) -> File {
        File {
            inode: self.tick(),
            image: self.state.vm_with_disk(disk).map(Vm::image),
            place: self.place_for(node, disk).unwrap(),
            ..File::default()
        }
    }

    /// Gives a replica the snapshots of its VM. Returns true if it has all.
    pub(super) fn copy_snapshots(&mut self, node: NodeId, id: DiskId) -> bool {
        let source = self.state.replica_source(id, node);
        let Some(source) = source.filter(|source| self.can_copy(node, source)) else {
            return false;
        };
        // Until its node reports a new disk, the group of a VM has only its volumes.
        if !source.group.disk_ids().contains(&id) {
            return true;
        }
        let originals = self.hosts[&source.node].disks[&id].snapshots.clone();
        let listed = &source.snapshots;

        let snapshots = &mut self.host(node).replicas.get_mut(&id).unwrap().snapshots;
        snapshots.retain(|id, _| listed.contains(id) || source.uncollected.contains(id));
        snapshots.extend(originals.into_iter().filter(|(id, _)| listed.contains(id)));
        listed.iter().all(|id| snapshots.contains_key(id))
    }

    pub(super) fn listed_snapshots(&self, vm: VmId) -> Vec<PointId> {
        let snapshots = self.state.points_of(vm).snapshots.iter();
        snapshots.map(|snapshot| snapshot.point.id).collect()
    }
}

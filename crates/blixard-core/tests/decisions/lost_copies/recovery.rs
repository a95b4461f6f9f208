//! `blixard vm recover`: the nodes and the target describe their copies, and the product's planner ranks them.

use blixard_core::copies::{
    Candidate, CopyContent, CopyPlace, FoundCopy, Loss, Recovery, RecoveryOptions, RecoverySource,
    VolumeSource,
};
use blixard_core::steps::PointInfo;
use blixard_core::{Change, DiskId, NodeId, OperationChange, UnixMs, Vm, VmId};

use super::World;
use super::files::{Content, File};
use super::pools::Place;
use crate::generator::by_user;
use crate::points::nas;

const POOL_FAILURE: &str = "pool fast is not mounted";

/// The copy that a user chooses.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Choice {
    Best,
    /// The usable copy with this position after the best one, or else the last.
    Other(u8),
    Empty,
}

impl File {
    /// Returns the instant that the trash records for a file.
    pub(super) fn content_at(&self) -> UnixMs {
        match self.replica() {
            Some(copy) => copy.point.at,
            None => UnixMs(self.content),
        }
    }
}

impl World {
    /// Asks all nodes and the target for their copies of a VM, and ranks those.
    pub(super) fn recovery_options(&self, vm: &Vm) -> RecoveryOptions {
        let disks = self.state.needed_disks(vm);
        let up = self.up_nodes();
        let mut found = Vec::new();
        for node in up.iter().copied() {
            found.push(FoundCopy {
                place: CopyPlace::Disk(node),
                content: self.describe_own_disks(node, &disks),
            });
            found.extend(self.describe_replicas(node, &disks));
            found.extend(self.describe_trash(node, &disks));
        }
        found.extend(self.state.snapshots_as_copies(vm, &up));

        for (id, backup) in &self.backups {
            if backup.vm == vm.id {
                let place = CopyPlace::Backup(nas(), Some(*id));
                found.push(self.state.copy_of_point(vm, place, &backup.saved.point));
            }
        }
        let now = self.time_on(self.leader());
        self.state.plan_recovery_of(vm, &found, &up, now)
    }

    fn describe_own_disks(&self, node: NodeId, disks: &[DiskId]) -> Result<CopyContent, String> {
        let host = &self.hosts[&node];
        let mut content = CopyContent::default();
        for disk in disks {
            let Some(file) = host
                .disks
                .get(disk)
                .filter(|file| file.place != Place::Gone)
            else {
                continue;
            };
            if !host.can_read(file) {
                // A VM can continue from its own disk without a volume.
                if self.state.storage.volumes.contains_key(disk) {
                    continue;
                }
                return Err(POOL_FAILURE.to_owned());
            }
            let is_promoting = self.state.storage.promotions.contains_key(disk);
            if self.state.node_of_disk(*disk) != Some(node) || is_promoting {
                return Err("the node is still saving its earlier disks".to_owned());
            }
            let stamp = file.stamps.stamp().cloned();
            content.at = content.at.or(stamp.as_ref().map(|stamp| stamp.at()));
            content.disks.insert(*disk, stamp);
        }
        Ok(content)
    }

    /// Describes the replicas of some disks. Those of one instant form one copy.
    fn describe_replicas(&self, node: NodeId, disks: &[DiskId]) -> Vec<FoundCopy> {
        let host = &self.hosts[&node];
        let place = CopyPlace::Replica(node);
        let mut files = disks.iter().filter_map(|disk| host.replicas.get(disk));
        if files.any(|file| host.is_in_failed_pool(file)) {
            let content = Err(POOL_FAILURE.to_owned());
            return vec![FoundCopy { place, content }];
        }

        let mut by_point: Vec<(PointInfo, CopyContent)> = Vec::new();
        for disk in disks.iter().copied() {
            let Some(mut copy) = self.readable_replica(node, disk) else {
                continue;
            };
            copy.stamp = self.state.stamp_for_recovery(node, &copy);
            match by_point.iter_mut().find(|(point, _)| *point == copy.point) {
                Some((_, content)) => _ = content.disks.insert(disk, copy.stamp),
                None => {
                    let content = CopyContent {
                        at: Some(copy.point.at),
                        disks: [(disk, copy.stamp)].into(),
                        version: copy.point.version,
                    };
                    by_point.push((copy.point, content));
                }
            }
        }
        let copies = by_point.into_iter().map(|(_, content)| FoundCopy {
            place: place.clone(),
            content: Ok(content),
        });
        copies.collect()
    }

    fn describe_trash(&self, node: NodeId, disks: &[DiskId]) -> Vec<FoundCopy> {
        let host = &self.hosts[&node];
        let mut found = Vec::new();
        for (id, entry) in &host.trash {
            if !disks.contains(&entry.disk) {
                continue;
            }
            let mut content = Err(POOL_FAILURE.to_owned());
            if host.can_read(&entry.file) {
                content = Ok(CopyContent {
                    at: Some(entry.file.content_at()),
                    disks: [(entry.disk, entry.file.stamps.stamp().cloned())].into(),
                    version: None,
                });
            }
            let place = CopyPlace::Trash(node, (*id).into());
            found.push(FoundCopy { place, content });
        }
        found
    }

    /// Returns the file of a copy. A snapshot or a backup has no file of its own.
    fn file_in(&self, place: &CopyPlace, disk: DiskId) -> Option<&File> {
        match place {
            CopyPlace::Disk(_) => {
                // An old volume may be on another node than its VM.
                let node = self.state.node_of_disk(disk)?;
                self.hosts[&node].disks.get(&disk)
            }
            CopyPlace::Replica(node) => self.hosts[node].replicas.get(&disk),
            CopyPlace::Trash(node, id) => {
                let entry = self.hosts[node].trash.get(&(*id).into())?;
                (entry.disk == disk).then_some(&entry.file)
            }
            CopyPlace::Snapshot(..) | CopyPlace::Backup(..) | CopyPlace::Empty => None,
        }
    }

    /// Returns the true content that a copy has of a disk.
    fn content_in(&self, place: &CopyPlace, vm: VmId, disk: DiskId) -> Option<Content> {
        let saved = match place {
            CopyPlace::Snapshot(node, id) => {
                let own = self.hosts[node].disks.get(&DiskId::of_vm(vm))?;
                own.snapshots.get(id)?
            }
            CopyPlace::Backup(_, id) => &self.backups.get(&(*id)?)?.saved,
            _ => return Some(self.file_in(place, disk)?.content),
        };
        saved.contents.get(&disk).copied()
    }

    /// Returns the content of a copy at its last checkpoint, if a stream without a record has brought later writes.
    fn before_unrecorded_stream(
        &self,
        place: &CopyPlace,
        vm: VmId,
        disk: DiskId,
    ) -> Option<Content> {
        let in_sync = self.state.sync_of(vm).map(|record| record.replica);
        if in_sync.is_some_and(|node| *place == CopyPlace::Replica(node)) {
            return None;
        }
        self.file_in(place, disk)?.before_stream
    }

    /// Compares the order of the usable copies, and their claims to lose nothing, with their true content.
    fn check_options(&mut self, vm: VmId, options: &RecoveryOptions) {
        let Some(first) = self
            .state
            .needed_disks(&self.state.vms[&vm])
            .first()
            .copied()
        else {
            return;
        };
        if self.oracle.newest(first).is_none() {
            return;
        }
        let mut best = None;
        for candidate in &options.candidates {
            if candidate.recovery.is_err() {
                continue;
            }
            let detail = format!("disk {first} in {}", candidate.place);
            let Some(content) = self.content_in(&candidate.place, vm, first) else {
                return self.oracle.report("a missing copy is offered", detail);
            };
            if candidate.loss == Loss::Nothing && !self.lacks_nothing(first, content) {
                return self.oracle.report("a false \"loses nothing\"", detail);
            }
            let (best_place, best) = *best.get_or_insert((&candidate.place, content));
            // A pool may go back to after a checkpoint. No stamp then shows that a stream has copied later writes.
            let mut ranked = content;
            let best_file = self.file_in(best_place, first);
            if best_file.is_some_and(File::is_rolled_back) {
                let unrecorded = self.before_unrecorded_stream(&candidate.place, vm, first);
                ranked = unrecorded.unwrap_or(content);
            }
            let common_with = |content| self.oracle.last_common_write(first, content);
            if common_with(ranked) > common_with(best) && self.knows_last_choice(first) {
                return self.oracle.report("a better copy comes later", detail);
            }
        }
    }

    /// Runs `blixard vm recover`, and accepts each loss that the command names.
    pub(super) fn recover_vm(&mut self, id: VmId, choice: Choice) -> Result<(), String> {
        let vm = self.state.vms.get(&id).ok_or("there is no such VM")?;
        if !self.state.has_stamps() || self.state.problem_of_disks(vm, &self.up_nodes()).is_none() {
            return Err("there is nothing to recover".to_owned());
        }
        let options = self.recovery_options(vm);
        self.check_options(id, &options);
        let candidate = choose(&options, choice)?;
        let recovery = candidate.recovery.clone()?;

        if let Some(node) = self.node_of(id).filter(|node| self.is_up(*node))
            && self.state.has_guest_to_stop(&self.state.vms[&id])
        {
            self.stop(id);
            // The agent ends the guest, and then reports that.
            self.run_agent(node);
            self.run_agent(node);
            if self.state.has_guest_to_stop(&self.state.vms[&id]) {
                // Only the guest of a move whose promotion waits for a pool gets no stop.
                assert!(self.state.moves.active.contains_key(&id));
                return Err("the guest has not ended yet: turn its host off".to_owned());
            }
        }
        let group = self.state.group_for_failover(DiskId::of_vm(id));
        let operation = self.new_id().into();
        let change = OperationChange::Recover(Box::new(recovery.clone()));
        self.apply(by_user(0, Change::Operation(operation, change)))
            .map_err(|rejection| rejection.to_string())?;

        self.expect_recovery(&candidate.place, &recovery);
        if group.is_none_or(|group| group.node.is_none()) {
            self.expect_loss_of_snapshots(id);
        }
        Ok(())
    }

    fn expect_recovery(&mut self, place: &CopyPlace, recovery: &Recovery) {
        let vm = recovery.vm;
        self.oracle.memories.remove(&vm);
        for (disk, source) in &recovery.volumes {
            if let VolumeSource::Replica(node) = source {
                self.expect_choice(*disk, self.hosts[node].replicas[disk].content);
            }
        }
        // The job of such a recovery may fail, so its content counts only once it is written.
        if matches!(recovery.source, RecoverySource::Point(_)) {
            return;
        }
        for disk in recovery.volumes_of_copy().chain([DiskId::of_vm(vm)]) {
            if let Some(content) = self.content_in(place, vm, disk) {
                self.expect_choice(disk, content);
            }
        }
    }
}

fn choose(options: &RecoveryOptions, choice: Choice) -> Result<&Candidate, String> {
    let skipped = match choice {
        Choice::Best => 0,
        Choice::Other(position) => usize::from(position) + 1,
        Choice::Empty => return Ok(&options.empty),
    };
    let all = options.candidates.iter();
    let usable = all.clone().filter(|candidate| candidate.recovery.is_ok());
    usable.take(skipped + 1).last().ok_or_else(|| {
        let refusals = all.filter_map(|candidate| candidate.recovery.as_ref().err());
        format!("no copy can be used now: {:?}", Vec::from_iter(refusals))
    })
}

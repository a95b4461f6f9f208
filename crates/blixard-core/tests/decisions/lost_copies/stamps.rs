//! The stamps that nodes write to their own disks, and their reports, which may be late.

use blixard_core::copies::{Occasion, StampFile};
use blixard_core::stamp::{DiskUse, StampReport};
use blixard_core::{BranchId, Change, DiskId, NodeId, Stamp, State, VmId};

use super::World;

/// A disk is older than it has been, or lies on another image. Its node has reported that.
pub(super) struct OldDisk;

impl World {
    pub(super) fn occasion(&self, node: NodeId, branch: BranchId) -> Occasion {
        Occasion {
            branch,
            boot: self.uptime_of(node).boot,
            at: self.time_on(node),
        }
    }

    /// Writes the stamp that an own disk needs for a use. Returns none below level 5, and without a readable file.
    fn write_stamp_for(
        &mut self,
        node: NodeId,
        disk: DiskId,
        usage: DiskUse,
    ) -> Result<Option<StampFile>, StampReport> {
        if !self.state.has_stamps() || !self.hosts[&node].can_read_disk(disk) {
            return Ok(None);
        }
        let branch = self.new_id().into();
        let occasion = self.occasion(node, branch);
        let found = &self.hosts[&node].disks[&disk].stamps;
        let stamped = self.state.stamp_own_disk(disk, found, usage, occasion)?;

        if found.beside.as_ref() != Some(&stamped) {
            self.own_file(node, disk).write_stamp(stamped.clone());
        }
        Ok(Some(stamped))
    }

    /// Does the same for work that needs the disk as the state describes it.
    fn current_stamp(
        &mut self,
        node: NodeId,
        disk: DiskId,
        usage: DiskUse,
    ) -> Result<Option<StampFile>, OldDisk> {
        match self.write_stamp_for(node, disk, usage) {
            Ok(Some(file)) if !self.state.is_on_present_image(&file.stamp) => {
                Err(self.refuse(node, StampReport::Current(file.stamp)))
            }
            Ok(file) => Ok(file),
            Err(report) => Err(self.refuse(node, report)),
        }
    }

    /// Carries out the task that reads the stamp of an own disk.
    pub(super) fn update_stamp(&mut self, node: NodeId, disk: DiskId) {
        match self.write_stamp_for(node, disk, self.state.use_of(disk)) {
            Ok(Some(file)) => _ = self.send_report(node, StampReport::Current(file.stamp)),
            Err(report) if !self.state.is_outdated(disk) => _ = self.send_report(node, report),
            Ok(None) | Err(_) => {}
        }
    }

    /// Opens the stamps of disks that a guest is about to get. Returns false if the guest has to wait for a report.
    pub(super) fn open_stamps(
        &mut self,
        node: NodeId,
        vm: VmId,
        disks: &[DiskId],
    ) -> Result<bool, OldDisk> {
        let mut opened = Vec::new();
        for disk in disks {
            opened.extend(self.current_stamp(node, *disk, DiskUse::Open)?);
        }
        if !self.state.availability.protections.contains_key(&vm) {
            return Ok(true);
        }

        for StampFile { stamp, .. } in opened {
            let is_known = self.state.head_of(stamp.disk()).is_none_or(Stamp::is_open);
            if !is_known && !self.send_report(node, StampReport::Current(stamp)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the stamps of a point that is taken now. `held` has the stamps of the replica that asks for the point.
    pub(super) fn stamp_point(
        &mut self,
        node: NodeId,
        disks: &[DiskId],
        held: &[Stamp],
    ) -> Result<Vec<Stamp>, OldDisk> {
        let mut files = Vec::new();
        for disk in disks.iter().copied() {
            let image = self.hosts[&node].disks.get(&disk).map(|file| file.image);
            let Some(file) = self.current_stamp(node, disk, self.state.use_of(disk))? else {
                continue;
            };
            self.check_image(disk, image.flatten(), "a point on another image");
            if let Some(replica) = stamp_of(held, disk) {
                State::check_source_stamp(&file.stamp, replica)
                    .map_err(|report| self.refuse(node, report))?;
            }
            files.push(file);
        }

        let mut stamps = Vec::new();
        for file in files {
            let (point, stamp) = file.stamp.split_at_point(self.time_on(node));
            if stamp != file.stamp {
                self.own_file(node, point.disk())
                    .write_stamp(StampFile { stamp, ..file });
            }
            self.note_point(node, point.disk());
            stamps.push(point);
        }
        Ok(stamps)
    }

    fn refuse(&mut self, node: NodeId, report: StampReport) -> OldDisk {
        self.apply_report(node, report);
        OldDisk
    }

    /// Returns true if the cluster has answered.
    fn send_report(&mut self, node: NodeId, report: StampReport) -> bool {
        if !self.hosts[&node].has_late_reports {
            self.apply_report(node, report);
            return true;
        }
        let report = (node, report);
        if !self.late_reports.contains(&report) {
            self.late_reports.push(report);
        }
        false
    }

    fn apply_report(&mut self, node: NodeId, report: StampReport) {
        let changes = self.changes;
        let before = self.state.histories.clone();
        self.propose(node, Change::ReportStamp(node, Box::new(report)));
        // Work that fails on an old disk repeats its report for as long as the disk is old.
        if self.state.histories == before {
            self.changes = changes;
        }
    }

    /// Ends all delays. The later reports overtake the earlier ones.
    pub(super) fn deliver_late_reports(&mut self) {
        for host in self.hosts.values_mut() {
            host.has_late_reports = false;
        }
        while let Some((node, report)) = self.late_reports.pop() {
            self.apply_report(node, report);
        }
    }
}

pub(super) fn stamp_of(stamps: &[Stamp], disk: DiskId) -> Option<&Stamp> {
    stamps.iter().find(|stamp| stamp.disk() == disk)
}

//! Moves a disk to another pool. QEMU copies the disk of a running guest with a mirror job.
//!
//! ```text
//! driver:  blockdev-mirror ── ready ── bitmaps, job-complete                 concluded ── close the old node
//! guard:                                  pending ── rename ── job-finalize ──┘
//! ```
//!
//! The guest's writes wait while the job is pending. The guard then commits the copy: it renames the staged file to the
//! disk's file. The guard also ends the wait, so the guest does not hang if the node's process dies.
//!
//! A disk has two names for its block node, `DiskNode::first` and its `other`. Each move changes from one name to the
//! other, so either may be the source.
//!
//! After its first pass, the job changes to the mode `write-blocking`. It then copies each write of the guest at once,
//! so that the job always ends. The first pass avoids that mode, because such a write waits for each flush of the copy,
//! and flushes take long during that pass. A QEMU before 8.2 cannot change the mode of a job, and so uses
//! `write-blocking` from the start.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_disks::overlay;

use super::QemuDriver;
use super::drives::moved_node;
use super::machine::Machine;
use super::nodes::DiskNode;
use super::point::running;
use crate::disk_move::{self, DiskMove, MirrorRecord};
use crate::driver::GuestError;
use crate::folder::{
    ARRIVAL_FILE, DEPARTURE_FILE, Folder, MEMORY_FILE, MIRROR_FILE, read_record, remove_file,
    write_record,
};
use crate::pools::MoveProgress;
use crate::qmp::Session;
use crate::qmp::block::MIRROR_JOB;
use crate::qmp::commands::{
    Action, AddFd, BlockJob, BlockJobChange, BlockdevAdd, BlockdevDel, BlockdevMirror, JobCancel,
    JobComplete, JobDismiss, NodeBitmap, QueryBlockJobs, QueryCommands, QueryNamedBlockNodes,
    Transaction,
};
use crate::sessions::monitor;

/// Intervals at which the job is checked while it copies, and while it ends.
const COPY_POLL: Duration = Duration::from_millis(50);
const END_POLL: Duration = Duration::from_millis(5);

/// Time limit for the end of a cancelled job, which waits for both of its pools. A stop of the guest waits meanwhile.
const END_TIMEOUT: Duration = Duration::from_secs(20);

const WRITE_BLOCKING: &str = "write-blocking";

const READY: &str = "ready";
const PENDING: &str = "pending";
const CONCLUDED: &str = "concluded";

fn job_of(monitor: &mut Session) -> io::Result<Option<BlockJob>> {
    let jobs = monitor.execute(&QueryBlockJobs {})?;
    Ok(jobs.into_iter().find(|job| job.device == MIRROR_JOB))
}

fn can_change_mode(monitor: &mut Session) -> io::Result<bool> {
    let commands = monitor.execute(&QueryCommands {})?;
    Ok(commands
        .iter()
        .any(|command| command["name"] == "block-job-change"))
}

fn copy_writes_at_once(vm_folder: &Folder) -> Result<(), GuestError> {
    let mut monitor = monitor(vm_folder)?;
    if can_change_mode(&mut monitor)? {
        monitor.execute(&BlockJobChange {
            id: MIRROR_JOB,
            r#type: "mirror",
            copy_mode: WRITE_BLOCKING,
        })?;
    }
    Ok(())
}

fn interrupted(reason: &str) -> GuestError {
    io::Error::new(io::ErrorKind::Interrupted, reason).into()
}

fn record_of(vm_folder: &Folder) -> io::Result<Option<MirrorRecord>> {
    read_record(&vm_folder.path().join(MIRROR_FILE))
}

/// Ends the change of pool of a running guest, and all jobs that read a point of its disks. The caller holds the VM's
/// lock.
pub(super) fn end_jobs(vm_folder: &Folder) -> Result<(), GuestError> {
    end(vm_folder)?;
    running::end_all(vm_folder)
}

/// Ends the change of pool of a running guest, and closes the file that is not its disk. The caller holds the VM's
/// lock.
pub(super) fn end(vm_folder: &Folder) -> Result<(), GuestError> {
    let Some(record) = record_of(vm_folder)? else {
        return Ok(());
    };
    // Withdraws the staged copy by renaming it, so that the guard can no longer commit it.
    disk_move::withdraw(&record.folder)?;

    let mut monitor = monitor(vm_folder)?;
    let begun = Instant::now();
    while let Some(job) = job_of(&mut monitor)? {
        if begun.elapsed() > END_TIMEOUT {
            let reason = "QEMU does not end the copy of a disk, as if one of its pools hangs";
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason).into());
        }
        // Only the guard ends a pending job, because it may have committed the copy already. After the withdrawal
        // above, it can commit no other job. Errors are ignored: QEMU refuses a command if the job's status has changed
        // meanwhile, and the next round tries again.
        let _ = match job.status.as_str() {
            CONCLUDED => monitor.execute(&JobDismiss { id: MIRROR_JOB }).map(drop),
            PENDING => Ok(()),
            _ => monitor
                .execute(&JobCancel {
                    id: MIRROR_JOB.to_owned(),
                })
                .map(drop),
        };
        std::thread::sleep(END_POLL);
    }

    let first = DiskNode::first(&record.disk, record.lun);
    let both = [first, first.other()];
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    if both.iter().all(|node| node.among(&nodes).is_some()) {
        for node in both {
            // QEMU refuses to delete the node that the guest uses, so this deletes only the unused node.
            let _ = monitor.execute(&BlockdevDel {
                node_name: node.name(),
            });
        }
    }

    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    let closed = Vec::from_iter(both.into_iter().filter(|node| node.among(&nodes).is_none()));
    if closed.is_empty() {
        return Err(io::Error::other("QEMU does not close the unused file of a disk").into());
    }
    for node in closed {
        node.close_files(&mut monitor, vm_folder)?;
    }
    remove_file(&vm_folder.path().join(MIRROR_FILE))?;
    Ok(())
}

impl QemuDriver {
    pub(super) fn move_any_disk(
        &self,
        request: &DiskMove,
        progress: MoveProgress<'_>,
    ) -> Result<(), GuestError> {
        let disk_folder = self.root.folder_to_move(request)?;
        let claim = self.root.uses.claim(&request.disk)?;
        let files = &self.root.files;
        let Some((vm, record)) = self.use_by_guest(request, disk_folder.path())? else {
            return Ok(files.move_idle_disk(disk_folder.path(), &claim, &request.to, progress)?);
        };

        let moved = self
            .with_guest(vm, |vm_folder| {
                self.begin_mirror(vm_folder, request, &record)
            })
            .and_then(|()| self.follow_mirror(vm, &record, progress));

        // The cleanup also follows a failure, and the first error is returned.
        let ended = match self.with_guest(vm, end) {
            Err(GuestError::NotRunning) => Ok(()),
            ended => ended,
        };
        let tidied = files.tidy(disk_folder.path());
        moved.and(ended).and(tidied.map_err(GuestError::from))
    }

    /// Returns the VM whose running guest has a disk, and the record for a copy of that disk.
    fn use_by_guest<'a>(
        &self,
        request: &'a DiskMove,
        disk_folder: &Path,
    ) -> io::Result<Option<(&'a str, MirrorRecord)>> {
        let Some(vm) = request.vm.as_deref() else {
            return Ok(None);
        };
        let Ok(vm_folder) = self.running(vm) else {
            return Ok(None);
        };

        let mut lun = None;
        // A guest's disk is either in the folder of its VM, or is a volume. Only a volume has a logical unit.
        let is_volume = request.place.is_some();
        if is_volume {
            let Some(machine) = Machine::read(&vm_folder)? else {
                return Ok(None);
            };
            let Some(volume) = machine
                .volumes
                .iter()
                .find(|volume| volume.id == request.disk)
            else {
                return Ok(None);
            };
            lun = Some(volume.lun);
        }

        let record = MirrorRecord {
            disk: request.disk.clone(),
            folder: disk_folder.to_owned(),
            lun,
        };
        Ok(Some((vm, record)))
    }

    fn check_can_mirror(&self, vm_folder: &Folder, vm: &str) -> Result<(), GuestError> {
        let plan = vm_folder.plan().map_err(io::Error::other)?;
        if !plan.is_some_and(|plan| plan.commits_mirrors) {
            return Err(GuestError::NeedsRestart(
                "an earlier release of Blixard has started the guest",
            ));
        }
        let guard = vm_folder.guard().map_err(io::Error::other)?;
        if guard.is_some_and(|guard| guard.lazy) {
            return Err(interrupted(
                "the guest still reads its image from other nodes",
            ));
        }
        let marks = [DEPARTURE_FILE, ARRIVAL_FILE, MEMORY_FILE];
        if marks
            .iter()
            .any(|name| vm_folder.path().join(name).exists())
        {
            return Err(interrupted("the guest is being moved or resumed"));
        }
        if !self.point_slots.is_idle(vm) {
            return Err(interrupted("a replica is reading the disks"));
        }
        Ok(())
    }

    /// Starts the job. The caller holds the VM's lock.
    fn begin_mirror(
        &self,
        vm_folder: &Folder,
        request: &DiskMove,
        record: &MirrorRecord,
    ) -> Result<(), GuestError> {
        self.check_can_mirror(vm_folder, request.vm.as_deref().unwrap_or_default())?;
        end_jobs(vm_folder)?;
        // QEMU cannot replace a node below such a filter.
        super::write_log::remove_filters(vm_folder)?;

        // The guest may have lost the volume, and another volume may have its logical unit.
        let current = self.use_by_guest(request, &record.folder)?;
        if current.is_none_or(|(_, current)| current.lun != record.lun) {
            return Err(interrupted("the volume was detached meanwhile"));
        }

        let first = DiskNode::first(&record.disk, record.lun);
        let found = first.query(&mut monitor(vm_folder)?)?;
        let (source, bytes) =
            found.ok_or_else(|| interrupted("the guest does not have the disk yet"))?;
        let target = if source == first.name() {
            first.other()
        } else {
            first
        };

        let path = self.root.files.stage(&record.folder, &request.to)?;
        overlay::create(&path, bytes, request.base.as_ref())?;
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        let image = match &request.base {
            Some(base) => Some(File::open(&base.path)?),
            None => None,
        };
        write_record(&vm_folder.path().join(MIRROR_FILE), record)?;

        let sets = target.moved_sets();
        let node = moved_node(
            &target.name(),
            sets,
            request.base.as_ref(),
            self.can_use_io_uring(),
        );
        let mut monitor = monitor(vm_folder)?;
        for (fdset_id, file) in sets.into_iter().zip([file].into_iter().chain(image)) {
            monitor.execute_with_fd(&AddFd { fdset_id }, file.as_fd())?;
        }
        monitor.execute(&BlockdevAdd { node })?;
        let copy_mode = if can_change_mode(&mut monitor)? {
            "background"
        } else {
            WRITE_BLOCKING
        };
        monitor.execute(&BlockdevMirror {
            job_id: MIRROR_JOB,
            device: source,
            target: target.name(),
            sync: "top",
            copy_mode,
            auto_finalize: false,
            auto_dismiss: false,
        })?;
        Ok(())
    }

    /// Waits for the end of the job, and lets it complete when it is ready.
    fn follow_mirror(
        &self,
        vm: &str,
        record: &MirrorRecord,
        progress: MoveProgress<'_>,
    ) -> Result<(), GuestError> {
        let mut first_pass_bytes = 0;
        let mut has_ended_first_pass = false;
        let mut is_completing = false;
        loop {
            let job = job_of(&mut monitor(&self.running(vm)?)?)?;
            let job =
                job.ok_or_else(|| interrupted("other work on the guest has ended the copy"))?;
            // The length is 0 until the job has found the data, and then grows with each write of the guest.
            if first_pass_bytes == 0 {
                first_pass_bytes = job.len;
            }
            let is_through = job.status == READY || (job.len > 0 && job.offset >= first_pass_bytes);
            match (job.status.as_str(), job.error) {
                (CONCLUDED, None) => return Ok(()),
                (CONCLUDED, Some(error)) => {
                    return Err(
                        io::Error::other(format!("QEMU has ended the copy: {error}")).into(),
                    );
                }
                _ if is_through && !has_ended_first_pass => {
                    self.with_guest(vm, copy_writes_at_once)?;
                    has_ended_first_pass = true;
                    continue;
                }
                (READY, _) if !is_completing => {
                    self.with_guest(vm, |vm_folder| complete(vm_folder, record))?;
                    is_completing = true;
                }
                _ => progress(job.offset, job.len)?,
            }
            std::thread::sleep(if is_completing { END_POLL } else { COPY_POLL });
        }
    }

    /// Ends the change of pool of a guest, unless a call is working on it. The caller holds the VM's lock.
    pub(super) fn end_idle_mirror(&self, vm_folder: &Folder) -> Result<(), GuestError> {
        let Some(record) = record_of(vm_folder)? else {
            return Ok(());
        };
        let _claim = self.root.uses.claim(&record.disk)?;
        end(vm_folder)
    }

    pub(super) fn end_all_idle_mirrors(&self) -> Result<(), GuestError> {
        for vm in self.root.vms()? {
            if let Some(vm_folder) = self.folder(&vm)
                && vm_folder.path().join(MIRROR_FILE).exists()
            {
                // An error is ignored: a job that stays cannot be committed once the files are tidied below. The next
                // point of the guest tries again to end the job.
                let _ = self.with_guest(&vm, |vm_folder| self.end_idle_mirror(vm_folder));
            }
        }
        Ok(self.root.tidy_disks()?)
    }
}

/// Gives the copy the dirty bitmaps of the disk, and lets the job end. The job writes each later change to the copy, so
/// these bitmaps miss no write.
fn complete(vm_folder: &Folder, record: &MirrorRecord) -> Result<(), GuestError> {
    let mut monitor = monitor(vm_folder)?;
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    let first = DiskNode::first(&record.disk, record.lun);

    let mut actions = Vec::new();
    // Either name may be that of the old node. Only the old node has named bitmaps, so trying both copies them in the
    // right direction.
    for source in [first, first.other()] {
        let Some(source_node) = source.among(&nodes) else {
            continue;
        };
        let target = source.other().name();
        for bitmap in &source_node.dirty_bitmaps {
            if bitmap.inconsistent {
                continue;
            }
            let Some(name) = bitmap.name.clone() else {
                continue;
            };
            actions.push(Action::BlockDirtyBitmapAdd {
                node: target.clone(),
                name: name.clone(),
                granularity: bitmap.granularity,
                persistent: bitmap.persistent,
                disabled: false,
            });
            actions.push(Action::MergeAcrossNodes {
                node: target.clone(),
                target: name.clone(),
                bitmaps: vec![NodeBitmap {
                    node: source.name(),
                    name,
                }],
            });
        }
    }
    monitor.execute(&Transaction { actions })?;
    monitor.execute(&JobComplete { id: MIRROR_JOB })?;
    Ok(())
}

//! Attempts at a job. Each waits for its turn, and then runs on a thread that checks after each chunk whether to go on.
//!
//! An attempt is interrupted when the guest has to start, and a backup also when a user wants the disk. That is no
//! failure: the attempt is repeated, and does not send again what it has stored.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use blixard_core::{Job, JobResult, JobTask, NodeId, RestoreSource, VmId};
use blixard_hypervisor::Launch;
use blixard_repository::Progress;
use blixard_runtime::tasks;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};
use tokio_util::sync::CancellationToken;

use super::PointWorker;
use super::backups::reason_of;
use super::work::Work;

/// Waits after the failed attempts that are repeated. A guest that stops or reboots during a point fails one.
const RETRY_WAITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// Interval at which a job checks a condition that it waits for.
const POLL: Duration = Duration::from_millis(500);
/// Space that snapshots, restores and replicas leave to the guests of this node.
pub(crate) const RESERVE_BYTES: u64 = 256 << 20;
/// Space that other work leaves. It needs some only for what a running guest overwrites meanwhile.
pub(crate) const SCRATCH_RESERVE_BYTES: u64 = 32 << 20;

/// Kind of the work on some disks.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    /// True if other work on the disks interrupts it.
    pub(super) is_background: bool,
    /// False for work that only reads a target, so that nothing interrupts it.
    pub(super) uses_disks: bool,
    /// Free space below which it fails.
    pub(super) reserve_bytes: u64,
}

impl Needs {
    pub(super) const EXPORT: Self = Self {
        is_background: false,
        uses_disks: true,
        reserve_bytes: SCRATCH_RESERVE_BYTES,
    };

    fn of(task: &JobTask) -> Self {
        let reserve_bytes = match task {
            JobTask::Snapshot(_) | JobTask::Restore(_) => RESERVE_BYTES,
            JobTask::DeleteSnapshot(_) | JobTask::DeleteBackup(..) | JobTask::VerifyBackups(_) => 0,
            _ => SCRATCH_RESERVE_BYTES,
        };
        Self {
            is_background: task.is_background(),
            uses_disks: !matches!(task, JobTask::VerifyBackups(_)),
            reserve_bytes,
        }
    }
}

/// Fails if the file system of a folder has less free space than this.
pub(crate) fn check_space(node: NodeId, folder: &Path, reserve_bytes: u64) -> io::Result<()> {
    let space = nix::sys::statvfs::statvfs(folder)?;
    if space
        .blocks_available()
        .saturating_mul(space.fragment_size())
        >= reserve_bytes
    {
        return Ok(());
    }
    let mib = reserve_bytes >> 20;
    let text = format!(
        "node {node} has less than {mib} MiB of free space: delete snapshots, VMs or images there"
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}

/// The right to work on the disks of some VMs.
pub(super) struct Turn {
    pub(super) progress: Progress,
    is_interrupted: Arc<AtomicBool>,
    _permit: Option<OwnedSemaphorePermit>,
    _locks: Vec<OwnedMutexGuard<()>>,
}

impl PointWorker {
    /// Waits for a turn. Its progress ends the work after `cancel`.
    pub(super) async fn turn(
        &self,
        vms: Vec<VmId>,
        needs: Needs,
        cancel: CancellationToken,
    ) -> Turn {
        let permits = if needs.is_background {
            &self.backups
        } else {
            &self.other_jobs
        };
        let permit = permits.clone().acquire_owned().await.ok();
        let mut locks = Vec::new();
        for vm in &vms {
            locks.push(self.lock_of(*vm, needs.is_background).lock_owned().await);
        }

        let is_interrupted = Arc::new(AtomicBool::new(false));
        let worker = self.clone();
        let services = self.services.clone();
        let flag = is_interrupted.clone();
        let check = move || {
            let is_wanted = |vm: &VmId| {
                (needs.is_background && worker.is_disk_wanted(*vm))
                    || services.agent.needs_disk(*vm)
            };
            if cancel.is_cancelled() || (needs.uses_disks && vms.iter().any(is_wanted)) {
                flag.store(true, Ordering::Relaxed);
                return Err(io::Error::other(
                    "the VM was started, killed or deleted meanwhile",
                ));
            }
            check_space(services.me, &services.vms, needs.reserve_bytes)
        };
        Turn {
            progress: Progress::new(check),
            is_interrupted,
            _permit: permit,
            _locks: locks,
        }
    }

    /// Returns true while work that a user waits for needs the disks of a VM.
    pub(crate) fn is_disk_wanted(&self, vm: VmId) -> bool {
        self.state()
            .locks
            .get(&(vm, false))
            .is_some_and(|lock| lock.strong_count() > 0)
    }

    fn lock_of(&self, vm: VmId, is_background: bool) -> Arc<tokio::sync::Mutex<()>> {
        let locks = &mut self.state().locks;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks
            .get(&(vm, is_background))
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        locks.insert((vm, is_background), Arc::downgrade(&lock));
        lock
    }

    /// Returns the result of a job, or none if the state no longer asks for it.
    pub(super) async fn attempts(&self, vm: VmId, job: &Job) -> Option<JobResult> {
        let mut waits = RETRY_WAITS.into_iter();
        loop {
            let (error, is_interrupted) = match self.attempt(vm, job).await? {
                (Ok(result), _) => return Some(result),
                (Err(error), is_interrupted) => (error, is_interrupted),
            };

            use io::ErrorKind::{InvalidData, InvalidInput, StorageFull, Unsupported};
            let may_pass = !matches!(
                error.kind(),
                InvalidData | InvalidInput | StorageFull | Unsupported
            );
            let reason = reason_of(&error);
            let Some(wait) = (if is_interrupted {
                Some(POLL)
            } else {
                waits.next().filter(|_| may_pass)
            }) else {
                tracing::warn!(%vm, task = %job.task, reason = %error, "a job has failed");
                return Some(JobResult::Failed(reason));
            };
            tracing::debug!(%vm, task = %job.task, reason, is_interrupted, "repeating a job");
            self.show(
                vm,
                job,
                Err(if is_interrupted {
                    "other work needs the disk".to_owned()
                } else {
                    format!("retrying: {reason}")
                }),
            );
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns the result of one attempt, and whether it was interrupted.
    async fn attempt(&self, vm: VmId, job: &Job) -> Option<(io::Result<JobResult>, bool)> {
        let original = if let JobTask::Restore(RestoreSource::Vm(original)) = job.task {
            Some(original)
        } else {
            None
        };
        let vms: Vec<VmId> = original.into_iter().chain([vm]).collect();
        let launches = match job.task {
            JobTask::DeleteSnapshot(_) | JobTask::DeleteBackup(..) | JobTask::VerifyBackups(_) => {
                Vec::new()
            }
            _ => self.wait_for_disks(vm, job, &vms).await,
        };

        // The caller drops this future when the job is superseded, which the thread would not notice otherwise.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        self.show(vm, job, Err("other jobs of the node come first".to_owned()));
        let turn = self.turn(vms, Needs::of(&job.task), cancel).await;
        self.catch_up().await;
        if !self.is_next(vm, job.id) {
            return None;
        }

        self.show(vm, job, Ok(turn.progress.clone()));
        let is_interrupted = turn.is_interrupted.clone();
        let services = self.services.clone();
        let runtime = tokio::runtime::Handle::current();
        let job = job.clone();
        let work = move || {
            // The thread keeps the whole turn until it ends.
            let turn = turn;
            Work {
                services: &services,
                runtime,
                vm,
                launches,
                progress: &turn.progress,
            }
            .run(&job)
        };
        let result = tasks::blocking(work).await.flatten();
        Some((result, is_interrupted.load(Ordering::Relaxed)))
    }

    /// Describes VMs once their images are complete. Leaves out one that was deleted.
    async fn wait_for_disks(&self, vm: VmId, job: &Job, vms: &[VmId]) -> Vec<Launch> {
        let mut launches = Vec::new();
        for id in vms {
            while self.services.raft.read(|state| state.vms.contains_key(id)) {
                let is_restore = *id == vm && matches!(job.task, JobTask::Restore(_));
                let lacks_volume = is_restore
                    && self
                        .services
                        .raft
                        .read(|state| state.awaited_volume(vm).is_some());
                match self.services.agent.describe_disks(*id).await {
                    Ok(_) if lacks_volume => self.show(
                        vm,
                        job,
                        Err("a volume is not on the VM's node yet".to_owned()),
                    ),
                    Ok(launch) => {
                        launches.push(launch);
                        break;
                    }
                    Err(delay) => self.show(vm, job, Err(delay.to_owned())),
                }
                tokio::time::sleep(POLL).await;
            }
        }
        launches
    }

    fn show(&self, vm: VmId, job: &Job, activity: Result<Progress, String>) {
        self.state().activities.insert(vm, (job.id, activity));
    }
}

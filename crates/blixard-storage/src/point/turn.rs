//! Turns for the work on the disks of VMs. A turn is one of the node's slots for jobs, together with the locks of the
//! VMs. The work runs on a thread that checks after each chunk whether to go on.
//!
//! A turn is interrupted when the agent has to start, kill or remove the VM. The turn of background work, such as a
//! backup, is also interrupted when other work waits for the VM's disks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use blixard_consensus::runner::{DiskLock, HeldLocks};
use blixard_core::{DiskId, JobKind, VmId};
use blixard_repository::Progress;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::PointWorker;
use crate::context::{Context, RESERVE_BYTES, SCRATCH_RESERVE_BYTES};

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

    pub(super) fn of(kind: &JobKind) -> Self {
        let reserve_bytes = match kind {
            JobKind::Snapshot(_) | JobKind::Restore(_) => RESERVE_BYTES,
            JobKind::DeleteSnapshot(_) | JobKind::DeleteBackup(..) | JobKind::VerifyBackups(_) => 0,
            _ => SCRATCH_RESERVE_BYTES,
        };
        Self {
            is_background: kind.is_background(),
            uses_disks: !matches!(kind, JobKind::VerifyBackups(_)),
            reserve_bytes,
        }
    }

    /// Returns true if this work has to end, because other work needs the disks of a VM.
    fn must_yield(self, context: &Context, vm: VmId) -> bool {
        if !self.uses_disks {
            return false;
        }
        let is_wanted_by_job = context.runner.locks().is_wanted(DiskLock::Job(vm));
        (self.is_background && is_wanted_by_job) || context.agent.needs_disk(vm)
    }
}

/// The right to work on the disks of some VMs.
pub(super) struct Turn {
    pub(super) progress: Progress,
    /// True once other work has ended this one.
    pub(super) is_interrupted: Arc<AtomicBool>,
    _permit: Option<OwnedSemaphorePermit>,
    _locks: HeldLocks,
}

impl PointWorker {
    /// Waits for a turn. The turn's `progress` fails, and so ends the work, once `cancel` is cancelled, other work
    /// needs the disks, or space gets short.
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
        let lock_of = if needs.is_background {
            DiskLock::BackgroundJob
        } else {
            DiskLock::Job
        };
        let subjects = Vec::from_iter(vms.iter().copied().map(lock_of));
        let locks = self.context.runner.locks().take(subjects).await;

        let is_interrupted = Arc::new(AtomicBool::new(false));
        let disks = self.context.raft.read(|state| {
            let volumes = vms
                .iter()
                .flat_map(|vm| state.volumes_of(*vm))
                .map(|(id, _)| id);
            Vec::from_iter(vms.iter().map(|vm| DiskId::of_vm(*vm)).chain(volumes))
        });
        let space = self.context.space_of(&disks);
        let context = self.context.clone();
        let flag = is_interrupted.clone();
        let progress = Progress::new(move || {
            if cancel.is_cancelled() || vms.iter().any(|vm| needs.must_yield(&context, *vm)) {
                flag.store(true, Ordering::Relaxed);
                return Err(io::Error::other(
                    "the VM was started, killed or deleted meanwhile",
                ));
            }
            space.check(needs.reserve_bytes)
        });
        Turn {
            progress,
            is_interrupted,
            _permit: permit,
            _locks: locks,
        }
    }
}

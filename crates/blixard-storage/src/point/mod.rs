//! Carries out the jobs of this node's VMs: snapshots, backups, restores and clones. It also exports disks.
//!
//! The replicated state has the jobs, and [`State::plan_backup`](blixard_core::State::plan_backup) decides when a backup
//! is due. A job that is interrupted begins again, in this process or the next.
//!
//! ```text
//! mod.rs       begins due backups, and shows progress
//! attempt.rs   one attempt at a job, and its report
//! turn.rs      waits for the disks, and interrupts work when a guest or a user needs them
//! work.rs      moves the data between the driver and a repository, on a thread of its own
//! restore.rs   replaces the disks of a VM, and begins their new branch
//! backups.rs   deletes expired backups, and verifies the others
//! pacing.rs    keeps the work on a target within the rate limits
//! add.rs       adds a snapshot that another node has made
//! export.rs    streams a disk to a client
//! ```

mod add;
mod attempt;
mod backups;
mod export;
mod image;
mod pacing;
mod restore;
mod turn;
mod work;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::ProgressView;
use blixard_consensus::runner::Repeat;
use blixard_core::steps::NodeStep;
use blixard_core::{Change, Job, NodeId, OperationId, PointId, VmId};
use blixard_runtime::{clock, tasks};
use tokio::sync::Semaphore;

use crate::context::{Activity, Context};
use crate::ids::random_id;
use pacing::TargetLimiters;
pub use pacing::pacing;
pub(crate) use work::{receivers_of, replica_receiver};

/// Backups of one node at a time. More would only share the same disk and link.
const BACKUPS_MAX: usize = 2;
/// Snapshots, restores and exports of one node at a time.
const OTHER_JOBS_MAX: usize = 4;
/// Interval at which the schedules are checked, and the wait between two backups that are due together.
const SCHEDULE_TICK: Duration = Duration::from_secs(2);
const NEXT_JOB_AFTER: Duration = Duration::from_millis(50);

/// Worker for the jobs of one node. Clones share their state.
#[derive(Clone)]
pub struct PointWorker {
    context: Arc<Context>,
    backups: Arc<Semaphore>,
    other_jobs: Arc<Semaphore>,
    limiters: Arc<TargetLimiters>,
}

impl Activity {
    /// Describes the activity of an operation for its users.
    pub fn view(&self, id: OperationId) -> ProgressView {
        let mut view = ProgressView::default();
        view.job = Some(id.into());
        match self {
            Self::Copying(progress) => {
                (view.bytes_done, view.bytes_total) = progress.bytes();
                view.delay = progress.delay();
            }
            Self::Delayed(reason) => view.delay = Some(reason.clone()),
            Self::Step {
                step,
                bytes_done,
                bytes_total,
            } => {
                view.delay = Some(step.clone());
                view.bytes_done = *bytes_done;
                view.bytes_total = *bytes_total;
            }
            // A migration has a view of its own.
            Self::Arriving(_) => {}
        }
        view
    }
}

impl PointWorker {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            backups: Semaphore::new(BACKUPS_MAX).into(),
            other_jobs: Semaphore::new(OTHER_JOBS_MAX).into(),
            limiters: Arc::default(),
        }
    }

    /// Returns the progress of the job on which this node works for a VM.
    pub fn progress(&self, vm: VmId) -> ProgressView {
        let Context { raft, runner, .. } = &*self.context;
        let Some(job) = raft.read(|state| Some(state.points_of(vm).next_job()?.id)) else {
            return ProgressView::default();
        };
        let id = OperationId::from(job);
        match runner.activity(NodeStep::Job(vm, id)) {
            Some(activity) => activity.view(id),
            None => ProgressView::default(),
        }
    }

    /// Adds one job that the schedule of a VM asks for. `has_copy` tells if a replica of a VM has a snapshot.
    pub(crate) async fn begin_due_job(
        &self,
        has_copy: impl Fn(VmId, NodeId, PointId) -> bool,
    ) -> io::Result<Repeat> {
        let Context {
            raft, runner, me, ..
        } = &*self.context;
        let job_id = random_id()?;
        let due = raft.read(|state| {
            let now = clock::now();
            for vm in state.vms_on(*me).filter(|vm| !vm.desired.deleting) {
                // A due snapshot is added before a due backup. In the other order, the snapshot would have to wait for
                // the backup.
                let snapshot =
                    state.plan_snapshot(vm, job_id, now, &|node, id| has_copy(vm.id, node, id));
                if let Some(job) = snapshot {
                    return Some((vm.id, job));
                }
                if let Some(backup) = state.plan_backup(vm, now) {
                    return Some((vm.id, Job::new(job_id, backup)));
                }
            }
            None
        });
        let Some((id, job)) = due else {
            return Ok(Repeat::After(SCHEDULE_TICK));
        };
        match runner.propose(Change::AddJob { id, job }).await {
            Some(Ok(_)) => Ok(Repeat::After(NEXT_JOB_AFTER)),
            // The job was not added, so it is still due at the next tick.
            _ => Ok(Repeat::After(SCHEDULE_TICK)),
        }
    }

    /// Frees the scratch files that a killed node has left in running hypervisors. They would grow with each write.
    pub(crate) async fn end_points_of_earlier_process(&self) {
        let driver = self.context.driver.clone();
        let ended = tasks::blocking(move || {
            for found in driver.list().unwrap_or_default() {
                if let Err(error) = driver.end_point(&found.vm) {
                    tracing::warn!(vm = found.vm, %error, "cannot end a point of an earlier process");
                }
            }
        });
        // This fails only while the node shuts down.
        let _ = ended.await;
    }
}

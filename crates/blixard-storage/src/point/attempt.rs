//! One attempt at a job, and its report. An interruption is no failure: the next attempt does not send again what this
//! one has stored.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_consensus::runner::Repeat;
use blixard_core::steps::{NodeStep, reason_of};
use blixard_core::{Change, ImageId, Job, JobKind, JobResult, OperationId, RestoreSource, VmId};
use blixard_hypervisor::Launch;
use tokio_util::sync::CancellationToken;

use super::PointWorker;
use super::turn::Needs;
use super::work::Work;
use crate::context::{Activity, Context};
use crate::failure::is_transient;

/// Interval at which a job checks a condition that it waits for.
const POLL: Duration = Duration::from_millis(500);
/// Wait before a job is repeated whose report the cluster has rejected.
const REJECTED_WAIT: Duration = Duration::from_secs(5);

enum Outcome {
    Ended(io::Result<JobResult>),
    /// Other work has needed the disks.
    Interrupted,
    /// The state no longer asks for the job.
    Superseded,
}

impl PointWorker {
    /// Makes an attempt at a job, after `failures` failed attempts.
    pub(crate) async fn attempt_job(
        &self,
        vm: VmId,
        id: OperationId,
        failures: u32,
    ) -> io::Result<Repeat> {
        let Some(job) = self.next_job(vm, id) else {
            return Ok(Repeat::Later);
        };
        let result = match self.carry_out(vm, &job).await {
            Outcome::Superseded => return Ok(Repeat::Later),
            Outcome::Interrupted => {
                self.show_delay(vm, &job, "other work needs the disk");
                return Ok(Repeat::After(POLL));
            }
            Outcome::Ended(Ok(result)) => result,
            Outcome::Ended(Err(error)) => {
                if is_transient(&error) && !NodeStep::Job(vm, id).gives_up_after(failures + 1) {
                    self.show_delay(vm, &job, &format!("retrying: {}", reason_of(&error)));
                    return Err(error);
                }
                tracing::warn!(%vm, task = %job.task, reason = %error, "a job has failed");
                JobResult::Failed(reason_of(error))
            }
        };

        let node = self.context.me;
        let change = Change::EndJob {
            id: vm,
            node,
            job: job.id,
            result,
        };
        if let Err(rejection) = self.context.runner.insist(change).await {
            tracing::debug!(%rejection, "the cluster has rejected the end of a job");
        }
        // After an accepted report, the runner drops this step.
        Ok(Repeat::After(REJECTED_WAIT))
    }

    /// Returns a job, if it is the one that its VM needs now.
    fn next_job(&self, vm: VmId, id: OperationId) -> Option<Job> {
        self.context.raft.read(|state| {
            if state.vms.get(&vm)?.desired.deleting {
                return None;
            }
            let job = state.points_of(vm).next_job()?;
            if job.id != id.into() {
                return None;
            }
            Some(job.clone())
        })
    }

    async fn carry_out(&self, vm: VmId, job: &Job) -> Outcome {
        let mut vms = vec![vm];
        if let JobKind::Restore(RestoreSource::Vm(original)) = job.task {
            vms.insert(0, original);
        }
        let image = match super::image::choose(&self.context, vm, job).await {
            Ok(image) => image,
            Err(error) => return Outcome::Ended(Err(error)),
        };
        let launches = match job.task {
            JobKind::DeleteSnapshot(_) | JobKind::DeleteBackup(..) | JobKind::VerifyBackups(_) => {
                Vec::new()
            }
            _ => match self.wait_for_disks(vm, job, &vms, image).await {
                Ok(launches) => launches,
                Err(error) => return Outcome::Ended(Err(error)),
            },
        };

        // The runner drops this future when the job is superseded, which the thread would not notice otherwise.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        self.show_delay(vm, job, "other jobs of the node come first");
        let turn = self.turn(vms, Needs::of(&job.task), cancel).await;
        // This node's state may lag, and still list a restore that has ended. Without catching up, the node would
        // restore the disks a second time.
        self.context.runner.catch_up().await;
        if self.next_job(vm, job.id.into()).is_none() {
            return Outcome::Superseded;
        }

        self.show(vm, job, Activity::Copying(turn.progress.clone()));
        let is_interrupted = turn.is_interrupted.clone();
        let runtime = tokio::runtime::Handle::current();
        let job = job.clone();
        let limiters = self.limiters.clone();
        let running = self.context.blocking(move |context| {
            // The thread keeps the whole turn until it ends.
            let turn = turn;
            let progress = &turn.progress;
            Work {
                context,
                limiters: &limiters,
                runtime,
                vm,
                launches,
                image,
                progress,
            }
            .run(&job)
        });
        match running.await {
            Err(_) if is_interrupted.load(Ordering::Relaxed) => Outcome::Interrupted,
            result => Outcome::Ended(result),
        }
    }

    /// Waits until the images and volumes that a job needs are on this node, and returns a `Launch` that describes the
    /// disks of each VM. Leaves out a VM that was deleted. Fails if a restore waits for an image or volume that cannot
    /// arrive.
    async fn wait_for_disks(
        &self,
        vm: VmId,
        job: &Job,
        vms: &[VmId],
        image: ImageId,
    ) -> io::Result<Vec<Launch>> {
        let Context { raft, agent, .. } = &*self.context;
        let is_update = job.task == JobKind::Restore(RestoreSource::Update);
        let is_empty = is_update || job.task == JobKind::Restore(RestoreSource::Empty);
        let mut launches = Vec::new();
        for id in vms {
            while raft.read(|state| state.vms.contains_key(id)) {
                let is_restore = *id == vm && matches!(job.task, JobKind::Restore(_));
                if is_restore {
                    raft.read(|state| state.check_restore_can_end(vm))
                        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
                }
                let lacks_volume = is_restore
                    && !is_update
                    && raft.read(|state| state.awaited_volume(vm).is_some());
                let described = if is_empty {
                    agent.describe_empty_disk_on(*id, image)
                } else {
                    agent.describe_disks_on(*id, image).await
                };
                match described {
                    Ok(_) if lacks_volume => {
                        self.show_delay(vm, job, "a volume is not on the VM's node yet")
                    }
                    Ok(launch) => {
                        launches.push(launch);
                        break;
                    }
                    Err(delay) => self.show_delay(vm, job, delay),
                }
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(launches)
    }

    fn show_delay(&self, vm: VmId, job: &Job, reason: &str) {
        self.show(vm, job, Activity::Delayed(reason.to_owned()));
    }

    fn show(&self, vm: VmId, job: &Job, activity: Activity) {
        let step = NodeStep::Job(vm, job.id.into());
        self.context
            .runner
            .show(step, |shown| *shown = Some(activity));
    }
}
